//! A cluster of real processes on the loopback interface. Each node has its own data directory inside one temporary
//! directory. The configuration is the default, except for [`SMALL_LOG`] and [`SLOW_FAILOVER`].
//!
//! A test ends with [`ProcessCluster::finish`]. If the cluster is dropped before that, the test has failed: the nodes'
//! logs are printed, and with `BUSBAR_TESTS_KEEP=1` the directory is kept.

use std::{collections::BTreeMap, path::PathBuf, process::ExitStatus, time::Duration};

use anyhow::{Context, bail, ensure};
use busbar_client::Client;
use busbar_proto::v1;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::{
    kafka,
    node::{ServerNode, free_address, free_addresses},
    scratch,
    secure::{Certificates, Credentials},
    wait::eventually,
};

/// Timeout for all nodes to see each other.
const FORM_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for a partition to elect a leader.
const LEADER_LIMIT: Duration = Duration::from_secs(60);
/// The text that a panic in any task leaves in a node's log.
const PANIC_MARK: &str = "panicked at";
/// Settings for small journals and caches, so that many clusters fit on a small machine.
pub const SMALL_LOG: &[(&str, &str)] = &[
    ("log.journal_file_bytes", "16MiB"),
    ("log.journal_files_max", "4"),
    ("log.tail_cache_bytes", "16MiB"),
    ("log.reserve_disk_bytes", "64MiB"),
];
/// A failure timeout that a stall on a busy machine does not reach, so that leaders stay. First elections, restarts and
/// transfers do not wait for it. The leader's lease becomes 25 s, and the timeout of requests between nodes 12 s.
pub const SLOW_FAILOVER: &[(&str, &str)] = &[("raft.election_min_ms", "3000"), ("raft.election_max_ms", "3100")];
/// The product's default, for tests in which nodes take over from a killed or paused one. A stall may cause elections.
pub const FAST_FAILOVER: &[(&str, &str)] = &[("raft.election_min_ms", "400"), ("raft.election_max_ms", "650")];

/// The setting that gives each node a free port for Kafka clients.
pub const KAFKA: &[(&str, &str)] = &[(KAFKA_ADDRESS, "")];
const KAFKA_ADDRESS: &str = "listen.kafka_address";

/// The nodes of a cluster, running or not.
#[derive(Debug)]
pub struct ProcessCluster {
    dir: Option<TempDir>,
    nodes: Vec<ServerNode>,
    settings: BTreeMap<String, String>,
    certificates: Option<Certificates>,
    finished: bool,
}

impl ProcessCluster {
    /// Starts a cluster of `count` nodes with the ids 1 to `count`.
    ///
    /// # Errors
    /// A node does not start, or the nodes don't form a cluster.
    pub async fn start(count: u64) -> anyhow::Result<Self> {
        Self::start_with(count, &[]).await
    }

    /// Like [`Self::start`], with configuration keys set on every node, such as `("log.segment_bytes", "1MiB")`.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_with(count: u64, settings: &[(&str, &str)]) -> anyhow::Result<Self> {
        Self::start_custom(count, &[SMALL_LOG, SLOW_FAILOVER, settings].concat(), |_| Ok(())).await
    }

    /// Like [`Self::start_with`], in [`scratch::dir_with_room`]. Tests of rebalancing and healing need it.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_with_room(count: u64, settings: &[(&str, &str)]) -> anyhow::Result<Self> {
        let settings = [SMALL_LOG, SLOW_FAILOVER, settings].concat();
        Self::start_in(scratch::dir_with_room()?, count, None, &settings, |_| Ok(())).await
    }

    /// Like [`Self::start_with`], with [`KAFKA`].
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_kafka(count: u64, settings: &[(&str, &str)]) -> anyhow::Result<Self> {
        Self::start_with(count, &[KAFKA, settings].concat()).await
    }

    /// Like [`Self::start_with`], but with TLS on all ports and `security.mode = enforced`.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_secure(count: u64, settings: &[(&str, &str)]) -> anyhow::Result<Self> {
        let certificates = Some(Certificates::new().await?);
        Self::start_with_certificates(count, certificates, &[SMALL_LOG, SLOW_FAILOVER, settings].concat(), |_| Ok(()))
            .await
    }

    /// Like [`Self::start_with`], but with no settings of its own. `prepare` can change each node's addresses and
    /// binary before any node starts. The harness's own readiness checks bypass the advertised addresses.
    ///
    /// # Errors
    /// As [`Self::start`], and those of `prepare`.
    pub async fn start_custom(
        count: u64,
        settings: &[(&str, &str)],
        prepare: impl FnMut(&mut ServerNode) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        Self::start_with_certificates(count, None, settings, prepare).await
    }

    /// Like [`Self::start_custom`]. With `certificates`, the cluster is secure, as far as `settings` don't change that.
    ///
    /// # Errors
    /// As [`Self::start_custom`].
    pub async fn start_with_certificates(
        count: u64,
        certificates: Option<Certificates>,
        settings: &[(&str, &str)],
        prepare: impl FnMut(&mut ServerNode) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        Self::start_in(scratch::dir()?, count, certificates, settings, prepare).await
    }

    async fn start_in(
        dir: TempDir,
        count: u64,
        certificates: Option<Certificates>,
        settings: &[(&str, &str)],
        mut prepare: impl FnMut(&mut ServerNode) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let secure = certificates.iter().flat_map(|certificates| certificates.settings("enforced"));
        let given = [("cluster.name", "test")].iter().chain(settings).map(|&(key, value)| (key, value.to_owned()));
        let settings = secure.chain(given).map(|(key, value)| (key.to_owned(), value)).collect();
        let mut cluster = Self { dir: None, nodes: Vec::new(), settings, certificates, finished: false };
        for id in 1..=count {
            let mut node = cluster.new_node(id, dir.path().join(format!("node-{id}")))?;
            prepare(&mut node)?;
            cluster.nodes.push(node);
        }
        cluster.dir = Some(dir);
        let entries: Vec<String> = cluster.nodes.iter().map(initial_node).collect();
        for node in &cluster.nodes {
            let initial_nodes = if count > 1 { entries.concat() } else { String::new() };
            node.configure(&cluster.config_of(node, true, &initial_nodes))?;
        }
        for node in &mut cluster.nodes {
            node.spawn()?;
        }
        for node in &mut cluster.nodes {
            node.ready().await?;
        }
        cluster.formed().await?;
        Ok(cluster)
    }

    /// Adds a node to the running cluster and returns its id.
    ///
    /// # Errors
    /// The node can't join.
    pub async fn add_node(&mut self) -> anyhow::Result<u64> {
        let running = self.nodes.iter().filter(|node| node.is_running());
        let peers: Vec<String> = running.map(|node| format!("{:?}", node.advertised[1])).collect();
        let dir = self.dir.as_ref().context("the cluster has no directory")?;
        let node_dir = dir.path().join(format!("joiner-{}", self.nodes.len() + 1));
        let mut node = self.new_node(0, node_dir)?;
        let text = self.config_of(&node, false, "");
        node.configure(&text.replace("[cluster]\n", &format!("[cluster]\njoin = [{}]\n", peers.join(", "))))?;
        node.spawn()?;
        node.ready().await?;
        let id = node.id;
        ensure!(self.nodes.iter().all(|known| known.id != id), "node id {id} was assigned twice");
        self.nodes.push(node);
        self.formed().await?;
        Ok(id)
    }

    /// Waits until a change of the catalog's voters to `nodes`, in ascending order, is committed. Until then, a grown
    /// cluster does not survive the loss of its first node.
    ///
    /// # Errors
    /// No node has logged the change in time.
    pub async fn catalog_voters_became(&self, nodes: &[u64]) -> anyhow::Result<()> {
        let voters: Vec<String> = nodes.iter().map(|node| format!("NodeId({node})")).collect();
        let line = format!("the catalog's voters are committed voters={{{}}}", voters.join(", "));
        eventually(FORM_LIMIT, &line, || async {
            ensure!(self.nodes.iter().any(|node| node.log().contains(&line)), "not yet");
            Ok(())
        })
        .await
    }

    /// Connects a client that knows every node's address. In a secure cluster, it is the admin's.
    ///
    /// # Errors
    /// No node responds.
    pub async fn client(&self) -> anyhow::Result<Client> {
        self.admin().connect(&self.servers()).await
    }

    /// The certificates of a secure cluster.
    ///
    /// # Errors
    /// The cluster was started open.
    pub fn certificates(&self) -> anyhow::Result<&Certificates> {
        self.certificates.as_ref().context("the cluster is not secure")
    }

    /// Credentials that may do everything.
    pub fn admin(&self) -> Credentials {
        self.certificates.as_ref().map(Certificates::admin).unwrap_or_default()
    }

    /// The advertised client addresses of all nodes, comma-separated.
    pub fn servers(&self) -> String {
        self.nodes.iter().map(|node| node.advertised[0].as_str()).collect::<Vec<_>>().join(",")
    }

    /// The advertised Kafka addresses of all nodes, as `bootstrap.servers` takes them.
    pub fn kafka_servers(&self) -> String {
        let addresses =
            self.nodes.iter().filter_map(|node| node.advertised_kafka.clone().or(node.kafka_address.clone()));
        addresses.collect::<Vec<_>>().join(",")
    }

    /// The HTTP addresses of the running nodes that have one.
    pub fn http_addresses(&self) -> Vec<String> {
        let running = self.nodes.iter().filter(|node| node.is_running());
        running.filter_map(|node| node.http_address().ok().map(str::to_owned)).collect()
    }

    /// The nodes' ids.
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// The node with this id.
    ///
    /// # Errors
    /// There is no such node.
    pub fn node(&self, id: u64) -> anyhow::Result<&ServerNode> {
        self.nodes.iter().find(|node| node.id == id).with_context(|| format!("there is no node {id}"))
    }

    /// The node with this id, for changing its binary.
    ///
    /// # Errors
    /// There is no such node.
    pub fn node_mut(&mut self, id: u64) -> anyhow::Result<&mut ServerNode> {
        self.nodes.iter_mut().find(|node| node.id == id).with_context(|| format!("there is no node {id}"))
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    /// The node is not running.
    pub async fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        let node = self.node_mut(id)?;
        node.signal(Signal::KILL)?;
        node.wait().await.map(drop)
    }

    /// Kills all running nodes at the same time.
    ///
    /// # Errors
    /// A node can't be signalled.
    pub async fn kill_all(&mut self) -> anyhow::Result<()> {
        self.kill_together(&self.ids()).await
    }

    /// Kills those of the nodes that are running, at the same time.
    ///
    /// # Errors
    /// A node can't be signalled.
    pub async fn kill_together(&mut self, ids: &[u64]) -> anyhow::Result<()> {
        let is_selected = |node: &ServerNode| node.is_running() && ids.contains(&node.id);
        self.nodes.iter().filter(|node| is_selected(node)).try_for_each(|node| node.signal(Signal::KILL))?;
        for node in self.nodes.iter_mut().filter(|node| is_selected(node)) {
            node.wait().await?;
        }
        Ok(())
    }

    /// Stops a node with SIGTERM and waits for it to exit.
    ///
    /// # Errors
    /// The node is not running, or does not exit in time.
    pub async fn stop(&mut self, id: u64) -> anyhow::Result<ExitStatus> {
        let node = self.node_mut(id)?;
        node.signal(Signal::TERM)?;
        node.wait().await
    }

    /// Starts a stopped or killed node and waits until it is ready.
    ///
    /// # Errors
    /// The node is already running, or does not become ready.
    pub async fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        let node = self.node_mut(id)?;
        node.spawn()?;
        node.ready().await
    }

    /// Starts a node that is expected to fail, and waits for it to exit. Returns the exit status and the end of its
    /// log.
    ///
    /// # Errors
    /// The node is already running, or does not exit.
    pub async fn restart_expecting_exit(&mut self, id: u64) -> anyhow::Result<(ExitStatus, String)> {
        self.node_mut(id)?.spawn()?;
        self.wait_for_exit(id).await
    }

    /// Waits for a node to exit by itself. Returns the exit status and the end of its log.
    ///
    /// # Errors
    /// The node is not running, or does not exit.
    pub async fn wait_for_exit(&mut self, id: u64) -> anyhow::Result<(ExitStatus, String)> {
        let node = self.node_mut(id)?;
        let status = node.wait().await?;
        Ok((status, node.log_tail()))
    }

    /// Starts all stopped nodes together, because a node may not become ready before a quorum is up.
    ///
    /// # Errors
    /// A node does not become ready.
    pub async fn restart_all(&mut self) -> anyhow::Result<()> {
        self.restart_together(&self.ids()).await
    }

    /// Starts those of the nodes that are stopped, together.
    ///
    /// # Errors
    /// A node does not become ready.
    pub async fn restart_together(&mut self, ids: &[u64]) -> anyhow::Result<()> {
        let mut started = Vec::new();
        for node in self.nodes.iter_mut().filter(|node| !node.is_running() && ids.contains(&node.id)) {
            node.spawn()?;
            started.push(node);
        }
        for node in started {
            node.ready().await?;
        }
        self.formed().await
    }

    /// Pauses a node with SIGSTOP.
    ///
    /// # Errors
    /// The node is not running.
    pub fn pause(&self, id: u64) -> anyhow::Result<()> {
        self.node(id)?.signal(Signal::STOP)
    }

    /// Resumes a paused node with SIGCONT.
    ///
    /// # Errors
    /// The node is not running.
    pub fn resume(&self, id: u64) -> anyhow::Result<()> {
        self.node(id)?.signal(Signal::CONT)
    }

    /// Waits until a partition has a leader, and returns it.
    ///
    /// # Errors
    /// The wait times out.
    pub async fn leader_of(&self, client: &Client, topic: &str, partition: u32) -> anyhow::Result<u64> {
        let what = format!("{topic}/{partition} has a leader");
        eventually(LEADER_LIMIT, &what, || async {
            let state = partition_state(client, topic, partition).await?;
            ensure!(state.leader != 0, "no leader");
            Ok(state.leader)
        })
        .await
    }

    /// Waits until every replica of the topic is in sync and no partition is being moved. Under load, replicas may
    /// still lack the entries in flight.
    ///
    /// # Errors
    /// The wait times out.
    pub async fn in_sync(&self, client: &Client, topic: &str) -> anyhow::Result<()> {
        self.wait_in_sync(client, topic, false).await
    }

    /// Waits until every replica of the topic has the whole log. This needs the load to be stopped.
    ///
    /// # Errors
    /// The wait times out.
    pub async fn caught_up(&self, client: &Client, topic: &str) -> anyhow::Result<()> {
        self.wait_in_sync(client, topic, true).await
    }

    async fn wait_in_sync(&self, client: &Client, topic: &str, whole_log: bool) -> anyhow::Result<()> {
        eventually(FORM_LIMIT, &format!("all replicas of {topic} are in sync"), || async {
            for state in client.admin().describe_topic(topic).await?.partitions {
                let has_all = !whole_log || state.lag.iter().all(|lag| lag.entries == 0);
                let complete = state.leader != 0 && state.in_sync.len() == state.replicas.len();
                ensure!(has_all, "a node is missing: {state:?}");
                ensure!(complete, "it is not complete: {state:?}");
                ensure!(state.moving_to.is_empty(), "it is still moving: {state:?}");
            }
            Ok(())
        })
        .await
    }

    /// Waits until every running node responds and sees all other running nodes.
    async fn formed(&self) -> anyhow::Result<()> {
        let running: Vec<u64> = self.nodes.iter().filter(|node| node.is_running()).map(|node| node.id).collect();
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            eventually(FORM_LIMIT, &format!("node {} sees the cluster", node.id), || async {
                let state = self.admin().connect(&node.address).await?.admin().describe_cluster().await?;
                ensure!(state.catalog_leader != 0, "the catalog has no leader");
                let responding = state.nodes.iter().filter(|node| node.answered);
                let seen: Vec<u64> = responding.filter_map(|state| Some(state.node.as_ref()?.id)).collect();
                let missing: Vec<_> = running.iter().filter(|id| !seen.contains(id)).collect();
                ensure!(missing.is_empty(), "it does not see {missing:?}");
                Ok(())
            })
            .await?;
        }
        kafka::wait_until_listed(self).await
    }

    /// Ends a passed test: stops all running nodes gracefully and checks that no node has panicked.
    ///
    /// # Errors
    /// A node did not exit cleanly, or its log contains a panic.
    pub async fn finish(mut self) -> anyhow::Result<()> {
        let running = || self.nodes.iter().filter(|node| node.is_running());
        running().try_for_each(|node| node.signal(Signal::TERM))?;
        for node in self.nodes.iter_mut().filter(|node| node.is_running()) {
            let status = node.wait().await?;
            ensure!(status.success(), "node {} exited with {status}", node.id);
        }
        for node in &self.nodes {
            if let Some(line) = node.log().lines().find(|line| line.contains(PANIC_MARK)) {
                bail!("node {} panicked: {line}", node.id);
            }
        }
        self.finished = true;
        Ok(())
    }

    fn new_node(&self, id: u64, dir: PathBuf) -> anyhow::Result<ServerNode> {
        let mut node = ServerNode::new(id, dir, free_addresses()?)?;
        node.kafka_address = self.settings.contains_key(KAFKA_ADDRESS).then(free_address).transpose()?;
        Ok(node)
    }

    fn config_of(&self, node: &ServerNode, with_id: bool, tail: &str) -> String {
        let mut sections: BTreeMap<&str, String> = BTreeMap::new();
        let mut set = |section, key: &str, value: String| {
            sections.entry(section).or_default().push_str(&format!("{key} = {value}\n"));
        };
        if with_id {
            set("node", "id", node.id.to_string());
        }
        node.rack.iter().for_each(|rack| set("node", "rack", format!("{rack:?}")));
        set("node", "data_dir", format!("{:?}", node.data()));
        set("listen", "address", format!("{:?}", node.address));
        set("listen", "peer_address", format!("{:?}", node.peer_address));
        set("listen", "advertise", format!("{:?}", node.advertised[0]));
        set("listen", "advertise_peer", format!("{:?}", node.advertised[1]));
        for (key, address) in [("kafka_address", &node.kafka_address), ("advertise_kafka", &node.advertised_kafka)] {
            address.iter().for_each(|address| set("listen", key, format!("{address:?}")));
        }
        for (key, value) in self.settings.iter().filter(|(key, _)| *key != KAFKA_ADDRESS) {
            let (section, key) = key.split_once('.').unwrap_or(("", key));
            let number_or_text = if value.parse::<u64>().is_ok() { value.clone() } else { format!("{value:?}") };
            set(section, key, number_or_text);
        }
        let text: Vec<String> = sections.iter().map(|(section, keys)| format!("[{section}]\n{keys}")).collect();
        format!("{}\n{tail}", text.join("\n"))
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        for node in &self.nodes {
            eprintln!("---- node {} at {} ----\n{}", node.id, node.address, node.log_tail());
        }
        if std::env::var_os("BUSBAR_TESTS_KEEP").is_some()
            && let Some(dir) = self.dir.take()
        {
            eprintln!("the nodes' directories are kept in {}", dir.keep().display());
        }
    }
}

fn initial_node(node: &ServerNode) -> String {
    let ServerNode { id, advertised: [address, peer_address], .. } = node;
    format!("[[cluster.initial_nodes]]\nid = {id}\naddress = {address:?}\npeer_address = {peer_address:?}\n\n")
}

/// The state of one partition.
///
/// # Errors
/// No node responds, or there is no such partition.
pub async fn partition_state(client: &Client, topic: &str, partition: u32) -> anyhow::Result<v1::PartitionState> {
    let described = client.admin().describe_topic(topic).await?;
    let found = described.partitions.into_iter().find(|state| state.partition == partition);
    found.with_context(|| format!("{topic} has no partition {partition}"))
}
