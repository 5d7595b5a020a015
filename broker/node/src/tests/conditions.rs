//! Tests of conditional publishes, from the handler to the key index.

use std::{sync::Arc, time::Duration};

use busbar_broker::{
    partition::Stored,
    service::{
        Broker,
        keys::{Condition, ConditionalWrite, WriteOutcome},
    },
};
use busbar_env::state::MemoryState;
use busbar_machine::catalog::{Command, Entity, EntityChange, TopicConfig};
use busbar_proto::{
    ErrorCode, Offset, PartitionId, ProducerEpoch, ProducerId, Reason, Sequence, TopicId,
    batch::{BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState},
    keys::Version,
    once::{DERIVED_ID_MIN, Match},
    v1,
};
use bytes::Bytes;
use futures::future::join_all;

use super::{
    ANY_PORTS, CONTEXT, Node, TIMEOUT, TOPIC, TestCluster, TestDisk, create, create_with, eventually, fast_failover,
    publish, publish_keyed, start,
};

const PARTITION: PartitionId = PartitionId::new(0);

fn indexed() -> TopicConfig {
    TopicConfig { key_index: true, ..TopicConfig::default() }
}

/// A node whose topic has one record, of the key `first`.
async fn one_node() -> Node {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    create_with(node.broker(), TOPIC, indexed()).await;
    publish_keyed(&[node.broker()], TOPIC, Some(b"first"), Some(b"plain")).await;
    node
}

fn version(broker: &Broker, offset: u64) -> Version {
    Version::new(offset, broker.catalog().read(|catalog| catalog.incarnation_of(TOPIC)))
}

/// A record of `key`, if that key has the version `expected`.
fn write(key: &'static str, expected: Option<Version>, (producer, sequence): (i64, i32)) -> ConditionalWrite {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(1_000, Some(key.as_bytes()), Some(&b"value"[..]), NO_HEADERS).unwrap();
    let producer = ProducerState {
        id: ProducerId::new(producer),
        epoch: ProducerEpoch::new(0),
        sequence: Sequence::new(sequence),
    };
    ConditionalWrite {
        batch: builder.build(producer),
        digest: Bytes::new(),
        keys: Bytes::new(),
        unsplit_records: 0,
        conditions: vec![Condition { key: key.into(), version: expected }],
        once: None,
        doubt_ms: 0,
    }
}

/// Tries the brokers in turn while the error is retryable, as a client does.
async fn send(brokers: &[&Broker], write: ConditionalWrite) -> WriteOutcome {
    let attempts = async {
        for broker in brokers.iter().cycle() {
            let response = broker.publish.publish_if(&CONTEXT, TOPIC, PARTITION, vec![write.clone()], None).await;
            match response.map_or_else(WriteOutcome::Refused, |(_, mut outcomes)| outcomes.remove(0)) {
                WriteOutcome::Refused(refusal) if refusal.reason.is_retryable() => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                outcome => return outcome,
            }
        }
        unreachable!("there is a broker")
    };
    tokio::time::timeout(TIMEOUT, attempts).await.expect("the partition decides the write")
}

fn stored(offset: u64, duplicate: bool) -> WriteOutcome {
    let base_offset = Offset::new(offset);
    WriteOutcome::Stored(Stored { base_offset, duplicate, found: Match::Equal, append_time_ms: None })
}

fn mismatch(current: Option<Version>) -> WriteOutcome {
    WriteOutcome::Mismatch { condition: 0, current }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_racing_conditional_writes_one_wins_and_the_others_learn_its_version() {
    let node = one_node().await;
    let broker: &Broker = node.broker();
    let brokers = [broker];

    // Each producer is unknown until it wins, and keeps its sequence when it loses.
    let mut sequences = [0; 16];
    let mut expected = None;
    for offset in 1..=10 {
        let writes = (0..).zip(sequences).map(|(id, sequence)| send(&brokers, write("key", expected, (id, sequence))));
        let mut outcomes = join_all(writes).await;
        let winner = outcomes.iter().position(|outcome| *outcome == stored(offset, false));
        let winner = winner.unwrap_or_else(|| panic!("{outcomes:?}"));
        outcomes.remove(winner);
        sequences[winner] += 1;
        expected = Some(version(broker, offset));
        assert_eq!(outcomes, vec![mismatch(expected); 15]);
    }

    // The writes of one request race like any others.
    let put = ConditionalWrite { conditions: Vec::new(), ..write("put", None, (22, 0)) };
    let writes = vec![write("key", expected, (20, 0)), write("key", expected, (21, 0)), put];
    let (incarnation, outcomes) = broker.publish.publish_if(&CONTEXT, TOPIC, PARTITION, writes, None).await.unwrap();
    assert_eq!(outcomes, [stored(11, false), mismatch(Some(Version::new(11, incarnation))), stored(12, false)]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retry_of_a_conditional_write_gets_the_first_result() {
    let node = one_node().await;
    let broker: &Broker = node.broker();
    let once = v1::Once { ids: vec![5], content: 77, ..v1::Once::default() };
    let by_key = ConditionalWrite { once: Some(once), ..write("b", None, (DERIVED_ID_MIN.get(), 0)) };

    for (offset, first) in [(1, write("a", None, (1, 0))), (2, by_key)] {
        assert_eq!(send(&[broker], first.clone()).await, stored(offset, false));
        assert_eq!(send(&[broker], first.clone()).await, stored(offset, true));

        let mut foreign = first;
        foreign.conditions[0].version = Some(Version::new(offset, !version(broker, 0).incarnation()));
        assert_eq!(send(&[broker], foreign).await, stored(offset, true));
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_follow_plain_publishes_tombstones_trims_and_the_incarnation() {
    let node = one_node().await;
    let broker: &Broker = node.broker();
    let at = |offset| Some(version(broker, offset));

    let foreign = Version::new(0, !version(broker, 0).incarnation());
    assert_eq!(send(&[broker], write("first", Some(foreign), (1, 0))).await, mismatch(at(0)));
    assert_eq!(send(&[broker], write("other", Some(foreign), (1, 0))).await, mismatch(None));

    let mut guarded = write("other", None, (1, 0));
    guarded.conditions.push(Condition { key: "first".into(), version: None });
    assert_eq!(send(&[broker], guarded.clone()).await, WriteOutcome::Mismatch { condition: 1, current: at(0) });
    publish_keyed(&[broker], TOPIC, Some(b"first"), None).await;
    assert_eq!(send(&[broker], write("first", at(1), (1, 0))).await, mismatch(None));
    assert_eq!(send(&[broker], guarded).await, stored(2, false));

    broker.partitions().remove(0).trim(Offset::new(3)).await.unwrap();
    assert_eq!(send(&[broker], write("other", at(2), (1, 1))).await, mismatch(None));
    assert_eq!(send(&[broker], write("other", None, (1, 1))).await, stored(3, false));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_conditional_write_is_refused_by_itself() {
    let node = one_node().await;
    let broker: &Broker = node.broker();
    let good = write("a", None, (1, 0));
    let writes = vec![
        ConditionalWrite { conditions: vec![good.conditions[0].clone(); 17], ..good.clone() },
        ConditionalWrite { batch: good.batch.slice(..good.batch.len() - 1), ..good.clone() },
        write("first", None, (1, 3)),
        good.clone(),
    ];
    let (_, outcomes) = broker.publish.publish_if(&CONTEXT, TOPIC, PARTITION, writes, None).await.unwrap();
    let reason = |outcome: &WriteOutcome| if let WriteOutcome::Refused(it) = outcome { Some(it.reason) } else { None };
    let reasons: Vec<_> = outcomes.iter().map(reason).collect();
    assert_eq!(reasons, [Some(Reason::InvalidArgument), Some(Reason::CorruptBatch), Some(Reason::SequenceGap), None]);
    assert_eq!(outcomes[3], stored(1, false));

    let plain = TopicId::from_bytes([2; 16]);
    create(broker, plain).await;
    publish(&[broker], plain, b"plain").await;
    let refusal = broker.publish.publish_if(&CONTEXT, plain, PARTITION, vec![good], None).await.unwrap_err();
    assert_eq!(refusal.reason, Reason::NoKeyIndex);
    assert!(refusal.message.contains("TO --key-index"), "{refusal}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditional_writes_wait_for_a_rate_limit() {
    let node = one_node().await;
    let broker: &Broker = node.broker();
    let entity = Entity::Clients { user: None, client_id: Some("slow".to_owned()) };
    let values = [("producer_byte_rate".to_owned(), Some(4_000))].into();
    let change = EntityChange { entity, number: 1, texts: [].into(), values };
    let _ = broker.catalog().submit(Command::ConfigureEntity(change)).await.unwrap();
    let mut context = CONTEXT;
    context.client_id = Some("slow".into());

    // The write would take minutes to pay for. Until the limit applies, its condition keeps it from being stored.
    let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::None, ..BatchOptions::default() });
    builder.push(1_000, Some(&b"first"[..]), Some(&vec![0; 900_000][..]), NO_HEADERS).unwrap();
    let large = ConditionalWrite { batch: builder.build(ProducerState::NONE), ..write("first", None, (1, 0)) };
    let is_throttled = |outcome: &WriteOutcome| match outcome {
        WriteOutcome::Refused(refusal) => refusal.error_code() == Some(ErrorCode::Throttled),
        _ => false,
    };
    eventually("the limit applies", async || {
        let deadline = Some(broker.clock().unix_ms() + 300);
        let response = broker.publish.publish_if(&context, TOPIC, PARTITION, vec![large.clone()], deadline).await;
        response.unwrap().1.into_iter().find(is_throttled)
    })
    .await;

    let at = |offset| Some(version(broker, offset));
    let writes = (0..40).map(|offset| write("first", at(offset), (offset.cast_signed(), 0))).collect();
    let (_, outcomes) = broker.publish.publish_if(&context, TOPIC, PARTITION, writes, None).await.unwrap();
    assert_eq!(outcomes, (1..=40).map(|offset| stored(offset, false)).collect::<Vec<_>>());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_leader_reports_no_mismatch_and_its_successor_knows_the_retries() {
    let cluster = TestCluster::start_with(indexed(), fast_failover).await.with_three_voters().await;
    let all = [0, 1, 2].map(|node| cluster.broker(node));
    let created = write("key", None, (1, 0));
    let WriteOutcome::Stored(first) = send(&all, created.clone()).await else { panic!("the key is absent") };
    let offset = first.base_offset.get();
    let expected = Some(version(all[0], offset));

    let leads = |node: &usize| cluster.replica(*node).is_some_and(|replica| replica.require_leading().is_ok());
    let old = eventually("a replica leads", async || (0..3).find(leads)).await;
    let [a, b] = [1, 2].map(|step| (old + step) % 3);
    cluster.network.cut(&[(old, a), (a, old), (old, b), (b, old)]);

    // On the old leader, the winner conflicts with a record that is never stored.
    let loser = write("key", expected, (2, 0));
    let winner = write("key", expected, (3, 0));
    let context = CONTEXT;
    let on_old = all[old].publish.publish_if(&context, TOPIC, PARTITION, vec![loser.clone(), winner.clone()], None);
    let on_new = async {
        let others = [all[a], all[b]];
        assert_eq!(send(&others, created).await, stored(offset, true));
        let WriteOutcome::Stored(won) = send(&others, winner).await else { panic!("the version is unchanged") };
        cluster.network.cut(&[]);
        Some(version(all[a], won.base_offset.get()))
    };
    let (on_old, current) = tokio::join!(biased; on_old, on_new);

    if let Ok((_, outcomes)) = on_old {
        assert!(!matches!(outcomes[0], WriteOutcome::Stored(_)), "{outcomes:?}");
        assert!(!matches!(outcomes[1], WriteOutcome::Mismatch { .. }), "{outcomes:?}");
    }
    assert_eq!(send(&all, loser).await, mismatch(current));
    cluster.shutdown().await;
}
