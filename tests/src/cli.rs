//! Runs the `busbar` command as a user would, and captures its exit code and output.

use std::{
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::Value;
use tokio::{
    io::AsyncWriteExt as _,
    process::{Child, Command},
};

use crate::{node::busbar, wait::within};

/// Timeout for a command that exits by itself.
const COMMAND_LIMIT: Duration = Duration::from_secs(90);

/// The result of a command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// The exit code, or `None` if a signal killed the command.
    pub code: Option<i32>,
    /// The captured stdout.
    pub stdout: String,
    /// The captured stderr.
    pub stderr: String,
}

impl CommandOutput {
    fn new(output: Output) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Self { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
    }

    /// Checks that the command exited with 0.
    ///
    /// # Errors
    /// It did not.
    pub fn success(self) -> anyhow::Result<Self> {
        ensure!(self.code == Some(0), "the command failed: {self:#?}");
        Ok(self)
    }

    /// Parses stdout as one JSON document.
    ///
    /// # Errors
    /// The output is not JSON.
    pub fn json(&self) -> anyhow::Result<Value> {
        serde_json::from_str(&self.stdout).with_context(|| format!("no JSON: {self:#?}"))
    }

    /// Parses stdout as one JSON document per line.
    ///
    /// # Errors
    /// A line is not JSON.
    pub fn json_lines(&self) -> anyhow::Result<Vec<Value>> {
        self.stdout.lines().map(|line| serde_json::from_str(line).with_context(|| format!("no JSON: {line}"))).collect()
    }
}

/// Builds the command with these arguments and without `BUSBAR_*` variables.
pub fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(busbar());
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("BUSBAR_")) {
        command.env_remove(name);
    }
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// Runs the command to completion.
///
/// # Errors
/// The command can't start or does not exit.
pub async fn run(arguments: &[&str]) -> anyhow::Result<CommandOutput> {
    wait_for_output(command(arguments).spawn()?, &arguments.join(" ")).await
}

/// Runs the command with `input` on its stdin.
///
/// # Errors
/// As [`run`].
pub async fn run_with_input(arguments: &[&str], input: &str) -> anyhow::Result<CommandOutput> {
    let mut child = command(arguments).stdin(Stdio::piped()).spawn()?;
    let mut stdin = child.stdin.take().context("no stdin")?;
    let input = input.to_owned();
    let writing = tokio::spawn(async move { stdin.write_all(input.as_bytes()).await });
    let ran = wait_for_output(child, &arguments.join(" ")).await?;
    // A command may exit without reading all its input. Only its exit code matters then.
    drop(writing.await?);
    Ok(ran)
}

/// Waits for a started command to exit.
///
/// # Errors
/// The wait times out.
pub async fn wait_for_output(child: Child, name: &str) -> anyhow::Result<CommandOutput> {
    within(COMMAND_LIMIT, &format!("busbar {name}"), async { Ok(CommandOutput::new(child.wait_with_output().await?)) })
        .await
}
