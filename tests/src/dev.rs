//! A local cluster of `busbar dev up --detach`. It stops when it is dropped, or when the test's process is killed.

use std::fs;

use anyhow::Context;
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    cli::{CommandOutput, command, run},
    ports::free_base_port,
};

/// The directory and the ports of a local cluster.
#[derive(Debug)]
pub struct DevCluster {
    /// The cluster's directory. Its name needs quoting in a shell.
    pub dir: String,
    /// The client port of node 1.
    pub port: u16,
    _temp: TempDir,
}

impl DevCluster {
    /// Reserves a directory and ports, without starting the cluster.
    ///
    /// # Errors
    /// The directory can't be created, or no ports are free.
    pub fn new() -> anyhow::Result<Self> {
        let temp = tempfile::tempdir()?;
        let dir = temp.path().join("it's $a dir").to_str().context("the path is not UTF-8")?.to_owned();
        Ok(Self { dir, port: free_base_port()?, _temp: temp })
    }

    /// The client address of node 1.
    pub fn server(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Runs `dev up --detach` with these flags.
    ///
    /// # Errors
    /// As [`run`].
    pub async fn up(&self, flags: &[&str]) -> anyhow::Result<CommandOutput> {
        let port = self.port.to_string();
        let owner = std::process::id().to_string();
        self.dev(&[&["up", "--detach", "--base-port", &port, "--owner", &owner], flags].concat()).await
    }

    /// Runs a `dev` command on this cluster.
    ///
    /// # Errors
    /// As [`run`].
    pub async fn dev(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        run(&[&["dev"], arguments, &["--dir", &self.dir]].concat()).await
    }

    /// The nodes in `cluster.json`.
    ///
    /// # Errors
    /// The file is missing or invalid.
    pub fn nodes(&self) -> anyhow::Result<Vec<Value>> {
        let file: Value = serde_json::from_slice(&fs::read(format!("{}/cluster.json", self.dir))?)?;
        file["nodes"].as_array().cloned().context("no nodes")
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // Fails if the cluster was never started.
        drop(command(&["dev", "down", "--dir", &self.dir]).as_std_mut().output());
    }
}
