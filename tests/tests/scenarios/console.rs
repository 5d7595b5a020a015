//! Runs the tests in `tests/console`. Each of those files starts a local cluster, and drives headless Chromium.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use busbar_tests::{
    node::{busbar, free_base_port},
    wait::within,
};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

const LIMIT: Duration = Duration::from_secs(540);

async fn run(file: &str, limit: Duration) -> anyhow::Result<()> {
    let mut command = Command::new("busbar-node");
    command.arg("--test-reporter=spec").arg(format!("{}/console/{file}", env!("CARGO_MANIFEST_DIR")));
    command.env("BUSBAR_PROGRAM", busbar()).env("BUSBAR_BASE_PORT", free_base_port()?.to_string());
    command.stdin(Stdio::null()).process_group(0);
    let mut child = command.spawn().context("can't run busbar-node: run .ci/deps")?;
    let group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).context("no pid")?;
    let outcome = within(limit, file, async { Ok(child.wait().await?) }).await;
    if outcome.is_err() {
        kill_process_group(group, Signal::TERM)?;
    }
    ensure!(outcome?.success(), "{file} failed");
    Ok(())
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn the_modules_keep_their_rules() -> anyhow::Result<()> {
    run("modules.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium, Node.js and Python"]
async fn every_page_does_its_job() -> anyhow::Result<()> {
    run("pages.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn a_topic_is_created_renamed_deleted_and_undeleted() -> anyhow::Result<()> {
    run("topics.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn a_dead_letter_is_replayed_to_its_group() -> anyhow::Result<()> {
    run("replay.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn a_topic_gets_remote_storage() -> anyhow::Result<()> {
    run("remote.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn operators_find_transactions_settings_and_rules() -> anyhow::Result<()> {
    run("operations.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn everyday_tasks_work_also_on_a_phone() -> anyhow::Result<()> {
    run("everyday.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn states_are_true() -> anyhow::Result<()> {
    run("states.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn killed_nodes_show() -> anyhow::Result<()> {
    run("failures.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn a_key_is_looked_up_and_published_with_a_condition() -> anyhow::Result<()> {
    run("keys.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn a_paused_sidecar_shows() -> anyhow::Result<()> {
    run("push.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn a_secure_cluster_asks_for_a_token() -> anyhow::Result<()> {
    run("sign-in.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "needs Chromium and Node.js"]
async fn a_proxy_may_add_a_prefix_or_a_name() -> anyhow::Result<()> {
    run("proxy.test.js", LIMIT).await
}

#[tokio::test]
#[ignore = "a soak"]
async fn soak_pages_stay_small_with_ten_thousand_partitions() -> anyhow::Result<()> {
    run("large.test.js", 3 * LIMIT).await
}
