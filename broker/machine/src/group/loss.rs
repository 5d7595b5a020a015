//! The unfinished records that a trim or retention has taken from a group. The group's next commit passes them, and
//! they would then look finished. From feature level 15.
//!
//! Only the coordinator knows the log starts and can read a commit's state, so it proposes the whole loss.
//!
//! Invariant: a loss's end and its count never decrease, so a repeated or overtaken command counts nothing twice.

use std::collections::BTreeMap;

use busbar_proto::{GroupName, Offset, Reason, Refusal};
use bytes::BytesMut;

use super::{Group, GroupShard, Outcome, PartitionKey, refusal};
use crate::{
    codec::{DecodeError, Reader},
    field::Field,
};

/// A loss without its ranges.
const LOSS_BYTES: usize = 48;
const RANGE_BYTES: usize = 20;

/// What a group has lost in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The number of lost records.
    pub records: u64,
    /// The log start up to which they are counted.
    pub end: Offset,
    /// Below this offset, more records may be lost than `ranges` has.
    pub inexact_end: Offset,
    /// The newest lost offsets, ascending. Each range excludes its end.
    pub ranges: Vec<(Offset, Offset)>,
    /// The markers and aborted records at which the group last stood, noted while they were stored. They are no loss.
    pub unreadable: (Offset, Offset),
}

fields!(Loss { records, end, inexact_end, ranges, unreadable });

impl Loss {
    /// The most ranges that a coordinator proposes.
    pub const RANGES_MAX: usize = 8;

    pub(super) fn bytes(&self) -> usize {
        LOSS_BYTES + self.ranges.len() * RANGE_BYTES
    }
}

pub(super) fn record(
    shard: &mut GroupShard,
    name: &GroupName,
    mut losses: BTreeMap<PartitionKey, Loss>,
) -> Result<Outcome, Refusal> {
    if !shard.limits.has_level_15 {
        return Err(refusal(Reason::FailedPrecondition, "a shard records losses from feature level 15"));
    }

    let group = shard.require(name)?;
    let mut grown = 0;
    losses.retain(|key, loss| {
        let Some(position) = group.partitions.get(key) else { return false };
        let known = position.loss.as_deref();
        let is_newer = known.is_none_or(|known| {
            (known.end, known.unreadable) < (loss.end, loss.unreadable) && known.records <= loss.records
        });
        if is_newer {
            grown += loss.bytes().saturating_sub(known.map_or(0, Loss::bytes));
        }
        is_newer
    });
    shard.check_offsets_fit(name, grown)?;

    shard.change(name, |group, _| {
        for (key, loss) in losses {
            group.set_loss(key, Some(Box::new(loss)));
        }
    });
    Ok(Outcome::Edited)
}

impl Group {
    fn set_loss(&mut self, key: PartitionKey, loss: Option<Box<Loss>>) {
        let Some(position) = self.partitions.get_mut(&key) else { return };
        self.bytes += loss.as_deref().map_or(0, Loss::bytes);
        self.bytes -= std::mem::replace(&mut position.loss, loss).as_deref().map_or(0, Loss::bytes);
    }
}

/// Writes the loss of each partition of each group, for a checkpoint.
pub(super) fn put_state(shard: &GroupShard, out: &mut BytesMut) {
    for position in shard.groups.values().flat_map(|group| group.partitions.values()) {
        position.loss.put(out);
    }
}

pub(super) fn read_state(shard: &mut GroupShard, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    for group in shard.groups.values_mut() {
        shard.bytes -= group.bytes;
        for key in Vec::from_iter(group.partitions.keys().copied()) {
            group.set_loss(key, Field::get(reader, "loss")?);
        }
        shard.bytes += group.bytes;
    }
    Ok(())
}
