//! The replicated state of one shard of consumer groups: members, partition assignment and committed offsets. The
//! leader of the shard's Raft group sends assignments to members and proposes what it observes: session timeouts and
//! topic changes.
//!
//! *Native* members use Busbar's own protocol.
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
//! The methods of [`GroupShard`] are in this file and in `idle`. They call `join` for a join's checks, `offsets` for
//! commits and resets, `pending` for the offsets of transactions, `topic_view` for topic metadata, `hidden` for the
//! offsets in deleted topics, `snapshot` for checkpoints, `restore` for backups, `filter` for a group's filter, and
//! `edit` for an operator's edits.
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
mod edit;
mod filter;
mod final_offsets;
mod hidden;
mod idle;
mod indexed;
mod join;
pub mod kafka;
mod loss;
mod membership;
mod offsets;
mod overwrite;
mod passes;
mod pending;
pub mod queue;
mod restore;
mod room;
mod shard_limits;
mod snapshot;
mod state;
mod topic_view;

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{ClaimId, GroupName, MemberId, Reason, Refusal, TopicId, TopicName, limits};
use bytes::Bytes;

use crate::{
    capacity::{self, Size, Usage},
    codec::DecodeError,
    remote::Lineage,
    transaction::{self, Coordinator},
};
use filter::FilterState;
use join::JoinKind;
use membership::Membership;
use room::{GroupIndex, IndexEntry};
use state::OFFSETS_BYTES_MAX;

pub use canary::{Canary, CanaryRollback, CanaryRule};
pub use command::{Command, CommitEntry, HeldClaim, Join, ResetEntry, Subscribe, TopicInfo, TopicView};
pub use edit::{Edit, ReplaceCommit};
pub use final_offsets::FinalOffsets;
pub use hidden::HiddenTopic;
pub use idle::Sample;
pub use indexed::{Index, Indexed, PartitionsByMember};
pub use loss::Loss;
pub use membership::Member;
pub use overwrite::StateOverwrite;
pub use passes::Pass;
pub use pending::{Markers, PendingCommand, Staging};
pub use restore::{GroupKind, RestoreGroup, SavedGroup, SavedGroups, SavedOffset};
pub use shard_limits::ShardLimits;
pub use state::{Committed, Group, PartitionKey, Position};

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Outcome {
    /// The member has joined.
    Joined {
        /// The member's id.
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
    /// The edit is stored.
    Edited,
    /// The edit is not stored, because a newer commit has overtaken it.
    EditOutdated,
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

/// A topic as the catalog has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The topic's name.
    pub name: TopicName,
    /// How many partitions the topic has.
    pub partitions: u32,
}

/// Upper bound on a topic's encoded size, without its name.
const TOPIC_BYTES: usize = 32;

impl Topic {
    fn bytes(&self) -> usize {
        TOPIC_BYTES + self.name.as_str().len()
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
    hidden: BTreeMap<TopicId, HiddenTopic>,
    groups: BTreeMap<GroupName, Group>,
    index: GroupIndex,
    markers: Markers,
    transactions: Coordinator,
    lineage: Lineage,
    final_offsets: FinalOffsets,
}

impl Default for GroupShard {
    fn default() -> Self {
        Self::new()
    }
}

/// Commands, checkpoints and backups.
impl GroupShard {
    /// A shard without groups.
    pub fn new() -> Self {
        Self {
            catalog_version: 0,
            final_offsets: FinalOffsets::default(),
            policies_revision: 0,
            changes: 0,
            next_member: MemberId::new(1),
            claim_floor: ClaimId::new(0),
            limits: ShardLimits::INITIAL,
            bytes: 0,
            topics: BTreeMap::new(),
            hidden: BTreeMap::new(),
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
            Command::Join(join) => self.join(join, String::new(), None, JoinKind::Named),
            Command::JoinAs { join, version } => self.join(join, version, None, JoinKind::Named),
            Command::Subscribe(subscribe) => self.subscribe(*subscribe),
            Command::Remove { group, member, joins, now_ms } => self.remove(&group, member, joins, now_ms),
            Command::Release { group, member, held } => self.release(&group, member, &held),
            Command::Commit { group, member, number, entries } => {
                offsets::commit(self, &group, member, number, entries)
            }
            Command::Reset { group, entries, force, topics } => {
                offsets::reset(self, &group, &entries, &BTreeMap::new(), force, &topics)
            }
            Command::Delete { group } => self.delete(&group),
            Command::UpdateTopics(topics) => topic_view::update_topics(self, &topics),
            Command::RemoveIdle { before_ms } => Ok(self.remove_idle(before_ms)),
            Command::SetCanary { group, revision, rule } => self.set_canary(&group, revision, rule),
            Command::RollBackCanary { group, rule, why } => Ok(self.roll_back_canary(&group, &rule, why)),
            Command::Kafka(command) => Ok(Outcome::Kafka(kafka::apply(self, *command, None))),
            Command::Transaction(command) => {
                self.transactions.apply(*command, self.limits.has_reserves).map(Outcome::Transaction)
            }
            Command::Pending(command) => pending::apply(self, *command),
            Command::Queue(command) => queue::apply(self, *command).map(Outcome::Queue),
            Command::Restore(command) => restore::apply(self, *command),
            Command::Edit(command) => edit::apply(self, *command),
            Command::Announce(announcement) => {
                self.lineage.announce(announcement);
                Ok(Outcome::Announced)
            }
            Command::RaiseLimits | Command::AddReserves if self.limits.has_reserves => Ok(Outcome::LimitsRaised),
            Command::RaiseLimits => Ok(self.raise_limits(ShardLimits::RAISED)),
            Command::AddReserves => Ok(self.raise_limits(ShardLimits::WITH_RESERVES)),
            Command::RaiseToLevel14 if self.limits.has_level_14 => Ok(Outcome::LimitsRaised),
            Command::RaiseToLevel14 => Ok(self.raise_limits(ShardLimits::LEVEL_14)),
            Command::RaiseToLevel15 => Ok(self.raise_limits(ShardLimits::LEVEL_15)),
            Command::ForgetTopics(purged) => Ok(hidden::forget(self, &purged)),
            Command::Assign { group } => {
                self.rebalance(&group);
                Ok(Outcome::Assigned)
            }
        };
        result.unwrap_or_else(Outcome::Refused)
    }

    /// Encodes the whole state.
    pub fn encode(&self) -> Bytes {
        snapshot::encode(self)
    }

    /// Decodes a checkpoint.
    ///
    /// # Errors
    /// The bytes are invalid, have an unknown version, or violate an invariant.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        snapshot::decode(bytes)
    }

    /// The committed offsets in the topics that `keeps` selects.
    pub fn save(&self, keeps: impl Fn(TopicId) -> bool) -> SavedGroups {
        restore::save(self.groups.iter(), keeps)
    }

    /// The offsets of the deleted topics that the shard has dropped last.
    pub fn final_offsets(&self) -> &FinalOffsets {
        &self.final_offsets
    }
}

/// Queries.
impl GroupShard {
    /// Every group, by name.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = (&GroupName, &Group)> {
        self.groups.iter()
    }

    /// The group of that name.
    pub fn group(&self, name: &GroupName) -> Option<&Group> {
        self.groups.get(name)
    }

    /// The groups that may need their coordinator, by name: those with members, pending offsets or a canary, and Kafka
    /// groups that have nothing.
    pub fn active_groups(&self) -> impl Iterator<Item = (&GroupName, &Group)> {
        self.index.active.iter().filter_map(|name| self.groups.get_key_value(name))
    }

    /// The groups without members and pending offsets, the last used one first.
    pub fn idle_groups(&self) -> impl Iterator<Item = (&GroupName, &Group)> {
        self.index.occupancy.idle().rev().filter_map(|(_, name)| self.groups.get_key_value(name))
    }

    /// The groups that are in use, and then at most `idle_max` that were used last.
    pub fn recent_groups(&self, idle_max: usize) -> impl Iterator<Item = (&GroupName, &Group)> {
        self.active_groups().filter(|(_, group)| !group.is_idle()).chain(self.idle_groups().take(idle_max))
    }

    /// The groups that have had no member since before `before_ms`, oldest first.
    pub fn names_idle_before(&self, before_ms: i64) -> impl Iterator<Item = &GroupName> {
        self.index.occupancy.idle_before(before_ms)
    }

    /// The command that deletes idle groups, if there are any.
    pub fn idle_before(&self, before_ms: i64) -> Option<Command> {
        self.names_idle_before(before_ms).next().map(|_| Command::RemoveIdle { before_ms })
    }

    /// Whether the group gets offset 0 in this partition as soon as the shard learns that the topic has grown by it.
    pub fn awaits_start(&self, group: &Group, key: PartitionKey) -> bool {
        topic_view::awaits_start(self, group, key)
    }

    /// The topics that a group's members subscribe to, and whose changes the shard must learn of.
    pub fn followed_topics<'a>(&self, group: &'a Group) -> impl Iterator<Item = &'a TopicName> + use<'a> {
        let classic = topic_view::classic_subscriptions(self, group);
        group.subscriptions().chain(classic.into_iter().flat_map(BTreeMap::keys))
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

    /// The deleted topics in which groups keep hidden offsets.
    pub fn hidden_topics(&self) -> &BTreeMap<TopicId, HiddenTopic> {
        &self.hidden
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
}

/// Native members and their canaries.
impl GroupShard {
    /// Adds a native member, or reconnects or replaces a known one.
    ///
    /// A new instance gets new claims, which fence the commits of the replaced instance. A large group defers its new
    /// targets to [`Command::Assign`], so that many joins cost one rebalance.
    fn join(
        &mut self,
        join: Join,
        version: String,
        filter: Option<String>,
        kind: JoinKind,
    ) -> Result<Outcome, Refusal> {
        topic_view::check_view(self, &join.seen)?;
        join::check_arguments(&join, kind)?;
        let known = join::find_member(self, &join)?;
        self.check_no_other_protocol(&join)?;
        if let Some(stated) = &filter {
            filter::require_level(self)?;
            filter::check_join(self, &join, known, stated)?;
        }
        join::check_fits(self, &join, &version, filter.as_deref().unwrap_or_default(), known)?;

        let id = known.unwrap_or(self.next_member);
        let Join { group: name, member: _, name: member_name, instance, topics, session_timeout_ms, seen } = join;
        topic_view::apply_view(self, &seen);
        self.ensure_group(&name);
        if known.is_none() {
            self.next_member = MemberId::new(id.get() + 1);
        }

        let defers = self.may_defer_rebalance(&name, &topics, known.is_none());
        let joins = self.change(&name, |group, all_topics| {
            group.adopt_filter(filter.as_deref());
            let before = group.members().get(&id);
            let joins = before.map_or(0, |before| before.joins) + u64::from(kind != JoinKind::Rematched);
            let is_new_instance = before.is_some_and(|before| before.instance != instance);
            if defers {
                // Until the rebalance, the member keeps its targets in the topics that it still reads. With another
                // version it may enter or leave the canary, and then keeps none. Nor does it with another filter.
                let keeps_side = group.canary().is_none() || before.is_none_or(|before| before.version == version);
                let waits = filter.as_deref().zip(group.filter()).is_some_and(|(stated, stored)| stated != stored);
                group.defer_rebalance(id, |topic| {
                    keeps_side && !waits && all_topics.get(&topic).is_some_and(|topic| topics.contains(&topic.name))
                });
            }
            let member = Member { name: member_name, instance, topics, session_timeout_ms, joins, version, filter };
            group.insert_member(id, member);
            if is_new_instance {
                group.free_all(id);
            }
            joins
        });

        if !defers {
            self.rebalance(&name);
        }
        Ok(Outcome::Joined { member: id, joins: joins.unwrap_or(0) })
    }

    /// Joins with matched topics, or changes them. The start offsets are part of the same command, so that no member
    /// gets a new topic's partition without one.
    fn subscribe(&mut self, subscribe: Subscribe) -> Result<Outcome, Refusal> {
        let Subscribe { join, version, filter, patterns, joins, started, starts } = subscribe;
        let name = join.group.clone();
        let member = join.member.and_then(|id| self.groups.get(&name)?.members().get(&id));
        if joins.is_some() && joins != member.map(|member| member.joins) {
            return Err(refusal(Reason::FailedPrecondition, "the member has left, or has opened another stream"));
        }

        let kind = if joins.is_some() { JoinKind::Rematched } else { JoinKind::Matched };
        let states_patterns = filter.is_some();
        let joined = self.join(join, version, filter, kind)?;
        // The patterns are only advice for a copy, so a full shard refuses no member because of them.
        let stores_patterns = states_patterns && self.check_capacity(state::patterns_bytes(&patterns)).is_ok();
        self.change(&name, |group, topics| {
            if stores_patterns && (!patterns.is_empty() || group.members().len() == 1) {
                group.set_patterns(patterns);
            }
            for id in started {
                if let Some(topic) = topics.get(&id).filter(|topic| group.membership.subscribes(&topic.name)) {
                    group.start_partitions(id, 0..topic.partitions, &starts);
                }
            }
        });
        Ok(joined)
    }

    /// Refuses a native join while the group has Kafka members or a queue's workers.
    fn check_no_other_protocol(&self, join: &Join) -> Result<(), Refusal> {
        if self.groups.get(&join.group).and_then(Group::kafka).is_some_and(|kafka| kafka.member_count() > 0) {
            let message = format!("group '{}' has members that use Kafka's protocol: stop them first", join.group);
            return Err(refusal(Reason::GroupActive, message));
        }
        if self.groups.get(&join.group).and_then(Group::queue).is_some_and(|queue| !queue.workers().is_empty()) {
            let message = format!("group '{}' is a queue: join it as a worker, or stop its workers first", join.group);
            return Err(refusal(Reason::GroupActive, message));
        }
        Ok(())
    }

    /// Whether the join of a member that reads `topics` may leave the new targets to [`Command::Assign`].
    fn may_defer_rebalance(&self, name: &GroupName, topics: &BTreeSet<TopicName>, is_new_member: bool) -> bool {
        let Some(group) = self.groups.get(name) else { return false };
        // A topic's first member needs its partitions in its first assignment. Otherwise it would seem ready, and then
        // start at a later end of the log.
        let adds_topic = topics.iter().any(|topic| !group.membership.subscribes(topic));
        !adds_topic && self.is_large(name, usize::from(is_new_member))
    }

    /// Duplicate and delayed commands are harmless, because `joins` identifies the membership that ended.
    fn remove(&mut self, name: &GroupName, member: MemberId, joins: u64, now_ms: i64) -> Result<Outcome, Refusal> {
        let is_current = |group: &Group| group.members().get(&member).is_some_and(|known| known.joins == joins);
        if !self.groups.get(name).is_some_and(is_current) {
            return Ok(Outcome::Removed);
        }

        self.change(name, |group, _| {
            group.remove_member(member);
            if group.members().is_empty() {
                group.idle_since_ms = now_ms;
            }
        });
        if self.is_large(name, 0) {
            self.change(name, |group, _| {
                group.defer_rebalance(member, |_| false);
                group.free_all(member);
            });
        } else {
            self.rebalance(name);
        }
        Ok(Outcome::Removed)
    }

    /// Whether a group with `added` more members is too large to rebalance for each of them.
    fn is_large(&self, name: &GroupName, added: usize) -> bool {
        self.groups.get(name).map_or(0, Group::member_count) + added > self.limits.members_assigned_at_once
    }

    fn release(&mut self, name: &GroupName, member: MemberId, held: &[HeldClaim]) -> Result<Outcome, Refusal> {
        self.require_member(name, member)?;
        self.change(name, |group, _| {
            let is_held = |held: &&HeldClaim| group.holds(member, held);
            let keys: Vec<PartitionKey> = held.iter().filter(is_held).map(|held| held.key).collect();
            group.free(&keys);
        });
        Ok(Outcome::Released)
    }

    fn set_canary(&mut self, name: &GroupName, revision: u64, rule: Option<CanaryRule>) -> Result<Outcome, Refusal> {
        if revision < self.policies_revision.max(1) {
            return Err(refusal(Reason::NoLeader, format!("revision {revision} of the policies is outdated")));
        }
        if self.require(name)?.canary().map(|canary| &canary.rule) == rule.as_ref() {
            return Ok(Outcome::CanaryChanged(false));
        }

        let canary = rule.map(|rule| Canary { rule, rollback: None });
        self.check_capacity(canary.as_ref().map_or(0, Canary::bytes))?;
        self.policies_revision = revision;
        self.change(name, |group, _| group.set_canary(canary));
        self.rebalance(name);
        Ok(Outcome::CanaryChanged(true))
    }

    /// Does nothing if the rule has changed since the failures were counted, or if the canary is rolled back already.
    fn roll_back_canary(&mut self, name: &GroupName, rule: &CanaryRule, why: CanaryRollback) -> Outcome {
        let canary = self.groups.get_mut(name).and_then(|group| group.canary.as_mut());
        let Some(canary) = canary.filter(|canary| canary.rule == *rule && canary.rollback.is_none()) else {
            return Outcome::CanaryChanged(false);
        };
        canary.rollback = Some(why);
        self.rebalance(name);
        Outcome::CanaryChanged(true)
    }

    fn require_member(&self, name: &GroupName, member: MemberId) -> Result<&Group, Refusal> {
        let group = self.groups.get(name).filter(|group| group.members().contains_key(&member));
        group.ok_or_else(|| {
            let message = format!("group '{name}' has no member {member}: its session has ended, join again");
            refusal(Reason::UnknownMember, message)
        })
    }
}

/// Creating, changing and deleting groups.
impl GroupShard {
    fn require(&self, name: &GroupName) -> Result<&Group, Refusal> {
        let unknown = || refusal(Reason::UnknownGroup, format!("there is no consumer group '{name}'"));
        self.groups.get(name).ok_or_else(unknown)
    }

    /// Creates a group, unless it exists.
    fn ensure_group(&mut self, name: &GroupName) {
        if !self.groups.contains_key(name) {
            let mut group = Group::new(name.as_str().len());
            group.last_claim = self.claim_floor;
            if self.limits.has_level_15 {
                group.claim_at_creation = self.claim_floor;
            }
            if self.limits.has_level_14 {
                group.set_filter_state(FilterState::New);
            }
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
        let bytes = group.bytes();
        let generation = group.generation();
        let before = IndexEntry::of(group);
        let done = change(group, &self.topics);
        self.index.replace(name, before, IndexEntry::of(group));
        self.bytes = self.bytes - bytes + group.bytes();
        self.changes += u64::from(group.generation() != generation);
        Some(done)
    }

    /// Rebalances a group within the shard's remaining capacity.
    fn rebalance(&mut self, name: &GroupName) {
        let free_bytes = self.free_bytes();
        let limits = self.limits;
        self.change(name, |group, topics| group.rebalance(name, topics, free_bytes, limits));
    }

    fn delete(&mut self, name: &GroupName) -> Result<Outcome, Refusal> {
        let members = self.require(name)?.member_count();
        if members > 0 {
            return Err(active(name, members, "stop them first"));
        }
        self.remove_group(name);
        Ok(Outcome::Deleted)
    }

    /// Deletes the groups that have had no member since before `before_ms`.
    fn remove_idle(&mut self, before_ms: i64) -> Outcome {
        let idle: Vec<GroupName> = self.names_idle_before(before_ms).cloned().collect();
        for name in &idle {
            self.remove_group(name);
        }
        Outcome::IdleRemoved(idle.len())
    }

    fn remove_group(&mut self, name: &GroupName) {
        if let Some(gone) = self.groups.remove(name) {
            self.index.remove(name, IndexEntry::of(&gone));
            self.bytes -= gone.bytes();
            self.changes += 1;
            self.claim_floor = self.claim_floor.max(gone.last_claim);
        }
    }
}

/// Size and limits.
impl GroupShard {
    /// Upper bound on the encoded size of the shard's groups and topics.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// By how many bytes the hidden offsets take the shard beyond its limit.
    pub fn hidden_excess(&self) -> u64 {
        let room = self.limit_without_reserve().bytes.saturating_sub(self.bytes);
        self.hidden.values().map(|topic| topic.bytes).sum::<u64>().saturating_sub(room as u64)
    }

    /// The limits in force.
    pub fn limits(&self) -> ShardLimits {
        self.limits
    }

    /// How full the shard's tables are.
    pub fn usage(&self, now_ms: i64) -> Vec<Usage> {
        let limit = self.limit_without_reserve();
        let mut all = vec![
            Usage { table: "groups", used: self.groups.len(), limit: limit.entries },
            Usage { table: "group_bytes", used: self.bytes, limit: limit.bytes },
        ];
        all.extend(self.transactions.usage(now_ms));
        all
    }

    fn raise_limits(&mut self, limits: ShardLimits) -> Outcome {
        self.limits = limits;
        Outcome::LimitsRaised
    }

    fn free_bytes(&self) -> usize {
        self.limits.bytes.saturating_sub(self.bytes)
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

    fn check_offsets_fit(&self, name: &GroupName, grown: usize) -> Result<(), Refusal> {
        if grown > 0 {
            self.check_capacity(grown)?;
        }

        if grown > self.require(name)?.room_for_offsets() {
            let message = format!(
                "the offsets of group '{name}' would exceed {OFFSETS_BYTES_MAX} bytes: keep less state beside them"
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(())
    }

    /// Checks that the group exists, or may be created.
    fn check_room_for(&self, name: &GroupName) -> Result<(), Refusal> {
        if self.groups.contains_key(name) {
            return Ok(());
        }
        if self.groups.len() >= self.limits.groups_with_reserve() {
            let message = format!("this shard has the maximum of {} groups: delete unused ones", self.groups.len());
            return Err(refusal(Reason::LimitReached, message));
        }
        if self.limits.has_reserves && !self.index.occupancy.admits(name.as_str(), self.limit_without_reserve()) {
            let advice = "reuse names, delete unused groups, or set a short groups.offsets_retention_ms";
            return Err(capacity::no_room("the groups of this shard", name.as_str(), advice));
        }
        Ok(())
    }

    fn limit_without_reserve(&self) -> Size {
        Size { entries: self.limits.groups, bytes: self.limits.bytes.min(limits::LARGE_SHARD_BYTES_MAX) }
    }
}

fn refusal(reason: Reason, message: impl Into<String>) -> Refusal {
    Refusal::new(reason, message)
}

fn active(name: &GroupName, members: usize, advice: &str) -> Refusal {
    refusal(Reason::GroupActive, format!("group '{name}' has members ({members}): {advice}"))
}
