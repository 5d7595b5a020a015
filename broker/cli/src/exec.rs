//! Runs a shell command for one record, for `busbar sub --exec` and `busbar reply --exec`. The value goes to its stdin
//! and everything else into `BUSBAR_*` variables (`docs/reference/CLI.md`, "Commands for records"). The caller
//! interprets the result.
//!
//! Invariants: captured stdout is bounded; on a timeout or cancellation, the command's whole process group is killed.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use busbar_client::ConsumedRecord;
use busbar_proto::limits;
use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
};

/// The most stdout that is captured. No record can be larger.
const STDOUT_BYTES_MAX: u64 = limits::LARGE_BATCH_BYTES_MAX as u64;
/// Longer values are left out of the environment, because the system refuses to start a command with very long ones.
const VARIABLE_BYTES_MAX: usize = 32 << 10;
/// The limit for all variables together.
const VARIABLES_BYTES_MAX: usize = 256 << 10;

/// A shell command and how to run it.
#[derive(Clone, Debug)]
pub(crate) struct Exec {
    command: String,
    timeout: Option<Duration>,
    captures_stdout: bool,
}

/// The result of a command that has exited.
#[derive(Debug)]
pub(crate) struct Exited {
    pub(crate) status: ExitStatus,
    /// The command's stdout; empty unless it was captured.
    pub(crate) stdout: Bytes,
}

/// The process group of a running command, killed on drop.
struct Group(Option<Pid>);

impl Group {
    /// The group of a process that leads a group.
    fn led_by(leader: &Child) -> Self {
        Self(leader.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // The group's id is not reused while its leader is unreaped or any member lives.
        if let Some(leader) = self.0 {
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

impl Exec {
    /// A command for `sh -c` that inherits stdout and has no timeout.
    pub(crate) fn new(command: String) -> Self {
        Self { command, timeout: None, captures_stdout: false }
    }

    /// A command whose stdout is captured in [`Exited`], and which is killed after `timeout`.
    pub(crate) fn with_result(command: String, timeout: Duration) -> Self {
        Self { command, timeout: Some(timeout), captures_stdout: true }
    }

    /// Runs the command for a record and waits for it to exit. `attempt` is the delivery count, where there is one.
    /// Cancelling the call kills the command.
    ///
    /// # Errors
    /// If the command can't be started or awaited, times out, or prints too much.
    pub(crate) async fn run(&self, record: &ConsumedRecord, attempt: Option<u32>) -> anyhow::Result<Exited> {
        let mut command = Command::new("sh");
        command.arg("-c").arg(&self.command).envs(variables(record, attempt));
        command.stdin(Stdio::piped()).kill_on_drop(true).process_group(0);
        if self.captures_stdout {
            command.stdout(Stdio::piped());
        }

        let child = command.spawn().context("the command can't be started")?;
        let mut group = Group::led_by(&child);
        let exit = wait_for_exit(child, record.value());
        let exited = match self.timeout {
            None => exit.await,
            Some(timeout) => match tokio::time::timeout(timeout, exit).await {
                Ok(exited) => exited,
                Err(_) => bail!("the command took longer than {}: killed", humantime::format_duration(timeout)),
            },
        };

        // The command has not timed out, so dropping `group` must not kill the process group.
        group.0 = None;
        exited
    }
}

/// Writes `input` and reads stdout concurrently, so that neither pipe can fill up and block the command.
async fn wait_for_exit(mut child: Child, input: &Bytes) -> anyhow::Result<Exited> {
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();

    let writing = async {
        if let Some(mut stdin) = stdin {
            // A command may exit without reading all its input.
            let _ = stdin.write_all(input).await;
        }
    };
    let reading = async {
        let mut bytes = Vec::new();
        if let Some(stdout) = stdout {
            stdout.take(STDOUT_BYTES_MAX + 1).read_to_end(&mut bytes).await?;
        }
        anyhow::Ok(bytes)
    };

    let ((), stdout) = tokio::join!(writing, reading);
    let stdout = stdout.context("the command's output can't be read")?;
    let status = child.wait().await.context("can't wait for the command to exit")?;
    if stdout.len() as u64 > STDOUT_BYTES_MAX {
        bail!("the command printed more than {STDOUT_BYTES_MAX} bytes, the size limit of a record");
    }
    Ok(Exited { status, stdout: stdout.into() })
}

/// Builds `BUSBAR_TOPIC`, `_PARTITION`, `_OFFSET` and `_TIMESTAMP`, `_ATTEMPT`, `_REPLAY`, `_TOMBSTONE` and `_KEY` if
/// present, and `_HEADER_NAME` for each header. The environment can't hold NUL bytes, so such a value is base64-encoded
/// under `.._BASE64`. Values that are too long are left out.
fn variables(record: &ConsumedRecord, attempt: Option<u32>) -> Vec<(OsString, OsString)> {
    let mut variables: Vec<(OsString, OsString)> = vec![
        ("BUSBAR_TOPIC".into(), record.topic().to_owned().into()),
        ("BUSBAR_PARTITION".into(), record.partition().to_string().into()),
        ("BUSBAR_OFFSET".into(), record.offset().to_string().into()),
        ("BUSBAR_TIMESTAMP".into(), record.timestamp_ms().to_string().into()),
    ];
    if let Some(attempt) = attempt {
        variables.push(("BUSBAR_ATTEMPT".into(), attempt.to_string().into()));
    }
    if record.is_replay() {
        variables.push(("BUSBAR_REPLAY".into(), "true".into()));
    }
    if record.is_null() {
        variables.push(("BUSBAR_TOMBSTONE".into(), "true".into()));
    }

    let key = record.key().map(|key| ("BUSBAR_KEY".to_owned(), key));
    let headers = record.headers().map(|(name, value)| (header_variable(name), value));
    variables.extend(within_bounds(key.into_iter().chain(headers)));
    variables
}

/// Encodes values for the environment and keeps those that fit within the limits.
fn within_bounds<'a>(values: impl Iterator<Item = (String, &'a Bytes)>) -> Vec<(OsString, OsString)> {
    let mut remaining = VARIABLES_BYTES_MAX;
    let mut variables = Vec::new();
    for (name, value) in values {
        let (name, value) = if value.contains(&0) {
            (format!("{name}_BASE64"), OsString::from(STANDARD.encode(value)))
        } else {
            (name, OsStr::from_bytes(value).to_owned())
        };
        let bytes = name.len() + value.len();
        if bytes <= remaining.min(VARIABLE_BYTES_MAX) {
            remaining -= bytes;
            variables.push((name.into(), value));
        }
    }
    variables
}

/// Maps `content-type` to `BUSBAR_HEADER_CONTENT_TYPE`.
fn header_variable(name: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    let name: String = name.chars().map(plain).collect();
    format!("BUSBAR_HEADER_{name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_names_map_to_variable_names() {
        for (name, want) in [
            ("traceparent", "BUSBAR_HEADER_TRACEPARENT"),
            ("content-type", "BUSBAR_HEADER_CONTENT_TYPE"),
            ("a=b ä\0", "BUSBAR_HEADER_A_B___"),
            ("", "BUSBAR_HEADER_"),
        ] {
            assert_eq!(header_variable(name), want);
        }
    }

    #[test]
    fn variables_are_encoded_and_bounded() {
        let long = Bytes::from(vec![b'x'; VARIABLE_BYTES_MAX + 1]);
        let fits = Bytes::from(vec![b'x'; VARIABLE_BYTES_MAX - 1]);
        let text = Bytes::from_static(b"x\xff");
        let zero = Bytes::from_static(b"x\0");
        let values = [("A", &text), ("B", &zero), ("C", &long), ("D", &fits)];
        let variables = within_bounds(values.into_iter().map(|(name, value)| (name.to_owned(), value)));
        let names: Vec<_> = variables.iter().map(|(name, value)| (name.to_str(), value.len())).collect();
        assert_eq!(names, [(Some("A"), 2), (Some("B_BASE64"), 4), (Some("D"), VARIABLE_BYTES_MAX - 1)]);
        assert_eq!((variables[0].1.as_bytes(), variables[1].1.as_bytes()), (&b"x\xff"[..], &b"eAA="[..]));
        let many = within_bounds((0..100).map(|_| ("E".to_owned(), &fits)));
        assert_eq!(many.len(), VARIABLES_BYTES_MAX / VARIABLE_BYTES_MAX, "the total is bounded too");
    }
}
