//! A hash over every network delivery, disk write and history event of a run. Two runs behaved identically exactly if
//! their hashes are equal.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use crate::os;

/// A shared handle to the trace of a run.
#[derive(Clone, Debug, Default)]
pub struct Trace(Arc<Numbers>);

#[derive(Debug, Default)]
struct Numbers {
    hash: AtomicU64,
    changes: AtomicU64,
}

impl Trace {
    /// Mixes in an event at the current time, and counts it as a change.
    pub fn note(&self, numbers: &[u64]) {
        self.note_delivery(numbers);
        self.0.changes.store(self.changes() + 1, Ordering::Relaxed);
    }

    /// Mixes in a network delivery, which by itself changes no lasting state.
    pub fn note_delivery(&self, numbers: &[u64]) {
        let now = os::elapsed().as_nanos() as u64;
        let mixed = numbers.iter().fold(self.hash() ^ now, |hash, number| {
            (hash ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
        });
        self.0.hash.store(mixed, Ordering::Relaxed);
    }

    /// The trace so far.
    pub fn hash(&self) -> u64 {
        self.0.hash.load(Ordering::Relaxed)
    }

    /// The number of events other than network deliveries.
    pub fn changes(&self) -> u64 {
        self.0.changes.load(Ordering::Relaxed)
    }
}
