//! Rate limits, the order of batches when one of them is refused, and the limit on a request's size. A slow machine can
//! only lower a rate, so these check upper bounds.

use std::time::Instant;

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
async fn rate_limits_delay_requests_and_report_the_delay() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[HTTP_PORT], partitions(1)).await?;
    limit(&cluster, "publish_records_per_second: 1000, consume_records_per_second: 1000").await?;
    // Each batch is more than the limit's burst, so it has to wait however slow the test is.
    let (start, mut throttled_ms) = (Instant::now(), 0);
    for _ in 0..2 {
        let response = kafka.call(PRODUCE, produce_request(0, wire::batch(&["x"; 800]))).await?;
        assert_eq!(outcome(&response).0, ErrorCode::NONE);
        throttled_ms += response.throttle_time_ms;
    }
    assert!(throttled_ms > 0 && start.elapsed() >= Duration::from_millis(1_100), "{throttled_ms} ms");

    let (start, mut offset, mut throttled_ms) = (Instant::now(), 0, 0);
    while offset < 1_600 {
        ensure!(start.elapsed() < LIMIT, "the consumer is stuck at {offset}");
        // Shorter than a payment, which must therefore last from one request to the next.
        let response = kafka.call(FETCH, FetchRequest { max_wait_ms: 100, ..fetch_request([(0, offset)]) }).await?;
        throttled_ms += response.throttle_time_ms;
        offset += i64::try_from(values(&parts(response)[0])?.len())?;
    }
    assert!(throttled_ms > 0 && start.elapsed() >= Duration::from_millis(1_100), "{throttled_ms} ms");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_batch_overtakes_a_refused_one() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[HTTP_PORT], partitions(1)).await?;
    limit(&cluster, "publish_records_per_second: 100").await?;
    // The limit takes minutes for the first batch of each pair, so that is refused at its timeout.
    let (many, refused) = (vec!["x"; 30_000], (ErrorCode::NOT_ENOUGH_REPLICAS, -1));
    let hasty = |batch| ProduceRequest { timeout_ms: 1, ..produce_request(0, batch) };

    kafka.send(PRODUCE, hasty(wire::batch_from(7, 0, &many))).await?;
    kafka.send(PRODUCE, produce_request(0, wire::batch_from(7, 30_000, &["behind"]))).await?;
    assert_eq!(outcome(&kafka.receive().await?), refused);
    // No code for a gap: librdkafka would fail, or start a new epoch and so double batches in other partitions.
    assert_eq!(outcome(&kafka.receive().await?), refused);

    kafka.send(PRODUCE, hasty(wire::batch(&many))).await?;
    kafka.send(PRODUCE, produce_request(0, wire::batch(&["behind"]))).await?;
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
async fn a_request_over_the_limit_closes_the_connection_after_the_earlier_responses() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[("kafka.request_bytes_max", "1MiB")], partitions(1)).await?;
    kafka.send(PRODUCE, produce_request(0, wire::batch(&["a"]))).await?;
    kafka.send_bytes(&((1_i32 << 20) + 1).to_be_bytes()).await?;
    assert_eq!(outcome(&kafka.receive().await?), (ErrorCode::NONE, 0));
    assert_eq!(kafka.receive_frame().await?, None);
    assert!(cluster.node(1)?.log().contains("kafka.request_bytes_max"));
    cluster.finish().await
}
