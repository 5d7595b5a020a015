//! Fetch, ListOffsets and DeleteRecords.

use busbar_client::{Cleanup, Permission, Record};
use busbar_kafka::messages::{delete_records::*, list_offsets::*};
use busbar_proto::batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState};
use busbar_tests::{process::KAFKA, wire};

use super::*;

fn with_limit(mut request: FetchRequest, partition_max_bytes: i32) -> FetchRequest {
    request.topics[0].partitions.iter_mut().for_each(|wanted| wanted.partition_max_bytes = partition_max_bytes);
    request
}

/// The partitions of a response, with their values.
fn contents(response: FetchResponse) -> anyhow::Result<Vec<(i32, String)>> {
    ensure!(response.error_code.is_ok(), "{response:?}");
    parts(response).iter().map(|part| Ok((part.partition_index, values(part)?.concat()))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_hold_whole_batches_within_the_limits() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(2)).await?;
    let size = i32::try_from(wire::batch(&["a", "b"]).len())?;
    // Pipelined, so that batches are likely to share a log entry.
    for (partition, values) in [(0, ["a", "b"]), (0, ["c", "d"]), (0, ["e", "f"]), (1, ["x", "y"])] {
        kafka.send(PRODUCE, produce_request(partition, wire::batch(&values))).await?;
    }
    for _ in 0..4 {
        assert_eq!(outcome(&kafka.receive().await?).0, ErrorCode::NONE);
    }
    let both = |offset| fetch_request([(0, offset), (1, 0)]);
    // A response that is full must not wait for its minimum.
    let patient = |request| FetchRequest { min_bytes: i32::MAX, max_wait_ms: FOREVER_MS, ..request };
    for (what, request, first, second) in [
        ("no limit", both(0), "abcdef", "xy"),
        ("within a batch", both(3), "cdef", "xy"),
        ("a partition's limit", with_limit(both(0), 2 * size - 1), "ab", "xy"),
        ("a backlog in one partition", patient(with_limit(both(0), 2 * size - 1)), "ab", "xy"),
        ("only the first batch exceeds it", patient(with_limit(both(2), 1)), "cd", ""),
        ("the response's limit", patient(FetchRequest { max_bytes: size + 1, ..both(0) }), "ab", ""),
        ("only the first batch exceeds that", FetchRequest { max_bytes: 1, ..both(6) }, "", "xy"),
    ] {
        // A connection remembers the partitions that an earlier fetch has passed over.
        let response = connect(&cluster).await?.call(FETCH, request).await?;
        assert_eq!(contents(response)?, [(0, first.into()), (1, second.into())], "{what}");
    }
    for (partition, offset, code) in [
        (0, 7, ErrorCode::OFFSET_OUT_OF_RANGE),
        (0, -1, ErrorCode::OFFSET_OUT_OF_RANGE),
        (2, 0, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
    ] {
        let part = fetch(&mut kafka, patient(fetch_request([(partition, offset)]))).await?;
        assert_eq!((part.error_code, values(&part)?.len()), (code, 0));
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_was_passed_over_is_read_first() -> anyhow::Result<()> {
    let (cluster, mut producer) = single_node(&[], partitions(4)).await?;
    let large = "x".repeat(2000);
    for (partition, value) in [(0, "a"), (1, large.as_str()), (2, large.as_str()), (3, "b")] {
        produce(&mut producer, partition, wire::batch(&[value])).await?;
    }
    // The offsets never advance, so each partition has records for each fetch.
    let request = with_limit(fetch_request([(0, 0), (1, 0), (2, 0), (3, 0)]), 1000);

    // With a session, and without.
    for epochs in [[0, 1, 2, 3], [-1; 4]] {
        let mut kafka = connect(&cluster).await?;
        let mut session_id = 0;
        let mut served = Vec::new();
        for session_epoch in epochs {
            let response = kafka.call(FETCH, FetchRequest { session_id, session_epoch, ..request.clone() }).await?;
            session_id = response.session_id;
            let filled = contents(response)?.into_iter().filter(|(_, text)| !text.is_empty());
            served.push(filled.map(|(partition, _)| partition).collect::<Vec<_>>());
        }
        assert_eq!(served, [vec![0, 3], vec![0, 1, 3], vec![0, 2, 3], vec![0, 1, 3]], "epochs {epochs:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_poll_ends_with_enough_records_or_with_its_topic() -> anyhow::Result<()> {
    let (cluster, mut consumer) = single_node(&[], partitions(2)).await?;
    let mut producer = connect(&cluster).await?;
    let poll = |offset, min_bytes| FetchRequest {
        min_bytes,
        max_wait_ms: FOREVER_MS,
        ..fetch_request([(0, offset), (1, offset)])
    };
    let timed_out = consumer.call(FETCH, FetchRequest { max_wait_ms: 50, ..poll(0, 1) }).await?;
    assert_eq!(contents(timed_out)?, [(0, String::new()), (1, String::new())]);

    consumer.send(FETCH, poll(0, i32::try_from(wire::batch(&["a"]).len())? + 1)).await?;
    produce(&mut producer, 1, wire::batch(&["a"])).await?;
    produce(&mut producer, 0, wire::batch(&["b"])).await?;
    assert_eq!(contents(consumer.receive().await?)?, [(0, "b".into()), (1, "a".into())]);

    consumer.send(FETCH, poll(1, 1)).await?;
    cluster.client().await?.admin().delete_topic(TOPIC).await?;
    assert!(parts(consumer.receive().await?).iter().any(|part| !part.error_code.is_ok()));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_poll_over_tls_ends_when_its_right_is_revoked() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, KAFKA).await?;
    let admin = cluster.client().await?.admin();
    let address = cluster.node(1)?.kafka_address()?;
    let app = cluster.certificates()?.client("app").await?;
    let right = || [Permission::Subscribe(TOPIC.into())];
    admin.create_topic(TOPIC, partitions(1)).await?;
    let mut kafka = eventually(LIMIT, "the application may read", || async {
        admin.acls().allow("app", right()).await?;
        let mut kafka = KafkaClient::connect_with(address, &app).await?;
        ensure!(fetch(&mut kafka, fetch_request([(0, 0)])).await?.error_code.is_ok(), "refused");
        Ok(kafka)
    })
    .await?;
    kafka.send(FETCH, FetchRequest { max_wait_ms: FOREVER_MS, ..fetch_request([(0, 0)]) }).await?;
    admin.acls().remove("app", right(), None).await?;
    assert_eq!(parts(kafka.receive().await?)[0].error_code, ErrorCode::TOPIC_AUTHORIZATION_FAILED);

    let mut plaintext = KafkaClient::connect(address).await?;
    assert!(describe(&mut plaintext).await.is_err());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_a_certificate_may_begin_with_a_large_request() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, KAFKA).await?;
    let address = cluster.node(1)?.kafka_address()?;
    let certificates = cluster.certificates()?;
    let large = || produce_request(0, vec![0; 200_000].into());

    let mut certified = KafkaClient::connect_with(address, &certificates.client("app").await?).await?;
    let (code, _) = outcome(&certified.call(PRODUCE, large()).await?);
    assert_eq!(code, ErrorCode::TOPIC_AUTHORIZATION_FAILED);

    let mut anonymous = KafkaClient::connect_with(address, &certificates.anonymous()).await?;
    assert!(anonymous.call(PRODUCE, large()).await.is_err());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_sends_only_changes_and_starves_no_partition() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(3)).await?;
    let topic_id = describe(&mut kafka).await?.topic_id;
    let request = |session_id, session_epoch, positions: &[(i32, i64)]| {
        let mut request = FetchRequest { session_id, session_epoch, ..fetch_request(positions.iter().copied()) };
        request.topics[0].topic_id = topic_id;
        request
    };
    let opened = kafka.call(17, request(0, 0, &[(0, 0), (1, 0), (2, 0)])).await?;
    let id = opened.session_id;
    assert_ne!(id, 0);
    assert_eq!(parts(opened).len(), 3);
    assert_eq!(contents(kafka.call(17, request(id, 1, &[])).await?)?, []);

    for (partition, value) in [(0, "a"), (0, "b"), (2, "x")] {
        produce(&mut kafka, partition, wire::batch(&[value])).await?;
    }
    let one_batch = |request| FetchRequest { max_bytes: 1, ..request };
    assert_eq!(contents(kafka.call(17, one_batch(request(id, 2, &[]))).await?)?, [(0, "a".into()), (2, "".into())]);
    assert_eq!(contents(kafka.call(17, one_batch(request(id, 3, &[(0, 1)]))).await?)?, [(2, "x".into())]);
    let forgotten_topics_data = vec![ForgottenTopic { topic_id, partitions: vec![0], ..Default::default() }];
    let forgetting = FetchRequest { forgotten_topics_data, ..request(id, 4, &[(2, 1)]) };
    assert_eq!(contents(kafka.call(17, forgetting).await?)?, []);

    assert_eq!(kafka.call(17, request(id, 4, &[])).await?.error_code, ErrorCode::INVALID_FETCH_SESSION_EPOCH);
    assert_eq!(kafka.call(FETCH, request(id, 5, &[])).await?.error_code, ErrorCode::FETCH_SESSION_TOPIC_ID_ERROR);
    let elsewhere = connect(&cluster).await?.call(17, request(id, 5, &[])).await?;
    assert_eq!(elsewhere.error_code, ErrorCode::FETCH_SESSION_ID_NOT_FOUND);
    assert_eq!(kafka.call(17, request(id, -1, &[(2, 1)])).await?.session_id, 0);
    assert_eq!(kafka.call(17, request(id, 5, &[])).await?.error_code, ErrorCode::FETCH_SESSION_ID_NOT_FOUND);

    // A long poll does not keep the node from stopping.
    kafka.send(17, FetchRequest { max_wait_ms: FOREVER_MS, ..request(0, 0, &[(2, 1)]) }).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_advances_over_batches_that_compaction_has_removed() -> anyhow::Result<()> {
    let settings = [("compaction.check_interval_ms", "200"), ("retention.erase_within_ms", "400")];
    let (cluster, mut kafka) =
        single_node(&settings, TopicOptions { cleanup: Cleanup::Compact, ..partitions(1) }).await?;
    let producer = cluster.client().await?.producer(TOPIC).build().await?;
    for number in 0..20 {
        producer.send(Record::new(number.to_string()).key("same")).await?.await?;
    }
    // The first read takes one entry. An empty batch instead of the next record would stop some clients.
    let from = |offset| with_limit(fetch_request([(0, offset)]), 1);
    eventually(LIMIT, "the first batches are removed", || async {
        let part = fetch(&mut connect(&cluster).await?, from(0)).await?;
        ensure!(batches(&part)?.first().is_some_and(|(header, _)| header.base_offset.get() == 19), "{part:?}");
        Ok(())
    })
    .await?;
    let mut offset = 0;
    let mut last = None;
    while offset < 20 {
        let part = fetch(&mut kafka, FetchRequest { max_wait_ms: FOREVER_MS, ..from(offset) }).await?;
        let next = batches(&part)?.last().context("no batch")?.0.next_offset().get().cast_signed();
        assert!(next > offset);
        offset = next;
        last = values(&part)?.pop();
    }
    assert_eq!(last.as_deref(), Some("19"));
    cluster.finish().await
}

async fn list_offset(kafka: &mut KafkaClient, timestamp: i64) -> anyhow::Result<ListOffsetsPartitionResponse> {
    let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: TOPIC.to_owned(), partitions }];
    let found = &kafka.call(8, ListOffsetsRequest { topics, ..Default::default() }).await?.topics[0].partitions[0];
    ensure!(found.error_code.is_ok(), "{found:?}");
    Ok(found.clone())
}

/// The offset and the timestamp for a time.
pub(super) async fn offset_at(kafka: &mut KafkaClient, timestamp: i64) -> anyhow::Result<(i64, i64)> {
    let found = list_offset(kafka, timestamp).await?;
    Ok((found.offset, found.timestamp))
}

async fn delete_below(kafka: &mut KafkaClient, offset: i64) -> anyhow::Result<(ErrorCode, i64)> {
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset }];
    let topics = vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions }];
    let result = &kafka.call(2, DeleteRecordsRequest { topics, timeout_ms: FOREVER_MS }).await?.topics[0].partitions[0];
    Ok((result.error_code, result.low_watermark))
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_are_exact_and_follow_deletions() -> anyhow::Result<()> {
    let (mut cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    for times in [[10, 20, 30], [40, 90, 50]] {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        times.into_iter().for_each(|time| assert!(builder.push(time, None, None, NO_HEADERS).is_ok()));
        produce(&mut kafka, 0, builder.build(ProducerState::NONE)).await?;
    }
    for (time, expected) in [(-2, (0, -1)), (-1, (6, -1)), (-3, (4, 90)), (15, (1, 20)), (45, (4, 90)), (91, (-1, -1))]
    {
        assert_eq!(offset_at(&mut kafka, time).await?, expected, "time {time}");
    }
    let refused = (ErrorCode::OFFSET_OUT_OF_RANGE, -1);
    for (offset, expected) in [(7, refused), (-5, refused), (4, (ErrorCode::NONE, 4)), (1, (ErrorCode::NONE, 4))] {
        assert_eq!(delete_below(&mut kafka, offset).await?, expected, "offset {offset}");
    }
    assert_eq!(fetch(&mut kafka, fetch_request([(0, 3)])).await?.error_code, ErrorCode::OFFSET_OUT_OF_RANGE);
    let kept = fetch(&mut kafka, fetch_request([(0, 4)])).await?;
    assert_eq!((kept.log_start_offset, batches(&kept)?.len()), (4, 1));

    cluster.kill(1).await?;
    cluster.restart(1).await?;
    let earliest = eventually(LIMIT, "the node leads", || async { offset_at(&mut connect(&cluster).await?, -2).await });
    assert_eq!(earliest.await?, (4, -1));
    assert_eq!(delete_below(&mut connect(&cluster).await?, -1).await?, (ErrorCode::NONE, 6));
    cluster.finish().await
}

/// librdkafka can repeat its lookup after a change of leader, and goes back to the log start if the result differs.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_lists_the_same_earliest_offset_and_epoch() -> anyhow::Result<()> {
    let (mut cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    produce(&mut kafka, 0, wire::batch(&["a", "b"])).await?;
    let latest_before = list_offset(&mut kafka, -1).await?;
    let earliest = list_offset(&mut kafka, -2).await?;
    let earliest_local = list_offset(&mut kafka, -4).await?;

    cluster.kill(1).await?;
    cluster.restart(1).await?;
    let latest = eventually(LIMIT, "the node leads", || async { list_offset(&mut connect(&cluster).await?, -1).await });
    assert!(latest.await?.leader_epoch > latest_before.leader_epoch);

    let mut kafka = connect(&cluster).await?;
    assert_eq!(list_offset(&mut kafka, -2).await?, earliest);
    assert_eq!(list_offset(&mut kafka, -4).await?, earliest_local);
    cluster.finish().await
}
