//! Erasures on demand. Each record has a random text, and an operator erases some by offset and by key.
//!
//! | module | job |
//! |---|---|
//! | `ledger` | which records may be read, and which must survive (pure) |
//! | `writers` | compressed batches, and transactions that commit or abort |
//! | `readers` | consumers of both protocols, reads by key, a group, and a queue that writes dead letters |
//! | `operator` | the erasures and their receipts |
//! | `texts`, `final_check` | the search of stored bytes, and the last read |
//!
//! No read that begins a second after an acknowledgement returns an erased record. If the response names a node that has
//! not confirmed the erasure, that holds once every node has reported.

mod final_check;
mod ledger;
mod operator;
mod readers;
mod texts;
mod writers;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_broker::service::queues::settings;
use busbar_client::{Cleanup, TopicOptions};
use busbar_proto::topic_configs::{LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS, REMOTE_STORAGE};
use parking_lot::Mutex;
use tokio::{task::JoinHandle, time::sleep};

pub use self::final_check::Contents;
use self::ledger::{Fate, Ledger};
use super::{REPLICAS, Target, Workload, create};
use crate::timeline::Timeline;

const PARTITIONS: u32 = 2;
const QUEUE: &str = "workers";
const DEAD_LETTERS: &str = "jobs.dlq";
const LEASE: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A topic with planted records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Subject {
    /// A plain topic, which a group reads.
    #[default]
    Orders,
    /// A compacted topic.
    Profiles,
    /// A topic with a key index and whole histories.
    Accounts,
    /// The topic of the queue.
    Jobs,
}

impl Subject {
    const ALL: [Self; 4] = [Self::Orders, Self::Profiles, Self::Accounts, Self::Jobs];

    fn name(self) -> &'static str {
        match self {
            Self::Orders => "orders",
            Self::Profiles => "profiles",
            Self::Accounts => "accounts",
            Self::Jobs => "jobs",
        }
    }

    fn is_compacted(self) -> bool {
        self == Self::Profiles
    }

    /// Whether a key's last record is its value, so that no older one may take its place.
    fn has_last_values(self) -> bool {
        matches!(self, Self::Profiles | Self::Accounts)
    }

    fn has_workers(self) -> bool {
        !self.has_last_values()
    }
}

/// The applications and the operator of a run with erasures.
#[derive(Clone)]
pub struct Erasures {
    workload: Workload,
    ledger: Arc<Mutex<Ledger>>,
    last_erased: Arc<Mutex<Subject>>,
}

impl Erasures {
    /// The partitions of each topic.
    pub const PARTITIONS: u32 = PARTITIONS;

    /// Creates the workload without starting it.
    pub fn new(workload: Workload) -> Self {
        Self { workload, ledger: Arc::default(), last_erased: Arc::default() }
    }

    /// The topics, for faults that move them. The history has none of their records, so they need no numbers.
    pub fn topics() -> [Target; 4] {
        Subject::ALL.map(|subject| Target { name: subject.name(), number: 0 })
    }

    /// Creates the topics and the queue, and starts the clients. Returns the tasks that write or erase, which end once
    /// the workload stops.
    pub async fn begin(self) -> Vec<JoinHandle<()>> {
        let client = self.workload.client().await;
        // Without a limit on deliveries, only a rejected record becomes a dead letter.
        let changes = [(settings::LEASE, LEASE.as_millis().to_string()), (settings::DELIVERIES, "0".to_owned())];
        let changes = Vec::from(changes.map(|(name, value)| (name.to_owned(), Some(value))));
        while let Err(error) = client.queue(QUEUE).configure(changes.clone()).await {
            tracing::debug!(%error, "the queue can't be configured yet");
            sleep(RETRY_DELAY).await;
        }
        for subject in Subject::ALL {
            create(&client, subject.name(), self.options_of(subject), self.workload.load.raft_groups).await;
        }

        for subject in Subject::ALL.into_iter().filter(|subject| subject.has_workers()) {
            tokio::spawn(self.clone().work(subject));
        }
        tokio::spawn(self.clone().read_around());
        tokio::spawn(self.clone().follow_receipts());

        let mut tasks = Vec::from(Subject::ALL.map(|subject| tokio::spawn(self.clone().publish(subject))));
        tasks.push(tokio::spawn(self.clone().transact()));
        tasks.push(tokio::spawn(self.operate()));
        tasks
    }

    /// Removes the first broken rule that a reader has met.
    pub fn take_violation(&self) -> Option<String> {
        self.ledger.lock().violation.take()
    }

    /// Removes what the operator has noted.
    pub fn take_timeline(&self) -> Timeline {
        std::mem::take(&mut self.ledger.lock().timeline)
    }

    /// The number of committed records.
    pub fn acknowledged(&self) -> u64 {
        self.ledger.lock().records().filter(|(_, record)| record.fate == Fate::Committed).count() as u64
    }

    /// How often each thing has happened, and the erased records of each kind.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let ledger = self.ledger.lock();
        let mut counts = ledger.counts.clone();
        for (_, record) in ledger.erased_since(Duration::ZERO) {
            let aborted = (record.fate == Fate::Aborted).then_some("aborted");
            let kinds = [Some(record.subject.name()), aborted, record.has_letter().then_some("letters")];
            for kind in kinds.into_iter().flatten() {
                *counts.entry(format!("erased-{kind}")).or_default() += 1;
            }
        }
        counts.insert("survivors".to_owned(), ledger.survivors().count() as u64);
        counts
    }

    /// With a bucket, the topics that need all their records on the nodes have only a backup.
    fn options_of(&self, subject: Subject) -> TopicOptions {
        let mut configs = BTreeMap::new();
        if let Some(load) = self.workload.load.remote.filter(|_| !subject.has_last_values()) {
            let remote = load.topic_config();
            configs.insert(REMOTE_STORAGE.to_owned(), true.to_string());
            configs.extend(remote.local_retention_bytes.map(|it| (LOCAL_RETENTION_BYTES.to_owned(), it.to_string())));
            configs.extend(remote.local_retention_ms.map(|it| (LOCAL_RETENTION_MS.to_owned(), it.to_string())));
        }
        TopicOptions {
            partitions: PARTITIONS,
            replicas: REPLICAS as u32,
            cleanup: if subject.is_compacted() { Cleanup::Compact } else { Cleanup::Unstated },
            key_index: subject == Subject::Accounts,
            configs,
            ..TopicOptions::default()
        }
    }

    /// Returns false if the workload has stopped.
    async fn pause(&self, time: Duration) -> bool {
        self.workload.stop.run_until_cancelled(sleep(time)).await.is_some()
    }
}

fn key_name(key: u64) -> String {
    format!("customer-{key}")
}
