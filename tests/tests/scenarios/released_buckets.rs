//! The buckets of earlier feature levels are restored, and their nodes go on writing there.

use anyhow::ensure;
use busbar_tests::{
    cli::{self, Busbar},
    process::ProcessCluster,
    wait::eventually,
};

use crate::released::{LIMIT, start_single_node_with, unpack};

/// `level-8.sh` says what this fixture holds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs xz"]
async fn level_8_opens_whole_and_its_bucket_restores() -> anyhow::Result<()> {
    let dir = unpack("level-8.tar.xz").await?;
    let url = format!("file://{}", dir.path().join("bucket").display());
    cli::run(&["log", "verify", "--remote", &url]).await?.success()?;

    let restored = ProcessCluster::start_with(1, &[("groups.offsets_retention_ms", "0")]).await?;
    let busbar = Busbar::new(restored.servers());
    busbar.text(&["restore", &url]).await?;
    check_level_8(&busbar, 6).await?;
    restored.finish().await?;

    let _node = start_single_node_with(dir.path(), 27615, &format!("remote = {{ url = {url:?} }}")).await?;
    let busbar = Busbar::new("127.0.0.1:27615".to_owned());
    check_level_8(&busbar, 7).await?;
    for topic in ["own", "shared"] {
        let described = busbar.run(&["topic", "describe", topic, "-o", "json"]).await?.success()?.json()?;
        ensure!(described["partitions"][0]["remote"]["local_start"].as_u64() > Some(5), "{described}");
    }
    // The level rises, and the bucket of level 8 needs no operator.
    eventually(LIMIT, "a heartbeat is stored", || async {
        let clusters = std::fs::read_dir(dir.path().join("bucket"))?;
        ensure!(clusters.flatten().any(|cluster| cluster.path().join("heartbeats").exists()), "not yet");
        Ok(())
    })
    .await?;
    for topic in ["own", "shared", "table"] {
        upload_one_more(&busbar, topic).await?;
    }
    Ok(())
}

/// Checks that the cluster writes to its bucket.
async fn upload_one_more(busbar: &Busbar, topic: &str) -> anyhow::Result<()> {
    busbar.text(&["topic", "set", topic, "--upload-within", "100ms"]).await?;
    busbar.text(&["pub", topic, "--partition", "0", "--key", "new", "new"]).await?;
    eventually(LIMIT, "the record is uploaded", || async {
        let described = busbar.run(&["topic", "describe", topic, "-o", "json"]).await?.success()?.json()?;
        let partition = &described["partitions"][0];
        ensure!(partition["remote"]["uploaded_end"] == partition["high_watermark"], "{partition}");
        Ok(())
    })
    .await?;
    busbar.text(&["cluster", "take-over-bucket"]).await.map(drop)
}

#[tokio::test]
#[ignore = "needs xz"]
async fn level_9_opens_whole_and_its_bucket_restores() -> anyhow::Result<()> {
    let dir = unpack("level-9.tar.xz").await?;
    let url = format!("file://{}", dir.path().join("bucket").display());
    cli::run(&["log", "verify", "--remote", &url]).await?.success()?;
    let lost = cli::run(&["log", "export", "--remote", &url, "--topic", "events", "--diverged"]).await?.success()?;
    ensure!(lost.stdout.contains("lost-1"), "{lost:?}");

    let restored = ProcessCluster::start_with(1, &[("groups.offsets_retention_ms", "0")]).await?;
    let busbar = Busbar::new(restored.servers());
    let report = busbar.run(&["restore", &url]).await?;
    ensure!(report.code == Some(1), "exit code is not 1: {report:?}");
    ensure!(report.stdout.contains("--diverged"), "no \"--diverged\" in: {report:?}");
    check_level_9(&busbar, "kept-1\nkept-2\n").await?;
    busbar.text(&["restore", &url, "--deleted", "--topic", "gone"]).await?;
    assert_eq!(busbar.run(&["sub", "gone", "--until", "end"]).await?.success()?.stdout, "gone-1\n");
    restored.finish().await?;

    let _node = start_single_node_with(dir.path(), 27619, &format!("remote = {{ url = {url:?} }}")).await?;
    let busbar = Busbar::new("127.0.0.1:27619".to_owned());
    check_level_9(&busbar, "kept-1\nkept-2\nkept-3\n").await?;
    upload_one_more(&busbar, "events").await
}

async fn check_level_9(busbar: &Busbar, records: &str) -> anyhow::Result<()> {
    assert_eq!(busbar.run(&["sub", "events", "--until", "end"]).await?.success()?.stdout, records);
    let group = busbar.run(&["group", "describe", "billing", "-o", "json"]).await?.success()?.json()?;
    ensure!(group["partitions"][0]["committed"] == 2, "{group}");
    Ok(())
}

async fn check_level_8(busbar: &Busbar, records: u32) -> anyhow::Result<()> {
    for topic in ["own", "shared", "table"] {
        let read = busbar.run(&["sub", topic, "--until", "end"]).await?.success()?.stdout;
        let mut values: Vec<_> = read.lines().collect();
        values.sort_unstable();
        assert_eq!(values, (1..=records).map(|number| format!("kept-{number}")).collect::<Vec<_>>(), "{topic}");
    }
    let group = busbar.run(&["group", "describe", "billing", "-o", "json"]).await?.success()?.json()?;
    ensure!(group["partitions"][0]["committed"].as_u64() > Some(1), "{group}");
    ensure!(busbar.text(&["user", "list"]).await?.contains("shop"));
    Ok(())
}
