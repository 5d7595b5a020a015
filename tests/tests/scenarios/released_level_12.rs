//! The stored formats of feature level 12 stay readable. `level-12.sh` says what the fixture holds.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use busbar_tests::{
    cli::{self, Busbar},
    process::ProcessCluster,
};
use serde_json::{Deserializer, Value, json};

use crate::released::{start_single_node_with, unpack};

const PORT: u16 = 10632;
const PREFIXES: [&str; 2] = ["checkpoint", "journal"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs xz"]
async fn level_12_opens_whole() -> anyhow::Result<()> {
    let dir = unpack("level-12.tar.xz").await?;
    let bucket = dir.path().join("bucket");
    let cluster_dir = cluster_directory(&bucket)?;

    // Without the manifests, only the spares lead to the records.
    for topic in entries(&cluster_dir.join("topics"))? {
        fs::remove_dir_all(topic.join("0/manifests"))?;
    }

    let settings = format!("remote = {{ url = {:?} }}", url(&bucket));
    let _node = start_single_node_with(dir.path(), PORT, &settings).await?;
    let busbar = Busbar::new(format!("127.0.0.1:{PORT}"));
    let catalog = current_catalog(&busbar, &cluster_dir).await?;

    let owners = catalog["producer_owners"].as_object().context("no owners of producer names")?;
    let released_names = owners.values().filter(|owner| owner.is_null()).count();
    assert_eq!(released_names, PREFIXES.len(), "{owners:?}");

    for prefix in PREFIXES {
        check_catalog(&catalog, prefix)?;
        check_records_and_settings(&busbar, prefix).await?;
        check_groups(&busbar, prefix).await?;

        // Without the pins of the finished restore, a repeated restore would exit with 1.
        let source = url(&dir.path().join(format!("{prefix}-source")));
        let report = busbar.text(&["restore", &source, "--topic", &format!("{prefix}-restored")]).await?;
        ensure!(report.contains("already restored"), "{report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs xz"]
async fn the_bucket_of_level_12_restores() -> anyhow::Result<()> {
    let dir = unpack("level-12.tar.xz").await?;
    let bucket = url(&dir.path().join("bucket"));
    cli::run(&["log", "verify", "--remote", &bucket]).await?.success()?;

    let cluster = ProcessCluster::start_with(1, &[]).await?;
    let busbar = Busbar::new(cluster.servers());
    let report = busbar.text(&["restore", &bucket, "--topic", "checkpoint-restored"]).await?;
    ensure!(report.contains("have every record acknowledged before"), "{report}");
    let report = busbar.run(&["restore", &bucket]).await?.stdout;
    ensure!(report.contains("topic checkpoint-automatic had no backup"), "{report}");
    ensure!(report.contains("4 policies, 4 users"), "{report}");

    for prefix in PREFIXES {
        check_records_and_settings(&busbar, prefix).await?;
    }
    cluster.finish().await
}

fn url(directory: &Path) -> String {
    format!("file://{}", directory.display())
}

fn entries(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path())).collect()
}

pub(super) fn cluster_directory(bucket: &Path) -> anyhow::Result<PathBuf> {
    entries(bucket)?.into_iter().find(|path| path.join("catalog").is_dir()).context("no cluster")
}

/// Reads the node's catalog from a new backup, because no command shows expired tokens or the owners of producer names.
pub(super) async fn current_catalog(busbar: &Busbar, cluster_dir: &Path) -> anyhow::Result<Value> {
    // This topic tells the new backup from the fixture's backups.
    busbar.text(&["topic", "create", "marker", "--replicas", "1"]).await?;
    // The command fails while the level is too low for the backup of the fixtures' topics.
    let upload = busbar.run(&["cluster", "upload", "-o", "json"]).await?.json()?;
    ensure!(upload["pending_count"] == 0, "{upload}");

    let backups = entries(&cluster_dir.join("catalog"))?;
    let mut catalogs = backups.iter().filter_map(|backup| read_catalog(backup));
    catalogs.find(|catalog| topic_id(catalog, "marker").is_some()).context("no backup has the new topic")
}

/// The JSON inside a backup's binary envelope. `None` for a file that the node has just deleted, or is still writing.
fn read_catalog(backup: &Path) -> Option<Value> {
    let bytes = fs::read(backup).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let start = text.find(r#"{"version""#)?;
    let document = Deserializer::from_str(&text[start..]).into_iter::<Value>().next()?.ok()?;
    document.get("body").cloned()
}

fn topic_id<'a>(catalog: &'a Value, name: &str) -> Option<&'a str> {
    let topic = catalog["topics"].as_array()?.iter().find(|topic| topic["name"] == name)?;
    topic["id"].as_str()
}

fn check_catalog(catalog: &Value, prefix: &str) -> anyhow::Result<()> {
    let restored = topic_id(catalog, &format!("{prefix}-restored")).context("no restored topic")?;
    let ancestors = &catalog["lineages"][restored];
    assert_eq!(ancestors["0"]["ends"], json!({"0": 2}), "{prefix}");
    assert_eq!(ancestors["1"]["ends"], json!({"0": 1}), "{prefix}");

    let pin = &catalog["restores"]["finished_pins"][restored]["0"];
    ensure!(pin["complete_until_ms"].is_i64(), "{prefix}: {pin}");

    let jobs = topic_id(catalog, &format!("{prefix}-jobs")).context("no topic of jobs")?;
    // The rise to level 15 has turned the two kinds of companion into links.
    for (upload, is_approved) in [("automatic", true), ("manual", false)] {
        let companion = topic_id(catalog, &format!("{prefix}-{upload}")).context("no companion")?;
        let link = &catalog["ownership"][companion][0];
        assert_eq!(link["owner"], jobs, "{prefix}: {link}");
        assert_eq!(link["role"], "dead_letters", "{prefix}: {link}");
        assert_eq!(link["tie"] != "unapproved", is_approved, "{prefix}: {link}");
    }

    for user in [format!("{prefix}-restored"), format!("{prefix}-rotated")] {
        let tokens = &catalog["users"]["by_name"][user.as_str()]["earlier_tokens"];
        assert_eq!(tokens.as_array().map(Vec::len), Some(1), "{user}");
    }
    Ok(())
}

async fn check_records_and_settings(busbar: &Busbar, prefix: &str) -> anyhow::Result<()> {
    let records = busbar.text(&["sub", &format!("{prefix}-restored"), "--until", "end"]).await?;
    assert_eq!(records, "origin\nsource\nown\n", "{prefix}");

    let policy = busbar.text(&["policy", "get", &format!("{prefix}-hourly")]).await?;
    ensure!(policy.contains("publish_records_per_hour: 360, consume_records_per_hour: 720"), "{policy}");

    let settings = busbar.text(&["group", "set", &format!("{prefix}-queue")]).await?;
    let grace = settings.lines().find(|line| line.contains("--outage-grace")).context("no grace period")?;
    ensure!(grace.ends_with(" 7m"), "{grace}");
    Ok(())
}

async fn check_groups(busbar: &Busbar, prefix: &str) -> anyhow::Result<()> {
    let jobs = format!("{prefix}-jobs");
    let read = busbar.text(&["sub", &jobs, "--group", &format!("{prefix}-edited"), "--count", "2"]).await?;
    assert_eq!(read, "one\nthree\n", "{prefix}");

    let leased = busbar.text(&["sub", &jobs, "--group", &format!("{prefix}-queue"), "--queue", "--count", "2"]).await?;
    assert_eq!(leased, "one\nthree\n", "{prefix}");

    let paused = busbar.run(&["group", "describe", &format!("{prefix}-paused"), "-o", "json"]).await?.json()?;
    assert_eq!(paused["pause"]["policy"], format!("pause.{prefix}-paused"), "{paused}");

    let letter = busbar.run(&["dlq", "show", &format!("{prefix}-automatic"), "-o", "json"]).await?.json()?;
    assert_eq!(letter["discarded"], true, "{letter}");
    Ok(())
}
