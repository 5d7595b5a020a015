//! Healing with real processes. The simulator and the catalog's tests have its rules.

use std::time::Duration;

use anyhow::ensure;
use busbar_tests::{cli::Busbar, process::ProcessCluster, wait::eventually};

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
async fn a_dead_nodes_replicas_wait_for_a_new_node_and_the_status_says_why() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, &[("cluster.heal_after_ms", "3000")]).await?;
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
