//! The workload: producers, consumers and group members that use the real client and record their operations in the
//! history, and operators that move partitions, remove lost nodes and change policies.

mod consumer;
mod erasures;
mod final_read;
mod kafka;
mod keys;
mod member;
mod names;
mod old_records;
mod operations;
mod operator;
mod policies;
mod probes;
mod producer;
mod progress;
mod queues;
mod restored;
mod scheduled;
mod sends;
mod states;
mod topics;
mod transactions;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use busbar_checker::Key;
use busbar_client::{
    Cleanup, Client, Durability, Retention, TopicOptions,
    env::{Env, SeededEntropy, SystemClock},
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::{
    erasures::{Contents, Erasures},
    final_read::read_all,
    keys::{check_keys, read_key_index},
    operations::{Action, Finding, Operations},
    operator::Command,
    probes::{Probes, Promise, Subject},
    progress::Progress,
    queues::{Ledger, QueueLoad, check_idle_queue, check_queue, wait_for_open_partitions},
    restored::{check_restored, delete_topics, restore},
    scheduled::{ScheduleLedger, check_restored_scheduled, check_scheduled},
    sends::value_in,
    states::{check_restored_states, check_states},
    topics::{
        KEYED, SHADOW, SPLIT, STATES, TOPIC, Target, has_own_oracle, is_main, is_of_probe, is_of_reminders,
        is_of_states, number_of,
    },
    transactions::{TransactionLog, note_processed},
};
use crate::{
    history::History,
    machine::Machine,
    net::{CLIENTS, MachineId, Network},
    remote::{RemoteLoad, SimBucket},
    rng::SimRng,
};

/// Replicas of each partition.
pub const REPLICAS: usize = 3;

/// The parameters of the workload.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    /// Partitions of the topic.
    pub partitions: u32,
    /// The Raft groups that they are spread over.
    pub raft_groups: u32,
    /// What an acknowledgement of the topic means.
    pub durability: Durability,
    /// Producers, each with several records in flight.
    pub producers: u32,
    /// Plain consumers of the whole topic.
    pub consumers: u32,
    /// Members of one consumer group.
    pub members: u32,
    /// The delay between two records of a producer, as a half-open range of milliseconds.
    pub pause_ms: (u64, u64),
    /// Retention by size. `None` is unlimited.
    pub retention_bytes: Option<u64>,
    /// Retention by age. `None` is unlimited.
    pub retention_ms: Option<u64>,
    /// The half-open range of records that a plain consumer reads before it is replaced. It must allow for the whole
    /// topic, or no consumer reaches the end.
    pub consumer_records: (u64, u64),
    /// Whether an operator changes policies.
    pub has_policies: bool,
    /// Whether a compacted topic is written too.
    pub has_compaction: bool,
    /// Whether a Kafka producer and a Kafka consumer use the topic too.
    pub has_kafka: bool,
    /// Whether native and Kafka clients run transactions too.
    pub has_transactions: bool,
    /// Whether clients race for the keys of topics with a key index, and for a lock.
    pub has_keys: bool,
    /// Whether a group and a queue consume scheduled records and timers.
    pub has_scheduled: bool,
    /// The settings of a queue, if workers use one.
    pub queue: Option<QueueLoad>,
    /// The settings of remote storage, if the cluster has a bucket.
    pub remote: Option<RemoteLoad>,
}

impl Load {
    /// The partitions of the compacted topic. They share a group if those of the main topic do.
    pub fn compacted_partitions(&self) -> u32 {
        let count = if self.partitions > self.raft_groups { topics::STATES_PARTITIONS_MAX } else { 1 };
        if self.has_compaction { count } else { 0 }
    }

    /// The partitions of each topic whose keys are checked. They share a group if those of the main topic do.
    fn keyed_partitions(&self) -> u32 {
        if self.partitions > self.raft_groups { topics::KEYED_PARTITIONS_MAX } else { 1 }
    }

    /// The partitions of all topics.
    pub fn all_partitions(&self) -> u32 {
        let of_queue = self.queue.map_or(0, |_| topics::JOBS_PARTITIONS + 1);
        let of_keys = if self.has_keys { 2 * self.keyed_partitions() + 1 } else { 0 };
        let of_scheduled = if self.has_scheduled { 2 * self.keyed_partitions() } else { 0 };
        self.partitions + self.targets().len() as u32 + self.compacted_partitions() + of_queue + of_keys + of_scheduled
    }

    /// The topics with an index of keys or of due times.
    pub fn indexed_topics(&self) -> Vec<Target> {
        let keyed = KEYED.into_iter().filter(|_| self.has_keys);
        keyed.chain([topics::REMINDERS, topics::TIMERS].into_iter().filter(|_| self.has_scheduled)).collect()
    }

    /// Whether the topic acknowledges from memory.
    pub fn is_lazy(&self) -> bool {
        self.durability != Durability::Fsync
    }

    /// The topics that get remote storage, in a run that has it.
    pub fn remote_topics(&self) -> impl Iterator<Item = Target> + use<> {
        let main = Some(Target { name: TOPIC, number: 0 });
        let reminders = self.has_scheduled.then_some(topics::REMINDERS);
        [main, self.has_compaction.then_some(STATES), self.queue.map(|_| topics::JOBS), reminders].into_iter().flatten()
    }

    /// The topics that policies and transactions may write to.
    pub fn targets(&self) -> &'static [Target] {
        match (self.has_policies, self.has_transactions) {
            (true, true) => &topics::TARGETS,
            (true, false) => &[SPLIT, SHADOW],
            (false, true) => &[topics::RESULTS],
            (false, false) => &[],
        }
    }
}

/// The intended cluster membership, for the operator.
#[derive(Debug, Default)]
struct ClusterView {
    /// The client addresses.
    servers: String,
    /// The node ids. `None` while a node is not running.
    nodes: Option<BTreeSet<u64>>,
}

/// The state that all clients share.
#[derive(Clone)]
pub struct Workload {
    /// The clients' operations.
    pub history: History,
    /// The parameters.
    pub load: Load,
    /// What was sent and acknowledged.
    pub progress: Arc<Progress>,
    /// What the transactions did.
    pub transactions: Arc<Mutex<TransactionLog>>,
    /// What happened to the jobs of the queue.
    pub queue: Arc<Mutex<Ledger>>,
    /// What happened to the scheduled records.
    pub scheduled: Arc<Mutex<ScheduleLedger>>,
    /// Cancelled when their readers may stop.
    scheduled_end: CancellationToken,
    /// The bucket, in a run with remote storage.
    pub bucket: Option<SimBucket>,
    /// Cancelled when no more records will be sent.
    pub stop: CancellationToken,
    /// Whether producers may send now.
    open: watch::Sender<bool>,
    network: Network,
    cluster_view: Arc<Mutex<ClusterView>>,
    /// Later clients expect the id that the first ones found, because a wiped node may be all that they reach.
    cluster_id: Arc<OnceLock<String>>,
    rng: Arc<Mutex<SimRng>>,
    processes: Arc<AtomicU32>,
    in_flight: Arc<AtomicU64>,
    ledgers: Arc<Mutex<[states::Ledger; topics::STATES_PARTITIONS_MAX as usize]>>,
    keys: Arc<OnceLock<Arc<keys::Journal>>>,
}

impl Workload {
    /// Creates the workload without starting it.
    pub fn new(history: History, load: Load, network: Network, machines: &[Machine], rng: SimRng) -> Self {
        let workload = Self {
            history,
            load,
            progress: Arc::new(Progress::new(load.partitions)),
            transactions: Arc::default(),
            queue: Arc::new(Mutex::new(Ledger::new(load.queue.unwrap_or_default()))),
            scheduled: Arc::default(),
            scheduled_end: CancellationToken::new(),
            bucket: None,
            stop: CancellationToken::new(),
            open: watch::Sender::new(false),
            network,
            cluster_view: Arc::default(),
            cluster_id: Arc::default(),
            rng: Arc::new(Mutex::new(rng)),
            processes: Arc::default(),
            in_flight: Arc::default(),
            ledgers: Arc::default(),
            keys: Arc::default(),
        };
        workload.update_nodes(machines);
        workload
    }

    /// Updates the node ids and addresses.
    pub fn update_nodes(&self, machines: &[Machine]) {
        let servers: Vec<String> = machines.iter().map(|machine| machine.address().to_string()).collect();
        let id = |machine: &Machine| machine.node().filter(|_| !machine.has_lost_data()).map(|node| node.id().get());
        *self.cluster_view.lock() =
            ClusterView { servers: servers.join(","), nodes: machines.iter().map(id).collect() };
    }

    /// Resumes or pauses the producers.
    pub fn open(&self, is_open: bool) {
        self.open.send_replace(is_open);
    }

    /// The number of records and transactions without an outcome yet.
    pub fn in_flight(&self) -> u64 {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// The partition with this number, as the history names it.
    pub fn key(number: u32) -> Key {
        topics::key(number)
    }

    fn next_process(&self) -> u32 {
        self.processes.fetch_add(1, Ordering::Relaxed)
    }

    fn rng(&self) -> SimRng {
        self.rng.lock().split()
    }

    /// Connects a new client on the shared machine, retrying until it succeeds.
    pub(crate) async fn client(&self) -> Client {
        self.client_at(CLIENTS).await
    }

    pub(crate) async fn client_at(&self, machine_id: MachineId) -> Client {
        let mut rng = self.rng();
        loop {
            let entropy = Arc::new(SeededEntropy::new(rng.draw()));
            let interface = self.network.interface(machine_id);
            let names = names::Names { cluster_view: self.cluster_view.clone(), interface };
            let mut builder = Client::builder().servers(names.servers());
            if let Some(id) = self.cluster_id.get() {
                builder = builder.cluster_id(id);
            }
            match builder.env(Env::new(Arc::new(SystemClock), entropy).with_dialer(Arc::new(names))).build().await {
                Ok(client) => {
                    if let Some(id) = client.cluster_id() {
                        self.cluster_id.get_or_init(|| id.to_owned());
                    }
                    return client;
                }
                Err(error) => tracing::debug!(%error, "a client can't connect yet"),
            }
            tokio::time::sleep(rng.ms(50..500)).await;
        }
    }

    /// Creates the topics once there are enough nodes, then starts all clients.
    pub async fn begin(self) {
        let client = self.client().await;
        let Load { partitions, raft_groups, durability, retention_bytes, retention_ms, .. } = self.load;
        let replicas = REPLICAS as u32;
        let retention_bytes = retention(retention_bytes);
        let retention_ms = retention(retention_ms);
        let options = TopicOptions { partitions, retention_bytes, retention_ms, replicas, ..TopicOptions::default() };
        topics::main_created(
            &create(&client, TOPIC, TopicOptions { durability, ..options.clone() }, raft_groups).await.id,
        );
        for target in self.load.targets() {
            let retention_ms = retention(transactions::draw_retention_ms(&self, target.name));
            let options = TopicOptions { partitions: 1, retention_ms, ..options.clone() };
            target.created(&create(&client, target.name, options, 1).await.id);
        }
        if self.load.has_compaction {
            let partitions = self.load.compacted_partitions();
            let options = TopicOptions { partitions, replicas, cleanup: Cleanup::Compact, ..TopicOptions::default() };
            STATES.created(&create(&client, STATES.name, options, 1).await.id);
            tokio::spawn(states::write(self.clone()));
        }
        if let Some(load) = self.load.queue {
            queues::start(&self, &client, load).await;
        }
        if self.load.has_keys {
            keys::start(&self, &client).await;
        }
        if self.load.has_scheduled {
            scheduled::start(&self, &client).await;
        }
        if self.load.has_policies {
            tokio::spawn(policies::run(self.clone()));
        }
        if self.load.has_kafka {
            tokio::spawn(kafka::produce(self.clone()));
            tokio::spawn(kafka::consume(self.clone()));
            tokio::spawn(kafka::replay(self.clone()));
        }
        if self.load.has_transactions {
            transactions::start(&self);
        }
        if let Some(bucket) = &self.bucket {
            tokio::spawn(old_records::read(self.clone(), bucket.clone()));
        }
        for _ in 0..self.load.producers {
            tokio::spawn(producer::run(self.clone()));
        }
        for _ in 0..self.load.consumers {
            tokio::spawn(consumer::run(self.clone()));
        }
        for number in 0..self.load.members {
            tokio::spawn(member::run(self.clone(), number));
        }
    }
}

/// Retries until the cluster has the nodes and the feature level for the topic.
pub(crate) async fn create(
    client: &Client,
    topic: &str,
    options: TopicOptions,
    raft_groups: u32,
) -> busbar_proto::v1::Topic {
    loop {
        match client.admin().create_topic(topic, TopicOptions { raft_groups, ..options.clone() }).await {
            Ok(created) => return created,
            Err(error) => tracing::debug!(%error, "the topic can't be created yet"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn retention(limit: Option<u64>) -> Retention {
    limit.map_or(Retention::Forever, Retention::Limit)
}
