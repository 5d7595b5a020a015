//! The erasures of a partition's topic, as far as its subscription has learned of them.

use std::sync::{
    Arc,
    atomic::{
        AtomicU64,
        Ordering::{AcqRel, Acquire, Release},
    },
};

/// Clones share the state. Like [`LogStart`](super::LogStart), it must overtake the batches in the inbox.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReportedErasures(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    count: AtomicU64,
    changes: AtomicU64,
    changes_after_opening: AtomicU64,
}

impl ReportedErasures {
    /// The last count that a node has reported. It falls if the subscription moves to a node that lags.
    pub(crate) fn count(&self) -> u64 {
        self.0.count.load(Acquire)
    }

    /// How often the count has changed; 0 in a topic without an erasure.
    pub(crate) fn changes(&self) -> u64 {
        self.0.changes.load(Acquire)
    }

    /// The same without the first report, which no batch precedes.
    pub(crate) fn changes_after_opening(&self) -> u64 {
        self.0.changes_after_opening.load(Acquire)
    }

    pub(super) fn change(&self, count: u64, is_first_report: bool) {
        // `changes` comes last, because readers look at it first.
        self.0.count.store(count, Release);
        self.0.changes_after_opening.fetch_add(u64::from(!is_first_report), AcqRel);
        self.0.changes.fetch_add(1, AcqRel);
    }
}
