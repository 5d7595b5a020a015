//! The offsets that groups keep in a deleted topic, because the topic may come back from the trash. From feature
//! level 15.
//!
//! ```text
//!   a view drops the topic ──▶ hidden ─┬─ a view lists its id again ──▶ as before
//!                                      └─ Command::ForgetTopics ──────▶ gone
//! ```
//! Invariant: hidden offsets are outside a group's partitions and outside the shard's size. So no query shows them, and
//! they take no room from other commits.

use std::collections::BTreeMap;

use busbar_planted::{Bug, planted};
use busbar_proto::{ClaimId, CommitNumber, GroupName, TopicId, limits};
use bytes::BytesMut;

use super::{
    Committed, Group, GroupShard, Loss, Membership, Outcome, PartitionKey, Pass, Position, Topic, TopicInfo,
    kafka::OffsetMetadata, pending::PendingOffsets, queue::Totals,
};
use crate::{
    codec::{DecodeError, Reader},
    field::{self, Field},
    transaction::TransactionRef,
};

/// A deleted topic in which groups of the shard have hidden offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HiddenTopic {
    /// The number of partitions that the shard knew of.
    partitions: u32,
    /// The encoded size of the offsets when they were hidden.
    pub bytes: u64,
}

/// What one group has stored about a deleted topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Hidden {
    pub(super) offsets: BTreeMap<PartitionKey, HiddenOffset>,
    pending: PendingOffsets,
    totals: BTreeMap<PartitionKey, Totals>,
}

/// A [`Position`] without its holder and its target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HiddenOffset {
    claim: ClaimId,
    pub(super) committed: Option<Committed>,
    committed_claim: ClaimId,
    committed_number: CommitNumber,
    metadata: Option<OffsetMetadata>,
    negative_offset: Option<i64>,
    pub(super) passes: Vec<Pass>,
    loss: Option<Box<Loss>>,
}

fields!(HiddenTopic { partitions, bytes });
fields!(Hidden { offsets, pending, totals });
fields!(HiddenOffset { claim, committed, committed_claim, committed_number, metadata, negative_offset, passes, loss });

impl HiddenOffset {
    /// `None` if the position has no offset.
    fn of(position: &Position) -> Option<Self> {
        let Position {
            claim,
            committed,
            committed_claim,
            committed_number,
            metadata,
            negative_offset,
            passes,
            loss,
            ..
        } = position.clone();
        let has_offset = committed.is_some() || negative_offset.is_some();
        has_offset.then_some(Self {
            claim,
            committed,
            committed_claim,
            committed_number,
            metadata,
            negative_offset,
            passes,
            loss,
        })
    }

    fn position(self) -> Position {
        let Self { claim, committed, committed_claim, committed_number, metadata, negative_offset, passes, loss } =
            self;
        let free = Position::default();
        Position {
            claim,
            committed,
            committed_claim,
            committed_number,
            metadata,
            negative_offset,
            passes,
            loss,
            ..free
        }
    }
}

impl Group {
    /// The deleted topics in which the group has hidden offsets.
    pub fn hidden_topics(&self) -> impl Iterator<Item = TopicId> {
        self.hidden.keys().copied()
    }

    /// Like [`Self::remove_topic`], but keeps a hidden copy. Returns the copy's encoded size, or 0 if there is none.
    fn hide(&mut self, topic: TopicId) -> usize {
        let mut hidden = Hidden::default();
        for (key, position) in self.partitions.iter().filter(|(key, _)| key.topic == topic) {
            hidden.offsets.extend(HiddenOffset::of(position).map(|offset| (*key, offset)));
        }
        for (key, waiting) in self.pending.iter().filter(|(key, _)| key.topic == topic) {
            hidden.pending.insert(*key, waiting.clone());
        }
        if let Some(queue) = self.queue() {
            hidden.totals.extend(queue.all_totals().filter(|(key, _)| key.topic == topic));
        }

        self.remove_topic(topic);
        if hidden == Hidden::default() {
            return 0;
        }
        let bytes = field::encode(&hidden).len();
        self.hidden.insert(topic, hidden);
        bytes
    }

    /// Undoes [`Self::hide`]. The partitions have no holder until the next rebalance.
    fn show(&mut self, topic: TopicId) {
        let Some(Hidden { offsets, pending, totals }) = self.hidden.remove(&topic) else { return };
        let is_queue = self.queue().is_some();
        for (key, offset) in offsets {
            let mut position = offset.position();
            // The group may have been a queue, whose state can be larger: see `set_membership`.
            if let Some(committed) = &mut position.committed
                && !is_queue
                && committed.state.len() > limits::COMMIT_STATE_BYTES_MAX
            {
                committed.state.clear();
            }
            self.remove_position(key);
            self.bytes += position.bytes();
            self.partitions.insert(key, position);
        }

        for (key, waiting) in pending {
            self.take_pending(key);
            self.put_pending(key, waiting);
        }
        if let Membership::Queue(queue) = &mut self.membership {
            self.bytes -= queue.bytes();
            queue.extend_totals(totals);
            self.bytes += queue.bytes();
        }
        self.bump_generation();
    }

    /// Runs `mark` with the hidden offsets of `transaction` in place, so that its end reaches them too.
    pub(super) fn with_hidden_of(&mut self, transaction: TransactionRef, mark: impl FnOnce(&mut Self)) {
        let is_part = |hidden: &Hidden| hidden.pending.values().flatten().any(|(owner, _)| *owner == transaction);
        let topics: Vec<TopicId> = self.hidden.iter().filter(|(_, it)| is_part(it)).map(|(id, _)| *id).collect();
        for topic in &topics {
            self.show(*topic);
        }
        mark(self);
        for topic in &topics {
            self.hide(*topic);
        }
    }
}

/// Hides the offsets of the groups `readers` in a topic that the shard has just dropped.
pub(super) fn hide(shard: &mut GroupShard, id: TopicId, topic: &Topic, readers: &[GroupName]) {
    let mut bytes = 0;
    for name in readers {
        bytes += shard.change(name, |group, _| group.hide(id)).unwrap_or(0) as u64;
    }
    if bytes > 0 {
        shard.hidden.insert(id, HiddenTopic { partitions: topic.partitions, bytes });
    }
}

/// Gives the groups their offsets in an undeleted topic back. Returns whether the shard had hidden any.
pub(super) fn show(shard: &mut GroupShard, returned: &TopicInfo) -> bool {
    let Some(hidden) = shard.hidden.remove(&returned.id) else { return false };
    // With its old number of partitions, a topic that grew just before its deletion is still seen to grow.
    let topic = Topic { name: returned.name.clone(), partitions: hidden.partitions };
    shard.bytes += topic.bytes();
    if let Some(replaced) = shard.topics.insert(returned.id, topic) {
        shard.bytes -= replaced.bytes();
    }

    shard.final_offsets.remove(returned.id);
    // `planted` is a deliberate bug for the simulator's self-test.
    if planted(Bug::UndeleteForgetsProgress) {
        let _ = forget(shard, &[returned.id]);
    }
    for name in groups_with(shard, &[returned.id]) {
        shard.change(&name, |group, _| group.show(returned.id));
    }
    true
}

/// Drops the hidden offsets in topics that can't come back.
pub(super) fn forget(shard: &mut GroupShard, purged: &[TopicId]) -> Outcome {
    shard.hidden.retain(|id, _| !purged.contains(id));
    for name in groups_with(shard, purged) {
        shard.change(&name, |group, _| group.hidden.retain(|id, _| !purged.contains(id)));
    }
    Outcome::TopicsUpdated
}

fn groups_with(shard: &GroupShard, topics: &[TopicId]) -> Vec<GroupName> {
    let found = shard.groups.iter().filter(|(_, group)| group.hidden_topics().any(|id| topics.contains(&id)));
    found.map(|(name, _)| name.clone()).collect()
}

/// Writes the hidden offsets into a checkpoint.
pub(super) fn put_state(shard: &GroupShard, out: &mut BytesMut) {
    shard.hidden.put(out);
    shard.groups.values().for_each(|group| group.hidden.put(out));
}

/// Reads what [`put_state`] has written.
pub(super) fn read_state(shard: &mut GroupShard, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    shard.hidden = Field::get(reader, "hidden topics")?;
    for group in shard.groups.values_mut() {
        group.hidden = Field::get(reader, "hidden offsets")?;
        if group.hidden.keys().any(|id| !shard.hidden.contains_key(id)) {
            return Err(reader.invalid("hidden offsets", "their topic is not hidden"));
        }
    }
    Ok(())
}
