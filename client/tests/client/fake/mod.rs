//! An in-process fake cluster that serves `busbar.v1` over in-memory connections. It has in-memory logs with the
//! broker's rules for sequences, and scripted faults. Nodes can be killed, which breaks their connections, and
//! restarted. Its clients get its network, its clock and seeded randomness.
//!
//! Invariants: every acknowledged record is in the log. A partition has one log, whichever node leads it.

mod access;
mod clock;
mod groups;
mod growth;
mod log;
mod node;
mod policies;
mod publish;
mod racks;
mod service;
mod subscribe;
mod transactions;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use busbar_client::{
    Client, ClientBuilder, Reason, Record, Refusal,
    env::{Clock as _, Env, SeededEntropy, SystemClock},
};
use busbar_proto::v1;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::watch};

pub(crate) use self::log::Log;
use self::{
    clock::Clock,
    node::{Network, Node},
};

/// The fault that a partition's next publish meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublishFault {
    /// No fault: the batch is stored and acknowledged.
    None,
    Refuse(Reason),
    /// `PERMISSION_DENIED`.
    Deny,
    /// Leadership moves to another node, and the response names it.
    NotLeader,
    /// Leadership moves, but the response does not name the new leader.
    NotLeaderNoHint,
    /// `OUTCOME_UNKNOWN`.
    Unknown {
        stored: bool,
    },
    /// The stream breaks.
    Drop {
        stored: bool,
    },
    /// The node loses all its connections.
    Disconnect {
        stored: bool,
    },
    /// This request and all later ones on the stream get no response.
    Hang {
        stored: bool,
    },
    Slow(Duration),
    /// This request is executed and gets its response after a delay. Later requests are not delayed.
    Late(Duration),
    /// The response stream ends cleanly, but the node keeps reading and discarding requests.
    HalfClose,
}

/// The fault that the next batch for a partition's subscription meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeFault {
    None,
    End(Reason),
    /// Leadership moves to another node, and the response names it.
    NotLeader,
    Drop,
    Disconnect,
    /// A byte of the batch is flipped.
    Corrupt,
    /// The batch is skipped.
    Gap,
    /// The batch is sent twice.
    Twice,
}

pub(crate) struct Topic {
    pub(crate) id: [u8; 16],
    pub(crate) max_batch_bytes: u32,
    /// How often the configuration was changed.
    changes: u64,
    /// Only reported to clients; the fake never compacts.
    pub(crate) compacted: bool,
    pub(crate) partitions: Vec<Partition>,
    /// The partition counts that it had before it grew.
    earlier_counts: Vec<u32>,
}

impl Topic {
    /// Creates a topic without partitions, to use up a topic id.
    pub(crate) fn empty(id: u8) -> Self {
        Self::of([id; 16], Vec::new())
    }

    fn of(id: [u8; 16], partitions: Vec<Partition>) -> Self {
        Self { id, max_batch_bytes: 1 << 20, changes: 0, compacted: false, partitions, earlier_counts: Vec::new() }
    }
}

/// The state of a producer name.
#[derive(Default)]
pub(crate) struct Name {
    id: i64,
    epoch: i16,
    /// The first epoch of the instance that holds the name.
    oldest_epoch: i16,
    instances: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct Partition {
    pub(crate) leader: u64,
    pub(crate) epoch: u64,
    pub(crate) log: Log,
    pub(crate) publish_faults: VecDeque<PublishFault>,
    pub(crate) subscribe_faults: VecDeque<SubscribeFault>,
    /// If set, followers serve readers that accept any replica, up to this offset.
    pub(crate) followers_end: Option<u64>,
    /// Bytes of batches sent to subscriptions.
    pub(crate) sent_bytes: usize,
    /// Deadlines that publishes carried.
    pub(crate) deadlines: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) topics: BTreeMap<String, Topic>,
    next_producer: i64,
    /// The instances of each producer name, oldest first. The last one holds the name.
    pub(crate) names: BTreeMap<String, Name>,
    /// If set, no node knows of name claims, so only the partitions' logs fence.
    pub(crate) claims_unknown: bool,
    pub(crate) access: access::Access,
    /// Node addresses, indexed by node id - 1.
    addresses: Vec<String>,
    /// Their racks.
    pub(crate) racks: Vec<&'static str>,
    /// While set, publishes are held back.
    pub(crate) held: bool,
    /// While set, every publish is refused with this reason.
    pub(crate) refuse_with: Option<Reason>,
    /// Publishes received.
    pub(crate) publishes: usize,
    /// The partition of each of them, in order.
    pub(crate) published_to: Vec<u32>,
    /// The partitions of each Raft group, as reported for any topic.
    pub(crate) partition_sets: Vec<Vec<u32>>,
    /// While set, requests for producer ids are refused.
    pub(crate) no_producer_ids: bool,
    /// While set, all connections break after a topic is created, before the response.
    pub(crate) disconnects_after_create: bool,
    /// This node does not know any topic yet.
    pub(crate) lagging: Option<u64>,
    pub(crate) policies: policies::Policies,
    pub(crate) coordinator: groups::Coordinator,
    pub(crate) transactions: transactions::Coordinator,
    /// The correct time.
    clock: Clock,
    /// How far the brokers' clock is ahead; negative if it is behind.
    pub(crate) clock_ahead_ms: i64,
}

/// The state that all nodes share.
pub(crate) struct Shared {
    pub(crate) state: Mutex<State>,
    /// Counts state changes.
    changes: watch::Sender<u64>,
    disconnect: watch::Sender<u64>,
}

impl Shared {
    pub(crate) fn changed(&self) {
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Waits until `look` returns a value. Cancel safe.
    pub(crate) async fn until<T>(&self, mut look: impl FnMut(&mut State) -> Option<T>) -> T {
        let mut changes = self.changes.subscribe();
        loop {
            changes.mark_unchanged();
            let found = look(&mut self.state.lock());
            if let Some(found) = found {
                return found;
            }
            let alive = changes.changed().await;
            assert!(alive.is_ok(), "the cluster is gone");
        }
    }
}

impl State {
    pub(crate) fn by_id(&mut self, id: &[u8], partition: u32) -> Result<&mut Partition, Refusal> {
        let topic = self.topics.values_mut().find(|topic| topic.id[..] == *id);
        let topic = topic.ok_or_else(|| Refusal::new(Reason::UnknownTopic, "no topic of that id"))?;
        let missing = || Refusal::new(Reason::UnknownPartition, format!("no partition {partition}"));
        topic.partitions.get_mut(partition as usize).ok_or_else(missing)
    }

    /// The time by the brokers' clock.
    pub(crate) fn time_ms(&self) -> i64 {
        self.clock.unix_ms() + self.clock_ahead_ms
    }

    fn topic(&self, name: &str) -> Option<v1::Topic> {
        let topic = self.topics.get(name)?;
        let partitions = topic.partitions.iter().zip(0..).map(|(partition, number)| v1::Partition {
            partition: number,
            leader: partition.leader,
            epoch: partition.epoch,
            replicas: vec![1, 2],
        });
        let cleanup = if topic.compacted { v1::Cleanup::Compact } else { v1::Cleanup::Delete };
        let (max_batch_bytes, cleanup) = (topic.max_batch_bytes, cleanup.into());
        Some(v1::Topic {
            name: name.to_owned(),
            id: Bytes::copy_from_slice(&topic.id),
            partitions: partitions.collect(),
            config: Some(v1::TopicConfig { max_batch_bytes, cleanup, ..Default::default() }),
            changes: topic.changes,
        })
    }

    /// Claims a producer name the way the catalog does.
    fn claim(&mut self, request: &v1::AllocateProducerRequest) -> Result<(i64, i16), Refusal> {
        let v1::AllocateProducerRequest { producer_name, instance, renews_epoch } = request;
        let fenced = || Refusal::new(Reason::ProducerFenced, "another instance took over");
        let name = self.names.entry(producer_name.clone()).or_default();
        if name.instances.last() == Some(instance) {
            name.epoch += i16::from(*renews_epoch == Some(name.epoch.into()));
        } else if renews_epoch.is_some() || name.instances.contains(instance) {
            return Err(fenced());
        } else if name.instances.is_empty() {
            self.next_producer += 1;
            name.id = self.next_producer;
            name.instances.push(*instance);
        } else {
            name.epoch += 1;
            name.oldest_epoch = name.epoch;
            name.instances.push(*instance);
        }
        Ok((name.id, name.epoch))
    }

    /// Whether another instance is known to hold this producer's name.
    fn is_replaced(&self, id: i64, epoch: i16) -> bool {
        !self.claims_unknown && self.names.values().any(|name| name.id == id && epoch < name.oldest_epoch)
    }

    fn other_node(&self, node: u64) -> u64 {
        node % self.addresses.len() as u64 + 1
    }
}

pub(crate) struct Cluster {
    pub(crate) shared: Arc<Shared>,
    network: Arc<Network>,
    entropy: Arc<SeededEntropy>,
}

impl Cluster {
    /// Starts a cluster with this many nodes.
    pub(crate) fn start(nodes: u64) -> Self {
        // Nothing listens at these. They name loopback because a client sends no token elsewhere in plaintext.
        Self::at((1..=nodes).map(|id| format!("127.0.0.1:{id}")).collect())
    }

    /// Starts one node that listens on loopback, for `Client::connect` on real time.
    pub(crate) async fn on_tcp() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port");
        let cluster = Self::at(vec![listener.local_addr().expect("a bound port").to_string()]);
        let correct_ms = cluster.shared.state.lock().clock.unix_ms();
        cluster.edit_all(|state| state.clock_ahead_ms = SystemClock.unix_ms() - correct_ms);
        let network = cluster.network.clone();
        tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.expect("a connection");
                // Otherwise each response waits for the peer's delayed ACK.
                client.set_nodelay(true).ok();
                network.nodes[0].accept(client, Duration::ZERO);
            }
        });
        cluster
    }

    fn at(addresses: Vec<String>) -> Self {
        let state = Mutex::new(State { addresses: addresses.clone(), ..State::default() });
        let shared = Arc::new(Shared { state, changes: watch::Sender::new(0), disconnect: watch::Sender::new(0) });
        let nodes = (1..).zip(addresses).map(|(id, address)| Node::start(id, address, shared.clone())).collect();
        Self { shared, network: Arc::new(Network { nodes }), entropy: Arc::new(SeededEntropy::new(0)) }
    }

    /// Starts two nodes with a topic "t" whose leaders are spread over both, and connects a client.
    pub(crate) async fn with_topic(partitions: u32) -> (Self, Client) {
        let cluster = Self::start(2);
        cluster.create("t", partitions);
        let client = cluster.client().await;
        (cluster, client)
    }

    pub(crate) fn create(&self, name: &str, partitions: u32) {
        let mut state = self.shared.state.lock();
        let nodes = state.addresses.len() as u64;
        let leaders = (0..u64::from(partitions)).map(|number| number % nodes + 1);
        let partition = |leader| Partition { leader, epoch: 1, ..Default::default() };
        let id = [state.topics.len() as u8 + 1; 16];
        let topic = Topic::of(id, leaders.map(partition).collect());
        state.topics.insert(name.to_owned(), topic);
        drop(state);
        self.shared.changed();
    }

    pub(crate) fn servers(&self) -> String {
        self.shared.state.lock().addresses.join(",")
    }

    /// The correct time, which clients have unless they are built with [`Self::builder_ahead`].
    pub(crate) fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.shared.state.lock().clock.unix_ms().unsigned_abs())
    }

    /// The builder of a client that knows all nodes.
    pub(crate) fn builder(&self) -> ClientBuilder {
        self.builder_ahead(0)
    }

    /// As [`Self::builder`], for a client whose wall clock is ahead.
    pub(crate) fn builder_ahead(&self, ahead_ms: i64) -> ClientBuilder {
        let mut clock = self.shared.state.lock().clock;
        clock.ahead_ms = ahead_ms;
        let env = Env::new(Arc::new(clock), self.entropy.clone()).with_dialer(self.network.clone());
        Client::builder().servers(self.servers()).env(env).without_environment()
    }

    pub(crate) async fn client(&self) -> Client {
        self.builder().build().await.expect("the fake cluster responds")
    }

    /// Connects a client that is given only one node.
    pub(crate) async fn client_of(&self, node: u64) -> Client {
        self.builder().servers(&self.node(node).address).build().await.expect("the node responds")
    }

    /// Breaks all connections of a node and refuses new ones.
    pub(crate) fn kill(&self, node: u64) {
        self.node(node).kill();
    }

    /// Lets a node accept connections again, at the same address.
    pub(crate) fn restart(&self, node: u64) {
        self.node(node).restart();
    }

    /// Freezes a node as SIGSTOP would, or resumes it.
    pub(crate) fn freeze(&self, node: u64, frozen: bool) {
        self.node(node).freeze(frozen);
    }

    fn node(&self, id: u64) -> &Node {
        &self.network.nodes[id as usize - 1]
    }

    /// Deletes topic "t". A new topic with that name gets another id.
    pub(crate) fn delete(&self) {
        self.edit_all(|state| {
            state.topics.remove("t");
            state.topics.insert(format!("placeholder {}", state.topics.len()), Topic::empty(77));
        });
    }

    /// Changes the state of a partition of "t".
    pub(crate) fn edit<T>(&self, partition: u32, change: impl FnOnce(&mut Partition) -> T) -> T {
        let done = {
            let mut state = self.shared.state.lock();
            let topic = state.topics.get_mut("t").expect("topic t");
            change(&mut topic.partitions[partition as usize])
        };
        self.shared.changed();
        done
    }

    pub(crate) fn edit_all<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let done = change(&mut self.shared.state.lock());
        self.shared.changed();
        done
    }

    /// Moves the leadership of a partition of "t".
    pub(crate) fn lead(&self, partition: u32, leader: u64) {
        self.edit(partition, |partition| {
            partition.leader = leader;
            partition.epoch += 1;
        });
    }

    /// The values stored in a partition of "t".
    pub(crate) fn values(&self, partition: u32) -> Vec<String> {
        self.edit(partition, |partition| partition.log.values())
    }

    /// Stores `batches` batches of `records_each` records, whose values count from 0.
    pub(crate) fn fill(&self, partition: u32, batches: usize, records_each: usize) {
        self.edit(partition, |partition| {
            for _ in 0..batches {
                partition.log.append_plain(records_each);
            }
        });
    }
}

/// Returns a record whose value is `number`.
pub(crate) fn record(number: usize) -> Record {
    Record::new(number.to_string())
}

/// Returns "0", "1", and so on.
pub(crate) fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}
