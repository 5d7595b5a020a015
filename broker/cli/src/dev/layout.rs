//! The layout of a local cluster's directory, its nodes' ports, and their configuration files.
//!
//! ```text
//! DIR/cluster.json       nodes and their processes         DIR/up.lock       held while `dev up` runs
//! DIR/node-1/node.toml   configuration                     DIR/cluster.lock  held while cluster.json changes
//! DIR/node-1/data/       data directory                    DIR/certs/        with --secure: the certificates
//! DIR/node-1/log.txt     the process's output              DIR/admin.env     with --secure: the admin's variables
//! DIR/up.log             with --detach: the supervisor's messages
//! ```

use std::{
    fs, io,
    net::TcpListener,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};

use super::cluster_file::{ClusterFile, NodeEntry};
use crate::cert::CertDir;

/// The default client port of node 1. The other nodes follow.
pub(crate) const BASE_PORT_DEFAULT: u16 = 7400;
/// The distance from a node's client port to its peer port.
const PEER_PORT_OFFSET: u16 = 100;
/// The distance from a node's client port to its HTTP port.
const HTTP_PORT_OFFSET: u16 = 64;
/// The distance from a node's client port to its Kafka port, unless the base port is the default.
const KAFKA_PORT_OFFSET: u16 = 32;
/// The Kafka port of node 1 with the default base port. Kafka's clients and tools default to it.
const KAFKA_PORT_DEFAULT: u16 = 9092;
/// The most nodes in a local cluster.
pub(super) const NODES_MAX: u16 = 32;
const _: () = assert!(NODES_MAX <= KAFKA_PORT_OFFSET);
const _: () = assert!(KAFKA_PORT_OFFSET + NODES_MAX <= HTTP_PORT_OFFSET);
const _: () = assert!(HTTP_PORT_OFFSET + NODES_MAX <= PEER_PORT_OFFSET);
/// The distance from the base port to the first port above those of the nodes. See [`Ports::reserve`].
const RESERVATION_PORT_OFFSET: u16 = PEER_PORT_OFFSET + NODES_MAX;
/// `--free-ports` chooses among blocks of ports. They end before those that Linux gives to outgoing connections.
const FIRST_BLOCK_PORT: u16 = 27_000;
const BLOCK_PORTS: u16 = RESERVATION_PORT_OFFSET + 1;
const BLOCKS: u16 = (32_768 - FIRST_BLOCK_PORT) / BLOCK_PORTS;
/// The name of every local cluster. Their incarnations tell them apart.
const CLUSTER_NAME: &str = "dev";

/// A local cluster's directory.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    dir: PathBuf,
}

impl Layout {
    /// The layout of `dir`, which need not exist. A relative path is resolved against the current directory.
    pub(crate) fn at(dir: &Path) -> anyhow::Result<Self> {
        let dir =
            std::path::absolute(dir).with_context(|| format!("{} is not a valid directory path", dir.display()))?;
        Ok(Self { dir })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Formats a command for this cluster, for messages: "`busbar dev start 2 --dir DIR`".
    pub(super) fn hint(&self, command: &str) -> String {
        match std::path::absolute(super::DIR_DEFAULT) {
            Ok(default) if default == self.dir => format!("`busbar dev {command}`"),
            _ => format!("`busbar dev {command} --dir {}`", self.dir.display()),
        }
    }

    pub(super) fn cluster_file(&self) -> PathBuf {
        self.dir.join("cluster.json")
    }

    pub(super) fn cluster_lock(&self) -> PathBuf {
        self.dir.join("cluster.lock")
    }

    pub(super) fn up_lock(&self) -> PathBuf {
        self.dir.join("up.lock")
    }

    pub(super) fn up_log(&self) -> PathBuf {
        self.dir.join("up.log")
    }

    pub(super) fn certificates(&self) -> CertDir {
        CertDir::at(self.dir.join("certs"))
    }

    pub(super) fn admin_env(&self) -> PathBuf {
        self.dir.join("admin.env")
    }

    pub(super) fn node_name(id: u64) -> String {
        format!("node-{id}")
    }

    fn node_dir(&self, id: u64) -> PathBuf {
        self.dir.join(Self::node_name(id))
    }

    pub(super) fn node_config(&self, id: u64) -> PathBuf {
        self.node_dir(id).join("node.toml")
    }

    pub(super) fn node_data(&self, id: u64) -> PathBuf {
        self.node_dir(id).join("data")
    }

    pub(super) fn node_log(&self, id: u64) -> PathBuf {
        self.node_dir(id).join("log.txt")
    }

    /// Creates the directories and configuration files of the nodes.
    pub(super) fn write_configs(&self, cluster: &ClusterFile) -> anyhow::Result<()> {
        for node in &cluster.nodes {
            let dir = self.node_dir(node.id);
            fs::create_dir_all(&dir).with_context(|| format!("can't create the directory {}", dir.display()))?;
            let path = self.node_config(node.id);
            fs::write(&path, self.config_text(node, cluster))
                .with_context(|| format!("can't write {}", path.display()))?;
        }
        Ok(())
    }

    fn config_text(&self, node: &NodeEntry, cluster: &ClusterFile) -> String {
        let NodeEntry { id, address, peer_address: peer, .. } = node;
        // A path may contain quotes and backslashes, so let the TOML writer escape it.
        let data = toml::Value::String(self.node_data(*id).display().to_string());
        let http = node.http_address.as_deref().unwrap_or_default();
        let kafka = node.kafka_address.as_deref().unwrap_or_default();

        let mut text = format!(
            "# Written by `busbar dev up`.\n[node]\nid = {id}\ndata_dir = {data}\n\n\
             [listen]\naddress = \"{address}\"\npeer_address = \"{peer}\"\nhttp_address = \"{http}\"\n\
             kafka_address = \"{kafka}\"\n\n\
             [kafka]\nauto_create_topics = true\ninitial_rebalance_delay_ms = 0\n\n\
             [cluster]\nname = \"{CLUSTER_NAME}\"\n"
        );

        for NodeEntry { id, address, peer_address: peer, .. } in &cluster.nodes {
            text.push_str(&format!(
                "\n[[cluster.initial_nodes]]\nid = {id}\naddress = \"{address}\"\npeer_address = \"{peer}\"\n"
            ));
        }

        if let Some(url) = cluster.remote.clone().map(toml::Value::String) {
            // Short times, so that a trial shows its effects soon.
            text.push_str(&format!("\n[remote]\nurl = {url}\nupload_within_ms = 2000\ndelete_delay_ms = 10000\n"));
        }
        if cluster.secure {
            text.push_str(&format!("\n{}", self.certificates().node_config(&Self::node_name(*id))));
        }
        text
    }
}

/// The ports of a local cluster: clients from the base on, Kafka 32 above or from 9092 on, HTTP 64 above, peers 100
/// above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ports {
    base: u16,
}

impl Ports {
    pub(crate) fn from_base(base: u16) -> anyhow::Result<Self> {
        match base.checked_add(PEER_PORT_OFFSET + NODES_MAX) {
            Some(_) if base > 0 => Ok(Self { base }),
            _ => bail!(
                "base port {base} is out of range for the nodes' ports: use 1 to {}",
                u16::MAX - PEER_PORT_OFFSET - NODES_MAX
            ),
        }
    }

    /// The first ports from `base` on that `count` nodes can listen on.
    pub(crate) fn first_free(base: u16, count: u16) -> anyhow::Result<Self> {
        let mut next = base;
        loop {
            let ports = Self::from_base(next).context("no free ports for a local cluster")?;
            if ports.check_free(count).is_ok() {
                return Ok(ports);
            }
            next += NODES_MAX;
        }
    }

    /// Reserves a block of ports that `count` nodes can listen on.
    pub(super) fn reserve_free(count: u16) -> anyhow::Result<(Self, TcpListener)> {
        // A stopped cluster needs its ports again, so new clusters should not all try the same block first.
        let first = (std::process::id() % u32::from(BLOCKS)) as u16;
        for block in (first..BLOCKS).chain(0..first) {
            let ports = Self::from_base(FIRST_BLOCK_PORT + block * BLOCK_PORTS)?;
            if let Some(reservation) = ports.reserve()
                && ports.check_free(count).is_ok()
            {
                return Ok((ports, reservation));
            }
        }
        bail!("no free ports from {FIRST_BLOCK_PORT} on: stop other local clusters, or choose ports with --base-port")
    }

    /// Listens on a port that no node uses. That keeps [`Self::reserve_free`] in other processes away from these ports,
    /// also while the nodes are starting or stopped.
    pub(super) fn reserve(self) -> Option<TcpListener> {
        TcpListener::bind(("127.0.0.1", self.base + RESERVATION_PORT_OFFSET)).ok()
    }

    pub(super) fn base(self) -> u16 {
        self.base
    }

    pub(super) fn address(self, id: u64) -> String {
        format!("127.0.0.1:{}", self.client_port(id))
    }

    pub(super) fn peer_address(self, id: u64) -> String {
        format!("127.0.0.1:{}", self.client_port(id) + PEER_PORT_OFFSET)
    }

    /// The node's usual HTTP address, or any free one if that is taken. Nothing in the cluster depends on it, so it is no
    /// reason to fail.
    pub(super) fn free_http_address(self, id: u64) -> String {
        first_free_address(&[self.client_port(id) + HTTP_PORT_OFFSET])
    }

    /// Like [`Self::free_http_address`], for Kafka clients. A real Kafka may well have the default port.
    pub(super) fn free_kafka_address(self, id: u64) -> String {
        let client = self.client_port(id);
        let beside = self.client_port(id) + KAFKA_PORT_OFFSET;
        match self.base {
            BASE_PORT_DEFAULT => first_free_address(&[KAFKA_PORT_DEFAULT + (client - self.base), beside]),
            _ => first_free_address(&[beside]),
        }
    }

    fn client_port(self, id: u64) -> u16 {
        assert!((1..=u64::from(NODES_MAX)).contains(&id), "a local cluster has nodes 1 to {NODES_MAX}");
        self.base + (id as u16 - 1)
    }

    /// Fails if a node could not listen. The error names the port and suggests a fix.
    pub(super) fn check_free(self, count: u16) -> anyhow::Result<()> {
        for id in 1..=u64::from(count) {
            for address in [self.address(id), self.peer_address(id)] {
                match TcpListener::bind(&address) {
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::AddrInUse => bail!(
                        "{address}, which node {id} needs, is in use: stop the process that listens there \
                         (for a `busbar dev up`, run `busbar dev down` in its directory), or use another --base-port"
                    ),
                    Err(error) => {
                        return Err(error).with_context(|| {
                            format!("node {id} can't listen on {address}: choose other ports with --base-port")
                        });
                    }
                }
            }
        }
        Ok(())
    }
}

/// The first of `ports` that is free, otherwise any free port.
fn first_free_address(ports: &[u16]) -> String {
    /// Binding this port lets the system choose a free one.
    const ANY_PORT: u16 = 0;

    for &port in ports.iter().chain(&[ANY_PORT]) {
        let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) else { continue };
        if let Ok(address) = listener.local_addr() {
            return format!("127.0.0.1:{}", address.port());
        }
    }
    format!("127.0.0.1:{}", ports[0])
}

#[cfg(test)]
mod tests {
    use busbar_broker::config::Config;

    use super::*;

    #[test]
    fn the_written_configuration_is_valid() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::at(&dir.path().join("a \"quoted\" directory")).unwrap();
        let ports = Ports::from_base(17_400).unwrap();
        let remote = Some("file:///a \"quoted\" bucket".to_owned());
        let cluster = ClusterFile { remote: remote.clone(), ..ClusterFile::new(&layout, ports, 3, false) };
        layout.write_configs(&cluster).unwrap();
        let nodes = cluster.nodes;
        for id in 1..=3 {
            let config = Config::load(Some(&layout.node_config(id)), std::iter::empty(), &[]).unwrap();
            assert_eq!(config.node.id, Some(id));
            assert_eq!(config.node.data_dir, layout.node_data(id));
            assert_eq!(config.listen.address.to_string(), ports.address(id));
            assert_eq!(config.listen.http_address.map(|http| http.to_string()), nodes[id as usize - 1].http_address);
            assert_eq!(
                config.listen.kafka_address.map(|kafka| kafka.to_string()),
                nodes[id as usize - 1].kafka_address
            );
            assert_eq!(config.remote.url, remote);
            assert!(config.kafka.auto_create_topics);
            assert_eq!(config.cluster.initial_nodes.len(), 3);
        }
    }

    #[test]
    fn a_port_in_use_is_named() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let Ok(ports) = Ports::from_base(port) else { return };
        let error = ports.check_free(1).unwrap_err().to_string();
        assert!(error.contains(&format!("127.0.0.1:{port}, which node 1 needs, is in use")), "{error}");
    }

    #[test]
    fn a_taken_http_port_is_replaced() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let Ok(ports) = Ports::from_base(address.port() - HTTP_PORT_OFFSET) else { return };
        assert_ne!(ports.free_http_address(1), address.to_string());
    }

    #[test]
    fn reserved_ports_are_not_chosen_again_although_no_node_listens_yet() {
        let (first, _reservation) = Ports::reserve_free(3).unwrap();
        let (second, _) = Ports::reserve_free(3).unwrap();
        assert!(first.base().abs_diff(second.base()) >= BLOCK_PORTS, "{first:?} and {second:?}");
    }

    #[test]
    fn ports_stay_in_range() {
        assert!(Ports::from_base(0).is_err());
        assert!(Ports::from_base(65_500).is_err());
        assert_eq!(Ports::from_base(7400).unwrap().peer_address(3), "127.0.0.1:7502");
    }
}
