//! Runs `docs/START.md`, which starts and stops its own cluster. Only the ports differ from the page.

use std::fs;

use anyhow::{Context, ensure};
use busbar_tests::{cli, node::free_base_port};

use crate::manual;

/// Tests run in their package's directory.
const TUTORIAL: &str = "../docs/START.md";
const UP: &str = "$ busbar dev up --detach";

#[tokio::test(flavor = "multi_thread")]
async fn the_tutorial_works() -> anyhow::Result<()> {
    let page = fs::read_to_string(TUTORIAL).context(TUTORIAL)?;
    ensure!(page.contains(UP), "the tutorial starts no cluster");
    let port = free_base_port()?;
    // With an owner, the cluster also stops if this process is killed.
    let up = format!("{UP} --base-port {port} --owner {}", std::process::id());
    let page = page.replace(UP, &up).replace("127.0.0.1:7464", &format!("127.0.0.1:{}", port + 64));
    let servers = [port, port + 1, port + 2].map(|port| format!("127.0.0.1:{port}")).join(",");

    let dir = tempfile::tempdir()?;
    let outcome = manual::run_examples(&page, dir.path(), servers).await;
    if outcome.is_err() {
        // The nodes must exit before their directory is removed.
        drop(cli::command(&["dev", "down"]).current_dir(dir.path()).output().await);
    }
    outcome
}
