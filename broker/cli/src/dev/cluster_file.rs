//! `cluster.json`: the nodes of a local cluster and their process ids. Several commands may change it concurrently, so
//! each change reads, modifies and replaces the file under a lock. Readers always see a complete file.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::layout::{Layout, Ports};

/// A local cluster, as `cluster.json` holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterFile {
    pub(crate) nodes: Vec<NodeEntry>,
    /// The pid of the last `dev up`. `up.lock` shows whether it is still running.
    pub(super) supervisor: u32,
    pub(super) base_port: u16,
    /// Whether the directory is removed when the cluster stops.
    pub(super) ephemeral: bool,
    /// Whether the nodes require TLS and credentials.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) secure: bool,
    /// The URL of the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) remote: Option<String>,
}

/// One node of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeEntry {
    pub(crate) id: u64,
    /// The node's pid; `null` once it was stopped.
    pub(crate) pid: Option<u32>,
    pub(crate) address: String,
    pub(crate) peer_address: String,
    /// The address of `/readyz` and `/metrics`. Absent if the first release started the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) http_address: Option<String>,
    /// The address for Kafka clients. Absent like `http_address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kafka_address: Option<String>,
    pub(crate) data: PathBuf,
    /// Whether the node was permanently removed from the cluster. It is never started again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) removed: bool,
}

impl ClusterFile {
    /// A cluster of `count` nodes, none of them running yet.
    pub(super) fn new(layout: &Layout, ports: Ports, count: u16, ephemeral: bool) -> Self {
        let entry = |id| NodeEntry {
            id,
            pid: None,
            address: ports.address(id),
            peer_address: ports.peer_address(id),
            http_address: Some(ports.free_http_address(id)),
            kafka_address: Some(ports.free_kafka_address(id)),
            data: layout.node_data(id),
            removed: false,
        };
        let nodes = (1..=u64::from(count)).map(entry).collect();
        Self { nodes, supervisor: std::process::id(), base_port: ports.base(), ephemeral, secure: false, remote: None }
    }

    /// Reads the cluster file; `None` if the directory has none.
    pub(super) fn find(layout: &Layout) -> anyhow::Result<Option<Self>> {
        let path = layout.cluster_file();
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("can't read {}", path.display())),
        };
        let file = serde_json::from_str(&text).with_context(|| {
            format!(
                "{} is damaged: remove only this file, and run `busbar dev up` with the same options",
                path.display()
            )
        })?;
        Ok(Some(file))
    }

    /// Reads the cluster file, which must exist.
    pub(super) fn load(layout: &Layout) -> anyhow::Result<Self> {
        match Self::find(layout)? {
            Some(file) => Ok(file),
            None => bail!(
                "there is no local cluster in {}: start one with `busbar dev up`, or name its directory with --dir",
                layout.dir().display()
            ),
        }
    }

    /// Replaces the cluster file.
    pub(super) fn store(&self, layout: &Layout) -> anyhow::Result<()> {
        let _lock = Lock::wait(&layout.cluster_lock())?;
        self.replace(layout)
    }

    /// Records a node's pid, or `None` for a stopped node.
    pub(super) fn set_pid(layout: &Layout, id: u64, pid: Option<u32>) -> anyhow::Result<()> {
        let _lock = Lock::wait(&layout.cluster_lock())?;
        let mut file = Self::load(layout)?;
        for node in file.nodes.iter_mut().filter(|node| node.id == id) {
            node.pid = pid;
        }
        file.replace(layout)
    }

    /// Records that a node was removed from the cluster.
    pub(super) fn set_removed(layout: &Layout, id: u64) -> anyhow::Result<()> {
        let _lock = Lock::wait(&layout.cluster_lock())?;
        let mut file = Self::load(layout)?;
        for node in file.nodes.iter_mut().filter(|node| node.id == id) {
            node.pid = None;
            node.removed = true;
        }
        file.replace(layout)
    }

    /// The nodes that the cluster has not removed.
    pub(super) fn members(&self) -> impl Iterator<Item = &NodeEntry> {
        self.nodes.iter().filter(|node| !node.removed)
    }

    fn replace(&self, layout: &Layout) -> anyhow::Result<()> {
        let path = layout.cluster_file();
        let next = path.with_extension("json.next");
        let text = serde_json::to_string_pretty(self).context("can't write a cluster as JSON")?;
        fs::write(&next, text + "\n")
            .and_then(|()| fs::rename(&next, &path))
            .with_context(|| format!("can't write {}", path.display()))
    }

    /// The node with this id.
    pub(super) fn node(&self, id: u64) -> anyhow::Result<&NodeEntry> {
        self.nodes.iter().find(|node| node.id == id).with_context(|| {
            let known = self.nodes.iter().map(|node| node.id).collect::<Vec<_>>();
            format!("the cluster has no node {id}: its nodes are {}", crate::output::list(&known))
        })
    }

    /// Client addresses of all nodes, comma-separated, as `--server` takes them.
    pub(crate) fn servers(&self) -> String {
        self.members().map(|node| node.address.as_str()).collect::<Vec<_>>().join(",")
    }
}

/// An advisory file lock, held until dropped. The kernel releases it when the process exits for any reason.
#[derive(Debug)]
pub(super) struct Lock {
    _file: File,
}

impl Lock {
    /// Waits for the lock.
    pub(super) fn wait(path: &Path) -> anyhow::Result<Self> {
        let file = open(path)?;
        flock(&file, FlockOperation::LockExclusive).with_context(|| format!("can't lock {}", path.display()))?;
        Ok(Self { _file: file })
    }

    /// Takes the lock, or returns `None` if another process holds it.
    pub(super) fn try_now(path: &Path) -> anyhow::Result<Option<Self>> {
        let file = open(path)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Self { _file: file })),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("can't lock {}", path.display())),
        }
    }
}

fn open(path: &Path) -> anyhow::Result<File> {
    // Children must not inherit the lock; Rust's files close on exec.
    File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .with_context(|| format!("can't open {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_changes_are_all_applied() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::at(dir.path()).unwrap();
        let ports = Ports::from_base(7400).unwrap();
        ClusterFile::new(&layout, ports, 32, false).store(&layout).unwrap();
        std::thread::scope(|scope| {
            for id in 1..=32_u32 {
                let layout = &layout;
                scope.spawn(move || ClusterFile::set_pid(layout, u64::from(id), Some(1000 + id)).unwrap());
            }
        });
        let file = ClusterFile::load(&layout).unwrap();
        assert!(file.nodes.iter().all(|node| node.pid == Some(1000 + node.id as u32)), "{file:?}");
    }

    #[test]
    fn a_file_of_the_first_release_is_read() {
        let node = r#"{"id":1,"pid":null,"address":"a:1","peer_address":"a:2","data":"/d"}"#;
        let text = format!(r#"{{"nodes":[{node}],"supervisor":9,"base_port":7400,"ephemeral":false}}"#);
        assert_eq!(serde_json::from_str::<ClusterFile>(&text).unwrap().nodes[0].http_address, None);
    }

    #[test]
    fn a_held_lock_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("up.lock");
        let held = Lock::try_now(&path).unwrap();
        assert!(held.is_some());
        assert!(Lock::try_now(&path).unwrap().is_none());
        drop(held);
        assert!(Lock::try_now(&path).unwrap().is_some());
    }

    #[test]
    fn a_missing_or_damaged_file_gives_advice() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::at(dir.path()).unwrap();
        assert!(ClusterFile::load(&layout).unwrap_err().to_string().contains("busbar dev up"));
        fs::write(layout.cluster_file(), "{").unwrap();
        assert!(ClusterFile::load(&layout).unwrap_err().to_string().contains("is damaged"));
    }
}
