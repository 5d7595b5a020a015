//! A *pass* is a group's way through a partition from one reset to the next. A replay of dead letters asks for the
//! passes, because the last commit alone does not tell whether the group has read a record a second time.
//!
//! Invariants: a partition's passes are in the order of their resets, and only the last one has no end. Forgetting
//! passes is safe, because a replay then delivers a record once more.

use std::collections::BTreeMap;

use busbar_proto::{ClaimId, GroupName, Offset, PartitionId, TopicId};
use bytes::{Bytes, BytesMut};

use super::{Committed, Group, GroupShard, PartitionKey, Position, ResetEntry};
use crate::{
    codec::{DecodeError, Reader},
    field::Field,
};

/// The passes that a partition remembers.
const PASSES_MAX: usize = 8;
/// Of a larger commit, a pass keeps only the offset.
const STATE_BYTES_MAX: usize = 1 << 10;
/// A pass without its states.
const PASS_BYTES: usize = 48;
/// The topics whose deletion of offsets a group remembers. An older deletion counts for all topics.
const DELETIONS_MAX: usize = 16;
/// A topic's id and a claim. A deletion frees more, so it needs no room.
const DELETION_BYTES: usize = 26;

/// What a group has read in a partition after a reset. Needs feature level 15.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pass {
    /// The group's highest claim at the reset. The pass has higher ones.
    pub claim: ClaimId,
    /// The offset and the state that the reset has stored. The pass reads what they leave unfinished.
    pub start: (Offset, Bytes),
    /// The offset and the state of the last commit before the next reset.
    pub end: Option<(Offset, Bytes)>,
}

fields!(Pass { claim, start, end });

impl Pass {
    pub(super) fn bytes(&self) -> usize {
        PASS_BYTES + self.start.1.len() + self.end.as_ref().map_or(0, |(_, state)| state.len())
    }
}

/// The passes of each partition after a reset, which is not applied yet. `reserved` is what the reset itself adds to the
/// shard. Passes never make a reset fail: without room, the partitions have none.
pub(super) fn after_reset(
    shard: &GroupShard,
    name: &GroupName,
    entries: &[ResetEntry],
    kept: &BTreeMap<PartitionKey, Committed>,
    reserved: usize,
) -> BTreeMap<PartitionKey, Vec<Pass>> {
    // Kafka's consumers write no dead letters.
    let group = shard.group(name).filter(|group| shard.limits.has_level_15 && group.kafka().is_none());
    let Some(group) = group else { return BTreeMap::new() };

    let mut all = BTreeMap::new();
    let mut grown = 0;
    for ResetEntry { key, offset } in entries {
        let position = group.partitions.get(key);
        let mut passes = position.map(ended_passes).unwrap_or_default();
        passes.push(Pass { claim: group.last_claim, start: start_of(*offset, kept.get(key)), end: None });
        grown += bytes_of(&passes).saturating_sub(position.map_or(0, |position| bytes_of(&position.passes)));
        all.insert(*key, passes);
    }

    if shard.check_offsets_fit(name, reserved + grown).is_ok() { all } else { BTreeMap::new() }
}

/// Where a pass starts after a reset to `offset`, which may store a commit in place of that offset.
fn start_of(offset: Offset, stored: Option<&Committed>) -> (Offset, Bytes) {
    match stored {
        Some(stored) if stored.state.len() <= STATE_BYTES_MAX => (stored.offset, stored.state.clone()),
        // The state may finish any record behind the offset, so none counts as read again.
        Some(stored) if stored.offset >= offset => (Offset::new(u64::MAX), Bytes::new()),
        _ => (offset, Bytes::new()),
    }
}

/// A partition's newest passes, with room for another. The last one ends at the current commit.
fn ended_passes(position: &Position) -> Vec<Pass> {
    let Some(committed) = &position.committed else { return Vec::new() };
    let mut passes = position.passes[position.passes.len().saturating_sub(PASSES_MAX - 1)..].to_vec();
    if let Some(last) = passes.last_mut() {
        let state = if committed.state.len() <= STATE_BYTES_MAX { committed.state.clone() } else { Bytes::new() };
        last.end = Some((committed.offset, state));
    }
    passes
}

pub(super) fn bytes_of(passes: &[Pass]) -> usize {
    passes.iter().map(Pass::bytes).sum()
}

impl Group {
    /// The highest claim under which the group, or a deleted one of its name, may have read `topic` before it started
    /// without offsets. It is 0 if nothing was deleted, or that was below feature level 15 or before a restore.
    pub fn claim_at_start(&self, topic: TopicId) -> ClaimId {
        self.claims_at_deletion.get(&topic).map_or(self.claim_at_creation, |claim| self.claim_at_creation.max(*claim))
    }

    /// Runs before the group's offsets in `topic` are deleted, with their passes. Needs feature level 15.
    pub(super) fn note_offset_deletion(&mut self, topic: TopicId) {
        let key = |partition| PartitionKey { topic, partition: PartitionId::new(partition) };
        // Kafka's consumers write no dead letters.
        if self.kafka().is_some() || self.partitions.range(key(0)..=key(u32::MAX)).next().is_none() {
            return;
        }

        let mut claims = self.claims_at_deletion.clone();
        claims.insert(topic, self.last_claim);
        let oldest = claims.iter().map(|(topic, claim)| (*claim, *topic)).min();
        if let Some((claim, topic)) = oldest.filter(|_| claims.len() > DELETIONS_MAX) {
            claims.remove(&topic);
            self.claim_at_creation = self.claim_at_creation.max(claim);
        }
        self.set_claims_at_deletion(claims);
    }

    fn set_claims_at_deletion(&mut self, claims: BTreeMap<TopicId, ClaimId>) {
        self.bytes += claims.len() * DELETION_BYTES;
        self.bytes -= std::mem::replace(&mut self.claims_at_deletion, claims).len() * DELETION_BYTES;
    }

    /// Replaces the passes of a partition that has a position.
    pub(super) fn set_passes(&mut self, key: PartitionKey, passes: Vec<Pass>) {
        let Some(position) = self.partitions.get_mut(&key) else { return };
        self.bytes += bytes_of(&passes);
        self.bytes -= bytes_of(&std::mem::replace(&mut position.passes, passes));
    }
}

/// Writes the passes of each partition of each group, for a checkpoint.
pub(super) fn put_state(shard: &GroupShard, out: &mut BytesMut) {
    for position in shard.groups.values().flat_map(|group| group.partitions.values()) {
        position.passes.put(out);
    }
    for group in shard.groups.values() {
        group.claim_at_creation.put(out);
        group.claims_at_deletion.put(out);
    }
}

pub(super) fn read_state(shard: &mut GroupShard, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    for group in shard.groups.values_mut() {
        shard.bytes -= group.bytes;
        for key in Vec::from_iter(group.partitions.keys().copied()) {
            group.set_passes(key, Field::get(reader, "passes")?);
        }
        shard.bytes += group.bytes;
    }
    for group in shard.groups.values_mut() {
        group.claim_at_creation = Field::get(reader, "claim at creation")?;
        shard.bytes -= group.bytes;
        group.set_claims_at_deletion(Field::get(reader, "claims at deletion")?);
        shard.bytes += group.bytes;
    }
    Ok(())
}
