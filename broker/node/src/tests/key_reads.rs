//! Tests of reads by key: cut responses, pages, removed records, rate limits, and a leader that is cut off.

use std::sync::atomic::Ordering::Relaxed;

use busbar_broker::service::keys::{GetKeys, HistoryPage, KeyHistory, ResponseMemory};
use busbar_machine::catalog::{Cleanup, FeatureLevel};
use busbar_proto::{Reason, Refusal, batch, limits::KEYS_PER_REQUEST_MAX};
use futures::future::BoxFuture;

use super::*;

const PARTITION: PartitionId = PartitionId::new(0);

/// Unlimited memory. The handler asks for it between the index and the log, so it can trim at that moment.
#[derive(Default)]
struct Memory {
    trim: Option<(Arc<Replica>, Offset)>,
    has_trimmed: AtomicBool,
    most_held: usize,
}

impl ResponseMemory for Memory {
    fn available(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some((replica, log_start)) = &self.trim
                && !self.has_trimmed.swap(true, Relaxed)
            {
                replica.trim(*log_start).await.unwrap();
            }
        })
    }

    fn hold(&mut self, bytes: usize) {
        self.most_held = self.most_held.max(bytes);
    }
}

async fn wait_for_level(broker: &Broker) {
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V14).await);
}

/// One node with [`TOPIC`], which has a key index.
async fn start_indexed(cleanup: Cleanup) -> Node {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    wait_for_level(node.broker()).await;
    create_with(node.broker(), TOPIC, TopicConfig { key_index: true, cleanup, ..TopicConfig::default() }).await;
    node
}

async fn put(broker: &Broker, key: &str, value: Option<&[u8]>) -> u64 {
    publish_keyed(&[broker], TOPIC, Some(key.as_bytes()), value).await.get()
}

fn request(topic: TopicId, keys: &[&str]) -> GetKeys {
    let keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
    GetKeys { topic, partition: PARTITION, keys, versions_only: false }
}

/// The offset and the value of a batch's only record.
fn only_record(batch: &Bytes) -> (u64, Option<Bytes>) {
    assert_eq!(batch::verify_stored(batch).unwrap().record_count, 1);
    let record = batch::records(batch.clone()).unwrap().next().unwrap().unwrap();
    (record.offset.get(), record.value)
}

/// The offsets of the records in the response.
async fn get(broker: &Broker, request: &GetKeys, memory: &mut Memory) -> Result<Vec<Option<u64>>, Refusal> {
    let found = broker.key_reads.get(&CONTEXT, request, memory).await?;
    for record in found.records.iter().flatten() {
        assert_eq!(record.batch.is_empty(), request.versions_only);
        assert!(request.versions_only || only_record(&record.batch).0 == record.offset.get());
    }
    Ok(found.records.iter().map(|record| Some(record.as_ref()?.offset.get())).collect())
}

fn whole_history(key: &'static str) -> KeyHistory {
    let offsets = Offset::ZERO..Offset::new(u64::MAX);
    KeyHistory { topic: TOPIC, partition: PARTITION, key: key.into(), offsets, max_records: 0, newest_first: false }
}

async fn history(broker: &Broker, request: KeyHistory) -> HistoryPage {
    broker.key_reads.history(&CONTEXT, &request, &mut Memory::default()).await.unwrap()
}

fn offsets(page: &HistoryPage) -> Vec<u64> {
    page.batches.iter().map(|batch| only_record(batch).0).collect()
}

#[tokio::test]
async fn a_get_has_the_first_keys_that_fit() {
    let node = start_indexed(Cleanup::Delete).await;
    let broker: &Broker = node.broker();
    let large = vec![7; 400 << 10];
    for key in ["a", "b", "c", "gone"] {
        put(broker, key, Some(&large)).await;
    }
    put(broker, "gone", None).await;

    let mut memory = Memory::default();
    let all = request(TOPIC, &["c", "never", "a", "gone", "b", "a"]);
    assert_eq!(get(broker, &all, &mut memory).await.unwrap(), [Some(2), None, Some(0), None]);
    assert!(memory.most_held > 2 * large.len(), "{}", memory.most_held);
    assert_eq!(get(broker, &request(TOPIC, &["b", "b"]), &mut memory).await.unwrap(), [Some(1), Some(1)]);

    let versions = GetKeys { versions_only: true, ..all };
    assert_eq!(get(broker, &versions, &mut memory).await.unwrap(), [Some(2), None, Some(0), None, Some(1), Some(0)]);
    node.shutdown().await;
}

#[tokio::test]
async fn history_has_pages_in_both_directions() {
    let node = start_indexed(Cleanup::Delete).await;
    let broker: &Broker = node.broker();
    for (key, value) in [("a", Some(&b"0"[..])), ("b", Some(b"1")), ("a", None), ("a", Some(b"3")), ("b", None)] {
        put(broker, key, value).await;
    }

    for (range, max_records, newest_first, want, has_more) in [
        (0..u64::MAX, 0, false, &[0, 2, 3][..], false),
        (0..u64::MAX, 3, true, &[3, 2, 0], false),
        (0..u64::MAX, 2, false, &[0, 2], true),
        (0..3, 1, true, &[2], true),
        (1..3, 1, false, &[2], false),
        (9..u64::MAX, 1, false, &[], false),
    ] {
        let range = Offset::new(range.start)..Offset::new(range.end);
        let page =
            history(broker, KeyHistory { offsets: range, max_records, newest_first, ..whole_history("a") }).await;
        assert_eq!((&offsets(&page)[..], page.has_more), (want, has_more));
        assert_eq!(page.current.map(|version| version.offset()), Some(3));
    }

    let deleted = history(broker, whole_history("b")).await;
    assert_eq!(deleted.batches.iter().map(only_record).collect::<Vec<_>>(), [(1, Some("1".into())), (4, None)]);
    assert_eq!(deleted.current, None);
    node.shutdown().await;
}

#[tokio::test]
async fn the_history_of_a_compacted_topic_is_the_last_record() {
    let node = start_indexed(Cleanup::Compact).await;
    let broker: &Broker = node.broker();
    put(broker, "a", Some(b"old")).await;
    let last = put(broker, "a", Some(b"new")).await;
    let page = history(broker, whole_history("a")).await;
    assert_eq!((offsets(&page), page.is_compacted, page.has_more), (vec![last], true, false));
    node.shutdown().await;
}

#[tokio::test]
async fn a_read_that_a_trim_overtakes_asks_the_index_again() {
    let node = start_indexed(Cleanup::Delete).await;
    let broker: &Broker = node.broker();
    for key in ["a", "b", "b"] {
        put(broker, key, Some(b"value")).await;
    }
    let replica = broker.partitions().pop().unwrap();
    let trimming = |log_start| Memory { trim: Some((replica.clone(), Offset::new(log_start))), ..Memory::default() };

    assert_eq!(get(broker, &request(TOPIC, &["a", "b"]), &mut trimming(1)).await.unwrap(), [None, Some(2)]);
    let page = broker.key_reads.history(&CONTEXT, &whole_history("b"), &mut trimming(2)).await.unwrap();
    assert_eq!((offsets(&page), page.log_start), (vec![2], Offset::new(2)));
    node.shutdown().await;
}

#[tokio::test]
async fn a_rate_limit_delays_records_but_not_versions() {
    let node = start_indexed(Cleanup::Delete).await;
    let broker: &Broker = node.broker();
    for key in ["a", "b"] {
        put(broker, key, Some(b"value")).await;
    }
    let policy = b"name: p\nrate_limit: {consume_records_per_hour: 1}";
    broker.policies.apply(&CONTEXT, policy, Default::default()).await.unwrap();

    let both = request(TOPIC, &["a", "b"]);
    let is_delayed = async || {
        let mut memory = Memory::default();
        let read = tokio::time::timeout(Duration::from_millis(100), get(broker, &both, &mut memory)).await;
        // A read that has held records was not merely slow.
        (read.is_err() && memory.most_held > 0).then_some(())
    };
    eventually("a read waits for the limit", is_delayed).await;

    let versions = GetKeys { versions_only: true, ..request(TOPIC, &["a", "b"]) };
    assert_eq!(get(broker, &versions, &mut Memory::default()).await.unwrap(), [Some(0), Some(1)]);
    node.shutdown().await;
}

#[tokio::test]
async fn invalid_reads_are_refused() {
    const PLAIN: TopicId = TopicId::from_bytes([2; 16]);
    let node = start_indexed(Cleanup::Delete).await;
    let broker: &Broker = node.broker();
    put(broker, "a", Some(b"value")).await;
    create(broker, PLAIN).await;
    publish(&[broker], PLAIN, b"value").await;

    for (request, want) in [
        (request(PLAIN, &["a"]), Reason::NoKeyIndex),
        (request(TOPIC, &["a"; KEYS_PER_REQUEST_MAX + 1]), Reason::InvalidArgument),
        (request(TopicId::from_bytes([3; 16]), &["a"]), Reason::UnknownTopic),
    ] {
        assert_eq!(get(broker, &request, &mut Memory::default()).await.unwrap_err().reason, want);
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_serves_no_read_by_key() {
    const INDEXED: TopicId = TopicId::from_bytes([2; 16]);
    let cluster = TestCluster::start().await;
    wait_for_level(cluster.broker(0)).await;
    create_with(cluster.broker(0), INDEXED, TopicConfig { key_index: true, ..TopicConfig::default() }).await;

    let request = request(INDEXED, &["a"]);
    let find_leader = async || {
        for node in 0..3 {
            if get(cluster.broker(node), &request, &mut Memory::default()).await.is_ok() {
                return Some(node);
            }
        }
        None
    };
    let leader = eventually("a leader serves the read", find_leader).await;

    super::stale_leader::isolate(&cluster, leader);
    let refusal = get(cluster.broker(leader), &request, &mut Memory::default()).await.unwrap_err();
    assert!(matches!(refusal.reason, Reason::NoLeader | Reason::NotLeader), "{refusal}");
    cluster.network.cut(&[]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_its_key_index_hands_over_to_a_replica_that_has_one() {
    const INDEXED: TopicId = TopicId::from_bytes([2; 16]);
    let cluster = TestCluster::start().await;
    cluster.disks.iter().for_each(|disk| disk.is_index_broken.store(true, Relaxed));
    create_with(cluster.broker(0), INDEXED, TopicConfig { key_index: true, ..TopicConfig::default() }).await;

    let leads = |node: &usize| {
        let replicas = cluster.broker(*node).partitions();
        replicas.iter().any(|replica| replica.topic() == INDEXED && replica.require_leading().is_ok())
    };
    let leader = eventually("a replica leads", async || (0..3).find(leads)).await;
    let healthy = (leader + 1) % 3;
    cluster.disks[healthy].is_index_broken.store(false, Relaxed);

    let request = request(INDEXED, &["a"]);
    let read = async || get(cluster.broker(healthy), &request, &mut Memory::default()).await.ok();
    assert_eq!(eventually("the replica with an index serves the read", read).await, [None]);
    cluster.shutdown().await;
}
