//! Nodes in a test's own process, with files in memory that it can do harm to.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use busbar_machine::catalog::{Command, TopicConfig};
use busbar_proto::{
    Offset, PartitionId, TopicId,
    batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};
use busbar_storage::{LogEngine, LogOptions, OpenError, RecoveryReport, sim::SimVfs, vfs::Vfs};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::Broker;
use crate::{
    config::{Config, HostPort},
    env::{Disk, Env, StateError, StateStore, state::MemoryState},
    node::Node,
    partition::{PublishBatch, PublishResult, Replica},
};

pub(super) const TOPIC: TopicId = TopicId::from_bytes([1; 16]);
/// Ends only what would never end.
pub(super) const WITHIN: Duration = Duration::from_secs(60);

/// Files in memory, and the log in small ones.
#[derive(Clone)]
pub(super) struct TestDisk {
    pub(super) files: SimVfs,
    pub(super) state: Arc<dyn StateStore>,
    pub(super) log: LogOptions,
}

impl TestDisk {
    pub(super) fn new(state: Arc<dyn StateStore>) -> Self {
        Self { files: SimVfs::new(), state, log: LogOptions { file_bytes: 1 << 20, ..LogOptions::default() } }
    }
}

impl Disk for TestDisk {
    fn files(&self) -> Arc<dyn Vfs> {
        Arc::new(self.files.clone())
    }

    fn open_log(&self, folder: &Path, _: LogOptions) -> Result<(LogEngine, RecoveryReport), OpenError> {
        LogEngine::open(self.files(), folder, self.log.clone())
    }

    fn open_state(&self, _: &Path) -> Result<Arc<dyn StateStore>, StateError> {
        Ok(self.state.clone())
    }
}

/// Where a node listens: for clients, and for other nodes.
type Ports = (u16, u16);
/// Any that are free.
pub(super) const ANY: Ports = (0, 0);

fn ports_of(node: &Node) -> Ports {
    let port = |address: &str| address.rsplit_once(':').expect("host:port").1.parse().expect("a port");
    (port(node.address()), port(node.peer_address()))
}

/// Starts a node that joins the cluster of another one, or has one of its own.
pub(super) async fn start(disk: &TestDisk, ports: Ports, other: Option<&Node>) -> Node {
    let mut config = Config::default();
    config.node.data_dir = PathBuf::from("/data");
    config.listen.address = HostPort::new("127.0.0.1", ports.0);
    config.listen.peer_address = HostPort::new("127.0.0.1", ports.1);
    config.cluster.join = other.map(|other| HostPort::new("127.0.0.1", ports_of(other).1)).into_iter().collect();
    Node::start(config, Env::system(disk.clone())).await.unwrap()
}

/// A topic of one partition.
pub(super) async fn create(broker: &Broker, id: TopicId) {
    let create = Command::CreateTopic {
        name: id.to_string(),
        id,
        partitions: 1,
        config: TopicConfig::default(),
        unreachable: Vec::new(),
        node_replicas_max: None,
    };
    let _ = broker.cluster().submit(create).await.unwrap();
}

/// Publishes a record as a client does: again and again, as long as it is told that this may help, now here, now there.
pub(super) async fn publish(brokers: &[&Broker], topic: TopicId, value: &[u8]) -> Offset {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(1_000, None, Some(value), NO_HEADERS).unwrap();
    let batch = builder.build(ProducerState::NONE);
    for broker in brokers.iter().cycle() {
        let (answer, answered) = oneshot::channel::<PublishResult>();
        let (digest, keys) = (Bytes::new(), Bytes::new());
        let offered = PublishBatch {
            batch: batch.clone().into(),
            digest,
            keys,
            deadline_unix_ms: None,
            blocks_other_partitions: false,
        };
        let answer = Box::new(move |result| drop(answer.send(result)));
        broker.publish(topic, PartitionId::new(0), offered, answer).await;
        match answered.await.expect("an answer") {
            Ok(stored) => return stored.base_offset,
            Err(refusal) => {
                assert!(refusal.reason.is_retryable(), "{refusal}");
                tokio::time::sleep(refusal.retry_after.unwrap_or(Duration::from_millis(50))).await;
            }
        }
    }
    unreachable!("there is a broker");
}

/// Waits until a replica leads, or leads no more.
pub(super) async fn until_it_leads(replica: &Replica, wanted: bool) {
    let mut leadership = replica.group().watch_leadership();
    let told = async { while leadership.current().is_self != wanted && leadership.changed().await {} };
    assert!(tokio::time::timeout(WITHIN, told).await.is_ok(), "in vain: leading is to be {wanted}");
}

/// Waits until something is so that tells nobody when it changes: it is looked at again and again.
pub(super) async fn until(what: &str, is_so: impl Fn() -> bool) {
    let looks = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(tokio::time::timeout(WITHIN, looks).await.is_ok(), "in vain: {what}");
}

/// Three nodes, and [`TOPIC`] with a replica on each.
pub(super) struct Trio {
    nodes: [Option<Node>; 3],
    ports: [Ports; 3],
    pub(super) disks: [TestDisk; 3],
}

impl Trio {
    /// Journal files and segments so small that a megabyte fills several.
    pub(super) async fn start() -> Self {
        let disks = [(); 3].map(|()| {
            let mut disk = TestDisk::new(Arc::new(MemoryState::default()));
            (disk.log.file_bytes, disk.log.segment_bytes) = (256 << 10, 64 << 10);
            disk.log.tail_cache_bytes = 64 << 10;
            disk
        });
        let first = start(&disks[0], ANY, None).await;
        assert!(first.broker().cluster().applied(WITHIN, |catalog| catalog.nodes().count() == 1).await);
        let second = start(&disks[1], ANY, Some(&first)).await;
        let third = start(&disks[2], ANY, Some(&first)).await;
        assert!(first.broker().cluster().applied(WITHIN, |catalog| catalog.nodes().count() == 3).await);
        create(first.broker(), TOPIC).await;
        let nodes = [first, second, third];
        let trio = Self { ports: nodes.each_ref().map(ports_of), nodes: nodes.map(Some), disks };
        for broker in trio.brokers() {
            assert!(broker.cluster().applied(WITHIN, |catalog| catalog.topic_by_id(TOPIC).is_some()).await);
        }
        trio.publish(b"the first").await;
        trio.catch_up().await;
        trio
    }

    pub(super) fn brokers(&self) -> impl Iterator<Item = &Arc<Broker>> {
        self.nodes.iter().flatten().map(Node::broker)
    }

    /// The replica on one of the nodes, while it is open.
    pub(super) fn replica(&self, node: usize) -> Option<Arc<Replica>> {
        self.nodes[node].as_ref()?.broker().partitions().pop()
    }

    /// The node that is to lead when all is well.
    pub(super) fn preferred(&self) -> usize {
        let wanted = self.brokers().next().and_then(|broker| {
            broker.cluster().read(|catalog| catalog.partitions_of_node(broker.node()).next()?.replicas.first().copied())
        });
        self.nodes.iter().position(|node| node.as_ref().map(Node::id) == wanted).expect("it runs")
    }

    pub(super) async fn publish(&self, value: &[u8]) -> Offset {
        let brokers: Vec<&Broker> = self.brokers().map(|broker| &**broker).collect();
        let published = publish(&brokers, TOPIC, value);
        tokio::time::timeout(WITHIN, published).await.expect("the partition takes records")
    }

    /// Waits until all replicas that run have the same records.
    pub(super) async fn catch_up(&self) {
        let running: Vec<usize> = (0..3).filter(|node| self.nodes[*node].is_some()).collect();
        let bounds = || running.iter().map(|node| Some(self.replica(*node)?.bounds().1)).collect::<Vec<_>>();
        let are_equal = || {
            let bounds = bounds();
            bounds[0].is_some() && bounds.iter().all(|end| *end == bounds[0])
        };
        until("all replicas have the same records", are_equal).await;
    }

    /// Has a replica store its state as of now; as of which entry.
    pub(super) async fn checkpoint(&self, node: usize) -> busbar_proto::LogIndex {
        let replica = self.replica(node).expect("it is open");
        let at = replica.group().progress().applied.expect("it has entries").index;
        replica.group().checkpoint().await;
        until("it is stored", || replica.group().checkpoint_from(at).unwrap().is_some()).await;
        at
    }

    /// Has a replica remove all entries that it has now, as retention does.
    pub(super) async fn trim(&self, node: usize) {
        let at = self.checkpoint(node).await;
        let replica = self.replica(node).expect("it is open");
        replica.group().allow_purge_to(at.next()).await.unwrap();
        until("its entries go", || replica.group().log().state().purged.is_some()).await;
    }

    pub(super) async fn stop(&mut self, node: usize) {
        self.nodes[node].take().expect("it runs").shutdown().await;
    }

    pub(super) async fn start_again(&mut self, node: usize) {
        self.nodes[node] = Some(start(&self.disks[node], self.ports[node], None).await);
    }

    pub(super) async fn end(mut self) {
        for node in 0..3 {
            self.stop(node).await;
        }
    }
}
