//! A reader of stderr that hangs stops neither a node nor a command.

use std::{
    io::Write as _,
    os::{fd::OwnedFd, unix::net::UnixStream},
};

use anyhow::Context as _;
use busbar_tests::{
    cli::{Busbar, command, wait_for_output},
    process::ProcessCluster,
    wait::eventually,
};
use rustix::process::{Pid, Signal, kill_process};

const LIMIT: std::time::Duration = std::time::Duration::from_secs(60);

/// A stream on which the next write blocks, and its reader.
fn full_stream() -> anyhow::Result<(OwnedFd, UnixStream)> {
    let (mut writer, reader) = UnixStream::pair()?;
    writer.set_nonblocking(true)?;
    while writer.write(&[b'\n'; 1024]).is_ok() {}
    writer.set_nonblocking(false)?;
    Ok((writer.into(), reader))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_and_a_responder_work_and_stop() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(1).await?;
    let servers = cluster.servers();
    cluster.stop(1).await?;
    let config = cluster.node(1)?.config_file().display().to_string();
    let (log, _hung) = full_stream()?;
    let node = command(&["serve", "--config", &config]).stderr(log.try_clone()?).spawn()?;

    let busbar = Busbar::new(servers.clone());
    eventually(LIMIT, "the node serves", || busbar.text(&["topic", "create", "t", "--replicas", "1"])).await?;
    let responder = command(&["reply", "t", "--exec", "cat", "--server", &servers]).stderr(log).spawn()?;
    let reply = eventually(LIMIT, "a reply", || busbar.text(&["request", "t", "ping"])).await?;
    assert_eq!(reply, "ping\n");

    for process in [responder, node] {
        let pid = process.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("the process has exited")?;
        kill_process(pid, Signal::TERM)?;
        wait_for_output(process, "a process with a hung log").await?.success()?;
    }
    cluster.restart(1).await?;
    cluster.finish().await
}
