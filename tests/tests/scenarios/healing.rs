//! Healing with real processes, and the stored state of its feature level. The simulator and the catalog's tests have its
//! rules.

use std::time::Duration;

use anyhow::ensure;
use busbar_tests::{cli::Busbar, process::ProcessCluster, wait::eventually};

use crate::released::{start_single_node_with, unpack};

const LIMIT: Duration = Duration::from_secs(60);

async fn status_has(busbar: &Busbar, texts: &[&str]) -> anyhow::Result<()> {
    eventually(LIMIT, "the status", || async {
        let status = busbar.text(&["cluster", "status"]).await?;
        ensure!(texts.iter().all(|text| status.contains(text)), "{texts:?} in {status}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_dead_nodes_replicas_wait_for_a_new_node_and_the_status_says_why() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with_room(3, &[("cluster.heal_after_ms", "3000")]).await?;
    let busbar = Busbar::new(cluster.servers());
    status_has(&busbar, &["healing is on"]).await?;
    busbar.text(&["topic", "create", "t"]).await?;
    busbar.text(&["cluster", "move", "t/0", "--to", "1,2,3", "--wait"]).await?;
    cluster.kill(3).await?;
    status_has(&busbar, &["dead nodes: 3", "t/0 on node 3: every running node has a replica"]).await?;
    cluster.add_node().await?;
    status_has(&busbar, &["node 3 is dead", "done", "1,2,4", " 0 under-replicated", "such as t/0"]).await?;
    ensure!(busbar.text(&["cluster", "unpin", "t"]).await?.contains("unpinned 1 Raft group"));
    cluster.finish().await
}

/// `level-11.sh` says what this fixture holds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs xz"]
async fn level_11_opens_whole() -> anyhow::Result<()> {
    let dir = unpack("level-11.tar.xz").await?;
    let _node = start_single_node_with(dir.path(), 27631, r#"transactions = { id_retention_ms = "36500d" }"#).await?;
    let busbar = Busbar::new("127.0.0.1:27631".to_owned());
    for name in ["checkpoint", "journal"] {
        assert_eq!(busbar.text(&["sub", name, "--count", "1"]).await?.trim(), name);
        let group = busbar.run(&["group", "describe", name, "-o", "json"]).await?.json()?;
        assert_eq!(group["members"].as_array().map(Vec::len), Some(3), "{group}");
        let offsets = busbar.run(&["group", "describe", &format!("{name}-offsets"), "-o", "json"]).await?.json()?;
        assert_eq!(offsets["partitions"][0]["committed"], 1, "{offsets}");
        let ids = busbar.text(&["transaction", "list", "--all", "-o", "json"]).await?;
        ensure!(ids.contains(&format!("{name}{}", "0".repeat(1100))), "{ids}");
    }
    ensure!(busbar.text(&["cluster", "unpin", "--all"]).await?.contains("unpinned 2 Raft groups"));
    let exported = busbar.text(&["export"]).await?;
    ensure!(exported.contains("defaults:\n  retention: 36500d"), "{exported}");
    Ok(())
}
