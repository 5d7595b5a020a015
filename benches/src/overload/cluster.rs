//! A local cluster run by `busbar dev up`. This module owns only that process; stopping it stops the nodes.

use std::{
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use busbar_tests::node::resident_bytes;
use serde::Deserialize;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::timeout,
};

const READY_LIMIT: Duration = Duration::from_secs(90);
const COMMAND_LIMIT: Duration = Duration::from_secs(90);

/// A running cluster in a temporary directory.
pub(crate) struct LocalCluster {
    up: Child,
    ready: Ready,
}

/// The output of `dev up -o json`.
#[derive(Deserialize)]
struct Ready {
    dir: PathBuf,
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    address: String,
    http_address: String,
    pid: Option<u32>,
}

impl LocalCluster {
    /// Starts `nodes` nodes and waits until they have formed a cluster.
    pub(crate) async fn start(nodes: u16, base_port: u16) -> anyhow::Result<Self> {
        let mut command = Command::new(crate::broker_binary()?);
        command.args(["dev", "up", "--ephemeral", "-o", "json", "-n", &nodes.to_string()]);
        command.args(["--base-port", &base_port.to_string()]).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut up = command.spawn().context("run `busbar dev up`")?;
        let stdout = up.stdout.take().context("`busbar dev up` has no output")?;
        let mut lines = BufReader::new(stdout).lines();
        let line = timeout(READY_LIMIT, lines.next_line()).await.context("the cluster did not become ready")??;
        let Some(line) = line else { bail!("`busbar dev up` exited before the cluster was ready") };
        let ready =
            serde_json::from_str(&line).with_context(|| format!("parse the output of `busbar dev up`: {line}"))?;
        Ok(Self { up, ready })
    }

    /// The nodes' client addresses, comma-separated.
    pub(crate) fn servers(&self) -> String {
        self.ready.nodes.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(",")
    }

    /// The nodes' client addresses.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.ready.nodes.iter().map(|node| node.address.as_str())
    }

    /// The nodes' HTTP addresses.
    pub(crate) fn http_addresses(&self) -> impl Iterator<Item = &str> + Clone {
        self.ready.nodes.iter().map(|node| node.http_address.as_str())
    }

    /// The resident memory of each node in bytes.
    ///
    /// # Errors
    /// A node's original process is not running.
    pub(super) fn resident_bytes(&self) -> anyhow::Result<Vec<u64>> {
        self.ready.nodes.iter().filter_map(|node| node.pid).map(resident_bytes).collect()
    }

    /// Stops the nodes and removes the directory.
    pub(crate) async fn stop(mut self) -> anyhow::Result<()> {
        self.dev(&["down"]).await?;
        let ended: ExitStatus =
            timeout(COMMAND_LIMIT, self.up.wait()).await.context("`busbar dev up` did not exit")??;
        ensure!(ended.success(), "`busbar dev up` exited with {ended}");
        Ok(())
    }

    async fn dev(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let mut command = Command::new(crate::broker_binary()?);
        command.arg("dev").args(arguments).arg("--dir").arg(&self.ready.dir).kill_on_drop(true);
        let output = timeout(COMMAND_LIMIT, command.output()).await;
        let output = output.with_context(|| format!("`busbar dev {}` did not exit", arguments.join(" ")))??;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`busbar dev {}`: {}", arguments.join(" "), errors.trim());
        Ok(())
    }
}
