//! What clients do while the world goes wrong: publish, read, read in groups; all of it through the real client, and all
//! of it noted in the history. And what their operators do: partitions are moved, lost nodes are replaced.

mod consumer;
mod final_read;
mod member;
mod operator;
mod producer;
mod progress;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use busbar_checker::Key;
use busbar_client::{
    Client, TopicOptions,
    env::{Env, SeededEntropy, SystemClock},
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::{final_read::read_all, progress::Progress};
use crate::{
    dice::Dice,
    history::History,
    machine::Machine,
    net::{CLIENTS, Network, Place},
};

/// The topic that everything happens in.
pub const TOPIC: &str = "events";
/// Replicas of each partition.
pub const REPLICAS: usize = 3;

/// How much of what there is.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Partitions of the topic.
    pub partitions: u32,
    /// Producers, each with several records under way.
    pub producers: u32,
    /// Plain consumers of the whole topic.
    pub consumers: u32,
    /// Members of one consumer group.
    pub members: u32,
    /// Milliseconds between two records of a producer, from and below.
    pub pause_ms: (u64, u64),
    /// What a partition keeps; `None` = everything.
    pub retention_bytes: Option<u64>,
    /// And for how long, in milliseconds; `None` = for ever.
    pub retention_ms: Option<u64>,
    /// Records that a plain consumer reads before the next one begins at the start, from and below. With less than there are
    /// none would ever come to the end.
    pub consumer_records: (u64, u64),
}

/// The cluster as it should be, for whoever looks after it.
#[derive(Debug, Default)]
struct Roster {
    /// Where clients look for it.
    servers: String,
    /// Its nodes; `None` while one of them does not run.
    nodes: Option<BTreeSet<u64>>,
}

/// What all clients share.
#[derive(Clone)]
pub struct Bench {
    /// What they saw.
    pub history: History,
    /// How much of what.
    pub load: Load,
    /// What was sent, and taken.
    pub progress: Arc<Progress>,
    /// Set when no new record will ever be sent.
    pub stop: CancellationToken,
    /// Whether records are sent now.
    open: watch::Sender<bool>,
    network: Network,
    roster: Arc<Mutex<Roster>>,
    dice: Arc<Mutex<Dice>>,
    processes: Arc<AtomicU32>,
    unanswered: Arc<AtomicU64>,
}

impl Bench {
    /// Clients of a cluster that have not begun.
    pub fn new(history: History, load: Load, network: Network, machines: &[Machine], dice: Dice) -> Self {
        let bench = Self {
            history,
            load,
            progress: Arc::new(Progress::new(load.partitions)),
            stop: CancellationToken::new(),
            open: watch::Sender::new(false),
            network,
            roster: Arc::default(),
            dice: Arc::new(Mutex::new(dice)),
            processes: Arc::default(),
            unanswered: Arc::default(),
        };
        bench.tell(machines);
        bench
    }

    /// Tells which nodes there are, and where.
    pub fn tell(&self, machines: &[Machine]) {
        let servers: Vec<String> = machines.iter().map(|machine| machine.address().to_string()).collect();
        let id = |machine: &Machine| machine.node().filter(|_| !machine.is_bare()).map(|node| node.id().get());
        *self.roster.lock() = Roster { servers: servers.join(","), nodes: machines.iter().map(id).collect() };
    }

    /// Lets producers send, or has them wait.
    pub fn open(&self, is_open: bool) {
        self.open.send_replace(is_open);
    }

    /// Records whose fate is not known yet.
    pub fn unanswered(&self) -> u64 {
        self.unanswered.load(Ordering::Relaxed)
    }

    /// A partition of the topic, as the history names it.
    pub fn key(partition: u32) -> Key {
        static KEYS: LazyLock<Vec<Key>> =
            LazyLock::new(|| (0..16).map(|partition| Key::new(TOPIC, partition)).collect());
        KEYS.get(partition as usize).cloned().unwrap_or_else(|| Key::new(TOPIC, partition))
    }

    fn next_process(&self) -> u32 {
        self.processes.fetch_add(1, Ordering::Relaxed)
    }

    fn dice(&self) -> Dice {
        self.dice.lock().split()
    }

    /// A new client where all are, which tries until it has reached the cluster.
    async fn client(&self) -> Client {
        self.client_at(CLIENTS).await
    }

    async fn client_at(&self, place: Place) -> Client {
        let mut dice = self.dice();
        loop {
            let entropy = Arc::new(SeededEntropy::new(dice.draw()));
            let env = Env::new(Arc::new(SystemClock), entropy).with_dialer(Arc::new(self.network.plug(place)));
            let servers = self.roster.lock().servers.clone();
            match Client::builder().servers(&*servers).env(env).build().await {
                Ok(client) => return client,
                Err(error) => tracing::debug!(%error, "a client can't connect yet"),
            }
            tokio::time::sleep(dice.ms(50..500)).await;
        }
    }

    /// Makes the topic, as soon as there are enough nodes for it, then starts everybody.
    pub async fn begin(self) {
        let client = self.client().await;
        let Load { partitions, retention_bytes, retention_ms, .. } = self.load;
        let replicas = REPLICAS as u32;
        let options = TopicOptions { partitions, retention_bytes, retention_ms, replicas, ..TopicOptions::default() };
        while let Err(error) = client.admin().create_topic(TOPIC, options).await {
            tracing::debug!(%error, "the topic can't be made yet");
            tokio::time::sleep(Duration::from_millis(100)).await;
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

/// The number in a record's value.
fn number_in(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).ok().and_then(|text| text.split(' ').next());
    text.and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("a record that nobody has sent: {value:?}"))
}
