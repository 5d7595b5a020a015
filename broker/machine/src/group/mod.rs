//! The replicated state of one shard of consumer groups: members, partition assignment and committed offsets. The
//! leader of the shard's Raft group sends assignments to members and proposes what it observes: session timeouts and
//! topic changes.
//!
//! ```text
//!   Command ──▶ GroupShard::apply ──▶ Outcome          refused: nothing changed
//!
//!   a partition:   free ──grant(claim n)──▶ held by A ──A releases or leaves──▶ free ──grant(claim n+1)──▶ held by B
//!                                             └ target B: A is asked to finish; B waits
//! ```
//! Kafka clients have [their own protocols](kafka) for membership, on the same offsets, and so have [queues](queue).
//! A shard also holds a [coordinator of transactions](crate::transaction).
//!
//! Invariants:
//! - a partition has at most one holder, and its claim increases whenever the holder changes;
//! - a commit is accepted only under the holder's current claim; under one claim the offset never decreases, and an
//!   older commit never overwrites a newer one;
//! - a rebalance does not affect partitions that need not move;
//! - member ids are never reused within a shard;
//! - a shard's state is bounded by its [`ShardLimits`], because it is in memory and in one checkpoint;
//! - time, topics and session timeouts are arguments that the proposer supplies.

mod assignment;
mod canary;
mod command;
mod indexed;
pub mod kafka;
mod members;
mod membership;
mod offsets;
mod pending;
pub mod queue;
mod restore;
mod room;
mod shard_limits;
mod snapshot;
mod state;
mod topics;

use std::collections::BTreeMap;

use busbar_proto::{ClaimId, GroupName, MemberId, Reason, Refusal, TopicId};

use crate::{
    remote::Lineage,
    transaction::{self, Coordinator},
};
use membership::Membership;
use room::{GroupIndex, IndexEntry};

pub use canary::{Canary, CanaryRollback, CanaryRule};
pub use command::{Command, CommitEntry, HeldClaim, Join, ResetEntry, TopicInfo, TopicView};
pub use indexed::{Index, Indexed, PartitionsByMember};
pub use membership::Member;
pub use pending::{Markers, PendingCommand, Staging};
pub use restore::{GroupKind, RestoreGroup, SavedGroup, SavedGroups, SavedOffset};
pub use shard_limits::ShardLimits;
pub use state::{Committed, Group, PartitionKey, Position};
pub use topics::Topic;

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Outcome {
    /// The member has joined.
    Joined {
        /// Its id.
        member: MemberId,
        /// The member's join count. It distinguishes this stream's membership from earlier ones.
        joins: u64,
    },
    /// The member is removed, or was already removed.
    Removed,
    /// The partitions are released, or already had another holder.
    Released,
    /// The result of each entry, in order.
    Committed(Vec<Result<(), Refusal>>),
    /// The offsets are set.
    Reset,
    /// The group is deleted.
    Deleted,
    /// The topic metadata is updated.
    TopicsUpdated,
    /// That many groups without members are deleted.
    IdleRemoved(usize),
    /// Whether the canary has changed; if not, the command was repeated or is outdated.
    CanaryChanged(bool),
    /// The result of a Kafka group's command.
    Kafka(Result<kafka::Reply, kafka::KafkaError>),
    /// The shard has the requested limits, or higher ones.
    LimitsRaised,
    /// The group's targets follow its members, or there is no such group.
    Assigned,
    /// The result of a command for the coordinator of transactions.
    Transaction(transaction::Reply),
    /// The offsets are staged, or the marker is applied.
    PendingChanged,
    /// The result of a queue's command.
    Queue(queue::Reply),
    /// The backup is announced.
    Announced,
    /// The command was rejected and changed nothing.
    Refused(Refusal),
}

impl Outcome {
    /// The outcome, unless it is a refusal.
    ///
    /// # Errors
    /// The refusal.
    pub fn into_result(self) -> Result<Self, Refusal> {
        match self {
            Self::Refused(refusal) => Err(refusal),
            done => Ok(done),
        }
    }
}

/// The state machine of one shard of consumer groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupShard {
    /// The catalog version of the topic metadata. Older views are rejected.
    catalog_version: u64,
    /// The revision of the policies that the canary rules are from. Older ones are rejected.
    policies_revision: u64,
    /// Changes of any group's assignment so far.
    changes: u64,
    next_member: MemberId,
    /// New groups allocate claims above this. A deleted group may have had the same name, and external stores may
    /// remember its claims.
    claim_floor: ClaimId,
    limits: ShardLimits,
    /// Upper bound on the encoded size.
    bytes: usize,
    topics: BTreeMap<TopicId, Topic>,
    groups: BTreeMap<GroupName, Group>,
    index: GroupIndex,
    markers: Markers,
    transactions: Coordinator,
    lineage: Lineage,
}

impl Default for GroupShard {
    fn default() -> Self {
        Self::new()
    }
}

impl GroupShard {
    /// A shard without groups.
    pub fn new() -> Self {
        Self {
            catalog_version: 0,
            policies_revision: 0,
            changes: 0,
            next_member: MemberId::new(1),
            claim_floor: ClaimId::new(0),
            limits: ShardLimits::INITIAL,
            bytes: 0,
            topics: BTreeMap::new(),
            groups: BTreeMap::new(),
            index: GroupIndex::default(),
            markers: Markers::default(),
            transactions: Coordinator::default(),
            lineage: Lineage::default(),
        }
    }

    /// Applies one committed command.
    pub fn apply(&mut self, command: Command) -> Outcome {
        let result = match command {
            Command::Join(join) => self.join(join, String::new()),
            Command::JoinAs { join, version } => self.join(join, version),
            Command::Remove { group, member, joins, now_ms } => self.remove(&group, member, joins, now_ms),
            Command::Release { group, member, held } => self.release(&group, member, &held),
            Command::Commit { group, member, number, entries } => self.commit(&group, member, number, entries),
            Command::Reset { group, entries, force, topics } => self.reset(&group, &entries, force, &topics),
            Command::Delete { group } => self.delete(&group),
            Command::UpdateTopics(topics) => self.update_topics(&topics),
            Command::RemoveIdle { before_ms } => Ok(self.remove_idle(before_ms)),
            Command::SetCanary { group, revision, rule } => self.set_canary(&group, revision, rule),
            Command::RollBackCanary { group, rule, why } => Ok(self.roll_back_canary(&group, &rule, why)),
            Command::Kafka(command) => Ok(Outcome::Kafka(kafka::apply(self, *command, None))),
            Command::Transaction(command) => {
                self.transactions.apply(*command, self.limits.has_reserves).map(Outcome::Transaction)
            }
            Command::Pending(command) => pending::apply(self, *command),
            Command::Queue(command) => queue::apply(self, *command).map(Outcome::Queue),
            Command::Restore(command) => self.restore(*command),
            Command::Announce(announcement) => {
                self.lineage.announce(announcement);
                Ok(Outcome::Announced)
            }
            Command::AddReserves => {
                self.limits = ShardLimits::WITH_RESERVES;
                Ok(Outcome::LimitsRaised)
            }
            Command::RaiseLimits if self.limits.has_reserves => Ok(Outcome::LimitsRaised),
            Command::RaiseLimits => {
                self.limits = ShardLimits::RAISED;
                Ok(Outcome::LimitsRaised)
            }
            Command::Assign { group } => {
                self.rebalance(&group);
                Ok(Outcome::Assigned)
            }
        };
        result.unwrap_or_else(Outcome::Refused)
    }

    /// Every group, by name.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = (&GroupName, &Group)> {
        self.groups.iter()
    }

    /// The group of that name.
    pub fn group(&self, name: &GroupName) -> Option<&Group> {
        self.groups.get(name)
    }

    /// The transactions that the shard coordinates.
    pub fn transactions(&self) -> &Coordinator {
        &self.transactions
    }

    /// The backups that its leaders have announced.
    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// The markers that its groups have received, from any coordinator.
    pub fn markers(&self) -> &Markers {
        &self.markers
    }

    /// The topics that groups read or have committed to, as last seen.
    pub fn topics(&self) -> &BTreeMap<TopicId, Topic> {
        &self.topics
    }

    /// Changes of any group's membership or assignment so far.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The catalog version of the topic metadata.
    pub fn catalog_version(&self) -> u64 {
        self.catalog_version
    }

    /// The revision of the policies that the last change of a canary rule came from; 0 if there was none.
    pub fn policies_revision(&self) -> u64 {
        self.policies_revision
    }

    /// Upper bound on the encoded size of the shard's groups and topics.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The limits in force.
    pub fn limits(&self) -> ShardLimits {
        self.limits
    }

    fn free_bytes(&self) -> usize {
        self.limits.bytes.saturating_sub(self.bytes)
    }

    /// Creates a group, unless it exists.
    fn ensure_group(&mut self, name: &GroupName) {
        if !self.groups.contains_key(name) {
            let mut group = Group::new(name.as_str().len());
            group.last_claim = self.claim_floor;
            self.bytes += group.bytes();
            self.index.add(name, IndexEntry::of(&group));
            self.groups.insert(name.clone(), group);
        }
    }

    /// Runs `change` on a group and the shard's topics, then updates the index and the counters.
    fn change<T>(
        &mut self,
        name: &GroupName,
        change: impl FnOnce(&mut Group, &BTreeMap<TopicId, Topic>) -> T,
    ) -> Option<T> {
        let group = self.groups.get_mut(name)?;
        let (bytes, generation) = (group.bytes(), group.generation());
        let before = IndexEntry::of(group);
        let done = change(group, &self.topics);
        self.index.replace(name, before, IndexEntry::of(group));
        self.bytes = self.bytes - bytes + group.bytes();
        self.changes += u64::from(group.generation() != generation);
        Some(done)
    }

    /// Rebalances a group within the shard's remaining capacity.
    fn rebalance(&mut self, name: &GroupName) {
        let (free_bytes, limits) = (self.free_bytes(), self.limits);
        self.change(name, |group, topics| group.rebalance(topics, free_bytes, limits));
    }

    fn require(&self, name: &GroupName) -> Result<&Group, Refusal> {
        let unknown = || refusal(Reason::UnknownGroup, format!("there is no consumer group '{name}'"));
        self.groups.get(name).ok_or_else(unknown)
    }

    fn check_capacity(&self, needed: usize) -> Result<(), Refusal> {
        if self.bytes + needed <= self.limits.bytes {
            return Ok(());
        }
        let message = format!(
            "the consumer groups of this shard hold {} bytes of at most {}: delete unused groups, or keep less state \
             beside the offsets",
            self.bytes, self.limits.bytes
        );
        Err(refusal(Reason::LimitReached, message))
    }
}

fn refusal(reason: Reason, message: impl Into<String>) -> Refusal {
    Refusal::new(reason, message)
}
