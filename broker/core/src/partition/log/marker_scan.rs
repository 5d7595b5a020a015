//! Matches a partition's transactional batches with their markers. Does no I/O.
//!
//! A batch has the outcome of the first later marker of its transaction. Only aborts are remembered, so a batch is
//! committed if the scan has seen it, and its transaction is neither open nor aborted.

use std::{collections::BTreeMap, ops::Range};

use busbar_machine::{
    partition::{BatchKind, BatchSummary},
    transaction::{Outcome, TransactionRef},
};
use busbar_proto::{Offset, ProducerId};

type Key = (TransactionRef, ProducerId);

/// The outcomes in a part of a partition.
#[derive(Debug)]
pub(crate) struct MarkerScan {
    /// The offsets of the batches whose transactions the scan follows. The end is set at `aborts_max` aborts, to bound
    /// memory.
    followed: Range<Offset>,
    /// The offset after the last batch that was added.
    end: Offset,
    /// The first offset of each transaction without a marker. The partition limits their number.
    open: BTreeMap<Key, Offset>,
    /// The first offset of each aborted transaction, by the offset of its marker.
    aborted: BTreeMap<(Key, Offset), Offset>,
    aborts_max: usize,
}

impl MarkerScan {
    /// A scan from the batch at `start` on.
    pub(crate) fn new(start: Offset, aborts_max: usize) -> Self {
        let followed = start..Offset::new(u64::MAX);
        Self { followed, end: start, open: BTreeMap::new(), aborted: BTreeMap::new(), aborts_max }
    }

    pub(super) fn start(&self) -> Offset {
        self.followed.start
    }

    /// Whether going on can reveal the batch's outcome.
    pub(super) fn follows(&self, batch: &BatchSummary) -> bool {
        self.followed.contains(&batch.base_offset)
    }

    /// Adds the next batch. The caller may leave out plain batches, but no transactional batch or marker, even if
    /// compaction has removed its records.
    pub(crate) fn add(&mut self, batch: &BatchSummary) {
        let offset = batch.base_offset;
        self.end = self.end.max(batch.next_offset());
        match batch.kind {
            BatchKind::Transactional(transaction) if self.follows(batch) => {
                // An export without a checkpoint also adds rejected batches, whose offsets are out of order.
                let first = self.open.entry((transaction, batch.producer_id)).or_insert(offset);
                *first = offset.min(*first);
            }
            BatchKind::Marker(transaction, outcome) => {
                let key = (transaction, batch.producer_id);
                if let (Some(first), Outcome::Abort) = (self.open.remove(&key), outcome) {
                    self.aborted.insert((key, offset), first);
                    if self.aborted.len() == self.aborts_max {
                        self.followed.end = offset;
                    }
                }
            }
            BatchKind::Transactional(_) | BatchKind::Plain => {}
        }
    }

    /// The outcome of a transactional batch; `None` if the scan has not seen both it and its marker.
    pub(crate) fn outcome(&self, batch: &BatchSummary) -> Option<Outcome> {
        let BatchKind::Transactional(transaction) = batch.kind else { return None };
        let key = (transaction, batch.producer_id);
        let offset = batch.base_offset;
        let is_scanned = self.follows(batch) && offset < self.end;
        if !is_scanned {
            return None;
        }
        let awaits_marker = self.open.get(&key).is_some_and(|first_offset| *first_offset <= offset);
        if awaits_marker {
            return None;
        }

        // The batch is aborted if the next abort marker with its key ends a transaction that began at or before the
        // batch. If there is no such marker, the lookup may find one of another key.
        let next_abort = self.aborted.range((key, offset)..).next();
        if let Some((&(aborted_key, _marker_offset), &first_offset)) = next_abort
            && aborted_key == key
            && first_offset <= offset
        {
            return Some(Outcome::Abort);
        }
        Some(Outcome::Commit)
    }
}
