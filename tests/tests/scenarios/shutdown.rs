//! An ERROR in a log means that an operator must act, so a graceful stop causes none.

use std::time::Duration;

use anyhow::ensure;
use busbar_client::TopicOptions;
use busbar_tests::{
    process::{FAST_FAILOVER, ProcessCluster},
    workload::{Load, LoadOptions},
};
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn graceful_stops_under_load_log_no_error() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, FAST_FAILOVER).await?;
    let client = cluster.client().await?;
    let admin = client.admin();
    let options = || TopicOptions { partitions: 8, ..TopicOptions::default() };
    admin.create_topic("t", options()).await?;
    let mut load = Load::start(&client, "t", LoadOptions::default()).await?;
    let stops = async {
        for id in cluster.ids() {
            load.acknowledged(100, LIMIT).await?;
            ensure!(cluster.stop(id).await?.success());
            cluster.restart(id).await?;
        }
        admin.create_topic("new", options()).await?;
        cluster.ids().into_iter().try_for_each(|id| cluster.node(id)?.signal(Signal::TERM))?;
        for id in cluster.ids() {
            ensure!(cluster.wait_for_exit(id).await?.0.success());
        }
        anyhow::Ok(())
    };
    // Each read calls the catalog's Raft core.
    let reads = async {
        loop {
            drop(admin.list_topics().await);
        }
    };
    tokio::select! {
        stopped = stops => stopped?,
        () = reads => {}
    }
    for id in cluster.ids() {
        let log = cluster.node(id)?.log();
        let errors: Vec<_> = log.lines().filter(|line| line.contains("ERROR")).collect();
        ensure!(errors.is_empty(), "node {id}: {errors:#?}");
    }
    cluster.finish().await
}
