//! Runs the examples of `docs/guides/POLICIES.md` in order, on one cluster.

use std::fs;

use anyhow::Context;
use busbar_tests::process::ProcessCluster;

use crate::manual;

/// Tests run in their package's directory.
const MANUAL: &str = "../docs/guides/POLICIES.md";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn the_examples_of_the_manual_work() -> anyhow::Result<()> {
    let page = fs::read_to_string(MANUAL).context(MANUAL)?;
    let cluster = ProcessCluster::start(3).await?;
    let dir = tempfile::tempdir()?;
    manual::run_examples(&page, dir.path(), cluster.servers()).await?;
    cluster.finish().await
}
