//! Tests of keys that expire: the calls that meet one, the leader's loop, and the writers that are refused.

use busbar_broker::service::keys::{Condition, ConditionalWrite, GetKeys, KeyHistory, ResponseMemory, WriteOutcome};
use busbar_machine::catalog::{Cleanup, Topic};
use busbar_proto::{ErrorCode, Reason, Refusal, batch, keys::Version, ops};
use futures::future::BoxFuture;

use super::*;

const PARTITION: PartitionId = PartitionId::new(0);
const EXPIRES_AT: &str = "busbar-key-expires-at";
const PAST: [(&str, &str); 1] = [(EXPIRES_AT, "1000000000000")];
const FUTURE: [(&str, &str); 1] = [(EXPIRES_AT, "7000000000000")];
const PAST_COPY: [(&str, &str); 2] = [PAST[0], ("busbar-shadow-origin", "source/0/7")];

pub(super) struct Unlimited;

impl ResponseMemory for Unlimited {
    fn available(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn hold(&mut self, _: usize) {}
}

pub(super) fn indexed(cleanup: Cleanup) -> TopicConfig {
    TopicConfig { key_index: true, cleanup, ..TopicConfig::default() }
}

pub(super) fn new_disk() -> TestDisk {
    TestDisk::new(Arc::new(MemoryState::default()))
}

async fn wait_for_level(broker: &Broker) {
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V15).await);
}

pub(super) async fn start_with_topic(disk: &TestDisk, config: TopicConfig) -> Node {
    let node = start(disk, ANY_PORTS, None).await;
    wait_for_level(node.broker()).await;
    create_with(node.broker(), TOPIC, config).await;
    node
}

/// A batch with a value for each key.
pub(super) fn values<'a>(records: impl IntoIterator<Item = (&'a str, &'a [(&'a str, &'a str)])>) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for (key, headers) in records {
        builder.push(1_000, Some(key.as_bytes()), Some(&b"value"[..]), headers).unwrap();
    }
    builder.build(ProducerState::NONE)
}

/// Repeats a call while its error is retryable, as a client does.
async fn retried<T>(call: impl AsyncFn() -> Result<T, Refusal>) -> Result<T, Refusal> {
    let attempt =
        async || Some(call().await).filter(|result| !result.as_ref().is_err_and(|it| it.reason.is_retryable()));
    eventually("the call has a result", attempt).await
}

pub(super) async fn publish_batch(broker: &Broker, batch: Bytes) -> Result<u64, Refusal> {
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
        broker.publish.publish(TOPIC, PARTITION, request, Box::new(move |result| drop(respond.send(result)))).await;
        response.await.expect("a response")
    };
    Ok(retried(attempt).await?.base_offset.get())
}

pub(super) async fn put(broker: &Broker, key: &str, headers: &[(&str, &str)]) -> u64 {
    publish_batch(broker, values([(key, headers)])).await.unwrap()
}

async fn get(broker: &Broker, keys: &[&'static str], versions_only: bool) -> Vec<Option<u64>> {
    let keys = keys.iter().map(|key| Bytes::from(*key)).collect();
    let request = GetKeys { topic: TOPIC, partition: PARTITION, keys, versions_only };
    let found = retried(async || broker.key_reads.get(&CONTEXT, &request, &mut Unlimited).await).await.unwrap();
    found.records.iter().map(|record| Some(record.as_ref()?.offset.get())).collect()
}

/// Puts `key` if its last record is at this offset.
async fn put_if(broker: &Broker, key: &'static str, offset: Option<u64>) -> WriteOutcome {
    let incarnation = broker.catalog().read(|catalog| catalog.incarnation_of(TOPIC));
    let write = ConditionalWrite {
        batch: values([(key, &[][..])]),
        digest: Bytes::new(),
        keys: Bytes::new(),
        unsplit_records: 0,
        conditions: vec![Condition { key: key.into(), version: offset.map(|at| Version::new(at, incarnation)) }],
        once: None,
        doubt_ms: 0,
    };
    let attempt = async || {
        let (_, mut outcomes) =
            broker.publish.publish_if(&CONTEXT, TOPIC, PARTITION, vec![write.clone()], None).await?;
        match outcomes.remove(0) {
            WriteOutcome::Refused(refusal) => Err(refusal),
            outcome => Ok(outcome),
        }
    };
    retried(attempt).await.unwrap()
}

/// The offsets of the values that the tombstones in this node's log name as expired, ascending.
async fn expired(broker: &Broker) -> Vec<u64> {
    let Some(replica) = broker.partitions().pop() else { return Vec::new() };
    let mut reader = replica.reader(Offset::ZERO).unwrap();
    let mut versions: Vec<u64> = Vec::new();
    while reader.next_offset() < replica.bounds().1 {
        reader.readable().await.unwrap();
        for (_, batch) in
            reader.next(1 << 20).await.unwrap().into_iter().flat_map(|it| batch::split(it.batches)).flatten()
        {
            for record in batch::records(batch).unwrap().map(Result::unwrap).filter(|record| record.value.is_none()) {
                let version = record.header("busbar-key-expired").expect("only the leader deletes");
                versions.push(str::from_utf8(version).unwrap().parse().unwrap());
            }
        }
    }
    versions.sort_unstable();
    versions
}

async fn wait_for_expiries(broker: &Broker, count: usize) -> Vec<u64> {
    eventually("the keys expire", async || Some(expired(broker).await).filter(|found| found.len() >= count)).await
}

#[tokio::test]
async fn each_call_that_meets_an_expired_key_has_its_tombstone_stored_first() {
    let node = start_with_topic(&new_disk(), indexed(Cleanup::Compact)).await;
    let broker: &Broker = node.broker();
    let waiting = put(broker, "waiting", &FUTURE).await;
    let mut ended = Vec::new();

    for versions_only in [false, true] {
        ended.push(put(broker, "a", &PAST).await);
        assert_eq!(get(broker, &["a", "waiting", "a"], versions_only).await, [None, Some(waiting), None]);
        assert_eq!(expired(broker).await, ended);
    }

    ended.push(put(broker, "a", &PAST).await);
    let offsets = Offset::ZERO..Offset::new(u64::MAX);
    let request = KeyHistory {
        topic: TOPIC,
        partition: PARTITION,
        key: "a".into(),
        offsets,
        max_records: 0,
        newest_first: false,
    };
    let page = retried(async || broker.key_reads.history(&CONTEXT, &request, &mut Unlimited).await).await.unwrap();
    assert_eq!((page.current, page.batches.len()), (None, 0));
    assert_eq!(expired(broker).await, ended);

    let version = put(broker, "a", &PAST).await;
    ended.push(version);
    assert_eq!(put_if(broker, "a", Some(version)).await, WriteOutcome::Mismatch { condition: 0, current: None });
    ended.push(put(broker, "a", &PAST).await);
    assert!(matches!(put_if(broker, "a", None).await, WriteOutcome::Stored(_)));
    assert_eq!(expired(broker).await, ended);

    let metrics = broker.monitoring.scrape().into_text().unwrap();
    assert!(metrics.contains(&format!("busbar_key_expiries_total{{topic=\"{TOPIC}\"}} 5\n")), "{metrics}");
    node.shutdown().await;
}

#[tokio::test]
async fn without_any_call_the_leader_deletes_the_expired_keys_and_no_renewed_one() {
    const KEYS: usize = 6_000;
    let node = start_with_topic(&new_disk(), indexed(Cleanup::Compact)).await;
    let broker: &Broker = node.broker();
    let keys: Vec<String> = (0..KEYS).map(|number| number.to_string()).collect();
    let expiring = keys.iter().map(|key| (key.as_str(), &PAST[..]));
    let renewals = [("0", &[][..]), ("1", &FUTURE[..])];
    publish_batch(broker, values(expiring.chain(renewals))).await.unwrap();

    assert_eq!(wait_for_expiries(broker, KEYS - 2).await, Vec::from_iter(2..KEYS as u64));
    assert_eq!(get(broker, &["0", "1", "2"], true).await, [Some(KEYS as u64), Some(KEYS as u64 + 1), None]);
    node.shutdown().await;
}

#[tokio::test]
async fn only_a_copy_may_have_an_expiry_that_does_not_act_and_it_acts_once_the_topic_is_compacted() {
    let node = start_with_topic(&new_disk(), indexed(Cleanup::Delete)).await;
    let broker: &Broker = node.broker();
    let long_key = "k".repeat(65 << 10);
    for (key, time, cause) in [
        ("a", FUTURE[0].1, "a key index and compaction"),
        ("a", "1900000000", "Unix milliseconds"),
        ("a", "soon", "Unix milliseconds"),
        (long_key.as_str(), FUTURE[0].1, "up to 65536 bytes"),
    ] {
        let refusal = publish_batch(broker, values([(key, &[(EXPIRES_AT, time)][..])])).await.unwrap_err();
        assert_eq!(refusal.error_code(), Some(ErrorCode::InvalidRecord));
        assert!(refusal.message.contains(cause), "{refusal}");
    }

    let copy = put(broker, "copy", &PAST_COPY).await;
    let letter = put(broker, "letter", &[PAST[0], ("busbar-dlq-topic", "source")]).await;
    assert_eq!(get(broker, &["copy"], true).await, [Some(copy)]);

    let compact =
        |topic: &Topic| Ok((TopicConfig { cleanup: Cleanup::Compact, ..topic.config }, topic.properties.clone()));
    let is_dry_run = false;
    broker.topics.reconfigure(&CONTEXT, &TOPIC.to_string(), is_dry_run, Consent::Given, compact).await.unwrap();
    assert_eq!(wait_for_expiries(broker, 1).await, [copy]);
    assert_eq!(get(broker, &["copy", "letter"], true).await, [None, Some(letter)]);
    node.shutdown().await;
}

#[tokio::test]
async fn keys_expire_only_from_level_15_and_then_also_those_that_were_stored_before() {
    let disk = new_disk();
    let held = TestDisk { configure: |config| config.cluster.feature_level_max = Some(14), ..disk.clone() };
    let ports = ReservedPorts::new();
    let node = start(&held, ports.get(), None).await;
    create_with(node.broker(), TOPIC, indexed(Cleanup::Compact)).await;

    let refusal = publish_batch(node.broker(), values([("a", &FUTURE[..])])).await.unwrap_err();
    assert!(refusal.message.contains("feature level 15"), "{refusal}");
    let copy = put(node.broker(), "a", &PAST_COPY).await;
    assert_eq!(get(node.broker(), &["a"], true).await, [Some(copy)]);
    node.shutdown().await;

    let node = start(&disk, ports.get(), None).await;
    assert_eq!(wait_for_expiries(node.broker(), 1).await, [copy]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_full_quota_and_a_nearly_full_disk_do_not_stop_a_read_of_an_expired_key() {
    let disk = new_disk();
    let node = start_with_topic(&disk, indexed(Cleanup::Compact)).await;
    let broker: &Broker = node.broker();
    publish_keyed(&[broker], TOPIC, Some(b"large"), Some(&[1; 30_000])).await;
    let expires_ms = broker.clock().unix_ms() + 1_500;
    let version = put(broker, "a", &[(EXPIRES_AT, &expires_ms.to_string())]).await;

    let policy = b"name: team\nstorage_quota: {bytes: 1000}";
    broker.policies.apply(&CONTEXT, policy, Default::default()).await.unwrap();
    let refusal = async || try_publish(broker, TOPIC, Some(b"other"), Some(b"x")).await.err();
    let is_throttled = |it: &Refusal| it.error_code() == Some(ErrorCode::Throttled);
    eventually("the quota is full", async || refusal().await.filter(is_throttled)).await;
    disk.files.set_capacity(Some(128 << 20));
    eventually("the disk is low", async || refusal().await.filter(|it| it.reason == Reason::DiskFull)).await;

    until("the key has expired", || broker.clock().unix_ms() > expires_ms).await;
    assert_eq!(get(broker, &["a"], false).await, [None]);
    assert_eq!(expired(broker).await, [version]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_key_that_expires_in_the_trash_is_deleted_after_the_undelete() {
    let node = start_with_topic(&new_disk(), indexed(Cleanup::Compact)).await;
    let broker: &Broker = node.broker();
    let expires_ms = broker.clock().unix_ms() + 500;
    let version = put(broker, "a", &[(EXPIRES_AT, &expires_ms.to_string())]).await;
    broker.topics.delete(&CONTEXT, TOPIC.to_string()).await.unwrap();
    until("the key has expired", || broker.clock().unix_ms() > expires_ms).await;

    let mut request = ops::RestoreRequest::default();
    request.deleted = true;
    request.topics = vec![TOPIC.to_string()];
    broker.restores.start(&CONTEXT, request).await.unwrap();
    assert_eq!(wait_for_expiries(broker, 1).await, [version]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_deletes_a_key_that_expires_after_a_failover() {
    let mut cluster = TestCluster::start_with(indexed(Cleanup::Compact), |_| {}).await;
    let leader = cluster.preferred();
    wait_for_level(cluster.broker(leader)).await;
    let expires_ms = cluster.broker(leader).clock().unix_ms() + 1_500;
    let version = put(cluster.broker(leader), "a", &[(EXPIRES_AT, &expires_ms.to_string())]).await;

    cluster.stop(leader).await;
    assert_eq!(wait_for_expiries(cluster.broker((leader + 1) % 3), 1).await, [version]);
    cluster.shutdown().await;
}
