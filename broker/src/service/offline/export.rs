//! Reads the record batches of a stopped node's replica, as a consumer would get them.

use std::collections::BTreeSet;

use busbar_machine::partition::SetMachine;
use busbar_proto::Offset;
use busbar_storage::InspectedLog;
use bytes::Bytes;

use super::{Offline, READ_BYTES};
use crate::{partition::log::entry::valid_batches, raft::adapter::convert};

/// One step of an export, in log order.
#[derive(Clone, Debug)]
pub enum Exported {
    /// A stored batch. Its records below `from` are past their retention.
    Batch {
        /// The partition.
        partition: u32,
        /// The batch.
        batch: Bytes,
        /// The partition's log start.
        from: Offset,
    },
    /// The batches from this offset on are not marked as committed. They may or may not have been acknowledged.
    Uncommitted {
        /// The partition.
        partition: u32,
        /// The offset of the first such batch.
        offset: Offset,
    },
    /// The replica's state is unknown, so the batches may include some that were refused or are past their retention.
    Unfiltered,
    /// A part of the log can't be read; the export goes on after it.
    Unreadable(String),
}

/// Passes the batches of a group's log to `each`: those of the partition `only`, or else all. Blocks.
///
/// # Errors
/// The first error of `each`.
pub fn export<E>(
    offline: &Offline,
    log: &InspectedLog,
    only: Option<u32>,
    mut each: impl FnMut(Exported) -> Result<(), E>,
) -> Result<(), E> {
    let (Some(mut next), Some(last)) = (log.state().first, log.state().last) else { return Ok(()) };
    let machine = offline.replay::<SetMachine>(log).ok();
    if machine.is_none() {
        each(Exported::Unfiltered)?;
    }
    let sole = offline.owner(log).sole_partition().unwrap_or(0);
    let (first_uncommitted, mut announced) = (log.committed().map_or(0, |at| at.index + 1), BTreeSet::new());
    while next <= last.index {
        let entries = log.read(next, last.index + 1, READ_BYTES).or_else(|_| log.read(next, next + 1, 0));
        next += entries.as_ref().map_or(1, |entries| entries.len() as u64);
        if let Err(error) = &entries {
            each(Exported::Unreadable(error.to_string()))?;
        }
        for entry in entries.iter().flatten().filter(|entry| convert::is_normal(entry.kind)) {
            let Some(batches) = valid_batches(entry, machine.as_ref()) else {
                each(Exported::Unreadable(format!("entry {} is malformed", entry.index)))?;
                continue;
            };
            for (slot, offset, batch) in batches {
                let partition = slot.map_or(sole, |partition| partition.get());
                if only.is_some_and(|only| only != partition) {
                    continue;
                }
                if entry.index >= first_uncommitted && announced.insert(partition) {
                    each(Exported::Uncommitted { partition, offset })?;
                }
                let from = machine.as_ref().map_or(Offset::ZERO, |machine| machine.partition(slot).log_start());
                each(Exported::Batch { partition, batch, from })?;
            }
        }
    }
    Ok(())
}
