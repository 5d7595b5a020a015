//! A short run of `busbar-chaos`: real processes are killed, paused and cut off, and the checker gives the verdict.
//! `make soak` runs it for longer and with every kind of fault.

use anyhow::{Context as _, ensure};
use busbar_tests::node::program;
use tokio::process::Command;

const KILLS: u64 = 5;
const FAULTS: &str = "kill-leader,kill,kill-all,pause,cut";

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn five_kills_lose_duplicate_and_reorder_nothing() -> anyhow::Result<()> {
    kills_leave_a_clean_history(KILLS, &["--raft-groups", "2"]).await
}

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn transfers_are_booked_exactly_once_under_kills() -> anyhow::Result<()> {
    kills_leave_a_clean_history(1, &["--transfers", "--rate", "30"]).await
}

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn kills_in_a_secure_cluster_lose_duplicate_and_reorder_nothing() -> anyhow::Result<()> {
    kills_leave_a_clean_history(2, &["--secure"]).await
}

async fn kills_leave_a_clean_history(kills_min: u64, flags: &[&str]) -> anyhow::Result<()> {
    // The seed fixes the fault schedule. Its effects depend on the machine. Every wait of the program has a deadline.
    let arguments = ["--seed", "1", "--minutes", "0", "--kills", &kills_min.to_string(), "--faults", FAULTS];
    let output = Command::new(program("busbar-chaos")).args(arguments).args(flags).output().await?;
    let report = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "it failed: {report}");
    ensure!(report.contains("verdict      clean"), "no \"verdict clean\" in: {report}");

    let kills = report.lines().find_map(|line| line.strip_prefix("killed ")?.split_whitespace().next());
    let kills: u64 = kills.with_context(|| format!("no count of kills in:\n{report}"))?.parse()?;
    ensure!(kills >= kills_min, "{report}");
    Ok(())
}
