//! A topic's number of replicas after moves and with a late node, and the exports of such topics.

use busbar_broker::{config::InitialNode, service::settings};
use busbar_env::bucket::MemoryBuckets;
use busbar_machine::catalog::{ConfigChange, Growth};
use busbar_proto::NodeId;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    settings::{apply, export},
    *,
};

/// Three initial nodes with a bucket, which a test can start one by one.
struct InitialCluster {
    nodes: Vec<Node>,
    ports: [ReservedPorts; 3],
    buckets: Arc<MemoryBuckets>,
}

impl InitialCluster {
    fn new() -> Self {
        Self { nodes: Vec::new(), ports: [(); 3].map(|()| ReservedPorts::new()), buckets: Arc::default() }
    }

    async fn start() -> Self {
        let mut cluster = Self::new();
        cluster.start_up_to(3).await;
        wait_until_formed(cluster.first().broker()).await;
        cluster
    }

    async fn start_up_to(&mut self, count: usize) {
        let started = futures::future::join_all((self.nodes.len()..count).map(|index| self.start_node(index))).await;
        self.nodes.extend(started);

        let broker = self.first().broker();
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().count() == count).await);
        until("the nodes are in contact", || self.nodes.iter().all(|it| broker.node().is_in_contact(it.id()))).await;
    }

    async fn start_node(&self, index: usize) -> Node {
        let initial = (1..).zip(&self.ports).map(|(id, ports)| InitialNode {
            id,
            address: HostPort::new("127.0.0.1", ports.get().0),
            peer_address: HostPort::new("127.0.0.1", ports.get().1),
        });
        let mut config = Config::default();
        config.cluster.initial_nodes = initial.collect();
        config.remote.url = Some("file:///bucket".to_owned());
        // A stall of the machine must not make a node look dead.
        config.raft.election_min_ms = Millis::new(3_000);
        config.raft.election_max_ms = Millis::new(3_100);

        let own = config.cluster.initial_nodes[index].clone();
        config.node.id = Some(own.id);
        config.node.data_dir = PathBuf::from("/data");
        config.listen.address = own.address;
        config.listen.peer_address = own.peer_address;

        let disk = TestDisk::new(Arc::new(MemoryState::default()));
        Node::start(config, Env { buckets: self.buckets.clone(), ..Env::system(disk) }).await.unwrap()
    }

    fn first(&self) -> &Node {
        &self.nodes[0]
    }

    /// The number of replicas of each Raft group of a topic, once the moves are complete.
    fn sizes(&self, topic: &str) -> Vec<usize> {
        self.first().broker().catalog().read(|catalog| {
            let topic = catalog.topics().by_name(topic).unwrap();
            catalog.placement().sets_of(topic).map(|set| set.target().len()).collect()
        })
    }

    async fn shutdown(self) {
        futures::future::join_all(self.nodes.into_iter().map(Node::shutdown)).await;
    }
}

/// Starts to move a topic's partition 0 to the first `replicas` nodes.
pub(super) async fn move_first_partition(broker: &Broker, topic: &str, replicas: u64) {
    let to = (1..=replicas).map(NodeId::new).collect();
    let command = Command::MovePartition { topic: topic.to_owned(), partition: PartitionId::new(0), to };
    let _ = broker.catalog().submit(command).await.unwrap();
    assert!(broker.catalog().catch_up().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_from_a_move_reach_clients_dead_letter_topics_and_new_partitions() {
    let cluster = InitialCluster::start().await;
    let node = cluster.first();
    let topics = &node.broker().topics;
    apply(node, "{defaults: {replicas: 1}, topics: {t: {}}}", "").await.unwrap();
    move_first_partition(node.broker(), "t", 3).await;

    let listed = topics.list(&CONTEXT).await.unwrap().topics.remove(0);
    assert_eq!(listed.config.unwrap().replicas, 3);
    assert!(export(node).await.contains("replicas: 3"));
    assert!(apply(node, "topics: {t: {replicas: 1}}", "").await.unwrap_err().contains("--allow-data-loss"));

    let file = "{queues: {q: {dead_letter: 'bad-{topic}'}}, topics: {t: {max_batch_bytes: 2MiB}, t.dlq, bad-t}}";
    apply(node, file, "").await.unwrap();
    assert_eq!(cluster.sizes("t.dlq"), [3]);
    assert_eq!(cluster.sizes("bad-t"), [3]);

    topics.grow(&CONTEXT, "t".to_owned(), Growth { partitions: 2, ..Growth::default() }, Consent::Given).await.unwrap();
    assert_eq!(cluster.sizes("t"), [3, 3]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_reports_and_raises_what_a_move_has_left_behind() {
    let cluster = InitialCluster::start().await;
    let node = cluster.first();
    apply(node, "topics: {t: {replicas: 2, partitions: 2}}", "").await.unwrap();
    // With its owner's number, the topic would follow the move.
    apply(node, "topics: {t.dlq: {replicas: 1}}", "").await.unwrap();
    move_first_partition(node.broker(), "t", 3).await;

    let expected = [
        "topic t has 3 replicas, but partition 1 has only 2",
        "topic t.dlq has fewer replicas than the topic that it serves: set `replicas: 3`",
    ];
    assert_eq!(apply(node, "topics: {t: {}}", "").await.unwrap().warnings, expected);

    let raised = apply(node, "topics: {t: {replicas: 3}, t.dlq: {replicas: 3}}", "").await.unwrap();
    assert!(raised.warnings.is_empty(), "{raised:?}");
    assert_eq!(cluster.sizes("t"), [3, 3]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_warns_of_fewer_replicas_until_they_are_added() {
    let source = InitialCluster::start().await;
    apply(source.first(), "topics: {t: {replicas: 2, remote: true}}", "").await.unwrap();

    let new_disk = || TestDisk { buckets: source.buckets.clone(), ..TestDisk::new(Arc::new(MemoryState::default())) };
    let target = start(&new_disk(), ANY_PORTS, None).await;
    let broker = target.broker();
    wait_until_formed(broker).await;

    let mut request = busbar_proto::ops::RestoreRequest::default();
    request.url = "file:///bucket".to_owned();
    request.topics = vec!["t".to_owned()];
    let restore = async || broker.restores.start(&CONTEXT, request.clone()).await.ok();
    let report = eventually("the bucket has the topic", &restore).await;
    assert!(report.warnings.concat().contains("only 1 of the source's 2 replicas"), "{report:?}");

    let joined = start(&new_disk(), ANY_PORTS, Some(&target)).await;
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.restores().running().is_empty()).await);
    move_first_partition(broker, "t", 2).await;

    let report = eventually("the restore is repeated", &restore).await;
    assert_eq!(report.topics[0].replicas, 2);
    assert!(!report.warnings.concat().contains("replicas"), "{report:?}");
    tokio::join!(joined.shutdown(), target.shutdown(), source.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undeleted_topic_keeps_the_replicas_from_a_move() {
    let cluster = InitialCluster::start().await;
    let broker = cluster.first().broker();

    for (name, partitions) in [("even", 1), ("uneven", 2)] {
        let file = format!("topics: {{{name}: {{replicas: 1, partitions: {partitions}, remote: true}}}}");
        apply(cluster.first(), &file, "").await.unwrap();
        move_first_partition(broker, name, 3).await;
        let is_settled = || broker.catalog().read(|all| all.placement().sets().all(|set| set.moving_to.is_none()));
        until("the move ends", is_settled).await;
        broker.topics.purge(&CONTEXT, name.to_owned()).await.unwrap();

        let mut request = busbar_proto::ops::RestoreRequest::default();
        request.deleted = true;
        request.topics = vec![name.to_owned()];
        broker.restores.start(&CONTEXT, request).await.unwrap();

        assert!(broker.catalog().catch_up().await);
        assert_eq!(cluster.sizes(name), vec![3; partitions], "{name}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_initial_node_does_not_lower_the_default() {
    let mut cluster = InitialCluster::new();
    cluster.start_up_to(2).await;

    let node = cluster.first();
    let context = CONTEXT;
    let creation = node.broker().topics.create(&context, "t".parse().unwrap(), 1, TopicConfig::default());
    let three = TopicConfig { replicas: 3, ..TopicConfig::default() };
    let stating = node.broker().topics.create(&context, "three".parse().unwrap(), 1, three);
    let (created, stated, applied) = tokio::join!(creation, stating, apply(node, "topics: {t: {}}", ""));
    assert!(stated.unwrap_err().reason.is_retryable());
    assert!(created.unwrap_err().reason.is_retryable());
    assert!(applied.unwrap_err().contains("initial node 3"));
    apply(node, "topics: {stated: {replicas: 2}}", "").await.unwrap();

    cluster.start_up_to(3).await;
    apply(cluster.first(), "topics: {t: {}}", "").await.unwrap();
    assert_eq!(cluster.sizes("t"), [3]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configs_are_judged_by_the_replicas_after_the_change() {
    let cluster = InitialCluster::start().await;
    let node = cluster.first();
    let file = |replicas: u32, in_sync: u32| {
        format!("topics: {{t: {{replicas: {replicas}, configs: {{min.insync.replicas: {in_sync}}}}}}}")
    };
    apply(node, &file(1, 3), "").await.unwrap();

    for refused in [&file(3, 3), "topics: {t: {replicas: 3}}"] {
        assert!(apply(node, refused, "").await.unwrap_err().contains("can't honour"), "{refused}");
    }
    assert_eq!(cluster.sizes("t"), [1]);

    apply(node, &file(3, 2), "").await.unwrap();
    apply(node, &file(1, 3), "loss").await.unwrap();

    move_first_partition(node.broker(), "t", 3).await;
    assert!(apply(node, &file(3, 3), "").await.unwrap().warnings[0].contains("can't honour"));
    assert_eq!(check_export(node, "t").await.len(), 1);
    cluster.shutdown().await;
}

/// Keys of a mapping, each with the values to choose from.
type Choices = &'static [(&'static str, &'static [&'static str])];

const DEFAULT_CHOICES: Choices = &[
    ("replicas", &["1", "2", "3"]),
    ("retention", &["forever", "1h", "7d"]),
    ("retention_bytes", &["unlimited", "1000001", "1.5GiB"]),
    ("max_batch_bytes", &["64KiB", "1MiB", "20MB"]),
    ("remote", &["true", "true", "false"]),
    ("local_retention", &["forever", "30m", "2d"]),
    ("local_retention_bytes", &["unlimited", "1MB", "1GiB"]),
];
const TOPIC_CHOICES: Choices = &[
    ("partitions", &["1", "2"]),
    ("durability", &["fsync", "replicated"]),
    ("cleanup", &["delete", "delete", "compact", "both"]),
];
const CONFIG_CHOICES: Choices = &[
    ("min.insync.replicas", &["2", "3", "3"]),
    ("flush.messages", &["1"]),
    ("min.compaction.lag.ms", &["0", "5000"]),
    ("max.compaction.lag.ms", &["1000", "9223372036854775807"]),
    ("busbar.keep.last.record", &["true", "false"]),
    ("busbar.upload.within.ms", &["60000"]),
    ("leader.replication.throttled.replicas", &["''", "'*'", "'0:1,1:2'"]),
];
const QUEUE_CHOICES: Choices = &[
    ("lease", &["1500ms", "2m"]),
    ("backoff", &["0s", "1m"]),
    ("backoff_max", &["1s", "1h"]),
    ("dead_letter", &["off", "no", "'null'", "'{topic}.failed'"]),
    ("from", &["latest", "1500ms", "7D"]),
];

fn pick<T: Copy>(random: &mut StdRng, values: &[T]) -> T {
    values[random.random_range(0..values.len())]
}

fn random_keys(random: &mut StdRng, choices: Choices) -> String {
    let mut entries = String::new();
    for (key, values) in choices {
        if random.random_bool(0.3) {
            entries += &format!("{key}: {}, ", pick(random, values));
        }
    }
    entries
}

/// Applies random files for a topic and a queue named `name`, until the cluster accepts one.
async fn apply_random_file(node: &Node, name: &str, random: &mut StdRng) {
    for _ in 0..200 {
        let defaults = random_keys(random, DEFAULT_CHOICES);
        let queue = random_keys(random, QUEUE_CHOICES);
        let topic = random_keys(random, DEFAULT_CHOICES) + &random_keys(random, TOPIC_CHOICES);
        let configs = random_keys(random, CONFIG_CHOICES);
        let file = format!(
            "defaults: {{{defaults}}}\nqueues: {{{name}: {{{queue}}}}}\n\
             topics: {{{name}: {{{topic}configs: {{{configs}}}}}}}"
        );

        if apply(node, &file, "dry loss").await.is_ok() {
            let applied = apply(node, &file, "loss").await;
            assert!(applied.is_ok(), "{file}: {applied:?}");
            return;
        }
    }
    panic!("the cluster accepts no file");
}

/// Checks the export against the cluster, and with a new topic and queue in place of `name`. Returns the notes.
async fn check_export(node: &Node, name: &str) -> Vec<String> {
    let exported = settings::export(node.broker(), &CONTEXT).await.unwrap();
    let file = &exported.file;

    let again = apply(node, file, "dry prune").await.unwrap_or_else(|error| panic!("{file}{error}"));
    for change in again.changes {
        let is_announced = exported.notes.iter().any(|note| note.starts_with(&change.subject));
        assert!(is_announced, "{file}{change:?}");
    }

    let renamed = file.replace(&format!(" {name}:"), " copy:");
    let copied = apply(node, &renamed, "dry loss").await.unwrap_or_else(|error| panic!("{renamed}{error}"));
    assert!(copied.changes.iter().any(|change| change.subject == "topic copy"), "{renamed}");
    exported.notes
}

#[tokio::test(flavor = "multi_thread")]
async fn every_export_applies() {
    let seed = std::env::var("PROPTEST_RNG_SEED").ok().and_then(|text| text.parse().ok());
    let mut random = StdRng::seed_from_u64(seed.unwrap_or(1));
    let cluster = InitialCluster::start().await;
    let node = cluster.first();
    let broker = node.broker();

    for case in 0..16 {
        let name = format!("case-{case:02}");
        for _ in 0..3 {
            apply_random_file(node, &name, &mut random).await;
            check_export(node, &name).await;

            // Moves and the native API change a topic without looking at its configs.
            move_first_partition(broker, &name, pick(&mut random, &[1, 2, 3, 3])).await;
            let retention_ms = pick(&mut random, &[None, Some(0), Some(60_001), Some(u64::MAX)]);
            let retention_bytes = pick(&mut random, &[Some(0), Some(4096), Some(u64::MAX)]);
            let change = ConfigChange { retention_ms, retention_bytes, max_batch_bytes: None };
            if let Err(refusal) = broker.topics.alter(&CONTEXT, name.clone(), change, Consent::Given).await {
                assert!(refusal.message.contains("cleanup both"), "{refusal}");
            }
            check_export(node, &name).await;
        }

        let _ = broker.catalog().submit(Command::DeleteTopic { name, id: None }).await.unwrap();
    }
    cluster.shutdown().await;
}
