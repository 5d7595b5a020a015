//! Reads the record batches of a stopped node's replica, as a consumer would get them.

use busbar_machine::partition::{EntryHead, PartitionMachine};
use busbar_proto::{LogIndex, Offset};
use busbar_storage::{Entry, InspectedLog};
use bytes::Bytes;

use super::{Offline, READ_BYTES};
use crate::raft::adapter::convert;

/// One step of an export, in log order.
#[derive(Clone, Debug)]
pub enum Exported {
    /// A stored batch. Its records below `from` are past their retention.
    Batch {
        /// The batch.
        batch: Bytes,
        /// The log start.
        from: Offset,
    },
    /// The batches from this offset on are not marked as committed. They may or may not have been acknowledged.
    Uncommitted(Offset),
    /// The replica's state is unknown, so the batches may include some that were refused or are past their retention.
    Unfiltered,
    /// A part of the log can't be read; the export goes on after it.
    Unreadable(String),
}

/// Passes all batches of a partition's log to `each`. Blocks.
///
/// # Errors
/// The first error of `each`.
pub fn export<E>(
    offline: &Offline,
    log: &InspectedLog,
    mut each: impl FnMut(Exported) -> Result<(), E>,
) -> Result<(), E> {
    let (Some(mut next), Some(last)) = (log.state().first, log.state().last) else { return Ok(()) };
    let machine = offline.replay::<PartitionMachine>(log).ok();
    if machine.is_none() {
        each(Exported::Unfiltered)?;
    }
    let from = machine.as_ref().map_or(Offset::ZERO, PartitionMachine::log_start);
    let mut first_uncommitted = Some(log.committed().map_or(0, |at| at.index + 1));
    while next <= last.index {
        let entries = log.read(next, last.index + 1, READ_BYTES).or_else(|_| log.read(next, next + 1, 0));
        next += entries.as_ref().map_or(1, |entries| entries.len() as u64);
        let is_stored = |entry: &&Entry| {
            let is_rejected = |machine: &PartitionMachine| machine.is_rejected(LogIndex::new(entry.index));
            convert::is_normal(entry.kind) && !machine.as_ref().is_some_and(is_rejected)
        };
        if let Err(error) = &entries {
            each(Exported::Unreadable(error.to_string()))?;
        }
        for entry in entries.iter().flatten().filter(is_stored) {
            let Some(batches) = batches_of(entry) else {
                each(Exported::Unreadable(format!("entry {} is malformed", entry.index)))?;
                continue;
            };
            for (base_offset, batch) in batches {
                if first_uncommitted.take_if(|first| entry.index >= *first).is_some() {
                    each(Exported::Uncommitted(base_offset))?;
                }
                each(Exported::Batch { batch, from })?;
            }
        }
    }
    Ok(())
}

/// The batches of an entry with their base offsets, except those that compaction has removed.
fn batches_of(entry: &Entry) -> Option<Vec<(Offset, Bytes)>> {
    let head = EntryHead::decode(entry.payload.get(..entry.head_len as usize)?).ok()?;
    let mut body =
        Some(entry.payload.slice(entry.head_len as usize..)).filter(|body| body.len() as u64 == head.body_bytes())?;
    let batches = match head {
        // A leader that was deposed before the entry was appended has not acknowledged it.
        EntryHead::Batches { epoch, batches, .. } if epoch.get() == entry.term => batches,
        _ => Vec::new(),
    };
    let kept = batches.into_iter().filter(|batch| !batch.is_compacted());
    Some(kept.map(|batch| (batch.base_offset, body.split_to(batch.bytes as usize))).collect())
}
