//! A batch that is larger than a journal file, a partition's budget and an ordinary message.

use busbar_tests::{wait::within, wire};

use super::*;

const BYTES: usize = 17 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_large_batch_is_replicated_and_read_over_both_protocols() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_kafka(2, &[]).await?;
    let client = cluster.client().await?;
    let options = TopicOptions { replicas: 2, max_batch_bytes: Some(18 << 20), ..partitions(1) };
    client.admin().create_topic(TOPIC, options).await?;
    let expected = ["before".to_owned(), "x".repeat(BYTES), "after".to_owned()];
    eventually(LIMIT, "the batches are stored", || async {
        let (mut kafka, ..) = failover::leader(&cluster).await?;
        for (sequence, value) in (0..).zip(&expected) {
            let found = produce(&mut kafka, 0, wire::batch_from(7, sequence, &[value])).await?;
            ensure!(found == (ErrorCode::NONE, sequence.into()), "{found:?}");
        }
        let (code, _) = produce(&mut kafka, 0, wire::batch(&[&"x".repeat(19 << 20)])).await?;
        ensure!(code == ErrorCode::MESSAGE_TOO_LARGE, "{code:?}");
        ensure!(values(&fetch(&mut kafka, fetch_request([(0, 1)])).await?)? == expected[1..2], "another value");
        Ok(())
    })
    .await?;

    cluster.kill_all().await?;
    cluster.restart_all().await?;
    let mut consumer = cluster.client().await?.consumer(TOPIC).build().await?;
    for value in expected {
        let record = within(LIMIT, "a record", async { consumer.next().await?.context("the consumer ended") }).await?;
        assert!(record.value() == value.as_bytes(), "offset {}", record.offset());
    }
    cluster.finish().await
}
