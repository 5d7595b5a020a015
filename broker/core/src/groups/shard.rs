//! One replica of a consumer-group shard: its Raft group, command proposals, and change notifications for member
//! streams.
//!
//! A *shard* is the Raft group that stores the state of some consumer groups and queues, like Kafka's group
//! coordinator.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{
    catalog::Catalog,
    group::{Command, GroupShard, Outcome, kafka::Timers},
    transaction::TransactionSerial,
};
use busbar_proto::{
    GroupId, GroupName, LogIndex, MemberId, PartitionId, Reason, Refusal, Term, TopicId, limits, partition_of_key,
};
use parking_lot::{Mutex, RwLockReadGuard};
use tokio::sync::watch;

use super::{
    MemberWatch, Sessions, canary::CanaryState, deliveries::Deliveries, handover::Handover,
    queue_sessions::QueueSessions, watchers::Watchers,
};
use crate::{
    env::{Clock, Tasks},
    raft::{Applied, Group, GroupError, Leadership, Proposal, ProposeError},
    telemetry::LogRateLimiter,
};

/// Entries kept for lagging replicas. A replica that lags further receives a checkpoint.
const ENTRIES_KEPT: u64 = 10_000;
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// How long each step of a read barrier may take.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// The parts of a [`Shard`].
pub struct ShardOptions {
    /// The reserved topic.
    pub topic: TopicId,
    /// The shard's number.
    pub partition: PartitionId,
    /// The shard's Raft group, already started.
    pub group: Group<GroupShard>,
    /// The node's clock.
    pub clock: Arc<dyn Clock>,
    /// The replica's own tasks.
    pub tasks: Tasks,
}

/// One replica of a consumer-group shard.
pub struct Shard {
    topic: TopicId,
    partition: PartitionId,
    group: Group<GroupShard>,
    clock: Arc<dyn Clock>,
    tasks: Tasks,
    sessions: Mutex<Sessions>,
    kafka_timers: Mutex<Timers>,
    queue_sessions: Mutex<QueueSessions>,
    canaries: Mutex<BTreeMap<GroupName, CanaryState>>,
    canary_changes: tokio::sync::Mutex<()>,
    limit_log: LogRateLimiter,
    watchers: Mutex<Watchers>,
    deliveries: Mutex<Deliveries>,
    handover: Mutex<Handover>,
}

impl Shard {
    /// Wraps a running Raft group.
    pub fn new(options: ShardOptions) -> Arc<Self> {
        let ShardOptions { topic, partition, group, clock, tasks } = options;
        let (sessions, kafka_timers, canaries, canary_changes, limit_log, watchers) = Default::default();
        Arc::new(Self {
            topic,
            partition,
            group,
            clock,
            tasks,
            sessions,
            kafka_timers,
            canaries,
            canary_changes,
            limit_log,
            watchers,
            deliveries: Mutex::default(),
            handover: Mutex::default(),
            queue_sessions: Mutex::default(),
        })
    }

    /// The reserved topic.
    pub fn topic(&self) -> TopicId {
        self.topic
    }

    /// The shard's number.
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// The shard's Raft group.
    pub fn group(&self) -> &Group<GroupShard> {
        &self.group
    }

    /// The id of the Raft group.
    pub fn group_id(&self) -> GroupId {
        self.group.id()
    }

    /// The applied state. Hold the guard briefly and never across an await.
    pub fn read(&self) -> RwLockReadGuard<'_, GroupShard> {
        self.group.machine().read()
    }

    /// Proposes a command and returns its outcome. Fails unless this node leads the shard. A command that does not
    /// decode is never proposed, because its entry would stop the shard on every replica.
    pub async fn propose(&self, command: &Command) -> Result<Outcome, Refusal> {
        let payload = command.encode();
        if payload.len() > limits::ENTRY_BYTES_MAX {
            let message = format!("a consumer-group command of {} bytes is too large", payload.len());
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }
        Command::decode(&payload).map_err(|error| Refusal::new(Reason::InvalidArgument, error.to_string()))?;

        let head_len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let proposal = Proposal { mark: 0, time_ms: self.clock.unix_ms(), head_len, payload };
        match self.group.propose(proposal).await {
            Ok(Applied::Groups(outcome)) => outcome.into_result(),
            Ok(other) => Err(Refusal::new(Reason::Internal, format!("a consumer-group shard returned {other:?}"))),
            Err(ProposeError::NotLeader { leader }) => {
                let now = self.group.leadership();
                Err(not_leader(Leadership { leader: leader.or(now.leader), ..now }))
            }
            Err(error @ ProposeError::NoQuorum) => {
                Err(Refusal::new(Reason::NoLeader, error.to_string()).retry_after(RETRY_AFTER))
            }
            Err(error @ ProposeError::Unknown) => {
                Err(Refusal::new(Reason::OutcomeUnknown, error.to_string()).retry_after(RETRY_AFTER))
            }
            Err(error @ ProposeError::Stopped(_)) => Err(Refusal::new(Reason::ShuttingDown, error.to_string())),
        }
    }

    /// Gives the shard the limits and rules of level 14. Every shard starts with those of the first release, because
    /// apply can't read the feature level. The coordinator calls this, but a new shard's first group may come earlier.
    pub(crate) async fn reach_level_14(&self) -> Result<(), Refusal> {
        if self.read().limits().has_level_14 {
            return Ok(());
        }
        self.propose(&Command::RaiseToLevel14).await.map(drop)
    }

    /// Like [`Self::reach_level_14`]. The cluster must have reached feature level 15.
    pub(crate) async fn reach_level_15(&self) -> Result<(), Refusal> {
        if self.read().limits().has_level_15 {
            return Ok(());
        }
        self.propose(&Command::RaiseToLevel15).await.map(drop)
    }

    /// Returns the current term if this node is the leader and has applied everything committed in earlier terms.
    ///
    /// # Errors
    /// [`Reason::NotLeader`]; [`Reason::NoLeader`] until the first entry of its term is applied.
    pub fn require_leading(&self) -> Result<Term, Refusal> {
        let leadership = self.group.leadership();
        if !leadership.is_self {
            return Err(not_leader(leadership));
        }
        if self.group.machine().applied().at.term != leadership.term {
            return Err(no_leader());
        }
        // This fails while a follower reports a history that conflicts with this leader's, until an operator resolves
        // that.
        self.group.require_one_history()?;
        Ok(leadership.term)
    }

    /// Waits until this leader has applied everything that was committed before the call. Cancel safe.
    pub(crate) async fn read_barrier(&self) -> Result<(), Refusal> {
        let wanted = self.group.read_index(BARRIER_TIMEOUT).await.map_err(|_| not_leader(self.group.leadership()))?;
        let mut applied = self.group.machine().watch();
        let reached = async { applied.wait_for(|applied| applied.at >= wanted).await.is_ok() };
        tokio::time::timeout(BARRIER_TIMEOUT, reached).await.unwrap_or(false).then_some(()).ok_or_else(no_leader)
    }

    /// The entry that a replica must apply to have everything that was committed before the call. Fails unless this
    /// node leads. Cancel safe.
    pub(crate) async fn read_index(&self) -> Result<u64, Refusal> {
        self.read_barrier().await?;
        Ok(self.group.machine().applied().at.index.get())
    }

    /// The progress of the shard's transactions' markers. Lock it after [`Self::read`], not before.
    pub(crate) fn deliveries(&self) -> &Mutex<Deliveries> {
        &self.deliveries
    }

    /// The shard's recent requests about transactions. This state outlasts the leadership.
    pub(crate) fn handover(&self) -> &Mutex<Handover> {
        &self.handover
    }

    /// Notes that this node responds as the leader, and returns the newest transaction. Fails unless it leads.
    pub(crate) fn confirm_leading(&self) -> Result<TransactionSerial, Refusal> {
        // Read before checking the leadership, or `newest` could be a transaction of the next leader.
        let newest = self.read().transactions().last_serial();
        self.require_leading()?;
        self.handover.lock().note_leading(self.clock.now(), newest);
        Ok(newest)
    }

    /// The members' sessions. Only meaningful on the leader.
    pub fn sessions(&self) -> &Mutex<Sessions> {
        &self.sessions
    }

    /// The deadlines of the Kafka groups. Only meaningful on the leader. Lock it after [`Self::read`], not before.
    pub(crate) fn kafka_timers(&self) -> &Mutex<Timers> {
        &self.kafka_timers
    }

    /// The workers of the shard's queues. Only meaningful on the leader. Lock it after [`Self::read`], not before.
    pub(crate) fn queue_sessions(&self) -> &Mutex<QueueSessions> {
        &self.queue_sessions
    }

    /// Limits the warnings about requests that reach a limit.
    pub(crate) fn limit_log(&self) -> &LogRateLimiter {
        &self.limit_log
    }

    /// The state of the groups' canaries. Only meaningful on the leader. Lock it after [`Self::read`], not before.
    pub(crate) fn canaries(&self) -> &Mutex<BTreeMap<GroupName, CanaryState>> {
        &self.canaries
    }

    /// Hold this from reading a canary until its change is applied. Otherwise a new rule could undo the canary's
    /// rollback.
    pub(crate) async fn lock_canary_changes(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.canary_changes.lock().await
    }

    /// Records a message from the member.
    pub fn touch(&self, group: &GroupName, member: MemberId) {
        self.sessions.lock().touch(group, member, self.clock.now());
    }

    /// Updates the sessions to match the current members.
    pub fn watch_members(&self, now: Instant) {
        let shard = self.read();
        let members = shard.active_groups().flat_map(|(name, group)| {
            let members = group.members().iter();
            members
                .map(|(id, member)| (name.clone(), *id, member.joins, Duration::from_millis(member.session_timeout_ms)))
        });
        self.sessions.lock().set_members(now, members);
    }

    /// Subscribes to the changes of a group's members and assignment, on the leader. Read the group afterwards.
    pub fn watch_changes(&self, group: &GroupName) -> watch::Receiver<()> {
        self.watchers.lock().subscribe(group)
    }

    /// Like [`Self::watch_changes`], for the changes that concern one native membership.
    pub(crate) fn watch_member(&self, group: &GroupName, member: MemberId, joins: u64) -> Arc<MemberWatch> {
        self.watchers.lock().subscribe_member(group.clone(), member, joins)
    }

    /// Wakes the watchers of the groups that have changed, and returns whether any group has.
    pub fn publish_changes(&self) -> bool {
        let machine = self.read();
        self.watchers.lock().notify(&machine)
    }

    /// Allows old entries to be purged.
    pub async fn trim(&self) -> Result<(), GroupError> {
        let covered = self.group.machine().applied().at.index.get().saturating_sub(ENTRIES_KEPT);
        self.group.allow_purge_to(LogIndex::new(covered)).await
    }

    /// Stops the Raft group and keeps the log.
    pub async fn stop(&self, checkpoint: bool) {
        if checkpoint {
            self.group.checkpoint().await;
        }
        self.group.stop().await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
    }
}

/// The shard of a group or a transactional id. `None` until the shards are created.
pub(crate) fn shard_of_text(catalog: &Catalog, name: &str) -> Option<(PartitionId, GroupId)> {
    let topic = catalog.topics().groups_topic()?;
    let shard = partition_of_key(name.as_bytes(), u32::try_from(topic.partitions.len()).ok()?);
    Some((shard, *topic.partitions.get(usize::try_from(shard.get()).ok()?)?))
}

/// The error for a request to a node that does not lead the shard.
pub fn not_leader(now: Leadership) -> Refusal {
    match now.leader.filter(|_| !now.is_self) {
        Some(leader) => {
            let message = format!("node {leader} leads this shard of consumer groups");
            Refusal::new(Reason::NotLeader, message).led_by(Some(leader))
        }
        None => no_leader(),
    }
}

/// The error for a request while the shard has no leader.
pub fn no_leader() -> Refusal {
    let message = "this shard of consumer groups has no leader now; an election takes about a second: retry";
    Refusal::new(Reason::NoLeader, message).retry_after(RETRY_AFTER)
}
