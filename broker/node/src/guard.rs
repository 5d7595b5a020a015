//! Keeps a node that has lost its data from serving as a second cluster of the same name.
//!
//! An empty data directory looks like a first start. Only the peers know better, so a new node gives them time to
//! connect before it bootstraps a cluster or serves clients. If they come later, [`Standing::must_stop`] decides. See
//! `docs/internals/decisions/0030-nodes-and-clients-go-by-id.md`.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_broker::{
    cluster::LocalNode,
    controller::cluster::{discovery::Discovery, registration::is_registered},
    data_dir::DataDir,
};
use busbar_machine::catalog::{Catalog, FeatureLevel};
use busbar_proto::{GroupId, NodeId};
use busbar_raft::{
    network::replacement_steps,
    network::{Conflict, Rejection, link::REDIAL_INTERVAL},
};
use tokio::sync::watch;

use super::bootstrap::bootstrap_cluster;

/// How long the peer port is open before a new cluster is bootstrapped or served. Most of this time passes while the
/// node creates its files.
pub(super) const PEER_WAIT: Duration = REDIAL_INTERVAL.saturating_mul(3);
/// The time to read the hellos of the connections that were made during a slow start.
const HELLO_WAIT: Duration = Duration::from_millis(50);
/// How long requests wait for the node to register. Then the node responds from its local state, as health checks need.
const REGISTRATION_WAIT: Duration = Duration::from_millis(1500);
/// How long after its first start a cluster counts as new.
const NEW_FOR: Duration = Duration::from_secs(600);
/// How long a decision waits for the catalog to be replayed. The other node repeats its hello.
const REPLAY_WAIT: Duration = Duration::from_millis(200);

/// Bootstraps the cluster and opens the node to clients, unless its peers object.
pub(super) struct Guard {
    pub(super) local: Arc<LocalNode>,
    pub(super) dir: DataDir,
    /// The catalog's initial voters. Set only on the initial nodes of a new cluster.
    pub(super) initial_voters: Option<BTreeSet<NodeId>>,
    /// When the peer port was bound.
    pub(super) listening_since: Instant,
    pub(super) failed: watch::Sender<Option<String>>,
}

/// What this node's own cluster has to lose in a [`Conflict`]: another node has said in its hello (the first message of
/// a peer connection) that this node belongs to a cluster of the same name with another cluster id.
#[derive(Clone, Copy, Debug, Default)]
struct Standing {
    has_cluster_id: bool,
    /// This process bootstraps the cluster, or did so recently.
    is_new: bool,
    /// The cluster has no other node.
    is_alone: bool,
    /// The cluster has no topic and no consumer group.
    is_empty: bool,
    /// The cluster has a registered node with the conflicting node's id.
    has_other: bool,
    /// The conflicting node's id is a voter of the catalog. Without `has_other`, that voter has never registered.
    awaits_other: bool,
}

impl Standing {
    /// Whether this node must stop, because it has probably lost its data and founded a second cluster.
    ///
    /// The conflicting node may instead be a stray from an old cluster, and a stray must not stop a healthy node. So
    /// the more this cluster has to lose, the more evidence is needed. A cluster with records gives way only while it
    /// is new and has one node, and only to a cluster that has a quorum.
    fn must_stop(self, conflict: &Conflict) -> bool {
        if !self.has_cluster_id {
            return true;
        }
        if !self.is_empty {
            return self.is_new && self.is_alone && conflict.has_quorum;
        }
        // This cluster has its own node with that id, so the conflicting node is a stray.
        if self.has_other {
            return false;
        }
        self.is_new || self.is_alone || self.awaits_other
    }
}

impl Guard {
    /// Runs until the node must exit.
    pub(super) async fn run(self) {
        let start = async {
            let peer_wait = PEER_WAIT.saturating_sub(self.age()).max(HELLO_WAIT);
            tokio::join!(self.bootstrap(peer_wait), self.open(peer_wait));
            std::future::pending().await
        };
        let rejection = tokio::select! {
            biased;
            rejection = self.wait_rejected() => rejection,
            message = self.wait_conflict() => Rejection::DataLost(message),
            never = start => never,
        };

        let (Rejection::Removed(message) | Rejection::DataLost(message)) = &rejection;
        self.local.serving.stop(message.clone());
        // Record the refusal, or a restart while the peers are unreachable would serve the empty cluster after all.
        if matches!(rejection, Rejection::DataLost(_))
            && let Err(error) = self.dir.mark_refused(message)
        {
            tracing::warn!(%error, "the refusal can't be recorded in the data directory");
        }
        self.failed.send_replace(Some(message.clone()));
    }

    fn age(&self) -> Duration {
        self.local.clock.now().saturating_duration_since(self.listening_since)
    }

    /// Bootstraps the cluster, unless another initial node shows that it exists. Two of three initial nodes that have
    /// lost their data would otherwise be a quorum.
    async fn bootstrap(&self, peer_wait: Duration) {
        let Some(voters) = &self.initial_voters else { return };
        let discovery = Discovery::new(self.local.clone());
        let ((), established) = tokio::join!(tokio::time::sleep(peer_wait), discovery.search());

        let is_rejected = self.local.identity.rejection().borrow().is_some();
        if !is_rejected && !established.iter().any(|node| voters.contains(node)) {
            bootstrap_cluster(&self.local, voters.clone(), &self.failed).await;
        }
    }

    /// Serves clients once the local catalog lists this node and has reached the floor, so that clients get neither empty
    /// metadata, nor the node's old address, nor a refusal. An empty cluster also gives the peers `peer_wait` to object.
    async fn open(&self, peer_wait: Duration) {
        let catalog = &self.local.catalog;
        let peers_had_time = tokio::time::sleep(peer_wait);
        let can_serve =
            |catalog: &Catalog| is_registered(&self.local, catalog) && catalog.feature_level() >= FeatureLevel::FLOOR;
        catalog.wait_until(REGISTRATION_WAIT, can_serve).await;
        if catalog.read(|catalog| self.is_empty(catalog)) {
            peers_had_time.await;
        }
        self.local.serving.open();
    }

    async fn wait_rejected(&self) -> Rejection {
        let mut rejection = self.local.identity.rejection();
        let found = rejection.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        match found {
            Some(rejection) => rejection,
            None => std::future::pending().await,
        }
    }

    /// Waits for a conflict in which this node must stop, and returns the message for the operator.
    async fn wait_conflict(&self) -> String {
        let mut conflicts = self.local.identity.conflict();
        conflicts.mark_changed();
        while conflicts.changed().await.is_ok() {
            let Some(conflict) = conflicts.borrow_and_update().clone() else { continue };
            let Some(standing) = self.standing(&conflict).await else { continue };
            if standing.must_stop(&conflict) {
                return self.explain(&conflict, standing);
            }
        }
        std::future::pending().await
    }

    /// This cluster's standing in `conflict`. `None` if the conflict is over, or while the catalog is replayed: every
    /// cluster looks empty then.
    async fn standing(&self, conflict: &Conflict) -> Option<Standing> {
        let group = self.local.catalog.group();
        let cluster_id = self.local.identity.cluster_id();
        if let Some(cluster_id) = &cluster_id {
            if *cluster_id == conflict.cluster_id {
                return None;
            }
            let is_replayed = group.wait_recovered(REPLAY_WAIT).await.ok()?;
            if !is_replayed {
                return None;
            }
        }

        let (voters, _) = group.members();
        let initial_voters = self.initial_voters.as_ref();
        let is_only_voter = voters.iter().chain(initial_voters.into_iter().flatten()).all(|id| *id == self.local.id());
        Some(self.local.catalog.read(|catalog| Standing {
            has_cluster_id: cluster_id.is_some(),
            is_new: initial_voters.is_some() && self.age() < NEW_FOR,
            is_alone: is_only_voter && catalog.nodes().iter().len() <= 1,
            is_empty: self.is_empty(catalog),
            has_other: catalog.nodes().get(conflict.node).is_some(),
            awaits_other: voters.contains(&conflict.node),
        }))
    }

    fn is_empty(&self, catalog: &Catalog) -> bool {
        let has_no_replica = || self.local.engine.groups().iter().all(|group| group.0 == GroupId::CATALOG.get());
        catalog.topics().iter().next().is_none() && has_no_replica()
    }

    fn explain(&self, conflict: &Conflict, standing: Standing) -> String {
        let node = self.local.id();
        let name = &self.local.config.cluster.name;
        let records = if standing.is_empty {
            ""
        } else {
            ". Keep this data directory: it has topics that were created since, and no other node has them"
        };
        format!(
            "node {node} is a member of cluster {name:?} with id {:.64}, says node {} at {:.261}, but its data \
             directory is new. It stops, so that clients do not use a second cluster of that name. Check its \
             node.data_dir and that its disk is mounted. If its data is lost, {}{records}",
            conflict.cluster_id,
            conflict.node,
            conflict.peer_address,
            replacement_steps(node)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lost_its_data_stops_and_a_healthy_one_does_not() {
        let conflict = |has_quorum| Conflict {
            node: NodeId::new(2),
            cluster_id: "other".to_owned(),
            peer_address: "b:1".to_owned(),
            has_quorum,
        };
        let from = [conflict(true), conflict(false)];
        let no_id = Standing { is_new: true, is_empty: true, ..Standing::default() };
        let healthy = Standing { has_cluster_id: true, ..Standing::default() };
        let new = Standing { is_new: true, ..healthy };
        let empty = Standing { is_empty: true, ..healthy };
        // Whether it stops for a cluster with a quorum, and for a node without one.
        for (what, standing, want) in [
            ("about to bootstrap alone", Standing { is_alone: true, ..no_id }, [true, true]),
            ("one of several initial nodes", no_id, [true, true]),
            ("just bootstrapped alone", Standing { is_alone: true, is_empty: true, ..new }, [true, true]),
            ("restarted, alone and empty", Standing { is_alone: true, ..empty }, [true, true]),
            ("two of three, empty", Standing { awaits_other: true, ..empty }, [true, true]),
            ("new and alone, with records", Standing { is_alone: true, ..new }, [true, false]),
            ("new, complete and empty", Standing { has_other: true, is_empty: true, ..new }, [false; 2]),
            ("two of three, with records", Standing { awaits_other: true, ..new }, [false; 2]),
            ("a single node with records", Standing { is_alone: true, ..healthy }, [false; 2]),
            ("empty but not new", empty, [false; 2]),
            ("healthy", healthy, [false; 2]),
        ] {
            assert_eq!(from.each_ref().map(|conflict| standing.must_stop(conflict)), want, "{what}");
        }
    }
}
