//! One consumer group: its membership, its partitions and their encoded size.
//!
//! A partition's *holder* is the member that reads the partition now, and its *target* is the member that should. The
//! target gets the partition only once the holder has released it or left, and gets a new *claim*: a fencing token for
//! commits.
//!
//! Invariants: every holder and target is a native member. `bytes` is an upper bound on what [`super::snapshot`]
//! writes. A partition without a holder, target or committed offset is not stored.

use std::{collections::BTreeMap, ops::Range};

use busbar_proto::{
    ClaimId, CommitNumber, Generation, GroupName, MemberId, Offset, PartitionId, TopicId, TopicName,
    derived::ReplayTopic, limits,
};
use bytes::Bytes;

use super::{
    FilterState, HeldClaim, Indexed, Member, Membership, PartitionsByMember, ShardLimits, Topic,
    assignment::{self, TopicSubscription},
    canary::{self, Canary},
    hidden::Hidden,
    kafka::{Bounds, KafkaGroup, OffsetMetadata},
    pending::{Pending, PendingOffsets},
    queue::Queue,
};
use crate::transaction::TransactionRef;

/// Upper bound on a group's encoded size, without its name, members and partitions.
pub(super) const GROUP_BYTES: usize = 64;
/// Upper bound on a partition's encoded size, without the client's state.
pub(super) const POSITION_BYTES: usize = 112;
/// Bytes of a group without its members. One message must hold an assignment with the state of all its partitions.
pub(super) const OFFSETS_BYTES_MAX: usize = busbar_proto::limits::SHARD_BYTES_MAX;

/// A partition of any topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionKey {
    /// The topic.
    pub topic: TopicId,
    /// The partition's number within the topic.
    pub partition: PartitionId,
}

/// A group's committed position in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The next offset to read.
    pub offset: Offset,
    /// Opaque client state.
    pub state: Bytes,
    /// Timestamp of the newest finished record; 0 = unknown.
    pub record_time_ms: i64,
}

/// A group's state for one partition: its assignment and committed offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The member that holds the partition.
    pub holder: Option<MemberId>,
    /// The claim of the current or last holder; 0 = never held.
    pub claim: ClaimId,
    /// The member that should hold the partition.
    pub target: Option<MemberId>,
    /// The last commit; `None` = nothing committed yet.
    pub committed: Option<Committed>,
    /// The claim of the last commit; 0 after a reset.
    pub committed_claim: ClaimId,
    /// The number of the last commit; 0 = the member does not number its commits.
    pub committed_number: CommitNumber,
    /// What a Kafka client has stored with the last commit.
    pub metadata: Option<OffsetMetadata>,
    /// What a Kafka client has committed in place of an offset, such as -2 for "the earliest". Only clients give it a
    /// meaning. Invariant: it is set exactly if there is `metadata` and nothing is `committed`.
    pub negative_offset: Option<i64>,
    /// What the group has read since its last resets.
    pub passes: Vec<super::Pass>,
    /// The unfinished records that a trim or retention has removed.
    pub loss: Option<Box<super::Loss>>,
}

impl Position {
    pub(super) fn bytes(&self) -> usize {
        let state = self.committed.as_ref().map_or(0, |committed| committed.state.len());
        let metadata = self.metadata.as_ref().map_or(0, OffsetMetadata::bytes);
        let loss = self.loss.as_deref().map_or(0, super::Loss::bytes);
        POSITION_BYTES + state + metadata + super::passes::bytes_of(&self.passes) + loss
    }

    fn is_needed(&self) -> bool {
        self.holder.is_some() || self.target.is_some() || self.committed.is_some() || self.negative_offset.is_some()
    }
}

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub(super) generation: Generation,
    pub(super) last_claim: ClaimId,
    /// The highest claim that a deleted group of this name may have had. See [`Self::claim_at_start`].
    pub(super) claim_at_creation: ClaimId,
    /// The highest claim at the last deletion of the offsets in each topic. See [`Self::claim_at_start`].
    pub(super) claims_at_deletion: BTreeMap<TopicId, ClaimId>,
    /// When the last member left, in milliseconds since the Unix epoch.
    pub(super) idle_since_ms: i64,
    pub(super) membership: Membership,
    pub(super) partitions: BTreeMap<PartitionKey, Position>,
    /// The holders and targets of `partitions`.
    pub(super) by_member: PartitionsByMember,
    /// Whether native members have changed since the targets were computed.
    pub(super) has_stale_targets: bool,
    pub(super) canary: Option<Canary>,
    pub(super) filter: FilterState,
    pub(super) patterns: Vec<String>,
    pub(super) pending: PendingOffsets,
    /// What the group has stored about topics that are in the trash. `bytes` does not count it.
    pub(super) hidden: BTreeMap<TopicId, Hidden>,
    pub(super) bytes: usize,
}

pub(super) fn patterns_bytes(patterns: &[String]) -> usize {
    patterns.iter().map(String::len).sum()
}

impl Group {
    pub(super) fn new(name_bytes: usize) -> Self {
        Self {
            generation: Generation::new(0),
            last_claim: ClaimId::new(0),
            claim_at_creation: ClaimId::new(0),
            claims_at_deletion: BTreeMap::new(),
            idle_since_ms: 0,
            membership: Membership::Native(Indexed::default()),
            partitions: BTreeMap::new(),
            by_member: PartitionsByMember::default(),
            has_stale_targets: false,
            canary: None,
            filter: FilterState::Unknown,
            patterns: Vec::new(),
            pending: PendingOffsets::new(),
            hidden: BTreeMap::new(),
            bytes: GROUP_BYTES + name_bytes,
        }
    }

    /// What the last member with patterns has asked for. A first member without any clears it. From feature level 14.
    pub fn patterns(&self) -> &[String] {
        &self.patterns
    }

    pub(super) fn set_patterns(&mut self, patterns: Vec<String>) {
        self.bytes += patterns_bytes(&patterns);
        self.bytes -= patterns_bytes(&std::mem::replace(&mut self.patterns, patterns));
    }

    /// Grows with each change of members, targets or holders.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// The group's membership, if Kafka clients have used it last.
    pub fn kafka(&self) -> Option<&KafkaGroup> {
        if let Membership::Kafka(kafka) = &self.membership { Some(kafka) } else { None }
    }

    /// The group's workers, if it is a queue.
    pub fn queue(&self) -> Option<&Queue> {
        if let Membership::Queue(queue) = &self.membership { Some(queue) } else { None }
    }

    /// The number of the group's members, of any protocol.
    pub fn member_count(&self) -> usize {
        match &self.membership {
            Membership::Native(members) => members.len(),
            Membership::Kafka(kafka) => kafka.member_count(),
            Membership::Queue(queue) => queue.workers().len(),
        }
    }

    /// The topics whose partitions the shard assigns to its members.
    pub fn subscriptions(&self) -> impl Iterator<Item = &TopicName> {
        self.membership.subscriptions().into_iter().flat_map(BTreeMap::keys)
    }

    /// How many members subscribe to one of [`Self::subscriptions`].
    pub fn subscribers(&self, topic: &TopicName) -> usize {
        self.membership.subscriptions().and_then(|topics| topics.get(topic)).copied().unwrap_or(0)
    }

    /// Whether the group waits for [`Command::Assign`](super::Command::Assign).
    pub fn is_assignment_due(&self) -> bool {
        self.has_stale_targets || Self::consumer(Some(self)).is_ok_and(|group| group.has_stale_targets)
    }

    /// The group's native members, by id.
    pub fn members(&self) -> &BTreeMap<MemberId, Member> {
        static NONE: BTreeMap<MemberId, Member> = BTreeMap::new();
        if let Membership::Native(members) = &self.membership { members } else { &NONE }
    }

    /// The partitions that the group reads or has committed offsets for.
    pub fn partitions(&self) -> &BTreeMap<PartitionKey, Position> {
        &self.partitions
    }

    /// The topics of [`Self::partitions`], each once.
    pub fn topics(&self) -> impl Iterator<Item = TopicId> {
        let next = move |topic: &TopicId| {
            let last = PartitionKey { topic: *topic, partition: PartitionId::new(u32::MAX) };
            self.partitions.range(last..).map(|(key, _)| key.topic).find(|next| next != topic)
        };
        std::iter::successors(self.partitions.keys().next().map(|key| key.topic), next)
    }

    /// The group's canary, if a policy sets one.
    pub fn canary(&self) -> Option<&Canary> {
        self.canary.as_ref()
    }

    /// Whether a member names the canary's version.
    pub fn is_canary(&self, member: MemberId) -> bool {
        let native = self.members().get(&member).map(|member| member.version.as_str());
        let version = native.or_else(|| Some(Self::consumer(Some(self)).ok()?.members.get(&member)?.client.version()));
        self.canary().zip(version).is_some_and(|(canary, version)| canary.rule.version == version)
    }

    /// When the last member left. Meaningless while the group has members.
    pub fn idle_since_ms(&self) -> i64 {
        self.idle_since_ms
    }

    /// Whether the group has neither members nor pending offsets.
    pub fn is_idle(&self) -> bool {
        self.member_count() == 0 && self.pending.is_empty()
    }

    /// The offsets that wait for a marker: the partition and the transaction of each.
    pub fn pending(&self) -> impl Iterator<Item = (PartitionKey, TransactionRef)> {
        self.pending.iter().flat_map(|(key, all)| all.iter().map(move |(transaction, _)| (*key, *transaction)))
    }

    /// Whether the partition's holder must wait for the transaction of an earlier holder.
    pub(super) fn is_delayed(&self, key: PartitionKey) -> bool {
        let Some(all) = self.pending.get(&key) else { return false };
        self.partitions.get(&key).is_some_and(|position| all.iter().any(|(_, pending)| pending.delays(position)))
    }

    pub(super) fn take_pending(&mut self, key: PartitionKey) -> Vec<(TransactionRef, Pending)> {
        let all = self.pending.remove(&key).unwrap_or_default();
        self.bytes -= all.iter().map(|(_, pending)| pending.bytes()).sum::<usize>();
        all
    }

    /// The partition must have no pending offsets.
    pub(super) fn put_pending(&mut self, key: PartitionKey, all: Vec<(TransactionRef, Pending)>) {
        if !all.is_empty() {
            self.bytes += all.iter().map(|(_, pending)| pending.bytes()).sum::<usize>();
            self.pending.insert(key, all);
        }
    }

    /// Upper bound on the group's encoded size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// How much the group's offsets and their state may still grow.
    pub(super) fn room_for_offsets(&self) -> usize {
        OFFSETS_BYTES_MAX.saturating_sub(self.bytes - self.membership.bytes())
    }

    /// Whether the group has no offsets and no chosen filter, so that its deletion changes nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty() && self.hidden.is_empty() && !self.has_chosen_filter()
    }

    /// The member's assignment: the partitions that it holds and keeps, once their offsets are stable.
    pub fn assignment(&self, member: MemberId) -> impl Iterator<Item = (PartitionKey, &Position)> {
        self.held_by(member).filter(move |(key, position)| position.target == Some(member) && !self.is_delayed(*key))
    }

    /// The partitions that the member holds and must release. It may not know yet that it holds them.
    pub fn to_release(&self, member: MemberId) -> impl Iterator<Item = (PartitionKey, ClaimId)> {
        let revoked = self.held_by(member).filter(move |(_, position)| position.target != Some(member));
        revoked.map(|(key, position)| (key, position.claim))
    }

    /// The partitions that a member holds, including those that it must release.
    fn held_by(&self, member: MemberId) -> impl Iterator<Item = (PartitionKey, &Position)> {
        let positions = self.by_member.of(member).map(move |key| (*key, &self.partitions[key]));
        positions.filter(move |(_, position)| position.holder == Some(member))
    }

    /// Whether the member holds the partition under this claim.
    pub(super) fn holds(&self, member: MemberId, held: &HeldClaim) -> bool {
        let position = self.partitions.get(&held.key);
        position.is_some_and(|position| position.holder == Some(member) && position.claim == held.claim)
    }

    /// Adds or replaces a native member. A group of another protocol must have no member, and becomes native.
    pub(super) fn insert_member(&mut self, id: MemberId, member: Member) {
        if !matches!(self.membership, Membership::Native(_)) {
            self.set_membership(Membership::Native(Indexed::default()));
        }
        let Membership::Native(members) = &mut self.membership else { unreachable!("the group was made native") };
        self.bytes += member.bytes();
        let replaced = members.set(id, Some(member));
        self.bytes -= replaced.as_ref().map_or(0, Member::bytes);
        self.bump_generation();
    }

    pub(super) fn remove_member(&mut self, id: MemberId) {
        if let Membership::Native(members) = &mut self.membership
            && let Some(gone) = members.set(id, None)
        {
            self.bytes -= gone.bytes();
            self.bump_generation();
        }
    }

    pub(super) fn set_membership(&mut self, membership: Membership) {
        // Only a queue's state can be larger. A member goes on from the offset alone then, and skips nothing.
        for committed in self.partitions.values_mut().filter_map(|position| position.committed.as_mut()) {
            if committed.state.len() > limits::COMMIT_STATE_BYTES_MAX {
                self.bytes -= std::mem::take(&mut committed.state).len();
            }
        }
        self.bytes += membership.bytes();
        self.bytes -= std::mem::replace(&mut self.membership, membership).bytes();
        self.bump_generation();
    }

    /// The limit of the state beside an offset.
    pub(super) fn state_bytes_max(&self) -> usize {
        if self.queue().is_some() { limits::QUEUE_STATE_BYTES_MAX } else { limits::COMMIT_STATE_BYTES_MAX }
    }

    pub(super) fn set_canary(&mut self, canary: Option<Canary>) {
        self.bytes += canary.as_ref().map_or(0, Canary::bytes);
        self.bytes -= std::mem::replace(&mut self.canary, canary).as_ref().map_or(0, Canary::bytes);
    }

    /// The position of a partition, created if missing.
    pub(super) fn position(&mut self, key: PartitionKey) -> &mut Position {
        let bytes = &mut self.bytes;
        self.partitions.entry(key).or_insert_with(|| {
            *bytes += POSITION_BYTES;
            Position::default()
        })
    }

    /// `by` is the claim and the number of the commit.
    pub(super) fn set_committed(&mut self, key: PartitionKey, committed: Committed, by: (ClaimId, CommitNumber)) {
        let position = self.position(key);
        let before = position.bytes();
        position.committed = Some(committed);
        position.metadata = None;
        position.negative_offset = None;
        (position.committed_claim, position.committed_number) = by;
        let after = position.bytes();
        self.bytes = self.bytes - before + after;
    }

    /// Makes the members read the offsets of these partitions again.
    pub(super) fn restart_readers(&mut self, keys: impl Iterator<Item = PartitionKey>) {
        let is_held = |key: &PartitionKey| self.partitions.get(key).is_some_and(|held| held.holder.is_some());
        let held: Vec<PartitionKey> = keys.filter(is_held).collect();
        self.free(&held);

        // A Kafka member reads its offsets only when it gets a partition.
        if let Some(mut kafka) = self.kafka().filter(|kafka| kafka.member_count() > 0).cloned() {
            kafka.clear();
            self.set_membership(Membership::Kafka(kafka));
            // A reset carries no time, and the old time could expire the emptied group at once. The coordinator looks
            // for this value, and replaces it through an empty commit.
            self.idle_since_ms = i64::MAX;
        }
    }

    pub(super) fn set_metadata(&mut self, key: PartitionKey, metadata: Option<OffsetMetadata>) {
        self.bytes += metadata.as_ref().map_or(0, OffsetMetadata::bytes);
        let before = std::mem::replace(&mut self.position(key).metadata, metadata);
        self.bytes -= before.as_ref().map_or(0, OffsetMetadata::bytes);
    }

    /// Commits the offset in `starts`, or else 0, as a reset does, in those of the partitions that have no commit.
    pub(super) fn start_partitions(
        &mut self,
        topic: TopicId,
        partitions: Range<u32>,
        starts: &BTreeMap<PartitionKey, Offset>,
    ) {
        for partition in partitions.map(PartitionId::new) {
            let key = PartitionKey { topic, partition };
            let offset = starts.get(&key).copied().unwrap_or_default();
            let start = || Committed { offset, state: Bytes::new(), record_time_ms: 0 };
            let position = self.position(key);
            position.committed.get_or_insert_with(start);
            position.negative_offset = None;
        }
    }

    pub(super) fn bump_generation(&mut self) {
        self.generation = Generation::new(self.generation.get() + 1);
    }

    pub(super) fn next_claim(&mut self) -> ClaimId {
        self.last_claim = ClaimId::new(self.last_claim.get() + 1);
        self.last_claim
    }

    /// Takes partitions from their holders and grants them to their targets.
    pub(super) fn free(&mut self, keys: &[PartitionKey]) {
        for key in keys {
            self.reassign(*key, |position| position.holder = None);
            self.grant(*key);
        }
        if !keys.is_empty() {
            self.bump_generation();
        }
    }

    /// Frees all partitions that a member holds.
    pub(super) fn free_all(&mut self, member: MemberId) {
        let held: Vec<PartitionKey> = self.held_by(member).map(|(key, _)| key).collect();
        self.free(&held);
    }

    /// Leaves new targets to a later rebalance. Until then, a member that has changed is the target only of the topics
    /// that it `keeps`.
    pub(super) fn defer_rebalance(&mut self, member: MemberId, keeps: impl Fn(TopicId) -> bool) {
        let lost: Vec<PartitionKey> = self.by_member.of(member).filter(|key| !keeps(key.topic)).copied().collect();
        for key in lost {
            self.reassign(key, |position| position.target = position.target.filter(|target| *target != member));
        }
        self.has_stale_targets = true;
    }

    /// Every change of a holder or a target goes through this, which updates the index.
    fn reassign(&mut self, key: PartitionKey, change: impl FnOnce(&mut Position)) {
        if let Some(position) = self.partitions.get_mut(&key) {
            self.by_member.unlink(key, [position.holder, position.target]);
            change(position);
            self.by_member.link(key, [position.holder, position.target]);
        }
    }

    /// Gives a free partition to its target under a new claim, or removes its position if nothing needs that.
    fn grant(&mut self, key: PartitionKey) {
        let claim = self.next_claim();
        let Some(position) = self.partitions.get(&key) else { return };
        match position.target {
            Some(target) => self.reassign(key, |position| (position.holder, position.claim) = (Some(target), claim)),
            None if !position.is_needed() => self.remove_position(key),
            None => {}
        }
    }

    pub(super) fn remove_position(&mut self, key: PartitionKey) {
        if let Some(gone) = self.partitions.remove(&key) {
            self.by_member.unlink(key, [gone.holder, gone.target]);
            self.bytes -= gone.bytes();
        }
    }

    /// Removes a deleted topic's partitions.
    pub(super) fn remove_topic(&mut self, topic: TopicId) {
        let keys: Vec<_> =
            self.partitions.keys().chain(self.pending.keys()).filter(|key| key.topic == topic).copied().collect();
        for key in &keys {
            self.take_pending(*key);
            self.remove_position(*key);
        }

        if let Membership::Queue(queue) = &mut self.membership {
            self.bytes -= queue.bytes();
            queue.retain_totals(|key| key.topic != topic);
            self.bytes += queue.bytes();
        }
        if !keys.is_empty() {
            self.bump_generation();
        }
    }

    /// Whether the group reads this topic, or has committed to it.
    pub(super) fn refers_to(&self, id: TopicId, name: &TopicName) -> bool {
        let first = PartitionKey { topic: id, partition: PartitionId::new(0) };
        let last = PartitionKey { topic: id, partition: PartitionId::new(u32::MAX) };
        self.membership.subscribes(name)
            || self.partitions.range(first..=last).next().is_some()
            || self.pending.range(first..=last).next().is_some()
    }

    /// Recomputes the targets, frees the partitions of removed members, and grants free partitions. New partitions that
    /// do not fit into `free_bytes` stay unassigned.
    pub(super) fn rebalance(
        &mut self,
        name: &GroupName,
        topics: &BTreeMap<TopicId, Topic>,
        free_bytes: usize,
        limits: ShardLimits,
    ) {
        self.has_stale_targets = false;

        // A group of Kafka's consumer protocol has its targets in its membership.
        let bytes_before = self.membership.bytes();
        if let Membership::Kafka(KafkaGroup::Consumer(consumer)) = &mut self.membership {
            let bounds = Bounds { topics, canary: self.canary.as_ref(), free_bytes, limits };
            let has_new_targets = consumer.follow_topics(bounds);
            if has_new_targets {
                self.bytes = self.bytes - bytes_before + self.membership.bytes();
                self.bump_generation();
                return;
            }
        }

        // Without native members the plan is empty, and the steps below only clean up.
        let origins = self.origins_of_replays(name, topics);
        let (replays, subscriptions): (Vec<_>, Vec<_>) = self
            .subscribed_topics(topics)
            .into_iter()
            .partition(|subscription| origins.contains_key(&subscription.topic));
        let mut plan = assignment::plan(&subscriptions, |key| {
            let position = self.partitions.get(&key);
            position.map_or((None, None), |position| (position.target, position.holder))
        });
        for subscription in &replays {
            let partitions = topics[&subscription.topic].partitions;
            assignment::add_twins(&mut plan, subscription, partitions, origins[&subscription.topic]);
        }

        self.add_planned_positions(&plan, free_bytes);
        let has_reassigned = self.follow_plan(&plan);
        let has_granted = self.grant_free_partitions();
        if has_reassigned || has_granted {
            self.bump_generation();
        }
    }

    /// The ids of the group's replay topics, each with that of its origin, if members subscribe to both.
    fn origins_of_replays(&self, name: &GroupName, topics: &BTreeMap<TopicId, Topic>) -> BTreeMap<TopicId, TopicId> {
        let subscribed = topics.iter().filter(|(_, topic)| self.membership.subscribes(&topic.name));
        let ids: BTreeMap<&str, TopicId> = subscribed.map(|(id, topic)| (topic.name.as_str(), *id)).collect();
        let origin_of = |topic| ids.get(ReplayTopic::origin_for(topic, name.as_str())?).copied();
        ids.iter().filter_map(|(topic, id)| Some((*id, origin_of(*topic)?))).collect()
    }

    /// Creates the positions of the plan's new partitions, as far as they fit into `free_bytes`.
    fn add_planned_positions(&mut self, plan: &BTreeMap<PartitionKey, MemberId>, free_bytes: usize) {
        let mut positions_left = free_bytes / POSITION_BYTES;
        for key in plan.keys() {
            if positions_left > 0 && !self.partitions.contains_key(key) {
                positions_left -= 1;
                self.position(*key);
            }
        }
    }

    /// Gives each position its planned target. A holder that is still a member keeps its partition until it releases
    /// it. Returns whether anything has changed.
    fn follow_plan(&mut self, plan: &BTreeMap<PartitionKey, MemberId>) -> bool {
        let mut changes = Vec::new();
        for (key, position) in &self.partitions {
            let holder = position.holder.filter(|id| self.members().contains_key(id));
            let target = plan.get(key).copied();
            if holder != position.holder || target != position.target {
                changes.push((*key, holder, target));
            }
        }

        for &(key, holder, target) in &changes {
            self.reassign(key, |position| {
                position.holder = holder;
                position.target = target;
            });
        }
        !changes.is_empty()
    }

    /// Grants each partition without a holder to its target, and removes the positions that nothing needs. Returns
    /// whether anything has changed.
    fn grant_free_partitions(&mut self) -> bool {
        let mut free = Vec::new();
        for (key, position) in &self.partitions {
            if position.holder.is_none() && (position.target.is_some() || !position.is_needed()) {
                free.push(*key);
            }
        }

        for key in &free {
            self.grant(*key);
        }
        !free.is_empty()
    }

    /// The subscribed topics, each with its subscribers. A topic with a canary has two entries.
    fn subscribed_topics(&self, topics: &BTreeMap<TopicId, Topic>) -> Vec<TopicSubscription> {
        let mut subscribers: BTreeMap<&TopicName, Vec<(MemberId, &str)>> = BTreeMap::new();
        for (id, member) in self.members().iter().filter(|(id, _)| !self.waits_for_filter(**id)) {
            let version = member.version.as_str();
            member.topics.iter().for_each(|name| subscribers.entry(name).or_default().push((*id, version)));
        }

        let sides = topics.iter().flat_map(|(id, topic)| {
            let versions = subscribers.get(&topic.name).into_iter().flatten().copied();
            let sides = canary::divide(self.canary(), topic.partitions, versions);
            sides.map(|(partitions, members)| TopicSubscription { topic: *id, partitions, members })
        });
        sides.filter(|subscription| !subscription.members.is_empty()).collect()
    }
}
