//! Reads the record batches of a stopped node's replica, as a consumer would get them. An open transaction hides only
//! its own batches, because an export may be the last copy of the others.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::{
    partition::{BatchKind, BatchSummary, SetMachine, Slot},
    transaction::Outcome,
};
use busbar_proto::{Offset, PartitionId};
use busbar_storage::InspectedLog;
use bytes::Bytes;

use super::{Offline, READ_BYTES, without_erased};
use crate::{
    partition::log::{MarkerScan, entry::valid_batches},
    raft::adapter::convert,
};

/// One step of an export, in log order.
#[derive(Clone, Debug)]
pub enum Exported {
    /// A stored batch. Its records below `from` are past their retention, or in the bucket.
    Batch {
        /// The partition.
        partition: u32,
        /// The batch.
        batch: Bytes,
        /// The partition's local start.
        from: Offset,
    },
    /// The batches from this offset on are not marked as committed. They may or may not have been acknowledged.
    Uncommitted {
        /// The partition.
        partition: u32,
        /// The offset of the first such batch.
        offset: Offset,
    },
    /// A transaction is left out, because this replica does not have its outcome.
    Undecided {
        /// The partition.
        partition: u32,
        /// The offset of its first batch.
        offset: Offset,
    },
    /// Retained records are only in the bucket.
    Remote {
        /// The partition.
        partition: u32,
        /// The replica has all records from this offset on.
        local_start: Offset,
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
    // The replayed state tells which entries were refused and where the partitions start. It may be missing.
    let machine = offline.replay::<SetMachine>(log).ok();
    // A slot names a partition within its Raft group, and is `None` if the group has only one.
    let sole_partition = offline.owner(log).sole_partition().unwrap_or(0);
    let partition_of = |slot: Slot| slot.map_or(sole_partition, |partition| partition.get());

    for (slot, state) in machine.iter().flat_map(SetMachine::partitions) {
        let partition = partition_of(slot);
        let local_start = state.local_start();
        if state.log_start() < local_start && only.is_none_or(|only| only == partition) {
            each(Exported::Remote { partition, local_start })?;
        }
    }

    let Some(first) = log.state().first else { return Ok(()) };
    if machine.is_none() {
        each(Exported::Unfiltered)?;
    }

    let first_uncommitted = log.committed().map_or(0, |at| at.index + 1);
    let erasures = offline.erasures(log);
    let mut markers = None;
    // `Uncommitted` is reported once for each partition, and `Undecided` once for each of its transactions.
    let mut reported_uncommitted = BTreeSet::new();
    let mut reported_undecided = BTreeSet::new();
    for (index, read) in entries(log, machine.as_ref(), first) {
        let batches = match read {
            Ok(batches) => batches,
            Err(why) => {
                each(Exported::Unreadable(why))?;
                continue;
            }
        };

        for (slot, summary, batch) in batches {
            let partition = partition_of(slot);
            let offset = summary.base_offset;
            if only.is_some_and(|only| only != partition) || summary.is_compacted() || summary.is_marker() {
                continue;
            }

            // A transaction's batch is exported only if a later marker commits it.
            if let BatchKind::Transactional(transaction) = summary.kind {
                let markers = markers.get_or_insert_with(|| Markers::read(log, machine.as_ref(), index));
                let outcome = markers.outcome(index, slot, &summary);
                if outcome.is_none() && reported_undecided.insert((partition, transaction)) {
                    each(Exported::Undecided { partition, offset })?;
                }
                if outcome != Some(Outcome::Commit) {
                    continue;
                }
            }

            let unwanted = erasures.unwanted(PartitionId::new(partition));
            let Some(batch) = without_erased(&summary, batch, &unwanted) else { continue };
            if index >= first_uncommitted && reported_uncommitted.insert(partition) {
                each(Exported::Uncommitted { partition, offset })?;
            }
            let from = machine.as_ref().map_or(Offset::ZERO, |machine| machine.partition(slot).local_start());
            each(Exported::Batch { partition, batch, from })?;
        }
    }
    Ok(())
}

/// The outcomes of a log's transactions. A marker follows its batches, so the outcomes take a second pass over the log,
/// which starts only when the export meets a transactional batch.
#[derive(Default)]
struct Markers {
    scans: BTreeMap<Slot, MarkerScan>,
    /// The entries that the pass for markers could not read. On a failing disk, the export's own pass may still read
    /// them.
    unreadable: BTreeSet<u64>,
}

impl Markers {
    fn read(log: &InspectedLog, machine: Option<&SetMachine>, from: u64) -> Self {
        let mut markers = Self::default();
        for (index, batches) in entries(log, machine, from) {
            markers.unreadable.extend(batches.is_err().then_some(index));
            for (slot, summary, _) in batches.unwrap_or_default() {
                markers.scans.entry(slot).or_insert_with(|| MarkerScan::new(Offset::ZERO, usize::MAX)).add(&summary);
            }
        }
        markers
    }

    fn outcome(&self, index: u64, slot: Slot, batch: &BatchSummary) -> Option<Outcome> {
        self.scans.get(&slot)?.outcome(batch).filter(|_| !self.unreadable.contains(&index))
    }
}

/// An entry's index with its valid batches, or why it can't be read.
type ReadEntry = (u64, Result<Vec<(Slot, BatchSummary, Bytes)>, String>);

/// The entries from `next` on. After a failed read, one entry is read alone, so that damage costs only the damaged
/// entries.
fn entries(log: &InspectedLog, machine: Option<&SetMachine>, mut next: u64) -> impl Iterator<Item = ReadEntry> {
    let end = log.state().last.map_or(0, |last| last.index + 1);
    let read = move || -> Option<Vec<ReadEntry>> {
        let from = (next < end).then_some(next)?;
        let entries = log.read(from, end, READ_BYTES).or_else(|_| log.read(from, from + 1, 0));
        next += entries.as_ref().map_or(1, |entries| entries.len() as u64);

        let entries = match entries {
            Ok(entries) => entries.into_iter().filter(|entry| convert::is_normal(entry.kind)),
            Err(error) => return Some(vec![(from, Err(error.to_string()))]),
        };
        let malformed = |index: u64| format!("entry {index} is malformed");
        Some(entries.map(|it| (it.index, valid_batches(&it, machine).ok_or_else(|| malformed(it.index)))).collect())
    };
    std::iter::from_fn(read).flatten()
}
