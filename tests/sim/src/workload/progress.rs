//! Numbers the records and tracks the latest acknowledged one per partition. This decides liveness; the checker decides
//! safety.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use parking_lot::Mutex;

/// Counters of sent and acknowledged records.
#[derive(Debug)]
pub struct Progress {
    sent: AtomicU64,
    /// By partition: one more than the largest value acknowledged.
    reached: Vec<AtomicU64>,
    policies: Mutex<BTreeMap<&'static str, u64>>,
}

impl Progress {
    pub(super) fn new(partitions: u32) -> Self {
        Self {
            sent: AtomicU64::new(0),
            reached: (0..partitions).map(|_| AtomicU64::new(0)).collect(),
            policies: Mutex::default(),
        }
    }

    pub(super) fn next_value(&self) -> u64 {
        self.sent.fetch_add(1, Relaxed)
    }

    /// Only the main topic counts, because a policy's target may get no more records.
    pub(super) fn acknowledge(&self, number: u32, value: u64) {
        if let Some(reached) = self.reached.get(number as usize) {
            reached.fetch_max(value + 1, Relaxed);
        }
    }

    pub(super) fn count_policy(&self, what: &'static str, count: u64) {
        if count > 0 {
            *self.policies.lock().entry(what).or_default() += count;
        }
    }

    /// The changes of policies, and the records by what a policy did to their batch.
    pub fn policies(&self) -> BTreeMap<String, u64> {
        self.policies.lock().iter().map(|(what, count)| ((*what).to_owned(), *count)).collect()
    }

    /// Records sent so far.
    pub fn sent(&self) -> u64 {
        self.sent.load(Relaxed)
    }

    /// Whether every partition has acknowledged a record sent after the first `sent`. An older record proves nothing,
    /// because its response may just have been late.
    pub fn is_everywhere_past(&self, sent: u64) -> bool {
        self.reached.iter().all(|reached| reached.load(Relaxed) > sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_partition_is_not_hidden_by_other_partitions_or_late_responses() {
        let progress = Progress::new(2);
        let old = progress.next_value();
        let healed = progress.sent();
        let new = progress.next_value();
        (0..100).for_each(|_| progress.acknowledge(0, progress.next_value()));
        progress.acknowledge(1, old);
        assert!(!progress.is_everywhere_past(healed));
        progress.acknowledge(1, new);
        assert!(progress.is_everywhere_past(healed));
    }
}
