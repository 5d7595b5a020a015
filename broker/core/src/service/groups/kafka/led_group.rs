//! One authorized request's access to a group that this node coordinates.
//!
//! The group is stored in a shard that this node leads. The shard can't read the catalog, so a command brings a view of
//! the topics that it needs.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::Access,
    group::{
        Command, Group, GroupShard, Outcome, PendingCommand, Staging, TopicView,
        kafka::{Change, KafkaCommand, KafkaError, Reply},
    },
};
use busbar_proto::{GroupName, Reason, Refusal, TopicName};

use super::{GroupError, KafkaGroups};
use crate::{
    cluster::shard_topics::topic_updates,
    controller::transactions::{handover, is_transient},
    groups::{Shard, shard::no_leader},
    service::{RequestContext, queues::kind},
};

/// How often a waiting request checks that this node still coordinates its group.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often a change is proposed while other commands overtake it with newer topics.
const ATTEMPTS_MAX: usize = 5;

pub(super) struct LedGroup<'a> {
    pub(super) groups: &'a KafkaGroups,
    pub(super) context: &'a RequestContext,
    pub(super) shard: Arc<Shard>,
    pub(super) name: GroupName,
    /// The transaction of the request's commit.
    pub(super) staging: Option<Staging>,
}

impl LedGroup<'_> {
    /// Fails if another node may have become the coordinator.
    pub(super) fn require_coordinator(&self) -> Result<(), Refusal> {
        self.shard.require_leading()?;
        self.groups.router.require_quorum(&self.shard)
    }

    /// Reads the applied state as its coordinator. `read` must not lock the catalog.
    pub(super) fn read<T>(
        &self,
        read: impl FnOnce(Option<&Group>, &GroupShard) -> Result<T, KafkaError>,
    ) -> Result<T, GroupError> {
        self.require_coordinator()?;
        let machine = self.shard.read();
        Ok(read(machine.group(&self.name), &machine)?)
    }

    /// Extends a member's session. A request that fails for lack of a quorum counts too.
    pub(super) fn touch(&self, member_id: &str) {
        self.shard.kafka_timers().lock().touch(&self.name, member_id, self.groups.node.clock.now());
    }

    pub(super) async fn propose(&self, change: Change) -> Result<Reply, GroupError> {
        self.propose_with(|| Ok((change.clone(), None))).await
    }

    /// Checks that the caller may see the topics that it subscribes to.
    pub(super) async fn require_visible(&self, topics: &BTreeSet<TopicName>) -> Result<(), GroupError> {
        for topic in topics {
            let allowed = self.groups.authorizer.require(self.context, Access::DescribeTopic(topic.as_str())).await;
            allowed.map_err(|it| if it.denies_access() { GroupError::TopicDenied } else { GroupError::Group(it) })?;
        }
        Ok(())
    }

    /// Proposes a change after which the shard assigns these topics.
    pub(super) async fn propose_with_topics(
        &self,
        change: Change,
        names: &BTreeSet<TopicName>,
    ) -> Result<Reply, GroupError> {
        let prepare = || {
            let seen = self.groups.node.catalog.read(|catalog| topic_updates(catalog, &self.shard.read(), names, []));
            Ok((change.clone(), Some(seen.ok_or_else(no_leader)?)))
        };
        self.propose_with(prepare).await
    }

    /// Proposes a change together with the topics that it needs. If another command has brought a newer view of the
    /// topics first, the shard refuses the change, and `prepare` runs again.
    pub(super) async fn propose_with(
        &self,
        mut prepare: impl FnMut() -> Result<(Change, Option<TopicView>), GroupError>,
    ) -> Result<Reply, GroupError> {
        for _ in 0..ATTEMPTS_MAX {
            let (change, topics) = prepare()?;
            self.refuse_queue(&change)?;
            let command = self.command_for(change, topics);

            let outcome = tokio::select! {
                biased;
                outcome = self.shard.propose(&command) => outcome,
                // A proposal without a quorum waits for ever, and a node in a minority keeps the connection open.
                refusal = self.groups.node.catalog.isolation.wait_isolated() => {
                    return Err(Refusal::new(Reason::OutcomeUnknown, refusal.message).into());
                }
            };

            // The shard's leadership may have moved during a transactional commit. Forward the offsets to the new
            // leader, so that the transaction need not fail.
            if outcome.as_ref().is_err_and(is_transient)
                && let Command::Pending(command) = command
            {
                let is_forwarded = Box::pin(handover::stage(&self.groups.node, &self.shard, command)).await;
                if is_forwarded {
                    return Ok(Reply::Done);
                }
            }

            match outcome? {
                Outcome::Kafka(Err(KafkaError::StaleTopics)) => {}
                Outcome::Kafka(result) => return Ok(result.inspect_err(|error| self.log_limit(*error))?),
                other => return Err(unexpected(&other)),
            }
        }
        Err(KafkaError::StaleTopics.into())
    }

    /// The shard's command for a change. In a transaction, the change stays pending until the transaction commits.
    fn command_for(&self, change: Change, topics: Option<TopicView>) -> Command {
        let topics = topics.filter(|seen| !seen.known.is_empty() || !seen.gone.is_empty());
        let now_ms = self.groups.node.clock.unix_ms();
        let command = KafkaCommand { group: self.name.clone(), now_ms, topics, change };
        match self.staging {
            Some(staging) => Command::Pending(Box::new(PendingCommand::StageKafka { staging, command })),
            None => Command::Kafka(Box::new(command)),
        }
    }

    /// As in Kafka, a consumer can't take over a share group, even an empty one. A queue may be in use without any listed
    /// worker, or have only its settings so far.
    fn refuse_queue(&self, change: &Change) -> Result<(), KafkaError> {
        let is_queue = self.shard.read().group(&self.name).and_then(Group::queue).is_some();
        if !is_queue && !kind::is_configured_queue(&self.groups.node, &self.shard, &self.name) {
            return Ok(());
        }
        match change {
            Change::Join { .. } | Change::MixedJoin { .. } => Err(KafkaError::InconsistentGroupProtocol),
            Change::Sync { .. } | Change::Leave(_) => Err(KafkaError::UnknownMemberId),
            _ => Err(KafkaError::GroupIdNotFound),
        }
    }

    /// Most responses have no place for a message, so only the log can tell which limit it is.
    fn log_limit(&self, error: KafkaError) {
        if let KafkaError::LimitReached(limit) = error
            && let Some(times) = self.shard.limit_log().note(self.groups.node.clock.now())
        {
            tracing::warn!(group = self.name.as_str(), limit, times, "refusing requests of a Kafka group");
        }
    }

    /// Waits until `check` has a result, and keeps the member's session alive. Ends if the caller loses its right.
    pub(super) async fn wait<T>(
        &self,
        member_id: &str,
        check: impl Fn(Option<&Group>) -> Result<Option<T>, KafkaError>,
    ) -> Result<T, GroupError> {
        let mut changes = self.shard.watch_changes(&self.name);
        let rights = [Access::Group(self.name.as_str())];
        let mut revoked = pin!(self.groups.authorizer.revoked(self.context, &rights));

        loop {
            self.touch(member_id);
            if let Some(result) = self.read(|group, _| check(group))? {
                return Ok(result);
            }
            tokio::select! {
                refusal = &mut revoked => return Err(refusal.into()),
                _ = tokio::time::timeout(CHECK_INTERVAL, changes.changed()) => {}
            }
        }
    }
}

pub(super) fn unexpected(response: &impl std::fmt::Debug) -> GroupError {
    Refusal::new(Reason::Internal, format!("unexpected response from a group's shard: {response:?}")).into()
}
