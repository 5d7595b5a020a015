//! Tracks each reader's position in each partition, and records every step to an offset other than the next. Only at
//! the end is it known which offsets hold records, and so whether a jump was an anomaly.
//!
//! A reader may start anywhere in a newly assigned partition. Records that it still receives from a revoked partition
//! are ignored.

use std::collections::HashMap;

use crate::partition::{Jump, Partition};

/// The last offset of each (process, partition). Partitions are identified by the checker's index.
#[derive(Debug, Default)]
pub(crate) struct Positions {
    last: HashMap<(u32, usize), u64>,
    /// For each reader that has had an assignment: its partitions and their generations.
    assigned: HashMap<u32, HashMap<usize, u64>>,
}

impl Positions {
    pub(crate) fn assign(&mut self, process: u32, partitions: &[(usize, u64)]) {
        let now: HashMap<_, _> = partitions.iter().copied().collect();
        let before = self.assigned.insert(process, now.clone()).unwrap_or_default();
        for (partition, generation) in before {
            if now.get(&partition) != Some(&generation) {
                self.last.remove(&(process, partition));
            }
        }
    }

    pub(crate) fn poll(&mut self, process: u32, number: usize, records: &[(u64, u64)], partition: &mut Partition) {
        if self.assigned.get(&process).is_some_and(|assigned| !assigned.contains_key(&number)) {
            return;
        }
        let mut last = self.last.get(&(process, number)).copied();
        for (at, &(offset, _)) in records.iter().enumerate() {
            if let Some(from) = last.filter(|last| last.checked_add(1) != Some(offset)) {
                partition.jumps.push(Jump { process, from, to: offset, is_internal: at > 0, log_start: 0 });
            }
            last = Some(offset);
        }
        if let Some(last) = last {
            self.last.insert((process, number), last);
        }
    }
}
