//! A split moves no record of a Kafka producer, and counts those that it selects.

use busbar_proto::{
    ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, BatchOptions, Compression, ProducerState},
    policy::Split,
};
use busbar_tests::{cli::Busbar, topic};
use serde_json::json;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn the_status_counts_the_records_that_a_split_selects_once() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("moved", partitions(1)).await?;
    let split = r#"[{topic: moved, when: "region = 'eu'"}, {topic: moved2, percent: 20}]"#;
    client.admin().create_topic("moved2", partitions(1)).await?;
    client.admin().policies().apply(format!("{{name: p, topics: [{TOPIC}], split: {split}}}")).await?;

    let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Lz4, ..BatchOptions::default() });
    let mut selected = 0;
    for number in 0..100 {
        let key = format!("key-{number}");
        let region = if number < 10 { "eu" } else { "us" };
        selected += u64::from(region == "eu" || Split::bucket_of_key(key.as_bytes()) < 200_000);
        let pushed = builder.push(1_000, Some(key.as_bytes()), Some(b"v"), &[("region", region)]);
        ensure!(pushed.is_ok(), "the batch is full");
    }
    let producer = ProducerState { id: ProducerId::new(7), epoch: ProducerEpoch::new(0), sequence: Sequence::new(0) };
    let batch = builder.build(producer);
    for _attempt in 0..2 {
        assert_eq!(produce(&mut kafka, 0, batch.clone()).await?, (ErrorCode::NONE, 0));
    }

    let busbar = Busbar::new(cluster.servers());
    let named = busbar.run(&["pub", TOPIC, "--producer-name", "ledger", "-Hregion=eu", "v"]).await?.success()?;
    ensure!(named.stderr.contains("policy p version 1: unsplit, 1 record"), "{named:?}");
    assert_eq!(topic::stored(&client, TOPIC).await?, 101);

    let status = busbar.run(&["policy", "status", "-o", "json"]).await?.success()?.json()?;
    assert_eq!(status["unsplit"], json!([{"policy": "p", "records": selected + 1, "kafka_records": selected}]));
    let text = busbar.text(&["policy", "status"]).await?;
    ensure!(text.contains(&format!("policy p: {} records that its split selects stayed", selected + 1)), "{text}");
    cluster.finish().await
}
