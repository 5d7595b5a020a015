//! Finds and authorizes the topics of a request that names many, each with a result of its own.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use busbar_machine::catalog::{Catalog, Topic, TopicKind};
use busbar_proto::{ErrorCode, GroupId, NodeId, PartitionId, Reason, Refusal, TopicId, TopicName, v1};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};

use super::{
    RequestContext,
    authorization::{Authorizer, TopicAccess, topics::renamed_topic},
    views,
};
use crate::{
    cluster::{LocalNode, local_node::unknown_topic_id},
    partition::{PartitionSet, Replica, sequencer::no_leader},
};

/// How long a request waits for its [`Confirmations`]. An isolated node serves a new connection a little longer.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(1500);
/// The Raft groups of one request that are confirmed at a time.
const CONFIRMATIONS_MAX: usize = 64;

/// How a request names a topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TopicKey {
    Name(Arc<str>),
    Id(TopicId),
}

/// Checks one right to each topic of one request.
pub struct TopicLookup<'a> {
    node: &'a LocalNode,
    authorizer: &'a Authorizer,
    context: &'a RequestContext,
    access: TopicAccess,
    /// Whether a denial has confirmed that the rules are current. That takes time, and once is enough for a request.
    has_current_rules: bool,
}

/// A topic of records to which the caller has the right that was looked up.
#[derive(Clone, Copy)]
pub struct AllowedTopic<'a> {
    node: &'a LocalNode,
    id: TopicId,
    partitions: u32,
    name_mark: u64,
}

impl<'a> TopicLookup<'a> {
    pub(super) fn new(
        node: &'a LocalNode,
        authorizer: &'a Authorizer,
        context: &'a RequestContext,
        access: TopicAccess,
    ) -> Self {
        Self { node, authorizer, context, access, has_current_rules: false }
    }

    /// Finds a topic. Without the right to a name, the caller does not learn whether it exists. Cancel safe.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, also for an invalid name; the errors of [`Authorizer::require`].
    pub async fn find(&mut self, key: &TopicKey) -> Result<AllowedTopic<'a>, Refusal> {
        let node = self.node;
        let allowed = |topic: &Topic| {
            let id = topic.id;
            let partitions = topic.partition_count();
            let name_mark = name_mark(topic);
            (topic.kind == TopicKind::Records).then_some(AllowedTopic { node, id, partitions, name_mark })
        };
        match key {
            TopicKey::Name(name) => {
                let found = node.catalog.read(|catalog| catalog.topics().by_name(name).and_then(allowed));
                if found.is_none() {
                    // Validate an unknown name, because it is about to appear in messages and audit records.
                    name.parse::<TopicName>().map_err(|error| Refusal::new(Reason::UnknownTopic, error.to_string()))?;
                }
                self.authorize(name).await?;
                let unknown = || Refusal::new(Reason::UnknownTopic, format!("there is no topic '{name}'"));
                found.ok_or_else(|| renamed_topic(self.authorizer, self.context, name).unwrap_or_else(unknown))
            }
            TopicKey::Id(id) => {
                let named = |catalog: &Catalog| {
                    catalog.topics().by_id(*id).and_then(|topic| Some((topic.name.clone(), allowed(topic)?)))
                };
                let (name, found) = node.catalog.read(named).ok_or_else(|| unknown_topic_id(*id))?;
                match self.authorize(name.as_str()).await {
                    Ok(()) => Ok(found),
                    Err(refusal) => Err(self.without_topic_name(refusal, *id)),
                }
            }
        }
    }

    /// Rewrites a denial to show the topic's id, because a caller without the right must not learn the name.
    fn without_topic_name(&self, refusal: Refusal, id: TopicId) -> Refusal {
        if refusal.error_code() != Some(ErrorCode::PermissionDenied) {
            return refusal;
        }

        let principal = self.context.caller.principal();
        let id = id.to_string();
        ErrorCode::PermissionDenied.refusal(format!("'{principal}' is not allowed to {}", (self.access)(&id)))
    }

    async fn authorize(&mut self, name: &str) -> Result<(), Refusal> {
        let access = (self.access)(name);
        if self.has_current_rules {
            return self.authorizer.authorize(self.context, access);
        }

        let decided = self.authorizer.require(self.context, access).await;
        self.has_current_rules = decided.as_ref().is_err_and(Refusal::denies_access);
        decided
    }
}

impl AllowedTopic<'_> {
    pub fn id(&self) -> TopicId {
        self.id
    }

    /// A number that changes when the topic is renamed.
    pub fn name_mark(&self) -> u64 {
        self.name_mark
    }

    /// The partition with this number.
    pub fn partition(&self, number: i32) -> Result<PartitionId, Refusal> {
        let found = u32::try_from(number).ok().filter(|number| *number < self.partitions);
        found.map(PartitionId::new).ok_or_else(|| {
            let message = format!("the topic has no partition {number}: it has {}", self.partitions);
            Refusal::new(Reason::UnknownPartition, message)
        })
    }

    /// This node's replica of a partition, which must be its leader.
    pub fn leader(&self, partition: i32) -> Result<Arc<Replica>, Refusal> {
        let replica = self.node.replica(self.id, self.partition(partition)?)?;
        require_undisputed(self.node, &replica).map(|()| replica)
    }

    /// The node that has last reported to lead a partition, unless that is this one.
    pub fn other_leader(&self, partition: i32) -> Option<NodeId> {
        let partition = self.partition(partition).ok()?;
        let group = self.node.catalog.read(|catalog| Some(catalog.set_of(self.id, partition)?.group))?;
        self.node.leaders.leader(group).map(|(leader, _)| leader).filter(|leader| *leader != self.node.id())
    }

    /// The topic's partitions and their leaders; `None` if it has just been deleted.
    pub fn describe(&self) -> Option<v1::Topic> {
        self.node.catalog.read(|catalog| Some(views::topic(self.node, catalog, catalog.topics().by_id(self.id)?)))
    }
}

/// Each publish and each fetch looks its topics up, so only the name of a renamed topic is hashed.
fn name_mark(topic: &Topic) -> u64 {
    if !topic.was_renamed {
        return 0;
    }
    let mut hasher = DefaultHasher::new();
    topic.name.as_str().hash(&mut hasher);
    hasher.finish()
}

/// The leaders that must prove to one request that they still lead.
///
/// A leader that is cut off is replaced within a second, but notices that only after three. Meanwhile its records are
/// valid, but its high watermark is old. A consumer that is told that the log ends before its position would reset that
/// position. So the leader must pass Raft's read index before it gives such a response.
#[derive(Default)]
pub struct Confirmations(BTreeMap<GroupId, Arc<PartitionSet>>);

/// The result of [`Confirmations::run`].
#[derive(Default)]
pub struct Confirmed(BTreeSet<GroupId>);

impl Confirmations {
    /// Adds a replica's Raft group.
    pub fn add(&mut self, replica: &Replica) {
        self.0.insert(replica.group_id(), replica.set().clone());
    }

    /// Takes one round of heartbeats in each group. Cancel safe.
    pub fn run(self) -> BoxFuture<'static, Confirmed> {
        Box::pin(async move {
            let mut waiting = self.0.into_values();
            let mut running = FuturesUnordered::new();
            let mut confirmed = Confirmed::default();
            let all = async {
                loop {
                    let room = CONFIRMATIONS_MAX - running.len();
                    running.extend(waiting.by_ref().take(room).map(confirm));
                    let Some(outcome) = running.next().await else { break };
                    if let Some(group) = outcome {
                        confirmed.0.insert(group);
                    }
                }
            };

            let _timed_out = tokio::time::timeout(CONFIRM_TIMEOUT, all).await;
            confirmed
        })
    }
}

impl Confirmed {
    /// Checks that the replica has applied everything that was committed before the request, under any leader.
    ///
    /// # Errors
    /// `NO_LEADER`.
    pub fn require(&self, replica: &Replica) -> Result<(), Refusal> {
        self.0.contains(&replica.group_id()).then_some(()).ok_or_else(no_leader)
    }
}

/// Returns the group's id once this node has applied up to Raft's read index. `None` if it can't prove that it leads.
async fn confirm(set: Arc<PartitionSet>) -> Option<GroupId> {
    let wanted = set.group().read_index(CONFIRM_TIMEOUT).await.ok()?;
    let mut applied = set.group().machine().watch();
    let is_applied = applied.wait_for(|applied| applied.at >= wanted).await.is_ok();
    is_applied.then(|| set.group_id())
}

/// Checks that the replica leads, hears from a quorum, and that no other node reports a later term. This asks no other
/// node, so a leader that was just replaced still passes. See [`Confirmations`].
pub(super) fn require_undisputed(node: &LocalNode, replica: &Replica) -> Result<(), Refusal> {
    replica.require_leading()?;
    let group = replica.group();
    let is_replaced = node.leaders.leader(group.id()).is_some_and(|(_, term)| term > group.leadership().term);
    if is_replaced || !node.leaders.leads_with_quorum(group, node.clock.now()) { Err(no_leader()) } else { Ok(()) }
}
