//! More nodes survive more failures, and no command takes away a quorum or a replica in silence.

use std::time::Duration;

use anyhow::ensure;
use busbar_client::{Record, TopicOptions};
use busbar_tests::{
    cli::Busbar,
    process::{FAST_FAILOVER, ProcessCluster},
    wait::eventually,
};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);

async fn status(busbar: &Busbar, what: &str, is_wanted: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    eventually(LIMIT, what, || async {
        let status = busbar.run(&["cluster", "status", "-o", "json"]).await?.success()?.json()?;
        ensure!(is_wanted(&status), "{status}");
        Ok(status)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_survive_the_loss_of_two_and_keep_the_nodes_that_they_need() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, FAST_FAILOVER).await?;
    cluster.add_node().await?;
    cluster.add_node().await?;
    let busbar = Busbar::new(cluster.servers());
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions::default()).await?;
    let moved = busbar.run(&["cluster", "move", "t/0", "--to", "3", "--wait"]).await?.success()?;
    ensure!(moved.stderr.contains("leaves t/0 1 of 3 replicas"), "{moved:?}");
    status(&busbar, "it shows", |it| it["reduced"][0] == "t/0" && it["tolerated_failures"]["partitions"] == 0).await?;
    status(&busbar, "all five vote", |it| it["tolerated_failures"]["catalog"] == 2).await?;
    cluster.catalog_voters_became(&[1, 2, 3, 4, 5]).await?;

    cluster.kill_together(&[1, 2]).await?;
    let one_replica = TopicOptions { replicas: 1, ..TopicOptions::default() };
    eventually(LIMIT, "the catalog has a leader", || async { Ok(client.ensure_topic("new", one_replica).await?) })
        .await?;
    client.producer("t").build().await?.send(Record::new("after")).await?.await?;
    status(&busbar, "no failure is left", |it| it["tolerated_failures"]["catalog"] == 0).await?;

    // Four nodes have three voters, and two of those can still be running ones.
    busbar.text(&["cluster", "drain", "5", "--wait"]).await?;
    let refused = busbar.run(&["cluster", "drain", "4"]).await?;
    ensure!(refused.code == Some(1) && refused.stderr.contains("no quorum"), "{refused:?}");
    cluster.restart_together(&[1, 2]).await?;
    status(&busbar, "three vote", |it| it["catalog_voters"].as_array().is_some_and(|all| all.len() == 3)).await?;
    cluster.finish().await
}
