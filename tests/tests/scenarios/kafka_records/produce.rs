//! Produce, InitProducerId and Metadata.

use busbar_client::{Cleanup, Record};
use busbar_kafka::messages::InitProducerIdRequest;
use busbar_proto::{
    ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, BatchOptions, Compression, HEADER_BYTES, NO_HEADERS, ProducerState},
};
use busbar_tests::{wait::within, wire};

use super::*;

fn compressed(compression: Compression, value: &[u8]) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions { compression, max_bytes: 8 << 20 });
    assert!(builder.push(1_000, None, Some(value), NO_HEADERS).is_ok());
    builder.build(ProducerState::NONE)
}

/// A batch with one byte replaced, under a valid checksum.
fn patched(batch: &Bytes, at: usize, byte: u8) -> Bytes {
    let mut bytes = batch.to_vec();
    bytes[at] = byte;
    let checksum = crc32c::crc32c(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    bytes.into()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_protocol_reads_the_records_of_the_other() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let client = cluster.client().await?;
    let large = "z".repeat(6 << 20);
    client.producer(TOPIC).build().await?.send(Record::new("native")).await?.await?;
    assert_eq!(produce(&mut kafka, 0, wire::batch(&["a", "b"])).await?, (ErrorCode::NONE, 1));
    // It decompresses to more than the first two limits of the leader's check.
    assert_eq!(produce(&mut kafka, 0, compressed(Compression::Zstd, large.as_bytes())).await?, (ErrorCode::NONE, 3));
    let mut by_id = produce_request(0, wire::batch(&["by id"]));
    by_id.topic_data[0].topic_id = describe(&mut kafka).await?.topic_id;
    by_id.acks = 1;
    assert_eq!(outcome(&kafka.call(13, by_id).await?), (ErrorCode::NONE, 4));
    kafka.send_unanswered(3, ProduceRequest { acks: 0, ..produce_request(0, wire::batch(&["unanswered"])) }).await?;

    let expected = ["native", "a", "b", &large, "by id", "unanswered"];
    assert!(values(&fetch(&mut kafka, fetch_request([(0, 0)])).await?)? == expected);
    let mut consumer = client.consumer(TOPIC).build().await?;
    for value in expected {
        let record = within(LIMIT, "a record", async { consumer.next().await?.context("the consumer ended") }).await?;
        assert!(record.value() == value.as_bytes(), "offset {}", record.offset());
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_requests_are_stored_and_answered_in_order() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(2)).await?;
    for number in 0..200 {
        // Every tenth is refused at once, and its response must still wait for its turn.
        let partition = if number % 10 == 9 { 7 } else { number % 2 };
        kafka.send(PRODUCE, produce_request(partition, wire::batch(&[&number.to_string()]))).await?;
    }
    kafka.send(FETCH, fetch_request([(0, 0)])).await?;
    let mut next_offsets = [0, 0];
    for number in 0..200 {
        let found = outcome(&kafka.receive().await?);
        if number % 10 == 9 {
            assert_eq!(found, (ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, -1));
        } else {
            assert_eq!(found, (ErrorCode::NONE, next_offsets[number % 2]));
            next_offsets[number % 2] += 1;
        }
    }
    let even: Vec<String> = (0..200).step_by(2).map(|number| number.to_string()).collect();
    assert_eq!(values(&parts(kafka.receive().await?)[0])?, even);
    cluster.finish().await
}

/// A node whose catalog is late refuses a batch in the same way, and knows the partition when the next one arrives.
#[tokio::test(flavor = "multi_thread")]
async fn no_batch_overtakes_one_whose_partition_was_unknown() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let unknown = (ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, -1);
    let retry = (ErrorCode::NOT_ENOUGH_REPLICAS, -1);
    assert_eq!(produce(&mut kafka, 1, wire::batch_from(7, 0, &["first"])).await?, unknown);
    assert_eq!(produce(&mut kafka, 2, wire::batch(&["first"])).await?, unknown);
    cluster.client().await?.admin().grow_topic(TOPIC, 3).await?;
    until_served(&cluster, 3).await?;

    assert_eq!(produce(&mut kafka, 1, wire::batch_from(7, 1, &["behind"])).await?, retry);
    assert_eq!(produce(&mut kafka, 2, wire::batch(&["behind"])).await?, retry);
    assert_eq!(kafka.receive_frame().await?, None);

    // A connection remembers a limited number of such refusals.
    let mut kafka = connect(&cluster).await?;
    for partition in 3..3 + 1024 {
        assert_eq!(produce(&mut kafka, partition, wire::batch(&["nowhere"])).await?, unknown);
    }
    assert_eq!(kafka.receive_frame().await?, None);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_consumers_could_not_read_is_refused() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let valid = wire::batch(&["a", "b"]);
    let zstd = compressed(Compression::Zstd, &[0; 1000]);
    let damaged = [&valid[..valid.len() - 1], b"?"].concat();
    for (what, batch, code) in [
        ("a wrong checksum", damaged.into(), ErrorCode::CORRUPT_MESSAGE),
        ("a wrong record length", patched(&valid, HEADER_BYTES, 2), ErrorCode::INVALID_RECORD),
        ("a repeated offset", patched(&valid, HEADER_BYTES + 3, 2), ErrorCode::INVALID_RECORD),
        ("more offsets than records", patched(&valid, 26, 5), ErrorCode::INVALID_RECORD),
        ("no gzip stream", patched(&valid, 22, 1), ErrorCode::INVALID_RECORD),
        ("no zstd frame", patched(&zstd, HEADER_BYTES, 0), ErrorCode::INVALID_RECORD),
        ("a transaction without an id", patched(&valid, 22, 0x10), ErrorCode::INVALID_RECORD),
        ("two batches", [&valid[..], &valid[..]].concat().into(), ErrorCode::INVALID_RECORD),
        ("no batch", Bytes::new(), ErrorCode::INVALID_RECORD),
        ("too many bytes", compressed(Compression::None, &vec![0; 2 << 20]), ErrorCode::MESSAGE_TOO_LARGE),
    ] {
        assert_eq!(produce(&mut kafka, 0, batch).await?, (code, -1), "{what}");
    }
    let old_version = kafka.call(6, produce_request(0, zstd)).await?;
    assert_eq!(outcome(&old_version).0, ErrorCode::UNSUPPORTED_COMPRESSION_TYPE);
    let acks_2 = kafka.call(PRODUCE, ProduceRequest { acks: 2, ..produce_request(0, valid.clone()) }).await?;
    assert_eq!(outcome(&acks_2).0, ErrorCode::INVALID_REQUIRED_ACKS);
    assert_eq!(outcome(&kafka.call(13, produce_request(0, valid.clone())).await?).0, ErrorCode::UNKNOWN_TOPIC_ID);
    assert_eq!(produce(&mut kafka, 0, valid.clone()).await?, (ErrorCode::NONE, 0), "nothing was stored before");

    kafka.send_unanswered(PRODUCE, ProduceRequest { acks: 0, ..produce_request(7, valid) }).await?;
    assert_eq!(kafka.receive_frame().await?, None, "a producer without acknowledgements learns of an error this way");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_topic_names_the_records_without_a_key() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], TopicOptions { cleanup: Cleanup::Compact, ..partitions(1) }).await?;
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for key in [Some(&b"a"[..]), None, Some(b"b"), None] {
        assert!(builder.push(1_000, key, None, NO_HEADERS).is_ok());
    }
    let response = kafka.call(PRODUCE, produce_request(0, builder.build(ProducerState::NONE))).await?;
    assert_eq!(outcome(&response), (ErrorCode::INVALID_RECORD, -1));
    let errors = &response.responses[0].partition_responses[0].record_errors;
    assert_eq!(errors.iter().map(|error| error.batch_index).collect::<Vec<_>>(), [1, 3]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_stored_batch_is_called_a_duplicate() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let init = || InitProducerIdRequest { transactional_id: None, ..Default::default() };
    let id = kafka.call(4, init()).await?.producer_id;
    assert!(id >= 0);
    assert_ne!(kafka.call(4, init()).await?.producer_id, id);
    let batch = |epoch, sequence, records| {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        (0..records).for_each(|_| assert!(builder.push(1_000, None, None, NO_HEADERS).is_ok()));
        let id = ProducerId::new(id);
        let epoch = ProducerEpoch::new(epoch);
        builder.build(ProducerState { id, epoch, sequence: Sequence::new(sequence) })
    };
    let retry = (ErrorCode::NOT_ENOUGH_REPLICAS, -1);
    for sequence in (0..14).step_by(2) {
        assert_eq!(produce(&mut kafka, 0, batch(0, sequence, 2)).await?, (ErrorCode::NONE, sequence.into()));
    }
    let out_of_order = (ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER, -1);
    for (what, batch, expected) in [
        ("a recent batch", batch(0, 10, 2), (ErrorCode::NONE, 10)),
        ("an old batch", batch(0, 0, 2), (ErrorCode::DUPLICATE_SEQUENCE_NUMBER, -1)),
        ("stored and new records", batch(0, 12, 3), out_of_order),
        ("old and new records", batch(0, 0, 15), out_of_order),
        ("a gap", batch(0, 15, 1), out_of_order),
        ("a new epoch that does not start at 0", batch(1, 14, 1), retry),
        ("its retry", batch(1, 14, 1), out_of_order),
        ("a new epoch", batch(1, 0, 1), (ErrorCode::NONE, 14)),
        ("the old epoch", batch(0, 14, 1), (ErrorCode::INVALID_PRODUCER_EPOCH, -1)),
    ] {
        assert_eq!(produce(&mut kafka, 0, batch).await?, expected, "{what}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_is_created_on_first_use_only_if_both_sides_want_it() -> anyhow::Result<()> {
    let settings = [("kafka.auto_create_topics", "true"), ("kafka.default_partitions", "3")];
    let (on, off) = tokio::try_join!(ProcessCluster::start_kafka(1, &settings), ProcessCluster::start_kafka(1, &[]))?;
    for (cluster, name, is_allowed, code) in [
        (&off, TOPIC, true, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (&on, TOPIC, false, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (&on, "__consumer_offsets", true, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (&on, "no spaces", true, ErrorCode::INVALID_TOPIC_EXCEPTION),
    ] {
        let mut kafka = connect(cluster).await?;
        assert_eq!(kafka.call(12, metadata_request(name, is_allowed)).await?.topics[0].error_code, code, "{name}");
        assert!(kafka.call(12, MetadataRequest { topics: None, ..Default::default() }).await?.topics.is_empty());
    }
    eventually(LIMIT, "the topic has its leaders", || async {
        let response = connect(&on).await?.call(12, metadata_request(TOPIC, true)).await?;
        let leaders: Vec<i32> = response.topics[0].partitions.iter().map(|partition| partition.leader_id).collect();
        ensure!(leaders == [1, 1, 1], "{response:?}");
        let MetadataResponseBroker { host, port, .. } = &response.brokers[0];
        assert_eq!(format!("{host}:{port}"), on.kafka_servers());
        Ok(())
    })
    .await?;
    tokio::try_join!(on.finish(), off.finish()).map(drop)
}
