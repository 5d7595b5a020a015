//! A local cluster of `busbar dev up --detach`. It stops at the latest when this process exits.

use std::{path::PathBuf, process::Stdio, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_tests::node::resident_bytes;
use serde::Deserialize;
use tokio::{process::Command, time::timeout};

const COMMAND_LIMIT: Duration = Duration::from_secs(90);

/// A running cluster in a temporary directory, as `dev up -o json` prints it.
#[derive(Deserialize)]
pub(crate) struct LocalCluster {
    dir: String,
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
        let nodes = format!("--nodes={nodes}");
        let port = format!("--base-port={base_port}");
        let owner = format!("--owner={}", std::process::id());
        let ready = dev(&["up", "--detach", "--ephemeral", "--output=json", &nodes, &port, &owner]).await?;
        serde_json::from_slice(&ready).context("parse the output of `busbar dev up`")
    }

    /// The nodes' client addresses, comma-separated.
    pub(crate) fn servers(&self) -> String {
        self.nodes.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(",")
    }

    /// The nodes' client addresses.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().map(|node| node.address.as_str())
    }

    /// The nodes' HTTP addresses.
    pub(crate) fn http_addresses(&self) -> impl Iterator<Item = &str> + Clone {
        self.nodes.iter().map(|node| node.http_address.as_str())
    }

    pub(super) fn dir(&self) -> PathBuf {
        PathBuf::from(&self.dir)
    }

    pub(super) fn pids(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().filter_map(|node| node.pid)
    }

    /// The resident memory of each node in bytes.
    ///
    /// # Errors
    /// A node's original process is not running.
    pub(super) fn resident_bytes(&self) -> anyhow::Result<Vec<u64>> {
        self.pids().map(resident_bytes).collect()
    }

    /// Stops the nodes and removes the directory.
    pub(crate) async fn stop(self) -> anyhow::Result<()> {
        dev(&["down", "--dir", &self.dir]).await.map(drop)
    }
}

/// Runs a `busbar dev` command, and returns its stdout.
async fn dev(arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
    let name = format!("`busbar dev {}`", arguments.join(" "));
    let mut command = Command::new(crate::broker_binary()?);
    command.arg("dev").args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(COMMAND_LIMIT, command.output()).await.with_context(|| format!("{name} did not exit"))??;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(output.stdout)
}
