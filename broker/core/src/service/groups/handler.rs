//! Requests from group members: find the coordinator, join, and commit offsets.
//!
//! A group is stored in a shard, which is a Raft group. The shard's leader is the group's coordinator. A member may
//! name the version of its application, so that a policy can treat that version as a canary.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::{Access, Catalog},
    group::{Command, CommitEntry, Join, Outcome, PartitionKey, PendingCommand, Subscribe},
};
use busbar_proto::{
    CommitNumber, GroupName, MemberId, NodeId, Offset, PartitionId, Reason, Refusal, Term, TopicName, TopicSelection,
    limits,
};
use bytes::Bytes;
use futures::future::join_all;

use super::{
    canary_rollback::Rollbacks,
    membership::Membership,
    router::{ShardRouter, shard_of},
    subscription::Subscription,
};
use crate::{
    cluster::{LocalNode, losses, read_barrier::ReadWait, shard_topics::topic_updates},
    groups::{bans::Subject, shard::no_leader},
    service::queues::{coordinator, kind},
    service::{
        RequestContext,
        authorization::{
            Authorizer,
            topics::{require_readable, unknown_topic},
        },
        topic_matching::Matcher,
        transactions::InTransaction,
    },
};

/// How long a join waits for its topics to appear in the local catalog. They may have just been created.
const TOPIC_WAIT: Duration = Duration::from_secs(1);

/// How long a commit waits for the local leader to apply records that the member read from a follower.
const APPLY_WAIT: Duration = Duration::from_millis(500);

/// A group's shard and, if it is known, the shard's leader and term.
pub struct Coordinator {
    pub shard: PartitionId,
    pub leader: Option<(NodeId, Term)>,
}

/// A request to join a group, or to resume a membership on a new stream.
#[derive(Clone)]
pub struct JoinGroup {
    pub group: GroupName,
    /// The named topics.
    pub topics: BTreeSet<TopicName>,
    /// What the member has asked for, if that has patterns.
    pub patterns: Option<TopicSelection>,
    /// The member's client can read the group's replay topics.
    pub reads_replays: bool,
    /// The id from an earlier join.
    pub member: Option<MemberId>,
    /// The name of a static member; otherwise empty.
    pub member_name: String,
    /// Distinguishes processes that use the same name.
    pub instance: Bytes,
    /// `None` selects `groups.session_timeout_ms`.
    pub session_timeout_ms: Option<u64>,
    /// The version that the member names, or empty.
    pub version: String,
    /// The canonical text of the member's filter, which is empty for all records; `None` if it states none.
    pub filter: Option<String>,
}

impl JoinGroup {
    fn accesses(&self) -> Vec<Access<'_>> {
        let topics = self.topics.iter().map(|topic| Access::Subscribe(topic.as_str()));
        [Access::Group(self.group.as_str())].into_iter().chain(topics).collect()
    }
}

/// A member's request to commit offsets.
pub struct CommitOffsets {
    pub group: GroupName,
    pub member: MemberId,
    pub number: CommitNumber,
    pub entries: Vec<CommitEntry>,
    /// For each entry, the log start that the member has seen.
    pub log_starts: Vec<Offset>,
}

/// Only Kafka clients can be members of a group with a free-text name.
pub(super) fn require_native_name(name: &GroupName) -> Result<(), Refusal> {
    let invalid = |error| Refusal::new(Reason::InvalidName, format!("group {:?}: {error}", name.as_str()));
    name.as_str().parse::<GroupName>().map(drop).map_err(invalid)
}

/// The command for a member without matched topics.
fn join_command(join: Join, version: String, filter: Option<String>) -> Command {
    // `Subscribe` would accept a member without any topic, which the other commands refuse.
    if filter.is_some() && !join.topics.is_empty() {
        Command::Subscribe(Box::new(Subscribe {
            join,
            version,
            filter,
            patterns: Vec::new(),
            joins: None,
            started: BTreeSet::new(),
            starts: [].into(),
        }))
    } else if version.is_empty() {
        Command::Join(join)
    } else {
        Command::JoinAs { join, version }
    }
}

/// Serves the members of consumer groups.
pub struct GroupHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    router: ShardRouter,
    rollbacks: Rollbacks,
}

impl GroupHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, rollbacks: Rollbacks) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer, rollbacks }
    }

    /// Finds a group's shard and its leader. Creates the shards if there are none.
    pub async fn find_coordinator(&self, context: &RequestContext, name: &GroupName) -> Result<Coordinator, Refusal> {
        self.authorizer.require(context, Access::Group(name.as_str())).await?;
        require_native_name(name)?;
        self.router.ensure_shards().await?;

        let (shard, group) = self.node.catalog.read(|catalog| shard_of(catalog, name)).ok_or_else(no_leader)?;
        let led = self.node.leaders.leader(group);
        if led.is_none() {
            self.node.catalog.isolation.require_quorum().await?;
        }
        let is_led_here = led.is_some_and(|(node, _)| node == self.node.id());
        if is_led_here && let Some(shard) = self.node.replicas.shard(group) {
            self.router.require_quorum(&shard)?; // another node may know a newer leader
        }
        Ok(Coordinator { shard, leader: led })
    }

    /// Fails unless this node leads the group's shard.
    pub fn require_coordinator(&self, context: &RequestContext, group: &GroupName) -> Result<(), Refusal> {
        self.authorizer.authorize(context, Access::Group(group.as_str()))?;
        self.router.led_shard(group).map(drop)
    }

    /// Resolves when a member that joined with `request` loses its credentials, its group or one of its topics.
    pub async fn revoked(&self, context: &RequestContext, request: &JoinGroup) -> Refusal {
        self.authorizer.reader_revoked(context, &request.accesses()).await
    }

    /// Adds a member, or resumes its membership on a new stream. Only on the leader of the group's shard.
    pub async fn join(&self, context: &RequestContext, request: JoinGroup) -> Result<Membership, Refusal> {
        for access in request.accesses() {
            self.authorizer.require(context, access).await?;
        }

        let JoinGroup {
            group,
            topics,
            patterns,
            reads_replays,
            member,
            member_name: name,
            instance,
            session_timeout_ms,
            version,
            filter,
        } = request;
        require_native_name(&group)?;
        if patterns.is_some() {
            // A topic that was created before the join must not count as a later one.
            self.authorizer.before_read(ReadWait::WhileLed).await;
        }
        self.router.ensure_shards().await?;
        let shard = self.router.led_shard(&group)?;
        kind::admit_member(&self.node, &shard, &group).await?;
        coordinator::require_no_workers(&self.node, &shard, &group)?;
        let subject = Subject::of_member(&name, &instance);
        self.require_no_ban(&group, &subject, member)?;
        match member {
            None => self.require_topics(context, &topics).await?,
            // The join fails without a quorum, but it counts as a heartbeat, so that the member is not expired later.
            Some(member) => shard.touch(&group, member),
        }

        shard.reach_level_14().await?;

        // The shard can't read the catalog (the cluster's metadata), so the command brings a view of its topics.
        // `seen` is `None` while this node's catalog is older than the shard's view, and the client then retries.
        let seen = self.node.catalog.read(|catalog| topic_updates(catalog, &shard.read(), &topics, []));
        let session_timeout_ms = match session_timeout_ms {
            None => self.node.config.groups.session_timeout_ms.get(),
            Some(wanted) => wanted.clamp(limits::SESSION_TIMEOUT_MS_MIN, limits::SESSION_TIMEOUT_MS_MAX),
        };
        let join = Join {
            group: group.clone(),
            member,
            name,
            instance: instance.clone(),
            topics,
            session_timeout_ms,
            seen: seen.ok_or_else(no_leader)?,
        };

        let mut subscription = patterns.or_else(|| reads_replays.then(TopicSelection::default)).map(|patterns| {
            let matcher = Matcher::new(&self.node, self.authorizer.clone(), context.clone(), patterns);
            Subscription::new(self.node.clone(), matcher, join.clone(), version.clone(), filter.clone(), reads_replays)
        });
        let command = if let Some(subscription) = &mut subscription
            && let Some(command) = subscription.join(&shard)?
        {
            command
        } else {
            join_command(join, version.clone(), filter)
        };
        let outcome = match &mut subscription {
            Some(subscription) => subscription.propose(&shard, &command).await?,
            None => shard.propose(&command).await?,
        };
        let (member, joins) = match outcome {
            Outcome::Joined { member, joins } => (member, joins),
            other => return Err(Refusal::new(Reason::Internal, format!("unexpected response to a join: {other:?}"))),
        };
        shard.touch(&group, member);

        let router = self.router.clone();
        let watch = shard.watch_member(&group, member, joins);
        let membership = Membership {
            router,
            shard,
            group,
            member,
            joins,
            instance,
            subject,
            has_left: Arc::default(),
            session_timeout_ms,
            watch,
            subscription,
        };

        if !version.is_empty() {
            self.rollbacks.watch(context, &membership, version);
        }
        Ok(membership)
    }

    /// Refuses an evicted member. `UNKNOWN_MEMBER` makes it drop its partitions and its id, and it retries the other
    /// refusal until the ban has ended.
    fn require_no_ban(&self, group: &GroupName, subject: &Subject, id: Option<MemberId>) -> Result<(), Refusal> {
        let reason = if id.is_some() { Reason::UnknownMember } else { Reason::FailedPrecondition };
        self.router.ban(group, subject).map_or(Ok(()), |ban| Err(ban.refusal(reason, group)))
    }

    /// Checks that a new member's topics exist, waiting briefly for them.
    async fn require_topics(&self, context: &RequestContext, topics: &BTreeSet<TopicName>) -> Result<(), Refusal> {
        let missing = |catalog: &Catalog| {
            let missing = topics.iter().find(|name| catalog.topics().require_records(name.as_str()).is_err());
            missing.cloned()
        };
        if self.node.catalog.wait_until(TOPIC_WAIT, |catalog| missing(catalog).is_none()).await {
            return Ok(());
        }
        let missing = self.node.catalog.read(missing);
        missing.map_or(Ok(()), |name| Err(unknown_topic(&self.authorizer, context, name.as_str())))
    }

    /// Commits a member's offsets and returns one result for each entry. Only on the leader of the group's shard.
    pub async fn commit(
        &self,
        context: &RequestContext,
        request: CommitOffsets,
    ) -> Result<Vec<Result<(), Refusal>>, Refusal> {
        let CommitOffsets { group, member, number, entries, log_starts } = request;
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        require_readable(&self.authorizer, context, entries.iter().map(|entry| entry.held.key.topic).collect()).await?;
        let shard = self.router.led_shard(&group)?;

        // Check concurrently: each check may wait, and the member's request has a deadline.
        let checks: Vec<_> = entries.iter().map(|entry| self.check_offset(entry)).collect();
        let mut results: Vec<Result<(), Refusal>> = join_all(checks).await;
        let partitions = entries.iter().map(|entry| entry.held.key).zip(log_starts).collect();
        losses::record(&self.node, &shard, &group, partitions).await;
        let valid = entries.into_iter().zip(&results).filter(|(_, checked)| checked.is_ok());
        let proposed: Vec<CommitEntry> = valid.map(|(entry, _)| entry).collect();

        if !proposed.is_empty() {
            let command = Command::Commit { group: group.clone(), member, number, entries: proposed };
            let outcomes = match shard.propose(&command).await? {
                Outcome::Committed(results) => results,
                other => {
                    return Err(Refusal::new(Reason::Internal, format!("unexpected response to a commit: {other:?}")));
                }
            };
            // The shard returns one outcome for each entry that passed the check, in order.
            let mut outcomes = outcomes.into_iter();
            for result in results.iter_mut().filter(|result| result.is_ok()) {
                *result = outcomes.next().unwrap_or(Ok(()));
            }
            shard.touch(&group, member);
        }
        Ok(results)
    }

    /// Like [`Self::commit`], but all or none, and the offsets take effect only if the transaction commits.
    pub async fn commit_in_transaction(
        &self,
        context: &RequestContext,
        request: CommitOffsets,
        transaction: InTransaction,
    ) -> Result<(), Refusal> {
        let CommitOffsets { group, member, number, entries, log_starts } = request;
        self.authorizer.require(context, Access::Transaction(transaction.id.as_str())).await?;
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        require_readable(&self.authorizer, context, entries.iter().map(|entry| entry.held.key.topic).collect()).await?;

        let shard = self.router.led_shard(&group)?;
        let checks: Vec<_> = entries.iter().map(|entry| self.check_offset(entry)).collect();
        join_all(checks).await.into_iter().collect::<Result<(), Refusal>>()?;

        let partitions = entries.iter().map(|entry| entry.held.key).zip(log_starts).collect();
        losses::record(&self.node, &shard, &group, partitions).await;

        shard.touch(&group, member);
        let staging = transaction.enlist(&self.node, &shard, &group).await?;
        let stage = PendingCommand::Stage { staging, group, member, number, entries };
        shard.propose(&Command::Pending(Box::new(stage))).await.map(drop)
    }

    /// Refuses an offset beyond the high watermark. This is checked only if this node leads the partition.
    async fn check_offset(&self, entry: &CommitEntry) -> Result<(), Refusal> {
        let PartitionKey { topic, partition } = entry.held.key;
        let Ok(replica) = self.node.replica(topic, partition) else { return Ok(()) };
        let offset = entry.committed.offset;
        if replica.require_leading().is_err() || offset <= replica.bounds().1 {
            return Ok(());
        }

        // A follower may have applied and served records that the leader has not applied yet.
        let mut applied = replica.group().machine().watch();
        let reached = applied.wait_for(|_| replica.bounds().1 >= offset);
        if tokio::time::timeout(APPLY_WAIT, reached).await.is_ok() || replica.require_leading().is_err() {
            return Ok(());
        }

        let message =
            format!("offset {offset} is beyond the high watermark {}: no consumer has received it", replica.bounds().1);
        Err(Refusal::new(Reason::OffsetOutOfRange, message))
    }
}
