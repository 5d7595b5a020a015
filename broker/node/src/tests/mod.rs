//! Tests of whole nodes in one process, and their harness: nodes on in-memory files that a test can corrupt.

mod availability;
mod canary;
mod conditions;
mod elections;
mod erase_requests;
mod erased_replicas;
mod feature_level;
mod group_init;
mod group_offsets;
mod group_retention;
mod handover;
mod healing;
mod in_sync;
mod key_expiry;
mod key_reads;
mod leader_transfer;
mod listeners;
mod logins;
mod metadata;
mod network;
mod ownership;
mod purge;
mod queue_policies;
mod queue_timers;
mod queues;
mod read_barrier;
mod rebuild;
mod remote;
mod removal;
mod repair;
mod replica_counts;
mod restore;
mod rollback;
mod sendfile;
mod settings;
mod small_topics;
mod stale_leader;
mod storage_quotas;
mod supervisor;
mod tables;
mod throttle;
mod transactions;
mod usability;
mod wide_fetch;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use busbar_broker::{
    config::{Config, HostPort, Millis},
    partition::{PublishBatch, PublishResult, Replica},
    service::{Broker, ClientProtocol, RequestContext, loss::Consent},
};
use busbar_env::{Disk, Env, Net, StateError, StateStore, Tcp, bucket::MemoryBuckets, state::MemoryState};
use busbar_machine::catalog::{Command, FeatureLevel, TopicConfig};
use busbar_proto::{
    Offset, PartitionId, TopicId,
    batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};
use busbar_storage::{LogEngine, LogOptions, OpenError, RecoveryReport, sim::SimVfs, vfs::Vfs};
use bytes::Bytes;
use tokio::{net::TcpSocket, sync::oneshot};

use self::network::TestNetwork;
use super::Node;

const CONTEXT: RequestContext = RequestContext::anonymous(ClientProtocol::Grpc);
const TOPIC: TopicId = TopicId::from_bytes([1; 16]);
/// Long enough that only a hang reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);

/// In-memory files, with small journal files.
#[derive(Clone)]
struct TestDisk {
    files: SimVfs,
    state: Arc<dyn StateStore>,
    /// The store of the key indexes.
    index: Arc<MemoryState>,
    /// Whether that store fails to open.
    is_index_broken: Arc<AtomicBool>,
    log: LogOptions,
    /// Changes the configuration of a node that starts on this disk.
    configure: fn(&mut Config),
    /// The buckets of such a node.
    buckets: Arc<MemoryBuckets>,
}

impl TestDisk {
    fn new(state: Arc<dyn StateStore>) -> Self {
        let log = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        Self {
            files: SimVfs::new(),
            state,
            index: Arc::default(),
            is_index_broken: Arc::default(),
            log,
            configure: |_| {},
            buckets: Arc::default(),
        }
    }
}

impl Disk for TestDisk {
    fn files(&self) -> Arc<dyn Vfs> {
        Arc::new(self.files.clone())
    }

    fn open_log(&self, dir: &Path, _: LogOptions) -> Result<(LogEngine, RecoveryReport), OpenError> {
        LogEngine::open(self.files(), dir, self.log.clone())
    }

    fn open_state(&self, _: &Path) -> Result<Arc<dyn StateStore>, StateError> {
        Ok(self.state.clone())
    }

    fn open_index(&self, _: &Path) -> Result<Arc<dyn StateStore>, StateError> {
        let is_broken = self.is_index_broken.load(std::sync::atomic::Ordering::Relaxed);
        if is_broken { Err(StateError("broken".to_owned())) } else { Ok(self.index.clone()) }
    }

    fn remove_index(&self, _: &Path) -> std::io::Result<()> {
        self.index.clear();
        Ok(())
    }
}

/// A node's client port and peer port.
type Ports = (u16, u16);
/// Any free ports.
const ANY_PORTS: Ports = (0, 0);

/// Ports that the kernel gives to no other test while their node restarts. These sockets never listen, so the node can.
struct ReservedPorts([TcpSocket; 2]);

impl ReservedPorts {
    fn new() -> Self {
        Self([(); 2].map(|()| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            socket
        }))
    }

    fn get(&self) -> Ports {
        self.0.each_ref().map(|socket| socket.local_addr().unwrap().port()).into()
    }
}

fn ports_of(node: &Node) -> Ports {
    let port = |address: &str| address.rsplit_once(':').expect("host:port").1.parse().expect("a port");
    (port(node.address()), port(node.peer_address()))
}

/// Starts a node that joins the cluster of `other`, or bootstraps its own.
async fn start(disk: &TestDisk, ports: Ports, other: Option<&Node>) -> Node {
    start_on(Arc::new(Tcp), disk, ports, other).await
}

async fn start_on(net: Arc<dyn Net>, disk: &TestDisk, ports: Ports, other: Option<&Node>) -> Node {
    let mut config = Config::default();
    config.node.data_dir = PathBuf::from("/data");
    config.listen.address = HostPort::new("127.0.0.1", ports.0);
    config.listen.peer_address = HostPort::new("127.0.0.1", ports.1);
    config.listen.kafka_address = Some(HostPort::new("127.0.0.1", 0));
    // A stall of the machine must cause no election.
    config.raft.election_min_ms = Millis::new(3_000);
    config.raft.election_max_ms = Millis::new(3_100);
    config.cluster.join = other.map(|other| HostPort::new("127.0.0.1", ports_of(other).1)).into_iter().collect();
    (disk.configure)(&mut config);
    Node::start(config, Env { net, buckets: disk.buckets.clone(), ..Env::system(disk.clone()) }).await.unwrap()
}

/// Restores the default failure timeout, for a test that waits for failovers and works with any leader.
fn fast_failover(config: &mut Config) {
    config.raft = Config::default().raft;
}

/// Waits until the first node has registered.
async fn wait_until_formed(broker: &Broker) {
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().next().is_some()).await);
}

/// Creates a topic with one partition, once the cluster has formed.
async fn create(broker: &Broker, id: TopicId) {
    create_with(broker, id, TopicConfig::default()).await;
}

async fn create_with(broker: &Broker, id: TopicId, config: TopicConfig) {
    wait_until_formed(broker).await;
    if config.key_index {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V14).await);
    }
    let create = Command::CreateTopic {
        name: id.to_string(),
        id,
        partitions: 1,
        config,
        unreachable: Vec::new(),
        node_replicas_max: None,
        properties: Default::default(),
        assignments: vec![],
        raft_groups: None,
    };
    let _ = broker.catalog().submit(create).await.unwrap();
}

/// Publishes a record as a client does: it tries the brokers in turn while the error is retryable.
async fn publish(brokers: &[&Broker], topic: TopicId, value: &[u8]) -> Offset {
    publish_keyed(brokers, topic, None, Some(value)).await
}

/// Makes one attempt to publish a record.
async fn try_publish(broker: &Broker, topic: TopicId, key: Option<&[u8]>, value: Option<&[u8]>) -> PublishResult {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(1_000, key, value, NO_HEADERS).unwrap();
    let request = PublishBatch {
        scan: None,
        batch: builder.build(ProducerState::NONE).into(),
        digest: Bytes::new(),
        keys: Bytes::new(),
        deadline_unix_ms: None,
        blocks_other_partitions: false,
        precondition: None,
        transaction: None,
    };

    let (respond, response) = oneshot::channel::<PublishResult>();
    let respond = Box::new(move |result| drop(respond.send(result)));
    broker.publish.publish(topic, PartitionId::new(0), request, respond).await;
    response.await.expect("a response")
}

async fn publish_keyed(brokers: &[&Broker], topic: TopicId, key: Option<&[u8]>, value: Option<&[u8]>) -> Offset {
    for broker in brokers.iter().cycle() {
        match try_publish(broker, topic, key, value).await {
            Ok(stored) => return stored.base_offset,
            Err(refusal) => {
                assert!(refusal.reason.is_retryable(), "{refusal}");
                tokio::time::sleep(refusal.retry_after.unwrap_or(Duration::from_millis(50))).await;
            }
        }
    }
    unreachable!("there is a broker");
}

/// Waits until a replica leads.
async fn wait_for_leadership(replica: &Replica) {
    until("the replica leads", || replica.group().leadership().is_self).await;
}

/// Repeats an attempt until it has a result.
async fn eventually<T>(what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    let poll = async {
        loop {
            match attempt().await {
                Some(value) => return value,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.expect(what)
}

/// Polls a condition that has no change notification.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, poll).await.is_ok(), "timed out: {what}");
}

/// Three nodes, and [`TOPIC`] with a replica on each.
struct TestCluster {
    nodes: [Option<Node>; 3],
    ports: [ReservedPorts; 3],
    disks: [TestDisk; 3],
    network: TestNetwork,
}

impl TestCluster {
    /// Uses journal files and segments so small that a megabyte fills several.
    async fn start() -> Self {
        Self::start_with(TopicConfig::default(), |_| {}).await
    }

    async fn start_with(topic: TopicConfig, configure: fn(&mut Config)) -> Self {
        let buckets = Arc::<MemoryBuckets>::default();
        let disks = [(); 3].map(|()| {
            let mut disk = TestDisk { configure, ..TestDisk::new(Arc::new(MemoryState::default())) };
            disk.buckets = buckets.clone();
            disk.log.file_bytes = 256 << 10;
            disk.log.segment_bytes = 64 << 10;
            disk.log.tail_cache_bytes = 64 << 10;
            disk
        });
        let network = TestNetwork::default();
        let key = (topic.cleanup.compacts() || topic.key_index).then_some(&b"first"[..]);
        let ports = [(); 3].map(|()| ReservedPorts::new());
        let first = start_on(network.of(0), &disks[0], ports[0].get(), None).await;
        wait_until_formed(first.broker()).await;
        let second = start_on(network.of(1), &disks[1], ports[1].get(), Some(&first)).await;
        let third = start_on(network.of(2), &disks[2], ports[2].get(), Some(&first)).await;
        assert!(first.broker().catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().count() == 3).await);
        create_with(first.broker(), TOPIC, topic).await;
        let nodes = [first, second, third];
        let cluster = Self { ports, nodes: nodes.map(Some), disks, network };
        for broker in cluster.brokers() {
            assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.topics().by_id(TOPIC).is_some()).await);
        }

        // After a stall another replica may lead first. A publish that meets the transfer could be stored twice.
        let preferred = cluster.preferred();
        let leads = || cluster.replica(preferred).is_some_and(|replica| replica.require_leading().is_ok());
        until("the preferred replica leads", leads).await;

        cluster.publish_keyed(key, Some(b"the first")).await;
        cluster.catch_up().await;
        cluster
    }

    async fn start_with_three_voters() -> Self {
        Self::start().await.with_three_voters().await
    }

    /// Like [`Self::start_with_three_voters`], with [`fast_failover`].
    async fn start_with_fast_failover() -> Self {
        Self::start_with(TopicConfig::default(), fast_failover).await.with_three_voters().await
    }

    async fn with_three_voters(self) -> Self {
        for broker in self.brokers() {
            let group = broker.catalog().group();
            until("all nodes vote", || group.members().0.len() == 3 && !group.is_joint_consensus()).await;
        }
        self
    }

    fn broker(&self, node: usize) -> &Broker {
        self.nodes[node].as_ref().expect("it runs").broker()
    }

    fn brokers(&self) -> impl Iterator<Item = &Arc<Broker>> {
        self.nodes.iter().flatten().map(Node::broker)
    }

    /// The replica on one of the nodes, while it is open.
    fn replica(&self, node: usize) -> Option<Arc<Replica>> {
        self.nodes[node].as_ref()?.broker().partitions().pop()
    }

    /// The partition's preferred leader.
    fn preferred(&self) -> usize {
        let wanted = self.brokers().next().and_then(|broker| {
            broker
                .catalog()
                .read(|catalog| catalog.placement().sets_on(broker.node().id()).next()?.replicas.first().copied())
        });
        self.nodes.iter().position(|node| node.as_ref().map(Node::id) == wanted).expect("it runs")
    }

    async fn publish(&self, value: &[u8]) -> Offset {
        self.publish_keyed(None, Some(value)).await
    }

    async fn publish_keyed(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> Offset {
        let brokers: Vec<&Broker> = self.brokers().map(|broker| &**broker).collect();
        let published = publish_keyed(&brokers, TOPIC, key, value);
        tokio::time::timeout(TIMEOUT, published).await.expect("the partition accepts records")
    }

    /// Waits until all running replicas have the same high watermark.
    async fn catch_up(&self) {
        let running: Vec<usize> = (0..3).filter(|node| self.nodes[*node].is_some()).collect();
        let bounds = || running.iter().map(|node| Some(self.replica(*node)?.bounds().1)).collect::<Vec<_>>();
        let are_equal = || {
            let bounds = bounds();
            bounds[0].is_some() && bounds.iter().all(|end| *end == bounds[0])
        };
        until("all replicas have the same records", are_equal).await;
    }

    /// Makes a replica write a checkpoint, and returns its index.
    async fn checkpoint(&self, node: usize) -> busbar_proto::LogIndex {
        let replica = self.replica(node).expect("it is open");
        // The core reports an entry as applied only after the machine shows it.
        let applied = replica.group().machine().applied().at;
        until("the core has caught up", || replica.group().progress().applied >= Some(applied)).await;
        let at = replica.group().progress().applied.expect("it has entries").index;
        replica.group().checkpoint().await;
        until("it is stored", || replica.group().checkpoint_from(at).unwrap().is_some()).await;
        at
    }

    /// Makes a replica purge all its current entries, as retention does.
    async fn trim(&self, node: usize) {
        let at = self.checkpoint(node).await;
        let replica = self.replica(node).expect("it is open");
        replica.group().allow_purge_to(at.next()).await.unwrap();
        until("its entries are purged", || replica.group().log().durable_start() > at.get()).await;
        // The next pass of retention drops what the state holds about them.
        replica.group().allow_purge_to(at.next()).await.unwrap();
    }

    async fn stop(&mut self, node: usize) {
        self.nodes[node].take().expect("it runs").shutdown().await;
    }

    async fn restart(&mut self, node: usize) {
        self.nodes[node] = Some(start_on(self.network.of(node), &self.disks[node], self.ports[node].get(), None).await);
    }

    async fn shutdown(self) {
        for node in self.nodes.into_iter().flatten() {
            node.shutdown().await;
        }
    }
}
