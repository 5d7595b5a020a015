//! Tests what the nodes do for an erasure in the catalog: with a node that is down, a restored disk and a key index.

use std::collections::BTreeMap;

use busbar_broker::partition::reader::Isolation;
use busbar_env::state::all_keys;
use busbar_machine::{
    catalog::{Erasure, ErasureCommand, ErasurePiece, ErasureStage, ErasureWait, RemainderKind},
    partition::erasure::{KeyTag, PartitionRule, Salt},
};
use busbar_proto::compaction::KeyHash;
use busbar_storage::vfs::Open;

use super::{remote::read, *};

const SALT: Salt = Salt([9; 16]);
const SECRET: &[u8] = b"the secret of alice";

fn key_rule(key: &[u8], below: Offset) -> ErasurePiece {
    let rule = PartitionRule { keys_below: below, ..PartitionRule::default() };
    ErasurePiece { keys: [KeyTag::of(SALT, KeyHash::of(key))].into(), ..piece_of(rule) }
}

fn offset_rule(offset: Offset) -> ErasurePiece {
    piece_of(PartitionRule { offsets: vec![(offset, offset.advance(1))], ..PartitionRule::default() })
}

fn piece_of(rule: PartitionRule) -> ErasurePiece {
    let targets = BTreeMap::from([(TOPIC, BTreeMap::from([(PartitionId::new(0), rule)]))]);
    ErasurePiece { targets, ..ErasurePiece::default() }
}

async fn submit(broker: &Broker, command: ErasureCommand) {
    let attempt = async || broker.catalog().submit(Command::Erasure(command.clone())).await.ok().map(drop);
    eventually("the catalog has the command", attempt).await;
}

async fn add(broker: &Broker, is_quiet: bool, piece: ErasurePiece) {
    let now_ms = broker.clock().unix_ms();
    submit(broker, ErasureCommand::Add { salt: SALT, topic: TOPIC, is_quiet, now_ms, piece }).await;
}

async fn wait_for(broker: &Broker, what: &str, is_reached: impl Fn(&Erasure) -> bool) -> Erasure {
    let reached = || broker.catalog().read(|it| it.erasures().by_salt(SALT).filter(|it| is_reached(it)).cloned());
    eventually(what, async || reached()).await
}

async fn wait_closed(broker: &Broker) -> Erasure {
    wait_for(broker, "the erasure is closed", |erasure| !erasure.is_open()).await
}

fn has_secret(disk: &TestDisk) -> bool {
    let mut files = disk.files.paths().into_iter().filter_map(|path| disk.files.content(&path));
    files.any(|bytes| bytes.windows(SECRET.len()).any(|window| window == SECRET))
}

async fn offsets(replica: Option<Arc<Replica>>) -> Option<Vec<u64>> {
    let records = read(&replica?, 0, Isolation::Committed).await.ok()?;
    Some(records.into_iter().map(|(offset, _)| offset).collect())
}

/// A cluster with Alice's records at the offsets 1 and 3, and a follower of their partition.
async fn start_cluster() -> (TestCluster, usize) {
    let cluster = TestCluster::start_with_fast_failover().await;
    for (key, value) in [(&b"alice"[..], SECRET), (b"bob", b"stays"), (b"alice", SECRET)] {
        cluster.publish_keyed(Some(key), Some(value)).await;
    }
    cluster.catch_up().await;
    let follower = (cluster.preferred() + 1) % 3;
    (cluster, follower)
}

/// Stops a node, and returns a copy of its disk.
async fn stop_and_copy(cluster: &mut TestCluster, node: usize) -> TestDisk {
    cluster.stop(node).await;
    let disk = &cluster.disks[node];
    let state = MemoryState::default();
    state.write(&disk.state.scan(all_keys()).unwrap(), &[]).unwrap();
    TestDisk { files: disk.files.fork(), state: Arc::new(state), ..disk.clone() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_down_keeps_the_erasure_open_and_never_shows_its_records() {
    let (mut cluster, down) = start_cluster().await;
    let up = (down + 1) % 3;
    let down_id = cluster.broker(down).node().id();
    cluster.stop(down).await;

    add(cluster.broker(up), false, key_rule(b"alice", Offset::new(4))).await;
    let open = wait_for(cluster.broker(up), "the others have reported", |erasure| erasure.removed.len() == 2).await;
    assert_eq!(cluster.broker(up).catalog().read(|catalog| catalog.erasure_waits(&open)), [ErasureWait::Node(down_id)]);
    assert_eq!([0, 1, 2].map(|node| has_secret(&cluster.disks[node])), [0, 1, 2].map(|node| node == down));

    cluster.restart(down).await;
    let is_replayed = |replica: &Arc<Replica>| replica.bounds().1 >= Offset::new(4);
    let first_read =
        eventually("it can be read", async || offsets(cluster.replica(down).filter(is_replayed)).await).await;
    assert_eq!(first_read, [0, 2]);

    let closed = wait_closed(cluster.broker(up)).await;
    assert_eq!(closed.records, 2);
    assert_eq!(closed.verified.len(), 3);
    assert!(closed.verified.values().all(|report| report.scans[&TOPIC].bytes > 0));
    assert!(!cluster.disks.iter().any(has_secret));

    // Only the records that the key had at the request are erased.
    cluster.publish_keyed(Some(b"alice"), Some(b"new")).await;
    cluster.catch_up().await;
    assert_eq!(offsets(cluster.replica(down)).await, Some(vec![0, 2, 4]));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_closes_although_the_idle_log_ends_before_its_rule() {
    let (cluster, follower) = start_cluster().await;
    // As after an accepted loss of the offsets from 4 on.
    add(cluster.broker(follower), false, key_rule(b"alice", Offset::new(9))).await;
    assert_eq!(wait_closed(cluster.broker(follower)).await.verified.len(), 3);
    assert!(!cluster.disks.iter().any(has_secret));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_disk_reopens_a_closed_erasure_and_an_ordinary_restart_does_not() {
    let (mut cluster, restored) = start_cluster().await;
    let other = (restored + 1) % 3;
    let backup = stop_and_copy(&mut cluster, restored).await;
    cluster.restart(restored).await;
    add(cluster.broker(other), false, key_rule(b"alice", Offset::new(4))).await;
    let first_round = wait_closed(cluster.broker(other)).await.round;

    cluster.stop(restored).await;
    cluster.restart(restored).await;
    cluster.catch_up().await;

    cluster.stop(restored).await;
    assert!(has_secret(&backup));
    cluster.disks[restored] = backup;
    cluster.restart(restored).await;
    let is_replayed = |replica: &Arc<Replica>| replica.bounds().1 >= Offset::new(4);
    let first_read =
        eventually("it can be read", async || offsets(cluster.replica(restored).filter(is_replayed)).await);
    assert_eq!(first_read.await, [0, 2]);

    let is_closed_again = |erasure: &Erasure| erasure.round > first_round && !erasure.is_open();
    let closed = wait_for(cluster.broker(other), "it is closed again", is_closed_again).await;
    assert!(!has_secret(&cluster.disks[restored]));
    assert_eq!(closed.round, first_round + 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_from_before_a_forgotten_erasure_is_refused() {
    let (mut cluster, restored) = start_cluster().await;
    let other = (restored + 1) % 3;
    let backup = stop_and_copy(&mut cluster, restored).await;
    cluster.restart(restored).await;
    add(cluster.broker(other), false, key_rule(b"alice", Offset::new(4))).await;
    wait_closed(cluster.broker(other)).await;
    submit(cluster.broker(other), ErasureCommand::Forget { now_ms: i64::MAX }).await;

    cluster.stop(restored).await;
    cluster.disks[restored] = backup;
    for _ in 0..2 {
        cluster.restart(restored).await;
        let fatal = cluster.nodes[restored].as_ref().unwrap().wait_fatal();
        let message = tokio::time::timeout(TIMEOUT, fatal).await.expect("the node exits");
        assert!(message.contains("may have erased records"), "{message}");
        cluster.stop(restored).await;
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_key_index_loses_the_rows_of_erased_records() {
    let disk = TestDisk::new(Arc::new(MemoryState::default()));
    let node = start(&disk, ANY_PORTS, None).await;
    let broker: &Broker = node.broker();
    create_with(broker, TOPIC, TopicConfig { key_index: true, ..TopicConfig::default() }).await;
    for (key, value) in
        [(&b"alice"[..], Some(SECRET)), (b"bob", Some(b"stays")), (b"alice", Some(SECRET)), (b"alice", None)]
    {
        publish_keyed(&[broker], TOPIC, Some(key), value).await;
    }

    add(broker, false, key_rule(b"alice", Offset::new(3))).await;
    wait_closed(broker).await;
    assert!(!has_secret(&disk));
    let rows_of = |key: &[u8]| {
        let hash = KeyHash::of(key).get().to_be_bytes();
        let rows = disk.index.scan(all_keys()).unwrap();
        rows.iter().filter(|(row, _)| row.windows(hash.len()).any(|window| window == hash)).count()
    };
    assert_eq!(rows_of(b"alice"), 1, "the tombstone");
    assert_eq!(rows_of(b"bob"), 1);

    let replica = broker.partitions().pop().unwrap();
    let keys = replica.key_index().unwrap();
    let history = keys.history(KeyHash::of(b"alice"), Offset::ZERO..Offset::new(9), 9, false).await.unwrap();
    assert_eq!(Vec::from_iter(history.iter().map(|record| record.offset.get())), [3]);
    let found = keys.lookup(&[KeyHash::of(b"alice"), KeyHash::of(b"bob")]).await.unwrap();
    assert_eq!(found.versions, [None, Some(Offset::new(1))]);
    node.shutdown().await;
}

/// One node, and the offset of its secret.
async fn start_with_secret(disk: &TestDisk) -> (Node, Offset) {
    let node = start(disk, ANY_PORTS, None).await;
    let broker: &Broker = node.broker();
    create(broker, TOPIC).await;
    publish(&[broker], TOPIC, b"stays").await;
    let offset = publish(&[broker], TOPIC, SECRET).await;
    (node, offset)
}

#[tokio::test]
async fn a_saved_torn_tail_is_reported_and_keeps_the_erasure_open() {
    let disk = TestDisk::new(Arc::new(MemoryState::default()));
    let (node, offset) = start_with_secret(&disk).await;
    let in_journal =
        disk.files.paths().into_iter().find(|path| path.parent().is_some_and(|it| it.ends_with("journal")));
    let torn_tail = in_journal.unwrap().with_file_name("torn-1-4096");
    disk.files.open(&torn_tail, Open::Fresh).unwrap();

    add(node.broker(), false, offset_rule(offset)).await;
    let open = wait_for(node.broker(), "the node has scanned", |erasure| !erasure.verified.is_empty()).await;
    let remains = Vec::from_iter(open.verified[&node.id()].remains.iter().map(|it| (it.kind, Path::new(&it.detail))));
    assert_eq!(remains, [(RemainderKind::TornTail, &*torn_tail)]);
    assert_eq!(open.stage, ErasureStage::Verifying);
    node.shutdown().await;
}

#[tokio::test]
async fn a_quiet_erasure_removes_its_records_without_a_second_scan() {
    let disk = TestDisk::new(Arc::new(MemoryState::default()));
    let (node, offset) = start_with_secret(&disk).await;
    add(node.broker(), true, offset_rule(offset)).await;
    let closed = wait_closed(node.broker()).await;
    assert!(closed.verified.is_empty());
    assert!(!has_secret(&disk));
    assert_eq!(offsets(node.broker().partitions().pop()).await, Some(vec![0]));
    node.shutdown().await;
}
