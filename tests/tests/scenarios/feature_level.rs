//! The cluster's feature level, with `cluster.feature_level_max` in place of an older version. `make compat` uses a
//! real one.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use busbar_client::{Reason, TopicOptions};
use busbar_tests::{process::ProcessCluster, wait::eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_feature_waits_for_the_last_node() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(2, &[("cluster.feature_level_max", "1")]).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions { replicas: 2, ..TopicOptions::default() }).await?;
    for id in [1, 2] {
        let refused = client.admin().grow_topic("t", 2).await.expect_err("a node is at level 1");
        ensure!(refused.reason() == Some(Reason::FailedPrecondition), "{refused}");
        ensure!(refused.to_string().contains("feature level 2"), "{refused}");
        cluster.stop(id).await?;
        let node = cluster.node(id)?;
        node.configure(&fs::read_to_string(node.config_file())?.replace("feature_level_max = 1\n", ""))?;
        cluster.restart(id).await?;
        cluster.in_sync(&client, "t").await?;
    }
    eventually(Duration::from_secs(60), "the level rises", || async { Ok(client.admin().grow_topic("t", 2).await?) })
        .await?;

    let nodes = client.monitoring().versions().await?.nodes;
    let latest = nodes.iter().map(|node| node.supported_level).max().context("no node has reported")?;
    let refused = cluster.add_node().await.expect_err("the new node is held at level 1");
    ensure!(format!("{refused:#}").contains(&format!("feature level {latest},")), "{refused:#}");
    cluster.finish().await
}
