//! Tests of requests to erase: what they cover, their tombstones, their previews, their receipts and their limits.

use busbar_broker::{
    partition::reader::Isolation,
    service::{
        fetch::{BatchSupport, ClientSupport, Credit, FetchEvent, FetchRequest, FetchSink, StartAt},
        keys::{GetKeys, KeyHistory},
    },
};
use busbar_machine::{
    catalog::{Cleanup, TrashCommand},
    transaction::Outcome,
};
use busbar_proto::{
    Reason, Refusal, batch,
    limits::{ERASE_KEY_BYTES_MAX, ERASE_KEYED_RECORDS_MAX, ERASE_KEYS_MAX, ERASE_RANGES_MAX, FIND_ERASED_OFFSETS_MAX},
    ops::{EraseRequest, EraseResponse, ErasedRange, ErasureReceipt, FindErasedRequest},
    partition_of_key,
};

use super::{
    key_expiry::{Unlimited, indexed, new_disk},
    transactions::Writer,
    *,
};

const LETTERS: TopicId = TopicId::from_bytes([2; 16]);
const REPLAYS: TopicId = TopicId::from_bytes([3; 16]);
const OTHER: TopicId = TopicId::from_bytes([4; 16]);

type Headers = Vec<(&'static str, String)>;

fn compacted() -> TopicConfig {
    TopicConfig { cleanup: Cleanup::Compact, ..TopicConfig::default() }
}

fn request_for(topic: TopicId) -> EraseRequest {
    let mut request = EraseRequest::default();
    request.topic_id = Bytes::copy_from_slice(topic.as_bytes());
    request
}

fn by_key(topic: TopicId, keys: &[&str]) -> EraseRequest {
    let mut request = request_for(topic);
    request.keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
    request
}

fn range(partition: u32, start: u64, end: u64) -> ErasedRange {
    let mut range = ErasedRange::default();
    range.partition = partition;
    range.start = start;
    range.end = end;
    range
}

fn by_offset(topic: TopicId, partition: u32, offsets: &[u64]) -> EraseRequest {
    let mut request = request_for(topic);
    request.ranges = offsets.iter().map(|offset| range(partition, *offset, offset + 1)).collect();
    request
}

/// The headers of the dead letter of a record in partition 0.
fn letter_of(topic: TopicId, offset: u64) -> Headers {
    vec![
        ("busbar-dlq-topic", "a former name".to_owned()),
        ("busbar-dlq-topic-id", topic.to_string()),
        ("busbar-dlq-partition", "0".to_owned()),
        ("busbar-dlq-offset", offset.to_string()),
    ]
}

fn replay_of(letter: u64) -> Headers {
    vec![("busbar-dlq-replayed", format!("t.dlq/0/{letter}"))]
}

/// A batch of records like `key=value`. A tombstone has only its key.
fn batch_of(records: &[&str], headers: &[(&str, String)], time_ms: i64) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for record in records {
        let (key, value) = record.split_once('=').map_or((*record, None), |(key, value)| (key, Some(value)));
        builder.push(time_ms, Some(key.as_bytes()), value.map(str::as_bytes), headers).unwrap();
    }
    builder.build(ProducerState::NONE)
}

/// The running nodes of a cluster. Requests to erase go to the first.
struct Site(Vec<Arc<Broker>>);

impl Site {
    /// One node, with the topic `t`.
    async fn start(partitions: u32, config: TopicConfig) -> (Node, Self) {
        let node = start(&new_disk(), ANY_PORTS, None).await;
        let site = Self(vec![node.broker().clone()]);
        wait_until_formed(site.broker()).await;
        site.create("t", TOPIC, partitions, config).await;
        (node, site)
    }

    fn broker(&self) -> &Broker {
        &self.0[0]
    }

    async fn submit(&self, command: Command) {
        let _ = self.broker().catalog().submit(command).await.unwrap();
        for broker in &self.0 {
            assert!(broker.catalog().catch_up().await);
        }
    }

    async fn create(&self, name: &str, id: TopicId, partitions: u32, config: TopicConfig) {
        assert!(self.broker().catalog().wait_until(TIMEOUT, |it| it.feature_level() >= FeatureLevel::V15).await);
        let create = Command::CreateTopic {
            name: name.to_owned(),
            id,
            partitions,
            config,
            unreachable: Vec::new(),
            node_replicas_max: None,
            properties: Default::default(),
            assignments: Vec::new(),
            raft_groups: None,
        };
        self.submit(create).await;
    }

    async fn grow(&self, partitions: u32) {
        let grow = Command::GrowTopic {
            name: "t".to_owned(),
            id: None,
            partitions,
            unreachable: Vec::new(),
            node_replicas_max: 1_000,
            assignments: Vec::new(),
            raft_groups: None,
        };
        self.submit(grow).await;
    }

    async fn leader(&self, topic: TopicId, partition: u32) -> Arc<Replica> {
        let is_wanted = |it: &Arc<Replica>| {
            it.topic() == topic && it.partition().get() == partition && it.require_leading().is_ok()
        };
        let find = async || self.0.iter().flat_map(|broker| broker.partitions()).find(is_wanted);
        eventually("the partition has a leader", find).await
    }

    async fn store(&self, topic: TopicId, partition: u32, batch: Bytes) {
        let attempt = async || {
            let request = PublishBatch {
                scan: None,
                batch: batch.clone().into(),
                digest: Bytes::new(),
                keys: Bytes::new(),
                deadline_unix_ms: None,
                blocks_other_partitions: false,
                precondition: None,
                transaction: None,
            };
            let (respond, response) = oneshot::channel::<PublishResult>();
            let leader = self.leader(topic, partition).await;
            leader.publish(request, Box::new(move |result| drop(respond.send(result)))).await;
            let result = response.await.expect("a response");
            result.inspect_err(|refusal| assert!(refusal.reason.is_retryable(), "{refusal}")).ok()
        };
        eventually("the batch is stored", attempt).await;
    }

    async fn put(&self, topic: TopicId, partition: u32, records: &[&str]) {
        self.store(topic, partition, batch_of(records, &[], 1_000)).await;
    }

    async fn put_copy(&self, topic: TopicId, record: &str, headers: Headers) {
        self.store(topic, 0, batch_of(&[record], &headers, 1_000)).await;
    }

    /// The committed records, as in `0:key=value 3:key`.
    async fn read(&self, topic: TopicId, partition: u32) -> String {
        let leader = self.leader(topic, partition).await;
        let mut reader = leader.reader(Offset::ZERO).unwrap().isolated(Isolation::Committed);
        let text = |bytes: Option<Bytes>| String::from_utf8(bytes.unwrap_or_default().to_vec()).unwrap();
        let mut records = Vec::new();
        while reader.next_offset() < reader.end() {
            let runs = reader.next(1 << 20).await.unwrap();
            for (_, stored) in runs.into_iter().flat_map(|run| batch::split(run.batches)).map(Result::unwrap) {
                for record in batch::records(stored).unwrap().map(Result::unwrap) {
                    let sign = if record.value.is_some() { "=" } else { "" };
                    records.push(format!("{}:{}{sign}{}", record.offset, text(record.key), text(record.value)));
                }
            }
        }
        records.join(" ")
    }

    async fn ask(&self, request: &EraseRequest) -> Result<EraseResponse, Refusal> {
        self.broker().erasures.erase(&CONTEXT, request).await
    }

    async fn preview(&self, request: &EraseRequest) -> EraseResponse {
        let mut request = request.clone();
        request.dry_run = true;
        self.ask(&request).await.unwrap()
    }

    /// Erases, and waits until the erasure is complete.
    async fn erase(&self, request: &EraseRequest) -> EraseResponse {
        let response = self.ask(request).await.unwrap();
        self.receipt(response.id, |receipt| receipt.is_complete).await;
        response
    }

    async fn receipt(&self, id: u64, is_wanted: impl Fn(&ErasureReceipt) -> bool) -> ErasureReceipt {
        let ask = async || Some(self.broker().erasures.receipt(&CONTEXT, id).await.unwrap()).filter(|it| is_wanted(it));
        eventually("the erasure gets that far", ask).await
    }

    /// The offset of the key's value in [`TOPIC`].
    async fn version(&self, key: &'static str) -> Option<u64> {
        let request =
            GetKeys { topic: TOPIC, partition: PartitionId::new(0), keys: vec![key.into()], versions_only: true };
        let get = async || self.broker().key_reads.get(&CONTEXT, &request, &mut Unlimited).await.ok();
        let found = eventually("the key is read", get).await;
        found.records[0].as_ref().map(|record| record.offset.get())
    }

    /// Where a page says that the key's history may start.
    async fn history_start(&self, key: &'static str) -> u64 {
        let request = KeyHistory {
            topic: TOPIC,
            partition: PartitionId::new(0),
            key: key.into(),
            offsets: Offset::ZERO..Offset::new(u64::MAX),
            max_records: 0,
            newest_first: true,
        };
        let read = async || self.broker().key_reads.history(&CONTEXT, &request, &mut Unlimited).await.ok();
        eventually("the history is read", read).await.log_start.get()
    }
}

/// Each topic's name, records and tombstones.
fn rows(response: &EraseResponse) -> Vec<(&str, Option<u64>, u64)> {
    response.topics.iter().map(|topic| (topic.name.as_str(), topic.records, topic.tombstones)).collect()
}

/// A key that moves from partition 0 to 1 when a topic gets its second partition.
fn moving_key() -> String {
    (0..100).map(|n| format!("k{n}")).find(|key| partition_of_key(key.as_bytes(), 2).get() == 1).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_goes_from_every_partition_whichever_hash_placed_it() {
    let (node, site) = Site::start(2, TopicConfig::default()).await;
    site.put(TOPIC, 0, &["alice=1", "bob=2", "alice=3"]).await;
    site.put(TOPIC, 1, &["bob=4", "alice=5"]).await;
    site.grow(3).await;
    site.put(TOPIC, 2, &["alice=6", "bob=7"]).await;

    let request = by_key(TOPIC, &["alice", "a typo"]);
    let preview = site.preview(&request).await;
    assert_eq!(rows(&preview), [("t", Some(4), 0)]);
    assert_eq!(preview.notes[0].message, "1 of 2 keys have records in 't'");
    assert_eq!(site.read(TOPIC, 1).await, "0:bob=4 1:alice=5");

    let id = site.erase(&request).await.id;
    site.put(TOPIC, 0, &["alice=later"]).await;
    assert_eq!(site.read(TOPIC, 0).await, "1:bob=2 3:alice=later");
    assert_eq!(site.read(TOPIC, 1).await, "0:bob=4");
    assert_eq!(site.read(TOPIC, 2).await, "1:bob=7");

    let receipt = site.receipt(id, |_| true).await;
    let scans = Vec::from_iter(receipt.scans.iter().map(|scan| (scan.node, scan.partitions, scan.matches)));
    assert_eq!(scans, [(Some(node.id().get()), 3, 0)]);
    assert_eq!(receipt.records, 4);
    assert!(!format!("{receipt:?}").contains("alice"));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_key_gets_a_tombstone_in_each_partition_that_it_has_had() {
    let (node, site) = Site::start(1, compacted()).await;
    let key = moving_key();
    site.put(TOPIC, 0, &[&format!("{key}=old"), "other=1"]).await;
    site.grow(2).await;
    site.put(TOPIC, 1, &[&format!("{key}=new")]).await;

    assert_eq!(rows(&site.erase(&by_key(TOPIC, &[&key])).await), [("t", None, 2)]);
    assert_eq!(site.read(TOPIC, 0).await, format!("1:other=1 2:{key}"));
    assert_eq!(site.read(TOPIC, 1).await, format!("1:{key}"));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erased_offset_takes_its_keys_older_values_in_all_partitions_of_a_compacted_topic() {
    let (node, site) = Site::start(2, compacted()).await;
    site.store(TOPIC, 0, batch_of(&["a=oldest", "b=kept"], &[], 1_000)).await;
    site.store(TOPIC, 1, batch_of(&["a=older", "a=secret", "c=secret", "d=secret", "d=newer"], &[], 2_000)).await;
    site.store(TOPIC, 0, batch_of(&["c=newer"], &[], 3_000)).await;

    assert_eq!(rows(&site.erase(&by_offset(TOPIC, 1, &[1, 2, 3])).await), [("t", Some(3), 0)]);
    assert_eq!(site.read(TOPIC, 0).await, "1:b=kept 2:c=newer");
    assert_eq!(site.read(TOPIC, 1).await, "4:d=newer");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aborted_record_takes_no_value_with_it() {
    let (node, site) = Site::start(1, compacted()).await;
    let brokers = [site.broker()];
    site.put(TOPIC, 0, &["a=current"]).await;
    let mut writer = Writer::init(&brokers, "w").await;
    writer.key = Some("a");
    assert_eq!(writer.send(&brokers, TOPIC, 0).await.unwrap(), 1);

    let request = by_offset(TOPIC, 0, &[1]);
    let refusal = site.ask(&request).await.unwrap_err();
    assert!(refusal.message.contains("a transaction is open from offset 1"), "{refusal}");
    writer.end(&brokers, Outcome::Abort).await;
    assert_eq!(transactions::committed(&site.leader(TOPIC, 0).await).await, [0]);
    site.erase(&request).await;
    assert_eq!(site.read(TOPIC, 0).await, "0:a=current");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_value_never_comes_back_in_a_key_index() {
    for (cleanup, stored) in [(Cleanup::Delete, "0:a=1 3:b=2 4:c=1 6:a 7:c"), (Cleanup::Compact, "3:b=2 6:a 7:c")] {
        let (node, site) = Site::start(1, indexed(cleanup)).await;
        site.put(TOPIC, 0, &["a=1", "a=2", "b=1", "b=2", "c=1", "c"]).await;

        // A last value, an earlier value, and a last tombstone.
        let request = by_offset(TOPIC, 0, &[1, 2, 5]);
        assert_eq!(rows(&site.preview(&request).await), [("t", Some(3), 2)]);
        assert_eq!(rows(&site.erase(&request).await), [("t", Some(3), 2)]);
        assert_eq!(site.read(TOPIC, 0).await, stored);
        assert_eq!([site.version("a").await, site.version("b").await, site.version("c").await], [None, Some(3), None]);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rule_tells_a_restore_which_record_follows_each_erased_one() {
    let (node, site) = Site::start(1, indexed(Cleanup::Delete)).await;
    site.put(TOPIC, 0, &["a=1", "a=2", "b=1", "b=2"]).await;
    let id = site.erase(&by_offset(TOPIC, 0, &[1, 2])).await.id;

    let rule = site.broker().catalog().read(|it| it.erasures().get(id)?.rule(TOPIC, PartitionId::new(0))).unwrap();
    let successors = rule.partition.successors.iter().map(|(erased, next, _)| (erased.get(), next.get()));
    assert_eq!(Vec::from_iter(successors), [(1, 4), (2, 3)]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_history_with_a_hole_is_truncated() {
    let (node, site) = Site::start(1, indexed(Cleanup::Delete)).await;
    site.put(TOPIC, 0, &["hole=1", "hole=2", "hole=3", "hole=4", "last=1", "last=2", "all=1", "all=2", "kept=1"]).await;
    site.erase(&by_offset(TOPIC, 0, &[1, 2, 5])).await;

    let request = by_key(TOPIC, &["all", "absent"]);
    assert_eq!(rows(&site.preview(&request).await), [("t", Some(2), 2)]);
    site.erase(&request).await;
    site.put(TOPIC, 0, &["all=3"]).await;

    for (key, start) in [("hole", 3), ("last", 0), ("all", 0), ("kept", 0)] {
        assert_eq!(site.history_start(key).await, start, "{key}");
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offset_takes_its_dead_letters_and_replays_of_every_generation() {
    let (node, site) = Site::start(1, TopicConfig::default()).await;
    site.create("t.dlq", LETTERS, 1, TopicConfig::default()).await;
    site.create("t.for-group.g.replay", REPLAYS, 1, TopicConfig::default()).await;
    site.put(TOPIC, 0, &["k=secret", "k=kept"]).await;

    site.put_copy(LETTERS, "k=secret", letter_of(TOPIC, 0)).await;
    site.put_copy(LETTERS, "k=kept", letter_of(TOPIC, 1)).await;
    site.put_copy(TOPIC, "k=secret", replay_of(0)).await;
    site.put_copy(TOPIC, "k=kept", replay_of(1)).await;
    site.put_copy(LETTERS, "k=secret", [replay_of(0), letter_of(TOPIC, 2)].concat()).await;
    site.put_copy(LETTERS, "k=foreign", letter_of(OTHER, 0)).await;
    // The first replay's letter has expired, so only the twin partition tells its original.
    site.put_copy(REPLAYS, "k=secret", vec![("busbar-dlq-original", "0 1000".to_owned())]).await;
    site.put_copy(REPLAYS, "k=secret", replay_of(2)).await;
    site.put_copy(REPLAYS, "k=kept", vec![("busbar-dlq-original", "1 1000".to_owned())]).await;

    let response = site.erase(&by_offset(TOPIC, 0, &[0])).await;
    assert_eq!(rows(&response), [("t", Some(2), 0), ("t.dlq", Some(2), 0), ("t.for-group.g.replay", Some(2), 0)]);
    assert_eq!(site.read(TOPIC, 0).await, "1:k=kept 3:k=kept");
    assert_eq!(site.read(LETTERS, 0).await, "1:k=kept 3:k=foreign");
    assert_eq!(site.read(REPLAYS, 0).await, "2:k=kept");

    let others = site.preview(&by_offset(LETTERS, 0, &[1])).await.notes;
    assert_eq!(Vec::from_iter(others.iter().map(|note| (&*note.kind, &*note.topic))), [("other_topic", "t")]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_dead_letter_topic_loses_only_this_topics_letters_of_a_key() {
    let (node, site) = Site::start(1, TopicConfig::default()).await;
    site.create("u", OTHER, 1, TopicConfig::default()).await;
    site.create("failed", LETTERS, 1, TopicConfig::default()).await;
    for owner in ["t", "u"] {
        site.broker().relations.add_companion(&CONTEXT, owner, "failed").await.unwrap();
    }
    site.put(TOPIC, 0, &["7=customer", "8=customer"]).await;
    site.put_copy(LETTERS, "7=customer", letter_of(TOPIC, 0)).await;
    site.put_copy(LETTERS, "8=customer", letter_of(TOPIC, 1)).await;
    site.put_copy(LETTERS, "7=product", letter_of(OTHER, 0)).await;

    site.erase(&by_key(TOPIC, &["7"])).await;
    assert_eq!(site.read(LETTERS, 0).await, "1:8=customer 2:7=product");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_takes_its_dead_letters_that_have_only_metadata() {
    let (node, site) = Site::start(1, TopicConfig::default()).await;
    site.create("t.dlq", LETTERS, 1, TopicConfig::default()).await;
    site.put(TOPIC, 0, &["a=secret", "b=kept"]).await;
    let metadata_of = |offset: u64| [vec![("busbar-dlq-key-bytes", "1".to_owned())], letter_of(TOPIC, offset)].concat();
    site.put_copy(LETTERS, "=secret", metadata_of(0)).await;
    site.put_copy(LETTERS, "=kept", metadata_of(1)).await;
    site.put_copy(LETTERS, "a=secret", letter_of(TOPIC, 0)).await;

    let request = by_key(TOPIC, &["a"]);
    let is_untraced = |response: &EraseResponse| response.notes.iter().any(|it| it.message.contains("only metadata"));
    let preview = site.preview(&request).await;
    assert_eq!(rows(&preview), [("t", Some(1), 0), ("t.dlq", Some(2), 0)]);
    assert!(!is_untraced(&preview));
    site.erase(&request).await;
    assert_eq!(site.read(LETTERS, 0).await, "1:=kept");

    site.put_copy(LETTERS, "=orphan", metadata_of(0)).await;
    assert!(is_untraced(&site.preview(&request).await));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undelete_brings_back_no_key_that_was_erased_in_the_trash() {
    let (node, site) = Site::start(1, indexed(Cleanup::Compact)).await;
    site.create("t.dlq", LETTERS, 1, TopicConfig::default()).await;
    site.put(TOPIC, 0, &["alice=1", "bob=2"]).await;
    site.put(LETTERS, 0, &["alice=1", "bob=2"]).await;
    site.broker().topics.delete(&CONTEXT, "t".to_owned()).await.unwrap();

    let response = site.erase(&by_key(TOPIC, &["alice"])).await;
    assert_eq!(Vec::from_iter(response.topics.iter().map(|topic| topic.is_in_trash)), [true, true]);

    let version = site.broker().catalog().read(|catalog| catalog.topics().trash()[&TOPIC].version);
    let name = "t".to_owned();
    let undelete = TrashCommand::Undelete { id: TOPIC, version, name, unreachable: Vec::new(), node_replicas_max: 99 };
    site.submit(Command::Trash(undelete)).await;
    assert_eq!(site.read(TOPIC, 0).await, "1:bob=2 2:alice");
    assert_eq!(site.read(LETTERS, 0).await, "1:bob=2");
    assert_eq!(site.version("alice").await, None);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_down_is_named_and_a_late_dead_letter_goes_too() {
    let mut cluster = TestCluster::start_with_three_voters().await;
    let leader = cluster.preferred();
    let site = Site(cluster.brokers().cloned().collect());
    site.create(&format!("{TOPIC}.dlq"), LETTERS, 1, TopicConfig::default()).await;
    site.put(TOPIC, 0, &["k=secret", "k=kept"]).await;
    site.put_copy(LETTERS, "k=kept", letter_of(TOPIC, 2)).await;
    drop(site);

    let down = (leader + 2) % 3;
    let down_id = cluster.broker(down).node().id();
    cluster.stop(down).await;
    // The first of these does not lead the partition, so the request travels to another node.
    let site =
        Site([(leader + 1) % 3, leader].map(|node| cluster.nodes[node].as_ref().unwrap().broker().clone()).into());
    let mut request = by_offset(TOPIC, 0, &[1]);
    request.request_id = Bytes::from_static(&[9; 16]);
    let response = eventually("the request is accepted", async || site.ask(&request).await.ok()).await;
    assert!(response.unconfirmed_nodes.contains(&down_id.get()));

    let open = site.receipt(response.id, |receipt| receipt.needs_operator).await;
    assert!(!open.is_complete);
    assert!(open.notes.iter().any(|note| note.message.starts_with(&format!("node {down_id} is down"))), "{open:?}");

    site.put_copy(LETTERS, "k=secret", letter_of(TOPIC, 1)).await;
    cluster.restart(down).await;
    let closed = site.receipt(response.id, |receipt| receipt.is_complete).await;
    assert_eq!(closed.scans.len(), 6, "three replicas of two topics: {closed:?}");
    drop(site);

    let site = Site(cluster.brokers().cloned().collect());
    assert_eq!(site.read(LETTERS, 0).await, "0:k=kept");
    drop(site);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undecodable_batch_goes_only_whole_and_the_receipt_has_that_command() {
    let (node, site) = Site::start(1, TopicConfig::default()).await;
    let mut undecodable = batch_of(&["a=1", "b=2", "c=3"], &[], 1_000).to_vec();
    undecodable[batch::HEADER_BYTES..].fill(0xff);
    // Setting the flag renews the checksum, so the broker accepts the batch.
    let is_transactional = false;
    batch::set_transactional(&mut undecodable, is_transactional);
    site.store(TOPIC, 0, undecodable.into()).await;
    site.put(TOPIC, 0, &["a=4", "b=5"]).await;

    let refusal = site.ask(&by_offset(TOPIC, 0, &[1])).await.unwrap_err();
    assert!(refusal.message.contains("`--partition 0 --offset 0-2`"), "{refusal}");

    let id = site.ask(&by_key(TOPIC, &["a"])).await.unwrap().id;
    let stuck = site.receipt(id, |receipt| receipt.needs_operator).await;
    assert!(!stuck.is_complete);
    assert!(stuck.notes[0].message.contains("`busbar erase t --partition 0 --offset 0-2`"), "{stuck:?}");

    site.erase(&by_offset(TOPIC, 0, &[0, 1, 2])).await;
    assert_eq!(site.read(TOPIC, 0).await, "4:b=5");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_continues_its_erasure_and_no_other() {
    let (node, site) = Site::start(1, TopicConfig::default()).await;
    site.create("u", OTHER, 1, TopicConfig::default()).await;
    site.put(TOPIC, 0, &["a=1"]).await;
    let mut request = by_key(TOPIC, &["a"]);
    request.request_id = Bytes::from_static(&[9; 16]);
    let id = site.ask(&request).await.unwrap().id;
    assert_eq!(site.erase(&request).await.id, id);

    request.topic_id = Bytes::copy_from_slice(OTHER.as_bytes());
    assert_eq!(site.ask(&request).await.unwrap_err().reason, Reason::InvalidArgument);
    let second = site.erase(&by_key(OTHER, &["a"])).await.id;
    for (topic, ids) in [(&[][..], vec![second, id]), (&TOPIC.as_bytes()[..], vec![id])] {
        let listed = site.broker().erasures.list(&CONTEXT, topic).await.unwrap().erasures;
        assert_eq!(Vec::from_iter(listed.iter().map(|erasure| erasure.id)), ids);
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_request_changes_nothing() {
    let (node, site) = Site::start(1, indexed(Cleanup::Compact)).await;
    let records = Vec::from_iter((0..=ERASE_KEYED_RECORDS_MAX).map(|n| format!("{n}=v")));
    site.put(TOPIC, 0, &Vec::from_iter(records.iter().map(String::as_str))).await;
    let end = records.len() as u64;

    let with_ranges = |mut request: EraseRequest, ranges: Vec<ErasedRange>| {
        request.ranges = ranges;
        request
    };
    let of_ranges = |ranges: Vec<ErasedRange>| with_ranges(request_for(TOPIC), ranges);
    let mut short_id = by_key(TOPIC, &["0"]);
    short_id.request_id = Bytes::from_static(b"short");
    for (request, reason, cause) in [
        (request_for(TOPIC), Reason::InvalidArgument, "either keys or ranges"),
        (with_ranges(by_key(TOPIC, &["0"]), vec![range(0, 0, 1)]), Reason::InvalidArgument, "either keys or ranges"),
        (by_key(OTHER, &["0"]), Reason::UnknownTopic, "no topic has the id"),
        (short_id, Reason::InvalidArgument, "16 bytes"),
        (
            by_key(TOPIC, &"0 ".repeat(ERASE_KEYS_MAX).split(' ').collect::<Vec<_>>()),
            Reason::InvalidArgument,
            "10000 keys",
        ),
        (by_key(TOPIC, &["0", &"k".repeat(ERASE_KEY_BYTES_MAX)]), Reason::InvalidArgument, "1048576 bytes"),
        (of_ranges(vec![range(0, 0, 1); ERASE_RANGES_MAX + 1]), Reason::InvalidArgument, "4096 ranges"),
        (of_ranges(vec![range(0, 1, 1)]), Reason::InvalidArgument, "has no offset"),
        (of_ranges(vec![range(1, 0, 1)]), Reason::UnknownPartition, "no partition 1"),
        (by_offset(TOPIC, 0, &[0, end]), Reason::OffsetOutOfRange, "has no offset 1001 yet"),
        (of_ranges(vec![range(0, 0, end)]), Reason::LimitReached, "at most 1000 records"),
    ] {
        let refusal = site.ask(&request).await.unwrap_err();
        assert_eq!(refusal.reason, reason, "{refusal}");
        assert!(refusal.message.contains(cause), "{refusal}");
    }

    assert_eq!(rows(&site.preview(&of_ranges(vec![range(0, 1, end)])).await), [("t", Some(1_000), 1_000)]);
    assert_eq!(site.leader(TOPIC, 0).await.bounds().1.get(), end, "no tombstone was written");
    assert!(site.broker().erasures.list(&CONTEXT, &[]).await.unwrap().erasures.is_empty());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_erased_below_level_15() {
    let disk = TestDisk { configure: |config| config.cluster.feature_level_max = Some(14), ..new_disk() };
    let node = start(&disk, ANY_PORTS, None).await;
    let site = Site(vec![node.broker().clone()]);
    create_with(site.broker(), TOPIC, indexed(Cleanup::Compact)).await;
    site.put(TOPIC, 0, &["a=1"]).await;

    let refusal = site.ask(&by_key(TOPIC, &["a"])).await.unwrap_err();
    assert!(refusal.message.contains("level 15"), "{refusal}");
    assert_eq!(site.read(TOPIC, 0).await, "0:a=1");
    node.shutdown().await;
}

/// The count of erasures that a subscription without credit has reported last.
#[derive(Default)]
struct ReportedCount(tokio::sync::watch::Sender<Option<u64>>);

impl FetchSink for ReportedCount {
    type EventSlot = ();
    type Reservation = ();
    type Turn = ();

    async fn take_turn(&self, _: usize) {}

    async fn wait_for_memory(&self) {}

    async fn slot(&self) {}

    fn reserve(&self, _: usize) {}

    fn put(&self, (): (), _: FetchEvent, _: Option<Offset>, _: usize, (): &()) -> bool {
        panic!("records were sent without credit");
    }

    async fn send(&self, event: FetchEvent) -> bool {
        if let FetchEvent::Opened { erasure_count, .. } = event {
            self.0.send_replace(Some(erasure_count));
        }
        true
    }

    async fn closed(&self) {
        std::future::pending::<()>().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_hears_of_an_erasure_and_learns_which_of_its_records_are_gone() {
    let (node, site) = Site::start(1, TopicConfig::default()).await;
    site.put(TOPIC, 0, &["alice=1", "bob=2", "alice=3"]).await;
    site.put(TOPIC, 0, &["alice=4"]).await;
    site.put(TOPIC, 0, &["bob=5"]).await;
    let fetch = &site.broker().fetch;
    let find = async |offsets: Vec<u64>, erasure_count: u64| {
        let mut request = FindErasedRequest::default();
        request.offsets = offsets;
        request.erasure_count = erasure_count;
        let found = fetch.find_erased(&CONTEXT, TOPIC, &request).await;
        found.map(|found| (found.erased, found.checked)).map_err(|refusal| refusal.reason)
    };
    assert_eq!(find(vec![0, 1, 3], 0).await, Ok((vec![], 3)));
    assert_eq!(find(vec![0], 1).await, Err(Reason::Overloaded));

    let request = FetchRequest {
        topic: TOPIC,
        partition: PartitionId::new(0),
        from: StartAt::Earliest,
        filter: None,
        limit: None,
        any_replica: false,
        support: ClientSupport { batches: BatchSupport { thinned: true, large: true }, log_starts: true },
    };
    let credit = Credit::default();
    let reported = ReportedCount::default();
    let member = async {
        let hears = async |count: u64| (*reported.0.borrow() == Some(count)).then_some(());
        eventually("the subscription opens", async || hears(0).await).await;
        let id = site.ask(&by_key(TOPIC, &["alice"])).await.unwrap().id;
        eventually("the erasure is reported", async || hears(1).await).await;
        assert_eq!(find(vec![0, 1, 3, 4], 1).await, Ok((vec![0, 3], 4)));
        id
    };
    let context = CONTEXT;
    let id = tokio::select! {
        biased;
        ended = fetch.subscribe(&context, request, &credit, &reported) => panic!("the subscription ended: {ended:?}"),
        id = member => id,
    };

    site.receipt(id, |receipt| receipt.is_complete).await;
    assert_eq!(find(vec![1, 2, 3, 4], 1).await, Ok((vec![2, 3], 4)));
    for offsets in [vec![1, 1], vec![u64::MAX], (0..=FIND_ERASED_OFFSETS_MAX as u64).collect()] {
        assert_eq!(find(offsets, 1).await, Err(Reason::InvalidArgument));
    }
    node.shutdown().await;
}
