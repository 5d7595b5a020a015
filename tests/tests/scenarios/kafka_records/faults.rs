//! The faults that a policy injects for Kafka clients.

use busbar_tests::{
    http::{HTTP_PORT, Scrape},
    topic, wire,
};

use super::*;

const ABORTED: (ErrorCode, i64) = (ErrorCode::NOT_ENOUGH_REPLICAS, -1);
const LOST: (ErrorCode, i64) = (ErrorCode::REQUEST_TIMED_OUT, -1);

async fn inject(cluster: &ProcessCluster, selector: &str, fault: &str) -> anyhow::Result<()> {
    let policy = format!("name: drill\n{selector}\nfault: {{{fault}, expires_after: 1h}}");
    cluster.client().await?.admin().policies().apply(policy).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn aborts_and_lost_responses_keep_records_and_their_order() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[HTTP_PORT], partitions(1)).await?;
    let first = wire::batch_from(7, 0, &["a"]);
    let second = wire::batch_from(7, 1, &["b"]);
    inject(&cluster, "topics: [orders]", "abort_percent: 100").await?;
    assert_eq!(produce(&mut kafka, 0, first.clone()).await?, ABORTED);
    let unacknowledged = ProduceRequest { acks: 0, ..produce_request(0, wire::batch(&["acks=0"])) };
    kafka.send_unanswered(PRODUCE, unacknowledged).await?;
    assert_eq!(values(&fetch(&mut kafka, fetch_request([(0, 0)])).await?)?, ["acks=0"]);
    assert_eq!(Scrape::of(&cluster.http_addresses()).await?.values("busbar_injected_faults_total"), [1.0]);

    inject(&cluster, "", "lost_response_percent: 100").await?;
    assert_eq!(produce(&mut kafka, 0, second.clone()).await?, ABORTED, "it neither overtakes nor is told of a gap");
    assert_eq!(produce(&mut kafka, 0, first.clone()).await?, LOST);
    let mut plain = connect(&cluster).await?;
    plain.send_together(PRODUCE, ["plain", "behind"].map(|value| produce_request(0, wire::batch(&[value])))).await?;
    assert_eq!((outcome(&plain.receive().await?), outcome(&plain.receive().await?)), (LOST, ABORTED));

    inject(&cluster, "principals: [another]", "abort_percent: 100, applies_to: both").await?;
    assert_eq!(produce(&mut kafka, 0, first).await?, (ErrorCode::NONE, 1));
    assert_eq!(produce(&mut kafka, 0, second).await?, (ErrorCode::NONE, 3));
    inject(&cluster, "groups: [billing]", "abort_percent: 100").await?;
    assert_eq!(values(&fetch(&mut kafka, fetch_request([(0, 0)])).await?)?, ["acks=0", "a", "plain", "b"]);
    inject(&cluster, "", "abort_percent: 100, applies_to: delivery").await?;
    assert_eq!(fetch(&mut kafka, fetch_request([(0, 0)])).await?.error_code, ErrorCode::NOT_LEADER_OR_FOLLOWER);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_delay_holds_responses_and_reads_until_it_or_its_policy_ends() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let client = cluster.client().await?;
    let mut reader = connect(&cluster).await?;
    inject(&cluster, "", "delay: 1h, applies_to: both").await?;
    for value in ["a", "b"] {
        kafka.send(PRODUCE, produce_request(0, wire::batch(&[value]))).await?;
    }
    eventually(LIMIT, "the delays run at the same time", || async {
        ensure!(topic::stored(&client, TOPIC).await? == 2, "not yet");
        Ok(())
    })
    .await?;
    let held = fetch(&mut reader, fetch_request([(0, 0)])).await?;
    assert_eq!((held.error_code, held.high_watermark, values(&held)?.len()), (ErrorCode::NONE, 2, 0));
    reader.send(FETCH, FetchRequest { max_wait_ms: FOREVER_MS, ..fetch_request([(0, 0)]) }).await?;
    assert!(tokio::time::timeout(Duration::from_millis(100), kafka.receive_frame()).await.is_err());

    inject(&cluster, "", "delay: 100ms, applies_to: both").await?;
    assert_eq!(values(&parts(reader.receive().await?)[0])?, ["a", "b"]);
    assert_eq!((outcome(&kafka.receive().await?).1, outcome(&kafka.receive().await?).1), (0, 1));
    assert_eq!(produce(&mut kafka, 0, wire::batch(&["c"])).await?, (ErrorCode::NONE, 2));
    // Each request is shorter than the delay, which must therefore last from one to the next.
    for attempt in 0.. {
        let part = fetch(&mut reader, FetchRequest { max_wait_ms: 20, ..fetch_request([(0, 2)]) }).await?;
        if values(&part)? == ["c"] {
            break;
        }
        ensure!(attempt < 100, "the delay does not end");
    }
    cluster.finish().await
}
