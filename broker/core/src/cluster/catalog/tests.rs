//! Tests of a single-node catalog on a real log.

use busbar_machine::catalog::TopicConfig;
use busbar_proto::{GroupId, TopicId};
use busbar_storage::{LogEngine, LogOptions, vfs::real::RealVfs};

use super::*;
use crate::{
    env::{SystemClock, Tasks, Tcp, state::MemoryState},
    raft::{
        GroupOptions, RaftTiming, Registry,
        network::{Identity, Links},
    },
};

const NODE: NodeId = NodeId::new(1);

struct Fixture {
    catalog: ReplicatedCatalog,
    engine: LogEngine,
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), dir.path(), options).unwrap();
        let tasks = Tasks::new();
        let identity = Arc::new(Identity::new("test".into(), String::new(), NODE));
        let addresses = Arc::new(AddressBook::default());
        let deadline = Duration::from_secs(1);
        let options = GroupOptions {
            id: GroupId::CATALOG,
            node: NODE,
            log: engine.group(busbar_storage::GroupId(GroupId::CATALOG.get())).unwrap(),
            store: Arc::new(MemoryState::default()),
            links: Arc::new(Links::new(identity, addresses.clone(), Arc::new(Tcp), tasks.child(), deadline)),
            registry: Arc::new(Registry::default()),
            timing: RaftTiming { heartbeat_ms: 20, election_min_ms: 100, election_max_ms: 200 },
            tasks: tasks.child(),
            lazy: false,
        };
        let group = Group::start(options, Catalog::new()).await.unwrap();
        group.initialize([NODE]).await.unwrap();
        let rpc = Arc::new(RpcClient::new(Arc::new(Tcp)));
        let catalog = ReplicatedCatalog::new(NODE, group, rpc, addresses, Arc::new(SystemClock));
        let _ =
            catalog.submit(Command::RaiseFeatureLevel { level: FeatureLevel::LATEST, nodes: vec![] }).await.unwrap();
        Self { catalog, engine, tasks, _dir: dir }
    }

    async fn register(&self, node: u64) {
        let address = format!("a:{node}");
        let peer_address = format!("b:{node}");
        let command = Command::RegisterNode { node: Some(NodeId::new(node)), address, peer_address };
        let _ = self.catalog.submit(command).await.unwrap();
    }

    async fn stop(self) {
        self.catalog.group().stop().await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
        self.engine.close();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_command_does_not_stop_the_catalog() {
    let fixture = Fixture::start().await;
    fixture.register(1).await;
    let claim = |name: String| Command::ClaimProducer { name, instance: 1, renews: None, now_ms: 0 };
    let refusal = fixture.catalog.submit(claim("x".repeat(1 << 20))).await.unwrap_err();
    assert_eq!(refusal.reason, Reason::InvalidArgument, "{refusal}");
    // The largest valid command.
    let topic = Command::CreateTopic {
        name: "x".repeat(249),
        id: TopicId::from_bytes([1; 16]),
        partitions: 1,
        config: TopicConfig::default(),
        unreachable: (0..1_000).map(|node| NodeId::new((1 << 32) - node)).collect(),
        node_replicas_max: Some(u32::MAX),
        properties: Default::default(),
        assignments: vec![],
        raft_groups: None,
    };
    let _ = fixture.catalog.submit(topic).await.unwrap();
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_voter_is_not_removed() {
    let fixture = Fixture::start().await;
    fixture.register(1).await;
    fixture.register(2).await;
    let drain = Command::DrainNode { node: NODE, unreachable: vec![] };
    let _ = fixture.catalog.submit(drain).await.unwrap();
    let refusal = fixture.catalog.submit(Command::RemoveNode { node: NODE }).await.unwrap_err();
    assert!(refusal.message.contains("still votes"), "{refusal}");
    assert!(fixture.catalog.read(|catalog| catalog.nodes().get(NODE).is_some()));
    fixture.stop().await;
}
