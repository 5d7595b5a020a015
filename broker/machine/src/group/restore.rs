//! What a backup has of a shard's groups, and the command that gives it to a shard of another cluster.
//!
//! Claims are fencing tokens, so restored claims continue far above those of the backup.
//!
//! Invariant: a restore sets only offsets that the group lacks. So a late or repeated command moves no group back.

use std::collections::BTreeMap;

use busbar_proto::{ClaimId, CommitNumber, GroupName, Reason, Refusal, TopicId, limits};
use bytes::{BufMut as _, Bytes, BytesMut};

use super::{
    Canary, Committed, Group, GroupShard, Membership, Outcome, PartitionKey, Pass, Position, ResetEntry, TOPIC_BYTES,
    TopicView,
    kafka::{ClassicGroup, KafkaGroup, OffsetMetadata},
    offsets::{check_committed, check_target},
    queue::Queue,
    refusal,
    state::{GROUP_BYTES, OFFSETS_BYTES_MAX},
    topic_view,
};
use crate::{
    codec::{DecodeError, Reader},
    field::{self, Field},
};

/// External stores may remember claims that the source gave out after its last backup.
const CLAIM_GAP: u64 = 1 << 30;
/// Caps a backup's claim, so that later claims can't overflow.
const SAVED_CLAIM_MAX: u64 = u64::MAX / 4;

/// The protocol that a group has used last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupKind {
    /// Busbar's own.
    Native,
    /// One of Kafka's.
    Kafka,
    /// The protocol of queues.
    Queue,
}

/// A bit beside the kind, which says that the group's filter follows. Needs feature level 14.
const HAS_FILTER: u8 = 0x10;
/// A bit beside the kind, which says that a canary follows the filter. Needs feature level 15.
const HAS_CANARY: u8 = 0x20;
/// A bit beside the kind, which says that the passes of each offset follow the offsets. Needs feature level 15.
const HAS_PASSES: u8 = 0x40;

/// A committed offset. It has no leader epoch, which would mean nothing in another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedOffset {
    /// The offset and its delivery state.
    pub committed: Committed,
    /// What a Kafka client has stored with the offset, or empty.
    pub text: String,
    /// What the group has read again after resets, which a replay leaves out. Needs feature level 15.
    pub passes: Vec<Pass>,
}

fields!(SavedOffset { committed, text } without passes);

/// A group without its members and pending offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedGroup {
    /// The group's name.
    pub name: GroupName,
    /// The group's protocol.
    pub kind: GroupKind,
    /// The group's stored filter, which is empty for all records.
    pub filter: Option<String>,
    /// The group's canary if it was rolled back. An active one follows from the policies. Needs feature level 15.
    pub failed_canary: Option<Canary>,
    /// The group's highest claim.
    pub last_claim: ClaimId,
    /// The group's offsets.
    pub offsets: BTreeMap<PartitionKey, SavedOffset>,
}

impl SavedGroup {
    /// Removes what needs feature level 15. Returns whether the group had any of that.
    pub fn remove_level_15_state(&mut self) -> bool {
        let had_any = self.failed_canary.is_some() || self.has_passes();
        self.failed_canary = None;
        self.offsets.values_mut().for_each(|offset| offset.passes.clear());
        had_any
    }

    fn has_passes(&self) -> bool {
        self.offsets.values().any(|offset| !offset.passes.is_empty())
    }
}

impl Field for SavedGroup {
    fn put(&self, out: &mut BytesMut) {
        let kind = match self.kind {
            GroupKind::Native => 0,
            GroupKind::Kafka => 1,
            GroupKind::Queue => 2,
        };
        self.name.put(out);
        let filter_bit = if self.filter.is_some() { HAS_FILTER } else { 0 };
        let canary_bit = if self.failed_canary.is_some() { HAS_CANARY } else { 0 };
        let passes_bit = if self.has_passes() { HAS_PASSES } else { 0 };
        out.put_u8(kind | filter_bit | canary_bit | passes_bit);
        self.filter.iter().for_each(|filter| filter.put(out));
        self.failed_canary.iter().for_each(|canary| canary.put(out));
        self.last_claim.put(out);
        self.offsets.put(out);
        if self.has_passes() {
            self.offsets.values().for_each(|offset| offset.passes.put(out));
        }
    }

    fn get(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let name = Field::get(reader, "name")?;
        let byte = reader.byte("kind")?;
        let kind = match byte & !(HAS_FILTER | HAS_CANARY | HAS_PASSES) {
            0 => GroupKind::Native,
            1 => GroupKind::Kafka,
            2 => GroupKind::Queue,
            _ => return Err(reader.invalid("kind", byte)),
        };
        let filter = if byte & HAS_FILTER == 0 { None } else { Some(Field::get(reader, "filter")?) };
        let failed_canary = if byte & HAS_CANARY == 0 { None } else { Some(Field::get(reader, "canary")?) };
        let last_claim = Field::get(reader, "last_claim")?;
        let mut offsets: BTreeMap<PartitionKey, SavedOffset> = Field::get(reader, "offsets")?;
        if byte & HAS_PASSES != 0 {
            for offset in offsets.values_mut() {
                offset.passes = Field::get(reader, "passes")?;
            }
        }
        Ok(Self { name, kind, filter, failed_canary, last_claim, offsets })
    }
}

/// The groups of one shard that have offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedGroups(pub Vec<SavedGroup>);

impl SavedGroups {
    /// Adds what only feature level 15 can read: the passes in `shard`, and the canaries that it has rolled back.
    pub fn add_level_15_state(&mut self, shard: &GroupShard) {
        for saved in &mut self.0 {
            let Some(group) = shard.group(&saved.name) else { continue };
            saved.failed_canary = group.canary().filter(|canary| canary.rollback.is_some()).cloned();
            for (key, offset) in &mut saved.offsets {
                offset.passes = group.partitions.get(key).map(|at| at.passes.clone()).unwrap_or_default();
            }
        }
    }

    /// Encodes the groups. The backup around them has the version.
    pub fn encode(&self) -> Bytes {
        field::encode(&self.0)
    }

    /// Decodes groups that fill all of `bytes`.
    ///
    /// # Errors
    /// The bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        field::decode("the groups' offsets", bytes).map(Self)
    }
}

/// Gives a group offsets in topics that are being restored. Needs feature level 8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreGroup {
    /// The group, with the ids of the new topics.
    pub group: SavedGroup,
    /// The proposer's view of those topics.
    pub topics: TopicView,
    /// The proposer's clock, in milliseconds since the Unix epoch.
    pub now_ms: i64,
}

fields!(RestoreGroup { group, topics, now_ms });

pub(super) fn save<'a>(
    groups: impl Iterator<Item = (&'a GroupName, &'a Group)>,
    keeps: impl Fn(TopicId) -> bool,
) -> SavedGroups {
    let save_offset = |(key, position): (&PartitionKey, &Position)| {
        let committed = position.committed.clone().filter(|_| keeps(key.topic))?;
        let text = position.metadata.as_ref().map(|metadata| metadata.text.clone()).unwrap_or_default();
        Some((*key, SavedOffset { committed, text, passes: Vec::new() }))
    };
    let save_group = |(name, group): (&GroupName, &Group)| {
        let kind = match group.membership {
            Membership::Native(_) => GroupKind::Native,
            Membership::Kafka(_) => GroupKind::Kafka,
            Membership::Queue(_) => GroupKind::Queue,
        };
        let offsets = group.partitions.iter().filter_map(save_offset).collect();
        let filter = group.filter().map(str::to_owned);
        SavedGroup { name: name.clone(), kind, filter, failed_canary: None, last_claim: group.last_claim, offsets }
    };
    SavedGroups(groups.map(save_group).filter(|group| !group.offsets.is_empty()).collect())
}

/// Gives a group the saved offsets that it lacks, and creates the group if needed.
pub(super) fn apply(shard: &mut GroupShard, command: RestoreGroup) -> Result<Outcome, Refusal> {
    let RestoreGroup { mut group, topics, now_ms } = command;
    if !shard.limits.has_level_15 {
        // The checkpoint of such a shard has no place for passes.
        group.offsets.values_mut().for_each(|offset| offset.passes.clear());
    }
    let SavedGroup { name, kind, filter, failed_canary, last_claim, offsets } = group;
    topic_view::check_view(shard, &topics)?;
    let known = shard.groups.get(&name);
    let offsets = lacking_offsets(known, offsets);
    if offsets.is_empty() {
        return Ok(Outcome::Reset);
    }

    // An existing group keeps its protocol, and its filter if it has one.
    let membership = if known.is_some() { None } else { empty_membership(kind) };
    // A group with offsets has worked in this cluster, where an operator may have lifted the rollback.
    let has_offsets = known.is_some_and(|group| group.partitions.values().any(|at| at.committed.is_some()));
    let failed_canary = failed_canary.filter(|_| !has_offsets);
    let other_bytes = filter.as_ref().map_or(0, String::len) + failed_canary.as_ref().map_or(0, Canary::bytes);
    check_restore(shard, &name, &offsets, &topics, membership.as_ref(), other_bytes)?;

    topic_view::apply_view(shard, &topics);
    shard.ensure_group(&name);
    shard.change(&name, |group, _| {
        if !has_offsets {
            // The group continues the saved one, so the dead letters with earlier claims are its own.
            group.claim_at_creation = ClaimId::new(0);
        }
        if let Some(membership) = membership {
            group.set_membership(membership);
        }
        group.restore_filter(filter);
        let floor = ClaimId::new(last_claim.get().min(SAVED_CLAIM_MAX) + CLAIM_GAP);
        group.last_claim = group.last_claim.max(floor);
        group.idle_since_ms = now_ms;
        let keys: Vec<PartitionKey> = offsets.iter().map(|(key, _)| *key).collect();
        for (key, Position { committed, metadata, passes, .. }) in offsets {
            let Some(committed) = committed else { continue };
            group.set_committed(key, committed, (ClaimId::new(0), CommitNumber::new(0)));
            group.set_metadata(key, metadata);
            group.set_passes(key, passes);
        }
        // A member that has joined during the restore has found no offsets.
        group.restart_readers(keys.into_iter());
    });
    if let Some(canary) = failed_canary {
        // A checkpoint holds canaries only if the shard has seen a revision of the policies.
        shard.policies_revision = shard.policies_revision.max(1);
        shard.change(&name, |group, _| group.set_canary(Some(canary)));
        shard.rebalance(&name);
    }
    Ok(Outcome::Reset)
}

/// The saved offsets of the partitions in which the group has committed nothing.
fn lacking_offsets(group: Option<&Group>, saved: BTreeMap<PartitionKey, SavedOffset>) -> Vec<(PartitionKey, Position)> {
    let mut lacking = Vec::new();
    for (key, offset) in saved {
        let current = group.and_then(|group| group.partitions.get(&key));
        if current.is_none_or(|position| position.committed.is_none()) {
            lacking.push((key, offset.position()));
        }
    }
    lacking
}

/// The membership to give a new group; `None` for a native group, because every group starts as one.
fn empty_membership(kind: GroupKind) -> Option<Membership> {
    match kind {
        GroupKind::Native => None,
        GroupKind::Kafka => Some(Membership::Kafka(KafkaGroup::Classic(ClassicGroup::default()))),
        GroupKind::Queue => Some(Membership::Queue(Queue::default())),
    }
}

/// Checks that each offset is valid, and that the group and the shard have room for all of them.
fn check_restore(
    shard: &GroupShard,
    name: &GroupName,
    offsets: &[(PartitionKey, Position)],
    seen: &TopicView,
    new_membership: Option<&Membership>,
    other_bytes: usize,
) -> Result<(), Refusal> {
    let membership = new_membership.or(shard.groups.get(name).map(|group| &group.membership));
    let state_bytes_max = match membership {
        Some(Membership::Queue(_)) => limits::QUEUE_STATE_BYTES_MAX,
        _ => limits::COMMIT_STATE_BYTES_MAX,
    };

    for (key, committed) in offsets.iter().filter_map(|(key, at)| Some((*key, at.committed.as_ref()?))) {
        check_target(&shard.topics, &ResetEntry { key, offset: committed.offset }, seen)?;
        check_committed(committed, state_bytes_max)?;
    }

    let group = shard.groups.get(name);
    let bytes = offsets.iter().map(|(_, at)| at.bytes()).sum::<usize>();
    let is_new = |key: &PartitionKey| group.is_none_or(|group| !group.partitions.contains_key(key));
    let new = offsets.iter().filter(|(key, _)| is_new(key)).count();
    if group.map_or(0, |group| group.partitions.len()) + new > limits::GROUP_PARTITIONS_MAX
        || bytes > group.map_or(OFFSETS_BYTES_MAX, Group::room_for_offsets)
        || (group.is_none() && shard.groups.len() >= shard.limits.groups_with_reserve())
    {
        let message = format!("group '{name}' has no room for more offsets, or its shard for more groups");
        return Err(refusal(Reason::LimitReached, message));
    }

    let topics: usize = seen.known.iter().map(|topic| topic.name.as_str().len() + TOPIC_BYTES).sum();
    let membership_bytes = new_membership.map_or(0, Membership::bytes);
    shard.check_capacity(GROUP_BYTES + name.as_str().len() + membership_bytes + other_bytes + bytes + topics)
}

impl SavedOffset {
    fn position(self) -> Position {
        let metadata = (!self.text.is_empty()).then(|| OffsetMetadata { text: self.text, ..OffsetMetadata::default() });
        Position { committed: Some(self.committed), metadata, passes: self.passes, ..Position::default() }
    }
}
