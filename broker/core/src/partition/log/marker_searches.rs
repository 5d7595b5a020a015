//! What a partition's readers have learned in their searches for markers. Many readers make only one read, or are
//! cancelled, and each would search a long transaction again.

use std::{collections::VecDeque, ops::Range};

use busbar_machine::{
    partition::{BatchKind, BatchSummary},
    transaction::Outcome,
};
use busbar_planted::bound;
use busbar_proto::{Offset, ProducerId};
use parking_lot::Mutex;

const SEARCHES_MAX: usize = 256;

/// The search for the marker of one transaction.
#[derive(Clone)]
pub(super) struct Search {
    /// The kind of the transaction's batches, which names the transaction.
    kind: BatchKind,
    producer: ProducerId,
    /// The offsets that were searched, and have no marker of the transaction.
    pub(super) offsets: Range<Offset>,
    /// Set if the marker follows `offsets` directly.
    pub(super) outcome: Option<Outcome>,
}

impl Search {
    /// The search from `batch` after a read that has returned `found` and ended at `end`. The marker must not lie before
    /// that read.
    pub(super) fn after(batch: &BatchSummary, found: &[BatchSummary], end: Offset) -> Self {
        let mut search =
            Self { kind: batch.kind, producer: batch.producer_id, offsets: batch.base_offset..end, outcome: None };
        for candidate in found {
            if let BatchKind::Marker(transaction, outcome) = candidate.kind
                && batch.kind == BatchKind::Transactional(transaction)
                && candidate.producer_id == batch.producer_id
                && candidate.base_offset > batch.base_offset
            {
                search.offsets.end = candidate.base_offset;
                search.outcome = Some(outcome);
                break;
            }
        }
        search
    }

    fn covers(&self, kind: BatchKind, producer: ProducerId, offset: Offset) -> bool {
        self.offsets.contains(&offset) && self.kind == kind && self.producer == producer
    }
}

/// The searches that were used last, newest first.
#[derive(Default)]
pub(super) struct MarkerSearches(Mutex<VecDeque<Search>>);

impl MarkerSearches {
    /// The search for a batch's marker, if one has passed the batch.
    pub(super) fn find(&self, batch: &BatchSummary) -> Option<Search> {
        let mut all = self.0.lock();
        let at = all.iter().position(|search| search.covers(batch.kind, batch.producer_id, batch.base_offset))?;
        let found = all.remove(at)?;
        all.push_front(found.clone());
        Some(found)
    }

    pub(super) fn record(&self, new: Search) {
        let mut all = self.0.lock();
        if let Some(known) = all.iter_mut().find(|known| known.covers(new.kind, new.producer, new.offsets.start)) {
            known.offsets.end = known.offsets.end.max(new.offsets.end);
            known.outcome = known.outcome.or(new.outcome);
        } else if !new.offsets.is_empty() {
            all.truncate(bound(SEARCHES_MAX, 4) - 1);
            all.push_front(new);
        }
    }
}
