//! `busbar lock` on a real node: exit codes, signals, and the death of the command's children.

use anyhow::ensure;
use busbar_client::Record;
use busbar_tests::{
    cli::{Busbar, Running},
    process::ProcessCluster,
};
use rustix::process::Signal;

/// The child leaves the command's process group, and keeps stderr open. So the wait for `busbar lock`, which reads
/// stderr to its end, times out if the child survives.
const WITH_CHILD: &str = "timeout 900 sh -c 'echo started >&2; exec sleep 900' & wait";

fn start(cluster: &ProcessCluster, arguments: &[&str], script: &str) -> anyhow::Result<Running> {
    Busbar::new(cluster.servers()).start(&[&["lock"], arguments, &["--", "sh", "-c", script]].concat())
}

async fn hold(cluster: &ProcessCluster, name: &str, prelude: &str) -> anyhow::Result<Running> {
    let mut holder = start(cluster, &[name], &format!("{prelude}; {WITH_CHILD}"))?;
    holder.wait_for_stderr("started").await?;
    Ok(holder)
}

async fn takes_turns(cluster: &ProcessCluster) -> anyhow::Result<()> {
    let script = format!("echo $BUSBAR_LOCK_TOKEN; trap 'exit 7' TERM; {WITH_CHILD}");
    let mut first = start(cluster, &["turns", "--value", "web 1"], &script)?;
    first.wait_for_stderr("started").await?;
    let mut second = start(cluster, &["turns"], "echo $BUSBAR_LOCK_TOKEN")?;
    let refused = start(cluster, &["turns", "--no-wait"], "echo ran")?.wait().await?;
    ensure!(refused.code == Some(4), "{refused:?}");
    ensure!(refused.stdout.is_empty(), "a refused command has run");
    ensure!(refused.stderr.contains("is held by \"web 1\""), "{refused:?}");
    second.wait_for_stderr("waiting for the lock").await?;

    first.signal(Signal::TERM)?;
    let first = first.wait().await?;
    ensure!(first.code == Some(7), "the signal or the exit code is not passed on: {first:?}");
    let second = second.wait().await?.success()?;
    ensure!(second.stdout.trim().parse::<u64>()? > first.stdout.trim().parse()?, "the token has not risen");
    Ok(())
}

async fn stops_at_a_loss(cluster: &ProcessCluster) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let pid = dir.path().join("pid").display().to_string();
    let holder = hold(cluster, "lost", &format!("trap '' TERM; echo $$ >{pid}")).await?;
    cluster.client().await?.keys("busbar-locks").publish_if([Record::tombstone("lost")], []).await?;
    let next = start(cluster, &["lost"], &format!("! kill -0 $(cat {pid})"))?.wait().await?;
    ensure!(next.code == Some(0), "the command of a deleted lock runs beside the next holder: {next:?}");

    let stopped = holder.wait().await?;
    ensure!(stopped.code == Some(1), "after the loss: {stopped:?}");
    ensure!(stopped.stderr.contains("lost the lock \"lost\""), "{}", stopped.stderr);
    Ok(())
}

async fn dies_at_a_kill(cluster: &ProcessCluster) -> anyhow::Result<()> {
    let holder = hold(cluster, "killed", "true").await?;
    holder.signal(Signal::KILL)?;
    ensure!(holder.wait().await?.code.is_none(), "busbar lock has survived SIGKILL");
    Ok(())
}

/// The script dies of the signal. Its service shuts down only once the test has seen that the lock is still held.
async fn waits_for_a_clean_up(cluster: &ProcessCluster) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let go = dir.path().join("go");
    let clean_up = format!("until [ -e {} ]; do sleep 0.05; done; echo cleaned; exit", go.display());
    let service = format!("trap \"{clean_up}\" TERM; echo started >&2; while :; do sleep 0.05; done");
    let mut holder = start(cluster, &["clean-up"], &format!("sh -c '{service}'; true"))?;
    holder.wait_for_stderr("started").await?;
    holder.signal(Signal::TERM)?;
    holder.wait_for_stderr("waiting up to").await?;

    let named = cluster.client().await?.keys("busbar-locks").lock("clean-up").holder().await?;
    ensure!(named.is_some_and(|holder| holder.value.contains(" pid ")), "the lock is free, or has no default value");
    std::fs::write(go, "")?;
    let stopped = holder.wait().await?;
    ensure!(stopped.stdout == "cleaned\n", "{stopped:?}");
    ensure!(stopped.code == Some(143), "{stopped:?}");
    Ok(())
}

async fn kills_what_does_not_stop(cluster: &ProcessCluster) -> anyhow::Result<()> {
    let ended = start(cluster, &["stubborn", "--kill-after", "0"], "trap '' TERM; sleep 900 & exit 3")?.wait().await?;
    ensure!(ended.code == Some(3), "{ended:?}");
    ensure!(ended.stderr.contains("killing the processes"), "{ended:?}");
    Ok(())
}

async fn ends_a_nested_lock_at_a_loss(cluster: &ProcessCluster) -> anyhow::Result<()> {
    let busbar = busbar_tests::node::busbar().display().to_string();
    let job = format!("trap '' TERM; {WITH_CHILD}");
    let servers = cluster.servers();
    let arguments = ["lock", "outer", "--", &busbar, "lock", "inner", "--server", &servers, "--", "sh", "-c", &job];
    let mut holder = Busbar::new(cluster.servers()).start(&arguments)?;
    holder.wait_for_stderr("started").await?;
    cluster.client().await?.keys("busbar-locks").publish_if([Record::tombstone("outer")], []).await?;
    let stopped = holder.wait().await?;
    ensure!(stopped.code == Some(1), "after the loss: {stopped:?}");
    Ok(())
}

#[tokio::test]
async fn a_command_runs_only_while_busbar_lock_holds_its_lock() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    tokio::try_join!(takes_turns(&cluster), stops_at_a_loss(&cluster), dies_at_a_kill(&cluster))?;
    cluster.finish().await
}

#[tokio::test]
async fn the_lock_is_held_until_all_processes_of_the_command_are_gone() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    tokio::try_join!(
        waits_for_a_clean_up(&cluster),
        kills_what_does_not_stop(&cluster),
        ends_a_nested_lock_at_a_loss(&cluster)
    )?;
    cluster.finish().await
}

/// Stops `busbar lock` until another holder has run, and returns its exit code. The script may wait for the file `go`.
async fn exit_code_after_a_stop(cluster: &ProcessCluster, name: &str, script: &str) -> anyhow::Result<Option<i32>> {
    let dir = tempfile::tempdir()?;
    let enter = format!("cd {}", dir.path().display());
    let script = format!("{enter}; trap '' TERM; echo $$ >pid; echo started >&2; {script}");
    let mut holder = start(cluster, &[name, "--lease", "8s"], &script)?;
    holder.wait_for_stderr("started").await?;
    holder.signal(Signal::STOP)?;
    std::fs::write(dir.path().join("go"), "")?;

    let next = start(cluster, &[name], &format!("{enter}; ! kill -0 $(cat pid)"))?.wait().await?;
    ensure!(next.code == Some(0), "the first command runs beside the next holder: {next:?}");
    holder.signal(Signal::CONT)?;
    Ok(holder.wait().await?.code)
}

#[tokio::test]
#[ignore = "waits for a lease of 8 s"]
async fn a_stopped_busbar_lock_loses_its_command_and_reports_whether_that_had_finished() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let codes = tokio::try_join!(
        exit_code_after_a_stop(&cluster, "endless", "sleep 900"),
        exit_code_after_a_stop(&cluster, "short", "until [ -e go ]; do sleep 0.05; done; exit 3"),
    )?;
    assert_eq!(codes, (Some(1), Some(3)));
    cluster.finish().await
}
