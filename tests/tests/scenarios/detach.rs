//! `busbar dev up --detach`: it returns with a running cluster or with none, and the cluster can end with its owner.

use std::{fs, net::TcpListener, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use busbar_tests::{
    cli::{command, run, wait_for_output},
    dev::DevCluster,
    node::{busbar, free_base_port},
    wait::{eventually, within},
};
use rustix::process::{Pid, getsid};
use serde_json::Value;
use tokio::{io::AsyncReadExt as _, process::Command};

const LIMIT: Duration = Duration::from_secs(90);

/// The command lines of the running processes that name a cluster's directory.
fn processes(dir: &str) -> anyhow::Result<Vec<String>> {
    let lines = fs::read_dir("/proc")?.flatten().filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    let lines = lines.map(|line| String::from_utf8_lossy(&line).into_owned());
    Ok(lines.filter(|line| line.contains(dir)).collect())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_detached_cluster_holds_no_pipe_and_runs_until_down() -> anyhow::Result<()> {
    let cluster = DevCluster::new()?;
    // The substitution ends only when no process has its pipe open, as stdout or as descriptor 7.
    let script = r#"said=$("$0" dev up --detach -n 2 --dir "$1" --base-port "$2" --owner "$3" 7>&1) && echo "$said""#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(busbar()).arg(&cluster.dir);
    shell.args([cluster.port.to_string(), std::process::id().to_string()]);
    let shell = shell.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let up = wait_for_output(shell, "dev up --detach").await?.success()?;
    let lines: Vec<&str> = up.stdout.lines().collect();
    ensure!(matches!(lines[..], [head, _, _, "ready"] if head.starts_with("node ")), "{up:?}");
    ensure!(up.stderr.contains("the console is at http://"), "no \"the console is at http://\" in: {up:?}");
    ensure!(up.stderr.contains("busbar dev down"), "no \"busbar dev down\" in: {up:?}");
    run(&["topic", "create", "t", "--replicas", "2", "--server", &cluster.server()]).await?.success()?;

    let status = cluster.dev(&["status", "-o", "json"]).await?.success()?.json()?;
    let supervisor = status["supervisor"].as_i64().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    ensure!(Some(getsid(supervisor)?) == supervisor, "the supervisor does not lead a session: {status}");
    let second = cluster.up(&[]).await?;
    ensure!(second.code == Some(1), "exit code is not 1: {second:?}");
    ensure!(second.stderr.contains("already runs"), "no \"already runs\" in: {second:?}");
    assert_eq!(processes(&cluster.dir)?.len(), 3);
    cluster.dev(&["down"]).await?.success()?;
    assert_eq!(processes(&cluster.dir)?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_cluster_that_cannot_start_leaves_nothing_running() -> anyhow::Result<()> {
    let cluster = DevCluster::new()?;
    let fails_with = async |flags: &[&str], cause: &str| {
        let up = cluster.up(flags).await?;
        ensure!(up.code == Some(1), "exit code is not 1: {up:?}");
        ensure!(up.stderr.contains(cause), "no {cause:?} in: {up:?}");
        ensure!(!up.stdout.contains("ready"), "unexpected \"ready\" in: {up:?}");
        assert_eq!(processes(&cluster.dir)?, [""; 0]);
        Ok(())
    };
    let taken = TcpListener::bind(cluster.server())?;
    fails_with(&[], "is in use").await?;
    drop(taken);
    // Node 1 starts, and node 2 can't create its data directory.
    fs::create_dir_all(format!("{}/node-2", cluster.dir))?;
    fs::write(format!("{}/node-2/data", cluster.dir), "")?;
    fails_with(&["-n", "2"], "node 2 exited").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_cluster_stops_when_its_owner_is_killed() -> anyhow::Result<()> {
    let cluster = DevCluster::new()?;
    let mut owner = Command::new("cat").stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
    let pid = owner.id().context("no pid")?.to_string();
    let port = cluster.port.to_string();
    let flags = ["up", "--detach", "-n", "1", "--base-port", &port, "--owner", &pid, "-o", "json"];
    let ready: Value = cluster.dev(&flags).await?.success()?.json()?;
    ensure!(ready["ready"] == true, "ready is not true: {ready}");
    ensure!(ready["nodes"][0]["address"] == cluster.server(), "wrong address: {ready}");
    // As an owner does that cleans up without `dev down`.
    fs::remove_file(format!("{}/cluster.json", cluster.dir))?;
    owner.kill().await?;
    eventually(LIMIT, "the cluster has stopped", || async {
        let running = processes(&cluster.dir)?;
        ensure!(running.is_empty(), "{running:?}");
        Ok(())
    })
    .await?;
    let again = cluster.dev(&flags).await?;
    ensure!(again.code == Some(1), "exit code is not 1: {again:?}");
    ensure!(again.stderr.contains("is not running"), "no \"is not running\" in: {again:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_killed_demo_leaves_no_process_and_no_file() -> anyhow::Result<()> {
    let temporary = tempfile::tempdir()?;
    let port = free_base_port()?.to_string();
    let dir = temporary.path().display().to_string();
    let mut demo =
        command(&["demo", "--rate", "1", "--seconds", "600", "--base-port", &port]).env("TMPDIR", &dir).spawn()?;
    let mut progress = demo.stderr.take().context("no stderr")?;
    within(LIMIT, "the nodes are started", async { Ok(progress.read_u8().await?) }).await?;
    ensure!(!processes(&dir)?.is_empty());
    demo.kill().await?;
    eventually(LIMIT, "the cluster is gone", || async {
        let running = processes(&dir)?;
        ensure!(running.is_empty(), "processes still run: {running:?}");
        ensure!(fs::read_dir(&dir)?.next().is_none(), "the directory is not empty: {running:?}");
        Ok(())
    })
    .await
}
