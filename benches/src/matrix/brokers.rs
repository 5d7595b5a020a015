//! Finds the cluster's processes and disks on this machine. `gauge` reads their counters.
//!
//! A pid from a cluster file is checked before use, because the file may be stale and the pid reused.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use super::options::Options;

/// The name of a broker's process.
const PROCESS_NAME: &str = "busbar";

/// The brokers on this machine.
#[derive(Clone, Debug, Default)]
pub(super) struct Brokers {
    /// Their processes.
    pub(super) pids: Vec<u32>,
    /// Their data directories. Empty if the options name none.
    pub(super) data: Vec<PathBuf>,
    /// The disks that hold those directories.
    pub(super) disks: Vec<Disk>,
    /// Their client addresses, if known from the cluster's directory.
    pub(super) servers: Option<String>,
}

/// A disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Disk {
    /// Its name: `vda`.
    pub(super) name: String,
    /// The file with its counters.
    pub(super) stat: PathBuf,
    /// The cache mode. A `write back` cache needs flushes, and a `write through` cache never receives any.
    pub(super) cache: Option<String>,
}

/// The part of `cluster.json` that is needed here.
#[derive(Deserialize)]
struct ClusterFile {
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    pid: Option<u32>,
    address: String,
    data: PathBuf,
    #[serde(default)]
    removed: bool,
}

impl Brokers {
    /// Finds the brokers that the options name. Returns `None` if they name none, as for a remote cluster.
    ///
    /// # Errors
    /// The directory has no running cluster, or a process does not exist.
    pub(super) fn find(options: &Options) -> anyhow::Result<Option<Self>> {
        let mut brokers = match &options.dir {
            Some(dir) => Self::of_cluster(dir)?,
            None if options.pids.is_empty() => return Ok(None),
            None => Self { pids: options.pids.clone(), data: options.data.clone(), ..Self::default() },
        };
        for pid in &brokers.pids {
            ensure!(Path::new(&format!("/proc/{pid}/stat")).exists(), "no process {pid} to watch on this machine");
        }
        let disks: BTreeSet<Disk> = brokers.data.iter().filter_map(|dir| disk_of(dir)).collect();
        brokers.disks = disks.into_iter().collect();
        Ok(Some(brokers))
    }

    fn of_cluster(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join("cluster.json");
        let text = fs::read_to_string(&path).with_context(|| {
            format!("read {}: give the directory of a cluster started by `busbar dev up --dir`", path.display())
        })?;
        let brokers = Self::from_cluster_file(&text).with_context(|| format!("read {}", path.display()))?;
        ensure!(!brokers.pids.is_empty(), "no broker of {} is running: start them with `busbar dev up`", dir.display());
        for pid in &brokers.pids {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            ensure!(name.trim() == PROCESS_NAME, "{}: process {pid} is not a broker", path.display());
        }
        Ok(brokers)
    }

    fn from_cluster_file(text: &str) -> serde_json::Result<Self> {
        let file: ClusterFile = serde_json::from_str(text)?;
        let running: Vec<Node> = file.nodes.into_iter().filter(|node| !node.removed && node.pid.is_some()).collect();
        let servers = running.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(",");
        Ok(Self {
            pids: running.iter().filter_map(|node| node.pid).collect(),
            servers: Some(servers).filter(|servers| !servers.is_empty()),
            data: running.into_iter().map(|node| node.data).collect(),
            disks: Vec::new(),
        })
    }
}

/// The disk that holds a directory. Returns `None` if it is not a block device, as with tmpfs or a network file system.
#[cfg(target_os = "linux")]
fn disk_of(dir: &Path) -> Option<Disk> {
    use std::os::linux::fs::MetadataExt as _;
    // A data directory that does not exist yet will be on its parent's disk.
    let device = dir.ancestors().find_map(|dir| fs::metadata(dir).ok())?.st_dev();
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let entry = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    // Flushes are counted for the whole disk only.
    let disk = if entry.join("partition").exists() { entry.parent()?.to_path_buf() } else { entry };
    let cache = fs::read_to_string(disk.join("queue/write_cache")).ok().map(|text| text.trim().to_owned());
    Some(Disk { name: disk.file_name()?.to_string_lossy().into_owned(), stat: disk.join("stat"), cache })
}

#[cfg(not(target_os = "linux"))]
fn disk_of(_: &Path) -> Option<Disk> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_file_names_the_running_nodes() {
        let node = |id: u32, pid: &str, more: &str| {
            format!(
                r#"{{"id":{id},"pid":{pid},"address":"127.0.0.1:740{id}","peer_address":"-","data":"/d/node-{id}/data"{more}}}"#
            )
        };
        let nodes = [node(1, "11", ""), node(2, "null", ""), node(3, "33", ""), node(4, "44", r#","removed":true"#)];
        let text = format!(r#"{{"nodes":[{}],"supervisor":9,"base_port":7400,"ephemeral":false}}"#, nodes.join(","));
        let brokers = Brokers::from_cluster_file(&text).expect("valid");
        assert_eq!(brokers.pids, [11, 33]);
        assert_eq!(brokers.servers.as_deref(), Some("127.0.0.1:7401,127.0.0.1:7403"));
        assert_eq!(brokers.data, [Path::new("/d/node-1/data"), Path::new("/d/node-3/data")]);
    }

    #[test]
    fn a_damaged_cluster_file_is_an_error() {
        for text in ["", "{", "{}", r#"{"nodes":[{"id":1}]}"#, r#"{"nodes":[{"pid":-1,"address":"a","data":"d"}]}"#] {
            assert!(Brokers::from_cluster_file(text).is_err(), "{text}");
        }
        let none = Brokers::from_cluster_file(r#"{"nodes":[]}"#).expect("valid");
        assert!(none.pids.is_empty());
        assert!(none.servers.is_none());
    }
}
