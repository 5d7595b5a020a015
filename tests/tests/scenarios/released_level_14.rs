//! The stored formats of feature level 14 stay readable. `level-14.sh` says what the fixture holds.

use std::fs;

use anyhow::{Context as _, ensure};
use busbar_tests::{cli::Busbar, process::ProcessCluster};
use serde_json::{Value, json};

use crate::{
    released::{start_single_node_with, unpack},
    released_level_12::{cluster_directory, current_catalog},
};

const PORT: u16 = 10634;
const PREFIXES: [&str; 2] = ["checkpoint", "journal"];
const FILTER: &str = "region = 'eu'";

/// An idempotency key lasts a week, so the test can't expect a duplicate.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs xz"]
async fn level_14_opens_whole_and_keeps_its_versions() -> anyhow::Result<()> {
    let dir = unpack("level-14.tar.xz").await?;
    let bucket = dir.path().join("bucket");
    let cluster_dir = cluster_directory(&bucket)?;
    let url = format!("file://{}", bucket.display());
    // By default, the deleted topics would have been erased half a day after the fixture was written.
    let settings = format!("remote.url = {url:?}\nretention.erase_within_ms = \"36500days\"");
    let _node = start_single_node_with(dir.path(), PORT, &settings).await?;
    let busbar = Busbar::new(format!("127.0.0.1:{PORT}"));
    let catalog = current_catalog(&busbar, &cluster_dir).await?;
    let deleted = busbar.run(&["restore", "--list-deleted", "-o", "json"]).await?.success()?.json()?;

    for prefix in PREFIXES {
        assert_eq!(topic(&catalog, &format!("{prefix}-payments"))?["earlier_counts"], json!([1]));
        assert_eq!(topic(&catalog, &format!("{prefix}-unsaved"))?["config"]["remote"]["backup"], "off");
        assert_eq!(topic(&deleted, &format!("{prefix}-deleted"))?["deleted_by"], "shop");

        let set_aside = topic(&catalog, &format!(".{prefix}-reused.dlq"))?["name"].as_str().context("no name")?;
        ensure!(set_aside.starts_with("__set-aside."), "{set_aside}");
        assert_eq!(busbar.text(&["sub", set_aside, "--until", "end"]).await?, "old\n");

        check_keys_and_filter(&busbar, prefix).await?;

        let accounts = format!("{prefix}-accounts");
        let version = fs::read_to_string(dir.path().join(format!("{accounts}.version")))?;
        let publish = ["pub", &accounts, "--key", "ada", "--if-version", version.trim(), "three"];
        busbar.text(&publish).await?;
        let repeated = busbar.run(&publish).await?;
        assert_eq!(repeated.code, Some(4), "{repeated:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs xz"]
async fn the_bucket_of_level_14_restores() -> anyhow::Result<()> {
    let dir = unpack("level-14.tar.xz").await?;
    let bucket = format!("file://{}", dir.path().join("bucket").display());
    let cluster = ProcessCluster::start_with(1, &[]).await?;
    let busbar = Busbar::new(cluster.servers());

    let report = busbar.text(&["restore", &bucket]).await?;
    ensure!(report.contains("had no backup: checkpoint-unsaved, journal-unsaved"), "{report}");
    for prefix in PREFIXES {
        check_keys_and_filter(&busbar, prefix).await?;
    }
    cluster.finish().await
}

/// The topic whose name ends with `suffix`.
fn topic<'a>(document: &'a Value, suffix: &str) -> anyhow::Result<&'a Value> {
    let topics = document["topics"].as_array().context("no topics")?;
    let found = topics.iter().find(|topic| topic["name"].as_str().is_some_and(|name| name.ends_with(suffix)));
    found.with_context(|| format!("no topic {suffix} in {document}"))
}

async fn check_keys_and_filter(busbar: &Busbar, prefix: &str) -> anyhow::Result<()> {
    let accounts = format!("{prefix}-accounts");
    assert_eq!(busbar.text(&["key", "history", &accounts, "ada", "--format", "{value}"]).await?, "one\ntwo\n");

    let settings = format!("{prefix}-settings");
    assert_eq!(busbar.text(&["key", "get", &settings, "kept", "--format", "{value}"]).await?, "new\n");
    let erased = busbar.run(&["key", "get", &settings, "erased"]).await?;
    assert_eq!(erased.code, Some(3), "{erased:?}");

    assert_eq!(busbar.text(&["sub", &format!("{prefix}-payments"), "--until", "end"]).await?, "paid\n");

    let orders = format!("{prefix}-orders");
    let group = format!("{prefix}-europe");
    let unfiltered = busbar.run(&["sub", &orders, "--group", &group, "--until", "end"]).await?;
    ensure!(unfiltered.stderr.contains("FILTER_MISMATCH"), "{unfiltered:?}");
    let read = busbar.text(&["sub", &orders, "--group", &group, "--filter", FILTER, "--until", "end"]).await?;
    assert_eq!(read, "eu-2\n");
    Ok(())
}
