//! Founding a cluster. Each of its first nodes may write the catalog's first entry: it is the same, whoever does. A node that joined,
//! or has heard of its cluster's catalog before, founds none.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_proto::NodeId;
use tokio::sync::watch;

use crate::{
    config::Config,
    raft::{group::GroupError, recovery::rebuild::StoredGroup},
    service::Broker,
};

/// Nodes that vote on the catalog from the start.
const CATALOG_VOTERS_MAX: usize = 5;
/// How long the first node has to found the cluster before the others do.
const FOUNDING_GRACE: Duration = Duration::from_secs(3);
/// How long a founder that others have voted for has to send the catalog's first entry.
const FOUNDED_WITHIN: Duration = Duration::from_secs(60);
/// How often it is looked for.
const TICK: Duration = Duration::from_millis(100);

/// Who founds the catalog, if this node may be one of them.
pub(super) fn founders(config: &Config, node: NodeId) -> Option<BTreeSet<NodeId>> {
    let mut listed: Vec<NodeId> = config.cluster.initial_nodes.iter().map(|listed| NodeId::new(listed.id)).collect();
    listed.sort_unstable();
    listed.truncate(CATALOG_VOTERS_MAX);
    let founders: BTreeSet<NodeId> = match (listed.is_empty(), config.cluster.join.is_empty()) {
        (true, true) => BTreeSet::from([node]), // a cluster of its own
        _ => listed.into_iter().collect(),
    };
    founders.contains(&node).then_some(founders)
}

/// Before the catalog is started: founds it where this node has voted for a founder that it has got nothing from. See
/// [`StoredGroup::found`].
pub(super) fn found_stored(stored: &StoredGroup, founders: Option<&BTreeSet<NodeId>>) -> Result<(), GroupError> {
    let Some(founders) = founders else { return Ok(()) };
    stored.found(&founders.iter().copied().collect::<Vec<_>>())
}

/// Founds the catalog's group: the first of the founders at once, the others when it has not done so in time.
///
/// Who has voted for another founder can do so only before its catalog is started. If that founder is lost, the node ends, and founds
/// the cluster when it is started again: without a catalog it is of no use.
pub(super) async fn found_cluster(
    broker: Arc<Broker>,
    founders: BTreeSet<NodeId>,
    failed: watch::Sender<Option<String>>,
) {
    let group = broker.cluster().group();
    if founders.first() != Some(&broker.node()) {
        let mut leadership = group.watch_leadership();
        let contacted = async { while leadership.current().leader.is_none() && leadership.changed().await {} };
        let _ = tokio::time::timeout(FOUNDING_GRACE, contacted).await;
    }
    if group.is_stopped() {
        return;
    }
    if !group.is_initialized().await
        && let Err(error) = group.initialize(founders).await
    {
        tracing::error!(%error, "the cluster could not be founded");
    }
    let founded = async {
        while group.members_entry().is_none() && !group.is_stopped() {
            tokio::time::sleep(TICK).await;
        }
    };
    if tokio::time::timeout(FOUNDED_WITHIN, founded).await.is_err() {
        let why =
            "nothing comes from the node that was to found the cluster: start this one again, and it does so itself";
        failed.send_replace(Some(why.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::GroupId;
    use busbar_storage::{LogEngine, LogOptions, Vote, vfs::real::RealVfs};

    use super::*;
    use crate::{
        config::HostPort,
        env::{Env, SystemDisk, state::MemoryState},
        node::Node,
    };

    /// It got this node's vote, and was lost before it could send the catalog's first entry.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_has_voted_for_a_lost_founder_founds_the_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = folder.path().join("data");
        config.listen.address = HostPort::new("127.0.0.1", 0);
        config.listen.peer_address = HostPort::new("127.0.0.1", 0);
        let options = LogOptions { file_bytes: config.log.journal_file_bytes.get(), ..LogOptions::default() };
        let (engine, _) =
            LogEngine::open(Arc::new(RealVfs::default()), &config.node.data_dir.join("log"), options).unwrap();
        let log = engine.group(busbar_storage::GroupId(GroupId::CATALOG.get())).unwrap();
        log.save_vote(Vote { term: 1, node: 2, committed: false }, Box::new(drop)).unwrap();
        engine.close();
        drop((log, engine));

        let disk = SystemDisk { open_state: |_| Ok(Arc::new(MemoryState::default())) };
        let node = Node::start(config, Env::system(disk)).await.unwrap();
        let is_founded =
            node.broker().cluster().applied(Duration::from_secs(60), |catalog| catalog.incarnation().is_some());
        assert!(is_founded.await);
        node.shutdown().await;
    }
}
