//! Rate limits, the order of batches when one of them is refused, and the limit on a request's size. A slow machine can
//! only lower a rate, so these check upper bounds.

use std::time::Instant;

use busbar_kafka::{
    Float,
    messages::{
        DescribeClientQuotasRequest,
        alter_client_quotas::{AlterClientQuotasRequest, EntryData, OpData},
        describe_client_quotas::{EntityData, ValueData},
    },
};
use busbar_tests::{
    http::{HTTP_PORT, Scrape},
    wire,
};

use super::*;

/// Applies a limit, and waits until the node has it.
async fn limit(cluster: &ProcessCluster, section: &str) -> anyhow::Result<()> {
    let policy = format!("name: cap\ntopics: [{TOPIC}]\nrate_limit: {{{section}}}");
    cluster.client().await?.admin().policies().apply(policy).await?;
    eventually(LIMIT, "the node has the limit", || async {
        ensure!(Scrape::of(&cluster.http_addresses()).await?.0.contains(r#"policy="cap""#), "not yet");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn rate_limits_delay_requests_and_report_the_delay() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[HTTP_PORT], partitions(1)).await?;
    limit(&cluster, "publish_records_per_second: 1000, consume_records_per_second: 1000").await?;
    // Each batch is more than the limit's burst, so it has to wait however slow the test is.
    let start = Instant::now();
    let mut throttled_ms = 0;
    for _ in 0..2 {
        let response = kafka.call(PRODUCE, produce_request(0, wire::batch(&["x"; 800]))).await?;
        assert_eq!(outcome(&response).0, ErrorCode::NONE);
        throttled_ms += response.throttle_time_ms;
    }
    assert!(throttled_ms > 0, "{throttled_ms} ms");
    assert!(start.elapsed() >= Duration::from_millis(1_100), "{throttled_ms} ms");

    let start = Instant::now();
    let mut offset = 0;
    let mut throttled_ms = 0;
    while offset < 1_600 {
        ensure!(start.elapsed() < LIMIT, "the consumer is stuck at {offset}");
        // Shorter than a payment, which must therefore last from one request to the next.
        let response = kafka.call(FETCH, FetchRequest { max_wait_ms: 100, ..fetch_request([(0, offset)]) }).await?;
        throttled_ms += response.throttle_time_ms;
        offset += i64::try_from(values(&parts(response)[0])?.len())?;
    }
    assert!(throttled_ms > 0, "{throttled_ms} ms");
    assert!(start.elapsed() >= Duration::from_millis(1_100), "{throttled_ms} ms");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn other_topics_pass_a_throttled_one_whose_batches_keep_their_order() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[HTTP_PORT], partitions(1)).await?;
    cluster.client().await?.admin().create_topic("free", partitions(1)).await?;
    let mut write_free = produce_request(0, wire::batch(&["passes"]));
    let mut read_free = fetch_request([(0, 0)]);
    write_free.topic_data[0].name = "free".into();
    read_free.topics[0].topic = "free".into();
    eventually(LIMIT, "the other topic is served", || async {
        ensure!(fetch(&mut connect(&cluster).await?, read_free.clone()).await?.error_code.is_ok());
        Ok(())
    })
    .await?;
    limit(&cluster, "publish_records_per_second: 10").await?;
    // The connection closes while they wait.
    let waiting = [wire::batch(&["x"; 3_000]), wire::batch(&["behind"])].map(|batch| produce_request(0, batch));
    for request in waiting.into_iter().chain([write_free]) {
        kafka.send_unanswered(PRODUCE, ProduceRequest { acks: 0, ..request }).await?;
    }
    kafka = connect(&cluster).await?;
    let patient = |request| FetchRequest { max_wait_ms: FOREVER_MS, ..request };
    assert_eq!(values(&fetch(&mut kafka, patient(read_free)).await?)?, ["passes"]);
    assert_eq!(fetch(&mut kafka, fetch_request([(0, 0)])).await?.high_watermark, 0);
    cluster.client().await?.admin().policies().delete("cap").await?;
    assert_eq!(values(&fetch(&mut kafka, patient(fetch_request([(0, 0)]))).await?)?[0], "x");
    assert_eq!(values(&fetch(&mut kafka, patient(fetch_request([(0, 3_000)]))).await?)?, ["behind"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_quota_limits_only_its_client() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let entity = vec![EntityData { entity_type: "client-id".into(), entity_name: Some("slow".into()) }];
    let cases = [
        ("consumer_byte_rate", 1.0, ErrorCode::NONE),
        ("producer_byte_rate", 1.0, ErrorCode::NONE),
        ("producer_byte_rate", f64::NAN, ErrorCode::INVALID_REQUEST),
        ("request_percentage", 5.0, ErrorCode::INVALID_REQUEST),
    ];
    for (key, value, code) in cases {
        let ops = vec![OpData { key: key.into(), value: Float(value), remove: false }];
        let request =
            AlterClientQuotasRequest { entries: vec![EntryData { entity: entity.clone(), ops }], validate_only: false };
        assert_eq!(kafka.call(1, request).await?.entries[0].error_code, code);
    }
    let listed = kafka.call(1, DescribeClientQuotasRequest::default()).await?.entries.context("no entries")?.remove(0);
    let expected = cases.map(|(key, value, _)| ValueData { key: key.into(), value: Float(value) });
    assert_eq!((listed.entity, &listed.values[..]), (entity, &expected[..2]));

    let batch = wire::batch(&["x"; 100]);
    let mut slow = eventually(LIMIT, "the quota applies", || async {
        let mut slow = connect(&cluster).await?;
        slow.client_id = "slow".into();
        let response =
            slow.call(PRODUCE, ProduceRequest { timeout_ms: 1, ..produce_request(0, batch.clone()) }).await?;
        ensure!(outcome(&response).0 == ErrorCode::NOT_ENOUGH_REPLICAS);
        ensure!(response.throttle_time_ms > 0);
        Ok(slow)
    })
    .await?;
    assert_eq!(produce(&mut kafka, 0, batch).await?.0, ErrorCode::NONE);
    for (client, is_limited) in [(&mut kafka, false), (&mut slow, true)] {
        assert_eq!(values(&fetch(client, fetch_request([(0, 0)])).await?)?.is_empty(), is_limited);
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn no_batch_overtakes_a_refused_one() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[HTTP_PORT], partitions(1)).await?;
    limit(&cluster, "publish_records_per_second: 100").await?;
    // The limit takes minutes for the first batch of each pair, so that is refused at its timeout.
    let many = vec!["x"; 30_000];
    let refused = (ErrorCode::NOT_ENOUGH_REPLICAS, -1);
    let hasty = |batch| ProduceRequest { timeout_ms: 1, ..produce_request(0, batch) };

    let behind = produce_request(0, wire::batch_from(7, 30_000, &["behind"]));
    kafka.send_together(PRODUCE, [hasty(wire::batch_from(7, 0, &many)), behind]).await?;
    assert_eq!(outcome(&kafka.receive().await?), refused);
    // No code for a gap: librdkafka would fail, or start a new epoch and so double batches in other partitions.
    assert_eq!(outcome(&kafka.receive().await?), refused);

    kafka.send_together(PRODUCE, [hasty(wire::batch(&many)), produce_request(0, wire::batch(&["behind"]))]).await?;
    assert_eq!((outcome(&kafka.receive().await?), outcome(&kafka.receive().await?)), (refused, refused));
    assert_eq!(kafka.receive_frame().await?, None);

    // A client with one batch in flight keeps its connection.
    let mut kafka = connect(&cluster).await?;
    assert_eq!(outcome(&kafka.call(PRODUCE, hasty(wire::batch(&many))).await?), refused);
    cluster.client().await?.admin().policies().delete("cap").await?;
    assert_eq!(produce(&mut kafka, 0, wire::batch(&many)).await?, (ErrorCode::NONE, 0));
    assert_eq!(produce(&mut kafka, 0, wire::batch(&["behind"])).await?, (ErrorCode::NONE, 30_000));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_request_over_the_limit_closes_the_connection_after_the_earlier_responses() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[("kafka.request_bytes_max", "1MiB")], partitions(1)).await?;
    kafka.send(PRODUCE, produce_request(0, wire::batch(&["a"]))).await?;
    kafka.send_bytes(&((1_i32 << 20) + 1).to_be_bytes()).await?;
    assert_eq!(outcome(&kafka.receive().await?), (ErrorCode::NONE, 0));
    assert_eq!(kafka.receive_frame().await?, None);
    assert!(cluster.node(1)?.log().contains("kafka.request_bytes_max"));
    cluster.finish().await
}
