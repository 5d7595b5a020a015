//! A cluster in which the same URL leads to another bucket on one node.

use std::{cell::Cell, sync::Arc, time::Duration};

use busbar_broker::{
    config::{Config, HostPort, Millis},
    partition::{Replica, remote::RemoteJob},
};
use busbar_env::{Env, bucket::MemoryBuckets, state::MemoryState};
use busbar_machine::catalog::TopicConfig;

use super::{BACKED_UP, TIERED, URL};
use crate::tests::{
    CONTEXT, Node, ReservedPorts, TIMEOUT, TOPIC, TestDisk, create_with, eventually, ports_of, publish, until,
    wait_until_formed,
};

struct Machine {
    disk: TestDisk,
    ports: ReservedPorts,
}

impl Machine {
    fn new() -> Self {
        Self { disk: TestDisk::new(Arc::new(MemoryState::default())), ports: ReservedPorts::new() }
    }

    async fn start(&self, buckets: Arc<MemoryBuckets>, contact: Option<&Node>) -> Node {
        let (client_port, peer_port) = self.ports.get();
        let mut config = Config::default();
        config.node.data_dir = "/data".into();
        config.listen.address = HostPort::new("127.0.0.1", client_port);
        config.listen.peer_address = HostPort::new("127.0.0.1", peer_port);
        config.cluster.join = contact.iter().map(|node| HostPort::new("127.0.0.1", ports_of(node).1)).collect();
        config.remote.url = Some(URL.to_owned());
        config.remote.upload_within_ms = Millis::new(100);
        config.retention.check_interval_ms = Millis::new(100);
        Node::start(config, Env { buckets, ..Env::system(self.disk.clone()) }).await.unwrap()
    }
}

fn replicas(nodes: &[Node]) -> Vec<Arc<Replica>> {
    nodes.iter().flat_map(|node| node.broker().partitions()).collect()
}

/// Starts three nodes, which have the `shared` buckets, except for the node at the index `wrong`.
async fn start_cluster(machines: &[Machine; 3], shared: &Arc<MemoryBuckets>, wrong: usize) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for (index, machine) in machines.iter().enumerate() {
        let buckets = if index == wrong { Arc::default() } else { shared.clone() };
        let node = machine.start(buckets, nodes.first()).await;
        wait_until_formed(node.broker()).await;
        nodes.push(node);
    }
    until("all nodes vote", || nodes.iter().all(|node| node.broker().catalog().group().members().0.len() == 3)).await;
    nodes
}

async fn check_with_wrong_bucket_on(wrong: usize) {
    let shared = Arc::<MemoryBuckets>::default();
    let machines = [(); 3].map(|()| Machine::new());
    let mut nodes = start_cluster(&machines, &shared, wrong).await;

    create_with(nodes[0].broker(), TOPIC, TopicConfig { remote: TIERED, ..TopicConfig::default() }).await;
    until("all nodes have a replica", || replicas(&nodes).len() == 3).await;
    let brokers: Vec<_> = nodes.iter().map(|node| &**node.broker()).collect();
    tokio::time::timeout(TIMEOUT, publish(&brokers, TOPIC, b"the record")).await.unwrap();

    let complains = |replica: &Arc<Replica>| {
        let status = replica.set().remote().status.lock();
        status.failures.get(&RemoteJob::SharedBucket).is_some_and(|message| message.contains("remote.url"))
    };
    until("the leader complains", || replicas(&nodes).iter().any(complains)).await;
    let offset = tokio::time::timeout(TIMEOUT, publish(&brokers, TOPIC, b"a later one")).await.unwrap();
    let is_uploaded = |replica: &Arc<Replica>| replica.read_state(|state| state.upload_start()) > offset;
    until("uploads go on", || replicas(&nodes).iter().all(is_uploaded)).await;
    assert!(replicas(&nodes).iter().all(|replica| replica.remote_only().is_empty()));

    nodes.remove(wrong).shutdown().await;
    let corrected = machines[wrong].start(shared.clone(), nodes.first()).await;
    nodes.push(corrected);
    until("nothing is local", || replicas(&nodes).iter().all(|replica| replica.remote_only().end > offset)).await;
    until("the complaint is over", || !replicas(&nodes).iter().any(complains)).await;
    let objects = shared.bucket(URL).objects.lock().clone();
    assert!(objects.values().any(|object| String::from_utf8_lossy(object).contains("the record")));

    for node in nodes {
        node.shutdown().await;
    }
}

/// The topic has no local retention and no sweep is due, so only the flush can notice the wrong bucket.
#[tokio::test(flavor = "multi_thread")]
async fn no_flush_claims_an_upload_while_a_node_has_another_bucket() {
    let machines = [(); 3].map(|()| Machine::new());
    let nodes = start_cluster(&machines, &Arc::default(), 0).await;
    create_with(nodes[0].broker(), TOPIC, TopicConfig { remote: BACKED_UP, ..TopicConfig::default() }).await;
    until("all nodes have a replica", || replicas(&nodes).len() == 3).await;
    let brokers: Vec<_> = nodes.iter().map(|node| &**node.broker()).collect();
    tokio::time::timeout(TIMEOUT, publish(&brokers, TOPIC, b"the record")).await.unwrap();

    // One of the two nodes has the leader's bucket, and the other has not.
    for broker in &brokers[..2] {
        // On a busy machine, an attempt can meet an election, or end before the manifest is read.
        let next_timeout = Cell::new(Duration::from_secs(1));
        let attempt = async || {
            let timeout = next_timeout.get();
            let response = broker.uploads.upload_all(&CONTEXT, timeout).await.ok()?;
            next_timeout.set(timeout * 2);

            assert!(!response.is_current, "{response:?}");
            response.pending.into_iter().find(|pending| pending.cause.contains("remote.url"))
        };
        eventually("the upload names the cause", attempt).await;
    }

    brokers[0].topics.delete(&CONTEXT, TOPIC.to_string()).await.unwrap();
    let catalog = brokers[0].catalog();
    assert!(catalog.catch_up().await);
    assert!(!catalog.read(|catalog| catalog.deleted_topics().restorable()[&TOPIC].is_uploaded));

    futures::future::join_all(nodes.into_iter().map(Node::shutdown)).await;
}

/// The founder leads the catalog, so the wrong bucket has the cluster's heartbeats.
#[tokio::test]
async fn replicas_keep_their_records_while_the_founder_has_another_bucket() {
    check_with_wrong_bucket_on(0).await;
}

#[tokio::test]
async fn replicas_keep_their_records_while_a_later_node_has_another_bucket() {
    check_with_wrong_bucket_on(2).await;
}
