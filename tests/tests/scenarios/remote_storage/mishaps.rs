//! Three nodes and MinIO meet a copy of their disks, start from old disks, lose objects and a topic, and are restored.
//!
//! Each record is a number, so a range names what a history has written.

use std::{fs, ops::Range, path::Path};

use anyhow::{Context as _, ensure};
use busbar_env::Buckets as _;
use busbar_tests::{
    cli::{self, Busbar},
    http::Scrape,
    minio::{BUCKET_URL, Minio},
    node::{ServerNode, free_addresses},
    process::{FAST_FAILOVER, ProcessCluster, SMALL_LOG},
    wait::eventually,
};
use serde_json::Value;
use tokio::process::Command;

use super::LIMIT;

/// Its uploaded records are only in the bucket.
const OFFLOADED: &str = "offloaded";
/// Its replicas keep all records.
const KEPT: &str = "kept";
const SETTINGS: &[(&str, &str)] = &[
    ("listen.http_address", "127.0.0.1:0"),
    ("retention.check_interval_ms", "200"),
    ("remote.url", BUCKET_URL),
    ("remote.upload_within_ms", "300"),
    ("remote.delete_delay_ms", "1500"),
];

struct Site {
    minio: Minio,
    cluster: ProcessCluster,
    busbar: Busbar,
}

impl Site {
    async fn start() -> anyhow::Result<Self> {
        let minio = Minio::start().await?;
        let cluster = ProcessCluster::start_custom(3, &[SMALL_LOG, FAST_FAILOVER, SETTINGS].concat(), |node| {
            node.variables = minio.variables();
            Ok(())
        })
        .await?;
        let busbar = Busbar::new(cluster.servers());
        busbar.text(&["topic", "create", OFFLOADED, "--remote", "--local-retention", "1ms"]).await?;
        busbar.text(&["topic", "create", KEPT, "--remote"]).await?;
        Ok(Self { minio, cluster, busbar })
    }

    async fn publish(&self, topic: &str, numbers: Range<u32>) -> anyhow::Result<()> {
        self.busbar.run_with_input(&["pub", topic], lines([numbers]).as_bytes()).await?.success().map(drop)
    }

    /// Waits until a field of the topic's state in the bucket has reached its end.
    async fn wait_for(&self, topic: &str, field: &str) -> anyhow::Result<()> {
        eventually(LIMIT, &format!("{field} of {topic} is at its end"), || async {
            let described = self.busbar.run(&["topic", "describe", topic, "-o", "json"]).await?.success()?.json()?;
            let partition = &described["partitions"][0];
            let end = partition["high_watermark"].as_u64().context("it has no leader")?;
            ensure!(partition["remote"][field].as_u64() == Some(end), "{partition}");
            Ok(())
        })
        .await
    }

    async fn objects(&self, with: &str) -> anyhow::Result<Vec<String>> {
        let listed = self.minio.buckets().open(BUCKET_URL)?.list("", None).await?.collect_sorted().await?;
        Ok(listed.into_iter().map(|it| it.name).filter(|name| name.contains(with)).collect())
    }

    /// Waits for heartbeats that no earlier copy of the disks knows. The next one may have been announced already.
    async fn wait_for_heartbeats(&self, count: usize) -> anyhow::Result<()> {
        for _ in 0..count {
            let before = self.objects("/heartbeats/").await?.pop();
            eventually(LIMIT, "a heartbeat is stored", || async {
                ensure!(self.objects("/heartbeats/").await?.pop() > before, "not yet");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        Ok(Scrape::of(&self.cluster.http_addresses()).await?.sum(name))
    }

    /// Runs `busbar log` on the bucket.
    async fn log(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = cli::command(&[&["log"], arguments, &["--remote", BUCKET_URL]].concat());
        command.envs(self.minio.variables());
        Ok(cli::wait_for_output(command.spawn()?, "busbar log").await?.success()?.stdout)
    }
}

fn lines<const N: usize>(ranges: [Range<u32>; N]) -> String {
    ranges.into_iter().flatten().map(|number| format!("{number}\n")).collect()
}

async fn check_records(busbar: &Busbar, topic: &str, expected: &str) -> anyhow::Result<()> {
    let read = busbar.run(&["sub", topic, "--until", "end"]).await?.success()?.stdout;
    ensure!(read == expected, "{topic} has {:?}", read.lines().collect::<Vec<_>>());
    Ok(())
}

async fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    ensure!(Command::new("cp").arg("-a").arg(from).arg(to).status().await?.success(), "cp has failed");
    Ok(())
}

async fn wait_until_stopped(busbar: &Busbar) -> anyhow::Result<()> {
    eventually(LIMIT, "the cluster meets the other history", || async {
        let output = busbar.run(&["cluster", "take-over-bucket"]).await?;
        ensure!(output.code == Some(1), "exit code is not 1: {output:?}");
        ensure!(
            output.stdout.contains("another history has written"),
            "no \"another history has written\" in: {output:?}"
        );
        Ok(())
    })
    .await
}

/// Starts node 1's backup as a cluster of its own, with the saved configuration on other addresses.
async fn start_copy(site: &Site, backups: &Path) -> anyhow::Result<ServerNode> {
    let original = site.cluster.node(1)?;
    let mut node = ServerNode::new(1, backups.join("copy"), free_addresses()?)?;
    node.variables = site.minio.variables();
    let data = node.data().display().to_string();
    copy(&backups.join("1"), &node.data()).await?;
    cli::run(&["cluster", "recover", &data, "--accept-data-loss"]).await?.success()?;
    let saved = fs::read_to_string(original.config_file())?;
    let (saved, _) = saved.split_once("[[cluster.initial_nodes]]").context("it has no initial nodes")?;
    let moved = saved.replace(&original.address, &node.address).replace(&original.peer_address, &node.peer_address);
    node.configure(&moved.replace(&original.data().display().to_string(), &data))?;
    node.spawn()?;
    node.ready().await?;
    Ok(node)
}

async fn try_a_backup_beside_it(site: &Site, backups: &Path) -> anyhow::Result<()> {
    site.publish(OFFLOADED, 100..200).await?;
    site.wait_for(OFFLOADED, "local_start").await?;
    site.wait_for_heartbeats(2).await?;
    let copy = start_copy(site, backups).await?;
    wait_until_stopped(&Busbar::new(copy.address.clone())).await?;
    site.publish(OFFLOADED, 200..300).await?;
    site.wait_for(OFFLOADED, "local_start").await?;
    // Any sweep of the copy's would be due by then.
    site.wait_for_heartbeats(7).await?;
    check_records(&site.busbar, OFFLOADED, &lines([0..100, 100..300])).await?;
    site.busbar.text(&["cluster", "take-over-bucket"]).await.context("the copy has stopped the cluster")?;
    ensure!(copy.log().lines().any(|line| line.contains("ERROR") && line.contains("take-over-bucket")));
    Ok(())
}

async fn start_from_old_disks(site: &mut Site, backups: &Path) -> anyhow::Result<()> {
    site.cluster.kill_all().await?;
    site.minio.kill().await?;
    for id in site.cluster.ids() {
        let data = site.cluster.node(id)?.data();
        fs::remove_dir_all(&data)?;
        copy(&backups.join(id.to_string()), &data).await?;
    }
    site.cluster.restart_all().await?;
    // It gets further than the history that is lost.
    site.publish(OFFLOADED, 1000..1300).await?;
    site.minio.restart().await?;
    wait_until_stopped(&site.busbar).await?;
    ensure!(site.metric("busbar_remote_other_history").await? > 0.0);
    // The command also waits for a take-over that an interrupted call has begun.
    site.cluster.client().await?.admin().restores().take_over(None).await?;
    site.busbar.text(&["cluster", "take-over-bucket", "--yes"]).await?;
    check_lost_history(site).await?;
    site.wait_for(OFFLOADED, "local_start").await?;
    site.wait_for_heartbeats(7).await?;
    check_records(&site.busbar, OFFLOADED, &lines([0..100, 1000..1300])).await?;
    check_lost_history(site).await
}

async fn check_lost_history(site: &Site) -> anyhow::Result<()> {
    let mut exported = String::new();
    for line in site.log(&["export", "--topic", OFFLOADED, "--diverged"]).await?.lines() {
        exported += serde_json::from_str::<Value>(line)?["value"].as_str().context("a record has no value")?;
        exported.push('\n');
    }
    ensure!(exported == lines([0..100, 100..300]), "the lost history has {exported:?}");
    Ok(())
}

async fn lose_objects(site: &Site) -> anyhow::Result<()> {
    let described = site.busbar.run(&["topic", "describe", KEPT, "-o", "json"]).await?.success()?.json()?;
    let id = described["id"].as_str().context("the topic has no id")?;
    let lost = site.objects(&format!("{id}/0/objects/")).await?;
    ensure!(!lost.is_empty(), "the topic has no objects");
    site.minio.buckets().open(BUCKET_URL)?.delete(lost).await?;
    site.publish(KEPT, 100..110).await?;
    site.wait_for(KEPT, "uploaded_end").await?;
    eventually(LIMIT, "the objects are uploaded again", || site.log(&["verify", "--topic", KEPT])).await?;
    ensure!(site.metric("busbar_remote_lost_objects_total").await? > 0.0);
    ensure!(site.metric("busbar_remote_lost_offsets").await? == 0.0);
    Ok(())
}

/// The new node has no bucket. Only the settings for a source lead it to MinIO.
async fn restore_elsewhere(minio: &Minio) -> anyhow::Result<()> {
    let for_source = |(name, value): (String, String)| {
        if name.starts_with("AWS_") {
            (format!("SOURCE_{name}"), value)
        } else {
            (name.replace("REMOTE__", "REMOTE__SOURCE_"), value)
        }
    };
    let cluster = ProcessCluster::start_custom(1, SMALL_LOG, |node| {
        node.variables = minio.variables().into_iter().map(for_source).collect();
        Ok(())
    })
    .await?;
    let busbar = Busbar::new(cluster.servers());
    let output = busbar.run(&["restore", BUCKET_URL, "--verify"]).await?;
    ensure!(output.code == Some(1), "exit code is not 1: {output:?}");
    ensure!(output.stdout.contains("--diverged"), "no \"--diverged\" in: {output:?}");
    check_records(&busbar, OFFLOADED, &lines([0..100, 1000..1300])).await?;
    check_records(&busbar, KEPT, &lines([0..100, 100..110])).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn no_mishap_of_an_operator_costs_a_record() -> anyhow::Result<()> {
    let mut site = Site::start().await?;
    for topic in [OFFLOADED, KEPT] {
        site.publish(topic, 0..100).await?;
        site.wait_for(topic, "uploaded_end").await?;
    }
    site.cluster.caught_up(&site.cluster.client().await?, OFFLOADED).await?;
    site.cluster.kill_all().await?;
    let backups = tempfile::tempdir()?;
    for id in site.cluster.ids() {
        copy(&site.cluster.node(id)?.data(), &backups.path().join(id.to_string())).await?;
    }
    site.cluster.restart_all().await?;

    try_a_backup_beside_it(&site, backups.path()).await?;
    start_from_old_disks(&mut site, backups.path()).await?;
    lose_objects(&site).await?;
    restore_elsewhere(&site.minio).await?;

    site.busbar.text(&["topic", "delete", "--purge", KEPT]).await?;
    site.busbar.text(&["restore", "--deleted", "--topic", KEPT]).await?;
    check_records(&site.busbar, KEPT, &lines([0..100, 100..110])).await?;
    site.cluster.finish().await
}
