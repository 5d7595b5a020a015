//! A supervised local cluster, which `dev up` and `demo` start, watch and stop as a whole. Each node is a process. A
//! node that exits is reported but not restarted, because the user may be testing exactly that.

use std::process::ExitStatus;

use anyhow::{Context, anyhow, bail};
use busbar_env::BucketUrl;
use rustix::process::Signal;
use tokio::task::JoinSet;

use super::{
    cluster_file::{ClusterFile, Lock, NodeEntry},
    layout::{Layout, Ports},
    lone_node,
    process::{self, Process},
    ready, secure,
};
use crate::credentials::Credentials;

/// The options for starting a local cluster.
pub(crate) struct Options {
    pub(crate) nodes: u16,
    pub(crate) ports: Ports,
    /// Whether the directory is removed at the end. It is only recorded here, for `dev down`.
    pub(crate) ephemeral: bool,
    /// Require TLS and credentials. A cluster that has done so once always does.
    pub(crate) secure: bool,
    /// The URL of the bucket. Later starts keep it.
    pub(crate) remote: Option<String>,
}

/// A node whose process has exited.
pub(crate) struct Exited {
    pub(crate) node: u64,
    pub(crate) status: ExitStatus,
}

/// A running local cluster. Dropping it leaves the nodes running; [`LocalCluster::stop`] stops them.
pub(crate) struct LocalCluster {
    layout: Layout,
    file: ClusterFile,
    credentials: Credentials,
    /// Whether this is the first start in the directory.
    is_new: bool,
    children: JoinSet<std::io::Result<Exited>>,
    _up: Lock,
}

impl LocalCluster {
    /// Locks the directory. Fails if another `dev up` holds it or nodes of an earlier run are still running.
    pub(crate) fn claim(layout: &Layout) -> anyhow::Result<Claim> {
        let dir = layout.dir().display();
        std::fs::create_dir_all(layout.dir()).with_context(|| format!("can't create the directory {dir}"))?;
        let Some(lock) = Lock::try_now(&layout.up_lock())? else {
            bail!("a cluster already runs in {dir}: stop it with {}, or use another --dir", layout.hint("down"));
        };

        let earlier = ClusterFile::find(layout)?;
        for node in earlier.iter().flat_map(|file| &file.nodes) {
            if Process::of_node(layout, node.id, node.pid).is_some() {
                bail!("node {} of an earlier run is still running: stop it with {}", node.id, layout.hint("down"));
            }
        }
        Ok(Claim { layout: layout.clone(), lock, earlier })
    }

    /// The nodes.
    pub(crate) fn file(&self) -> &ClusterFile {
        &self.file
    }

    /// Waits until the cluster has formed and, if it is secure, has its admin. If a node exits first, fails with the
    /// end of its log, unless the cluster has removed that node: then the wait starts again without it.
    pub(crate) async fn ready(&mut self) -> anyhow::Result<()> {
        loop {
            let Self { layout, file, credentials, is_new, children, .. } = self;
            let formed = async {
                ready::cluster_formed(file, credentials).await?;
                // A later start keeps the defaults that the user has chosen since.
                if *is_new && file.nodes.len() == 1 {
                    lone_node::default_to_one_replica(&file.servers(), credentials).await;
                }
                if file.secure { secure::write_admin_env(layout, file).await } else { Ok(()) }
            };
            let Exited { node, status } = tokio::select! {
                formed = formed => return formed,
                Some(exit) = children.join_next() => exit.context("can't watch a node")?.context("can't await a node")?,
            };

            let log = layout.node_log(node);
            let tail = process::log_tail(layout, node);
            if !self.record_if_removed(node).await? {
                bail!("node {node} exited ({status}) during startup; the end of {}:{tail}", log.display());
            }
            crate::output::diagnose(format_args!("node {node} was removed from the cluster: continuing without it"));
        }
    }

    /// Checks whether an exited node was removed from the cluster, and records that if so.
    pub(crate) async fn record_if_removed(&mut self, node: u64) -> anyhow::Result<bool> {
        if !ready::was_removed(&self.file, &self.credentials, node).await {
            return Ok(false);
        }
        ClusterFile::set_removed(&self.layout, node)?;
        self.file = ClusterFile::load(&self.layout)?;
        Ok(true)
    }

    /// Waits for the next child node to exit; stays pending once all have. Cancel safe.
    pub(crate) async fn next_exited(&mut self) -> anyhow::Result<Exited> {
        match self.children.join_next().await {
            Some(exit) => Ok(exit.context("can't watch a node")?.context("can't await a node")?),
            None => std::future::pending().await,
        }
    }

    /// Stops all nodes, including those started by `dev start`, and waits for them to exit.
    pub(crate) async fn stop(&mut self, signal: Signal) -> anyhow::Result<()> {
        // If the directory was removed, the nodes that this process started are still known.
        let file = ClusterFile::load(&self.layout).unwrap_or_else(|_| self.file.clone());
        stop_nodes(&self.layout, &file, signal).await?;
        // Reap the children, which have all exited.
        while self.children.join_next().await.is_some() {}
        Ok(())
    }
}

/// A locked directory in which no node has been started yet.
pub(crate) struct Claim {
    layout: Layout,
    lock: Lock,
    earlier: Option<ClusterFile>,
}

impl Claim {
    /// The ports and node count of the cluster that the directory already holds.
    pub(crate) fn earlier(&self) -> anyhow::Result<Option<(Ports, u16)>> {
        let Some(file) = &self.earlier else { return Ok(None) };
        Ok(Some((Ports::from_base(file.base_port)?, u16::try_from(file.nodes.len())?)))
    }

    /// Starts the nodes without waiting for them to respond. On failure, kills those already started.
    pub(crate) async fn start(self, options: Options) -> anyhow::Result<LocalCluster> {
        let Self { layout, lock, earlier } = self;
        let Options { nodes, ports, ephemeral, secure, remote } = options;
        ports.check_free(nodes)?;

        let mut file = ClusterFile::new(&layout, ports, nodes, ephemeral);
        file.secure = secure || was_secure(&layout, earlier.as_ref());
        if file.secure {
            secure::issue_certificates(&layout, &file)?;
        }

        file.remote = choose_bucket(earlier.as_ref().and_then(|file| file.remote.clone()), remote)?;
        layout.write_configs(&file)?;
        if let Some(earlier) = &earlier {
            for node in &mut file.nodes {
                node.removed = earlier.nodes.iter().any(|before| before.id == node.id && before.removed);
            }
        }
        file.store(&layout)?;

        let mut children = JoinSet::new();
        let started = start_all(&layout, &mut file.nodes, &mut children);
        // Store the file again, now with the pids of the nodes that have started.
        let stored = file.store(&layout);
        if let Err(error) = started.and(stored) {
            stop_nodes(&layout, &file, Signal::KILL).await?;
            return Err(error);
        }
        Ok(LocalCluster {
            credentials: secure::credentials(&layout, &file),
            layout,
            file,
            is_new: earlier.is_none(),
            children,
            _up: lock,
        })
    }
}

fn was_secure(layout: &Layout, earlier: Option<&ClusterFile>) -> bool {
    match earlier {
        Some(file) => file.secure,
        // If `cluster.json` was removed as damaged, `admin.env` still shows that the cluster was secure.
        None => layout.admin_env().exists(),
    }
}

/// The URL of the cluster's bucket. Creates the directory of a new one.
fn choose_bucket(earlier: Option<String>, wanted: Option<String>) -> anyhow::Result<Option<String>> {
    let Some(wanted) = wanted else { return Ok(earlier) };
    let url = BucketUrl::parse(&wanted).map_err(|rule| anyhow!("--remote {rule}"))?;
    if let Some(earlier) = earlier {
        if BucketUrl::parse(&earlier) != Ok(url) {
            bail!("the directory holds a cluster with the bucket {earlier}: omit --remote, or use another --dir");
        }
        return Ok(Some(earlier));
    }

    if let BucketUrl::Directory(root) = url {
        busbar_bucket::create_directory(root.as_ref())
            .with_context(|| format!("can't create the bucket's directory {root}"))?;
    }
    Ok(Some(wanted))
}

fn start_all(
    layout: &Layout,
    nodes: &mut [NodeEntry],
    children: &mut JoinSet<std::io::Result<Exited>>,
) -> anyhow::Result<()> {
    let count = nodes.iter().filter(|entry| !entry.removed).count();
    for entry in nodes.iter_mut().filter(|entry| !entry.removed) {
        let mut child = process::spawn_node(layout, entry.id, count)?;
        entry.pid = child.id();
        let node = entry.id;
        children.spawn(async move { child.wait().await.map(|status| Exited { node, status }) });
    }
    Ok(())
}

/// Stops all running nodes of `file` concurrently, and waits for them to exit.
pub(super) async fn stop_nodes(layout: &Layout, file: &ClusterFile, signal: Signal) -> anyhow::Result<()> {
    let running = file.nodes.iter().filter_map(|node| Some((node.id, Process::of_node(layout, node.id, node.pid)?)));
    let stopped = running.map(|(id, process)| async move {
        process.terminate(signal).await?;
        ClusterFile::set_pid(layout, id, None)
    });
    futures::future::join_all(stopped).await.into_iter().collect()
}
