//! One `busbar serve` process with its own directory for configuration, data and log output. The process is signalled
//! through its handle, never by name, and is killed when the handle is dropped.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
};

use crate::wait::within;
pub use crate::{
    ports::{free_address, free_addresses, free_base_port, prefer_ports},
    programs::{busbar, example, program},
};

/// Timeout for a process to print its `ready` line. It allows for a full journal and a busy machine.
const READY_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for a process to exit after SIGTERM.
const STOP_LIMIT: Duration = Duration::from_secs(60);
/// The number of log lines shown when a test fails.
const LOG_LINES_SHOWN: usize = 40;

/// The resident memory (`VmRSS`) of a process in bytes.
///
/// # Errors
/// The process is not running, or the system is not Linux.
pub fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/status");
    let status = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix("kB"));
    Ok(kib.with_context(|| format!("{path} has no VmRSS"))?.trim().parse::<u64>()? << 10)
}

/// A node's directory and addresses, and its process while it runs.
#[derive(Debug)]
pub struct ServerNode {
    /// The node id. A joining node has it only after it has started.
    pub id: u64,
    /// The address for clients.
    pub address: String,
    /// The address for other nodes.
    pub peer_address: String,
    /// The advertised client and peer addresses. They differ from the above when the node is behind a proxy.
    pub advertised: [String; 2],
    /// The address for Kafka clients, if the node serves them.
    pub kafka_address: Option<String>,
    /// The advertised one, if the node is behind a proxy.
    pub advertised_kafka: Option<String>,
    /// The value of `node.rack`.
    pub rack: Option<String>,
    /// The binary for the next start. `None` means [`busbar`].
    pub binary: Option<PathBuf>,
    /// Environment variables for the next start.
    pub variables: Vec<(String, String)>,
    http_address: Option<String>,
    dir: PathBuf,
    child: Option<Child>,
}

impl ServerNode {
    /// Creates the node's directory, without starting the node.
    ///
    /// # Errors
    /// The directory can't be created.
    pub fn new(id: u64, dir: PathBuf, [address, peer_address]: [String; 2]) -> anyhow::Result<Self> {
        fs::create_dir_all(&dir)?;
        let advertised = [address.clone(), peer_address.clone()];
        Ok(Self {
            id,
            address,
            peer_address,
            advertised,
            kafka_address: None,
            advertised_kafka: None,
            rack: None,
            binary: None,
            variables: Vec::new(),
            http_address: None,
            dir,
            child: None,
        })
    }

    /// Writes the configuration file.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn configure(&self, text: &str) -> io::Result<()> {
        fs::write(self.config_file(), text)
    }

    /// The path of `node.toml`.
    pub fn config_file(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// The file that has [`Self::log`].
    pub fn log_file(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    /// The node's log output over all its runs.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_file()).unwrap_or_default()).into_owned()
    }

    /// The last lines of [`Self::log`].
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
    }

    /// The address of the HTTP port, from the last `ready` line.
    ///
    /// # Errors
    /// The node has none.
    pub fn http_address(&self) -> anyhow::Result<&str> {
        self.http_address.as_deref().with_context(|| format!("node {} serves no HTTP", self.id))
    }

    /// The address for Kafka clients.
    ///
    /// # Errors
    /// The node has none.
    pub fn kafka_address(&self) -> anyhow::Result<&str> {
        self.kafka_address.as_deref().with_context(|| format!("node {} serves no Kafka clients", self.id))
    }

    /// Whether the process is running or paused.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Starts the process without waiting for [`Self::ready`].
    ///
    /// # Errors
    /// The node is already running, or the binary can't be run.
    pub fn spawn(&mut self) -> anyhow::Result<()> {
        ensure!(self.child.is_none(), "node {} is already running", self.id);
        let log = File::options().create(true).append(true).open(self.log_file())?;
        let mut command = Command::new(self.binary.clone().unwrap_or_else(busbar));
        command.arg("serve").arg("--config").arg(self.config_file());
        for (name, _) in std::env::vars_os().filter(|(name, _)| name != "BUSBAR_LOG") {
            if ["BUSBAR_", "AWS_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                command.env_remove(name);
            }
        }
        command.envs(self.variables.clone());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).kill_on_drop(true);
        self.child = Some(command.spawn().context("can't run busbar serve")?);
        Ok(())
    }

    /// Waits for the `ready` line of a spawned node and reads the node id from it.
    ///
    /// # Errors
    /// The process exits first, or the wait times out.
    pub async fn ready(&mut self) -> anyhow::Result<()> {
        let child = self.child.as_mut().context("the node was not started")?;
        let stdout = child.stdout.take().context("the node is already ready")?;
        let line = async {
            let mut lines = BufReader::new(stdout).lines();
            while let Some(line) = lines.next_line().await? {
                if line.starts_with("ready ") {
                    return Ok(Some(line));
                }
            }
            Ok(None)
        };
        let what = format!("node {} becomes ready", self.id);
        let Some(line) = within(READY_LIMIT, &what, line).await? else {
            let status = self.wait().await?;
            bail!("node {} exited ({status}) before it was ready:\n{}", self.id, self.log_tail());
        };
        self.http_address = line.split_whitespace().find_map(|word| word.strip_prefix("http=")).map(str::to_owned);
        let id = line.split_whitespace().find_map(|word| word.strip_prefix("node="));
        self.id = id.and_then(|id| id.parse().ok()).with_context(|| format!("{line:?} has no node id"))?;
        Ok(())
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// The node is not running.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        // The child is not reaped before `wait`, so its pid can't have been reused.
        kill_process(self.pid()?, signal).with_context(|| format!("can't signal node {}", self.id))
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// The node is not running, or the wait times out.
    pub async fn wait(&mut self) -> anyhow::Result<ExitStatus> {
        let mut child = self.child.take().with_context(|| format!("node {} is not running", self.id))?;
        within(STOP_LIMIT, &format!("node {} exits", self.id), async { Ok(child.wait().await?) }).await
    }

    /// The resident memory of the process in bytes.
    ///
    /// # Errors
    /// The node is not running.
    pub fn resident_bytes(&self) -> anyhow::Result<u64> {
        resident_bytes(self.pid()?.as_raw_nonzero().get().unsigned_abs())
    }

    /// Makes the process's allocations fail once it has mapped `more_bytes` beyond what it has now.
    ///
    /// # Errors
    /// The node is not running.
    pub fn cap_memory(&self, more_bytes: u64) -> anyhow::Result<()> {
        use rustix::process::{Resource, Rlimit, prlimit};
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()?.as_raw_nonzero()))?;
        let mapped = status.lines().find_map(|line| line.strip_prefix("VmData:")?.trim().strip_suffix(" kB"));
        let limit = Some(mapped.context("no VmData")?.parse::<u64>()? * 1024 + more_bytes);
        prlimit(Some(self.pid()?), Resource::Data, Rlimit { current: limit, maximum: limit })?;
        Ok(())
    }

    /// The size of the data directory in bytes.
    pub fn disk_bytes(&self) -> u64 {
        disk_bytes(&self.data())
    }

    fn pid(&self) -> anyhow::Result<Pid> {
        let raw = self.child.as_ref().and_then(Child::id).and_then(|id| i32::try_from(id).ok());
        raw.and_then(Pid::from_raw).with_context(|| format!("node {} is not running", self.id))
    }
}

fn disk_bytes(dir: &Path) -> u64 {
    // The node may delete files during the scan.
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let bytes = entries.flatten().map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => disk_bytes(&entry.path()),
        _ => entry.metadata().map_or(0, |meta| meta.len()),
    });
    bytes.sum()
}
