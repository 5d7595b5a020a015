//! The queues that have partitions open on this node, and their memory budget.
//!
//! A quarter of the budget is for the batches that were read last, and the rest for jobs. Each partition has an equal
//! share of a quarter of the jobs, and borrows from a common pool beyond that. So one partition can have a large
//! backlog in memory, and none can starve the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
};

use busbar_delivery::dependency::OutageLog;
use busbar_machine::{
    catalog::{EntityConfigs, RenamedTopics},
    group::PartitionKey,
};
use busbar_proto::{GroupName, Reason, Refusal, policy::PolicySet};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::Instant,
};

use super::{
    QueueState,
    outage::{Detectors, Outage},
};

/// About what a job takes, with its entries in the index.
const JOB_BYTES: usize = 384;
/// The smallest share of a partition.
const SHARE_MIN: usize = 8;

pub(crate) struct LocalQueue {
    pub(crate) name: GroupName,
    pub(crate) state: Mutex<QueueState>,
    detectors: Mutex<Detectors>,
    pub(crate) dependency_log: Mutex<OutageLog>,
}

impl LocalQueue {
    /// The outage state for a partition that opens, in a topic with that many `partitions`.
    pub(crate) fn outage_of(&self, key: PartitionKey, partitions: u32, now: Instant) -> Outage {
        Outage::new(partitions, self.detectors.lock().of(key.topic), now)
    }
}

/// The parts of the catalog from which the rules of all queues follow.
#[derive(Clone, Default)]
pub(crate) struct RuleSources {
    pub(crate) policies: Arc<PolicySet>,
    pub(crate) configs: Arc<EntityConfigs>,
    pub(crate) renamed: RenamedTopics,
}

/// The memory for jobs.
struct Pool {
    /// What the partitions share equally.
    shared: usize,
    lendable: usize,
    lent: usize,
    partitions: usize,
}

/// One partition's part of the pool.
pub(crate) struct Memory {
    pool: Arc<Mutex<Pool>>,
    borrowed: usize,
}

impl Pool {
    fn share(&self) -> usize {
        self.shared / self.partitions.max(1)
    }
}

impl Memory {
    /// How many jobs the partition may have without borrowing.
    pub(crate) fn share(&self) -> usize {
        self.pool.lock().share()
    }

    /// Notes how many jobs the partition has, and returns how many it may have.
    pub(crate) fn update(&mut self, jobs: usize) -> usize {
        let mut pool = self.pool.lock();
        let share = pool.share();
        let by_others = pool.lent - self.borrowed;
        self.borrowed = jobs.saturating_sub(share);
        pool.lent = by_others + self.borrowed;
        share + pool.lendable.saturating_sub(by_others)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        let mut pool = self.pool.lock();
        pool.lent -= self.borrowed;
        pool.partitions -= 1;
    }
}

pub struct QueueTable {
    queues: Mutex<BTreeMap<GroupName, Arc<LocalQueue>>>,
    pool: Arc<Mutex<Pool>>,
    /// In bytes.
    pub(crate) cache_budget: Arc<Semaphore>,
    /// The closed partitions that have unfinished records.
    to_resume: Mutex<BTreeSet<(GroupName, PartitionKey)>>,
    has_more_to_resume: Notify,
    /// The failures that used up no delivery because of an outage.
    pub(crate) spared_failures: AtomicU64,
    /// The timers that were replaced or cancelled.
    pub(crate) replaced_timers: AtomicU64,
    rule_sources: watch::Sender<RuleSources>,
}

impl QueueTable {
    pub fn new(memory_bytes: u64) -> Self {
        let quarter = usize::try_from(memory_bytes / 4).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        let jobs = quarter * 3 / JOB_BYTES;
        let pool = Pool { shared: jobs / 4, lendable: jobs - jobs / 4, lent: 0, partitions: 0 };
        Self {
            queues: Mutex::default(),
            pool: Arc::new(Mutex::new(pool)),
            cache_budget: Arc::new(Semaphore::new(quarter)),
            to_resume: Mutex::default(),
            has_more_to_resume: Notify::new(),
            spared_failures: AtomicU64::new(0),
            replaced_timers: AtomicU64::new(0),
            rule_sources: watch::Sender::default(),
        }
    }

    pub(crate) fn get(&self, name: &GroupName) -> Option<Arc<LocalQueue>> {
        self.queues.lock().get(name).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<LocalQueue>> {
        self.queues.lock().values().cloned().collect()
    }

    /// Notifies the watchers if the policies, the settings or a topic's name have changed.
    pub(crate) fn set_rule_sources(&self, sources: RuleSources) {
        self.rule_sources.send_if_modified(|known| {
            let before = std::mem::replace(known, sources);
            before.policies.revision() != known.policies.revision()
                || !Arc::ptr_eq(&before.configs, &known.configs)
                || before.renamed != known.renamed
        });
    }

    pub(crate) fn watch_rule_sources(&self) -> watch::Receiver<RuleSources> {
        self.rule_sources.subscribe()
    }

    /// The queue, which stays in the table while a request or a partition's task has it.
    pub(crate) fn open(&self, name: &GroupName) -> Arc<LocalQueue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(name) {
            return queue.clone();
        }
        // Requests that open no partition leave their queue behind.
        if queues.len().is_power_of_two() {
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        }
        let queue = Arc::new(LocalQueue {
            name: name.clone(),
            state: Mutex::default(),
            detectors: Mutex::default(),
            dependency_log: Mutex::default(),
        });
        queues.insert(name.clone(), queue.clone());
        queue
    }

    /// Admits one more partition.
    pub(crate) fn admit(&self) -> Result<Memory, Refusal> {
        let mut pool = self.pool.lock();
        let most = pool.shared / SHARE_MIN;
        if pool.partitions >= most {
            let message = format!("this node serves {most} partitions of queues: raise groups.queue_memory_bytes");
            return Err(Refusal::new(Reason::Overloaded, message));
        }
        pool.partitions += 1;
        Ok(Memory { pool: self.pool.clone(), borrowed: 0 })
    }

    /// Whether partitions without workers should stay closed, to leave room for those with workers.
    pub(crate) fn is_crowded(&self) -> bool {
        let pool = self.pool.lock();
        pool.partitions > pool.shared / SHARE_MIN / 2
    }

    /// Asks for a partition to be opened without a worker.
    pub(crate) fn request_resume(&self, group: &GroupName, key: PartitionKey) {
        self.to_resume.lock().insert((group.clone(), key));
        self.has_more_to_resume.notify_one();
    }

    /// Waits for such requests. Cancel safe.
    pub(crate) async fn next_to_resume(&self) -> BTreeSet<(GroupName, PartitionKey)> {
        self.has_more_to_resume.notified().await;
        std::mem::take(&mut self.to_resume.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_borrows_what_is_free_and_the_others_keep_their_shares() {
        let table = QueueTable::new(128 << 20);
        let mut large = table.admit().unwrap();
        let mut small = table.admit().unwrap();
        let most = large.update(0);
        assert!(most > 200_000);
        assert_eq!(large.update(most), most);
        assert_eq!(small.update(0), 32_768);
        drop(large);
        assert_eq!(small.update(0), 262_144);
    }
}
