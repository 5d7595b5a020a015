//! The queues that have partitions open on this node, and their memory budget. Half of it is for windows, which get
//! equal shares, and half for the batches that were read last.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{GroupName, Reason, Refusal};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::QueueState;

/// About what a record in a window takes.
const RECORD_BYTES: usize = 512;
/// The smallest share of a window.
const WINDOW_RECORDS_MIN: usize = 16;

pub(crate) struct LocalQueue {
    pub(crate) name: GroupName,
    pub(crate) state: Mutex<QueueState>,
}

pub struct QueueTable {
    queues: Mutex<BTreeMap<GroupName, Arc<LocalQueue>>>,
    records_max: usize,
    windows: Arc<Semaphore>,
    /// In bytes.
    pub(crate) cache_budget: Arc<Semaphore>,
}

impl QueueTable {
    pub fn new(memory_bytes: u64) -> Self {
        let half = usize::try_from(memory_bytes / 2).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        let (records_max, cache_budget) = (half / RECORD_BYTES, Arc::new(Semaphore::new(half)));
        let windows = Arc::new(Semaphore::new(records_max / WINDOW_RECORDS_MIN));
        Self { queues: Mutex::default(), records_max, windows, cache_budget }
    }

    pub(crate) fn get(&self, name: &GroupName) -> Option<Arc<LocalQueue>> {
        self.queues.lock().get(name).cloned()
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
        let queue = Arc::new(LocalQueue { name: name.clone(), state: Mutex::default() });
        queues.insert(name.clone(), queue.clone());
        queue
    }

    /// Admits one more window.
    pub(crate) fn admit(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        self.windows.clone().try_acquire_owned().map_err(|_| {
            let most = self.records_max / WINDOW_RECORDS_MIN;
            let message = format!("this node serves {most} partitions of queues: raise groups.queue_memory_bytes");
            Refusal::new(Reason::Overloaded, message)
        })
    }

    /// The records that each window may hold now.
    pub(crate) fn window_share(&self) -> usize {
        self.records_max / (self.records_max / WINDOW_RECORDS_MIN - self.windows.available_permits()).max(1)
    }
}
