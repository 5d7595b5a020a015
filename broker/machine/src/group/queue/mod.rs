//! Queues: groups whose records the partitions' leaders lease to any number of workers. The shard holds what must
//! outlast a leader: each partition's offset and state, and the workers that are present.
//!
//! ```text
//!   partition's leader ── Claim ──▶ shard: a new claim, and the last commit
//!                      ── Commit ─▶ shard: accepted only under that claim
//! ```
//! Workers are listed for operators and for Kafka's clients. No lease depends on that list. All of this needs feature
//! level 7.
//!
//! Invariants:
//! - a commit is accepted only if nothing else has set the partition's offset since its claim;
//! - no commit is refused for lack of room. A full shard says so, and the leaders then lease less.

mod apply;
mod call;
mod command;

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::TopicName;
use bytes::BytesMut;

pub(super) use self::apply::{apply, forget_names};
pub use self::{
    call::{Call, CanaryReport, Description, LeaderStatus, PartitionStatus, Reply},
    command::{Change, Claimed, CommitResult, QueueCommand, QueueCommit, QueueUpdate, Totals},
};
use super::{PartitionKey, indexed, kafka::Client};
use crate::{
    codec::{DecodeError, Reader},
    field::Field,
};

/// Upper bounds on encoded sizes, without texts.
const QUEUE_BYTES: usize = 32;
const WORKER_BYTES: usize = 48;
const TOTALS_BYTES: usize = 48;

/// What a worker says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Worker {
    /// The worker's name and address.
    pub client: Client,
    /// The worker's rack, or empty.
    pub rack: String,
    /// The topics that the worker reads.
    pub topics: BTreeSet<TopicName>,
    /// How long the worker may be silent.
    pub session_timeout_ms: u64,
}

impl Worker {
    fn bytes(&self, id: &str) -> usize {
        let topics: usize = self.topics.iter().map(|topic| topic.as_str().len() + 2).sum();
        WORKER_BYTES + id.len() + self.client.id.len() + self.client.host.len() + self.rack.len() + topics
    }
}

/// The workers of a queue, and its counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Queue {
    epoch: i32,
    /// By id, each with the epoch of its last join.
    workers: BTreeMap<String, (i32, Worker)>,
    /// The counters of each partition, unless they are zero.
    totals: BTreeMap<PartitionKey, Totals>,
    /// The number of workers that read each topic.
    topics: BTreeMap<TopicName, usize>,
    worker_bytes: usize,
}

impl Queue {
    /// Counts the joins and departures.
    pub fn epoch(&self) -> i32 {
        self.epoch
    }

    /// The queue's workers by id, each with the epoch of its last join.
    pub fn workers(&self) -> &BTreeMap<String, (i32, Worker)> {
        &self.workers
    }

    /// The counters of a partition.
    pub fn totals(&self, key: PartitionKey) -> Totals {
        self.totals.get(&key).copied().unwrap_or_default()
    }

    pub(super) fn topics(&self) -> &BTreeMap<TopicName, usize> {
        &self.topics
    }

    /// Upper bound on the encoded size.
    pub(super) fn bytes(&self) -> usize {
        QUEUE_BYTES + self.worker_bytes + self.totals.len() * TOTALS_BYTES
    }

    pub(super) fn all_totals(&self) -> impl Iterator<Item = (PartitionKey, Totals)> {
        self.totals.iter().map(|(key, totals)| (*key, *totals))
    }

    pub(super) fn extend_totals(&mut self, totals: BTreeMap<PartitionKey, Totals>) {
        self.totals.extend(totals);
    }

    pub(super) fn retain_totals(&mut self, keep: impl Fn(&PartitionKey) -> bool) {
        self.totals.retain(|key, _| keep(key));
    }

    fn set_worker(&mut self, id: &str, worker: Option<(i32, Worker)>) {
        if let Some((_, gone)) = self.workers.remove(id) {
            indexed::uncount(&mut self.topics, &gone.topics);
            self.worker_bytes -= gone.bytes(id);
        }
        if let Some((epoch, worker)) = worker {
            indexed::count(&mut self.topics, &worker.topics);
            self.worker_bytes += worker.bytes(id);
            self.workers.insert(id.to_owned(), (epoch, worker));
        }
    }

    fn next_epoch(&mut self) -> i32 {
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        self.epoch
    }
}

impl Field for Queue {
    fn put(&self, out: &mut BytesMut) {
        self.epoch.put(out);
        self.workers.put(out);
        self.totals.put(out);
    }

    fn get(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let mut queue = Self { epoch: Field::get(reader, "epoch")?, ..Self::default() };
        for (id, worker) in <BTreeMap<String, (i32, Worker)> as Field>::get(reader, "workers")? {
            queue.set_worker(&id, Some(worker));
        }
        queue.totals = Field::get(reader, "totals")?;
        Ok(queue)
    }
}

fields!(Worker { client, rack, topics, session_timeout_ms });
