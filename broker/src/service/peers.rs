//! Requests from other nodes, except Raft's own: forwarded catalog commands, joins, reports and repair data.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::catalog::{Command, FeatureLevel, Outcome};
use busbar_peer::{
    Checkpoint, Cleaned, DropFormerRequest, FetchEntriesRequest, FetchEntriesResponse, JoinRequest, JoinResponse,
    Leaders as LeaderReport, PeerNode,
};
use busbar_proto::{GroupId, LogIndex, NodeId, Reason, Refusal, Term};
use busbar_storage::LogEngine;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::OnceCell;

use crate::{
    cluster::LocalNode,
    controller::{stale_replica, tombstones},
    raft::{network::PeerHooks, recovery::repair},
};

/// How long a join waits for the cluster's bootstrap to reach this node.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(8);

/// Handles requests from peers. The peer listener starts before the rest of the node, so until [`PeerHandler::attach`]
/// only the log is served, and other requests get a retryable error.
pub(crate) struct PeerHandler {
    local: Arc<OnceCell<Arc<LocalNode>>>,
    engine: LogEngine,
}

impl PeerHandler {
    /// A handler that is not attached yet.
    pub(crate) fn new(engine: LogEngine) -> Self {
        Self { local: Arc::default(), engine }
    }

    /// Starts to serve all requests.
    pub(crate) fn attach(&self, local: Arc<LocalNode>) {
        // Set once, during the node's start.
        drop(self.local.set(local));
    }
}

fn attached(cell: &OnceCell<Arc<LocalNode>>) -> Result<Arc<LocalNode>, Refusal> {
    let starting = || Refusal::new(Reason::NoLeader, "the node is starting").retry_after(Duration::from_millis(100));
    cell.get().cloned().ok_or_else(starting)
}

impl PeerHooks for PeerHandler {
    fn leaders(&self, node: NodeId, report: LeaderReport) {
        if let Some(local) = self.local.get() {
            let now = local.clock.now();
            // Record the disk state first: a node may receive leaderships as soon as it counts as alive.
            local.leaders.record_disk_state(node, now, report.disk_full);
            local.leaders.record_supported_level(node, FeatureLevel::shared_with(report.feature_level));
            local.leaders.record_details(node, &report);
            let groups = report.led.into_iter().map(|led| (GroupId::new(led.group), Term::new(led.term)));
            local.leaders.report(node, now, groups);
        }
    }

    fn compaction_progress(&self, node: NodeId, group: GroupId, report: Cleaned) {
        if let Some(local) = self.local.get() {
            tombstones::receive_report(local, node, group, report);
        }
    }

    fn forward(&self, command: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { Ok(attached(&cell)?.catalog.propose(command).await?.encode()) })
    }

    fn is_removed(&self, node: NodeId) -> bool {
        self.local.get().is_some_and(|local| local.catalog.read(|catalog| catalog.is_removed(node)))
    }

    fn has_disk_space(&self) -> bool {
        self.local.get().is_none_or(|local| !local.admission.disk.is_full())
    }

    fn checkpoint(&self, group: GroupId, at: LogIndex) -> BoxFuture<'static, Result<Option<Checkpoint>, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { checkpoint_for(&*attached(&cell)?, group, at).await })
    }

    fn entries(&self, request: FetchEntriesRequest) -> BoxFuture<'static, FetchEntriesResponse> {
        let engine = self.engine.clone();
        Box::pin(async move { repair::serve_fetch(&engine, request).await })
    }

    fn drop_stale_replica(&self, request: DropFormerRequest) -> BoxFuture<'static, Result<(), Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { stale_replica::drop_stale_replica(attached(&cell)?, request).await })
    }

    fn join(&self, request: JoinRequest) -> BoxFuture<'static, Result<JoinResponse, Refusal>> {
        let cell = self.local.clone();
        Box::pin(async move { join(&*attached(&cell)?, request).await })
    }
}

/// A checkpoint of a group at or after entry `at`, for a peer that has lost its own.
async fn checkpoint_for(local: &LocalNode, group: GroupId, at: LogIndex) -> Result<Option<Checkpoint>, Refusal> {
    let found = match group {
        GroupId::CATALOG => local.catalog.group().checkpoint_for(at).await,
        group => {
            let replica = local.replicas.get(group);
            match replica {
                Some(replica) => replica.group().checkpoint_for(at).await,
                None => Ok(None),
            }
        }
    };
    found.map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
}

async fn join(local: &LocalNode, request: JoinRequest) -> Result<JoinResponse, Refusal> {
    let ours = &local.config.cluster.name;
    if request.cluster != *ours {
        let message =
            format!("this is cluster {ours:?}, not {:?}: check cluster.name and cluster.join", request.cluster);
        return Err(Refusal::new(Reason::WrongCluster, message));
    }
    // The response carries the cluster id. Later it proves to peers that the node still has its data.
    if !local.catalog.wait_until(BOOTSTRAP_WAIT, |catalog| catalog.incarnation().is_some()).await {
        let message = "this node has not seen the cluster's bootstrap finish yet: try again";
        return Err(Refusal::new(Reason::NoLeader, message));
    }
    let (voters, learners) = local.catalog.group().members();
    let first = local.config.cluster.initial_nodes.iter().map(|node| NodeId::new(node.id));
    let taken: BTreeSet<NodeId> = voters.into_iter().chain(learners).chain(first).collect();
    let command = Command::JoinNode {
        node: (request.node > 0).then(|| NodeId::new(request.node)),
        address: request.address,
        peer_address: request.peer_address,
        ticket: (request.ticket > 0).then_some(request.ticket),
        taken: taken.into_iter().collect(),
        supports: FeatureLevel::shared_with(request.feature_level).min(local.catalog.read(|all| all.feature_level())),
    };
    let node = match local.catalog.submit(command).await? {
        Outcome::NodeRegistered { node } => node,
        other => {
            return Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {other:?}")));
        }
    };
    local.catalog.wait_until(Duration::from_secs(2), |catalog| catalog.node(node).is_some()).await;
    let (voters, _) = local.catalog.group().members();
    Ok(local.catalog.read(|catalog| JoinResponse {
        node: node.get(),
        incarnation: catalog.incarnation().unwrap_or_default().to_owned(),
        nodes: catalog
            .nodes()
            .map(|node| PeerNode {
                node: node.id.get(),
                address: node.address.clone(),
                peer_address: node.peer_address.clone(),
            })
            .collect(),
        catalog_voters: voters.into_iter().map(NodeId::get).collect(),
    }))
}
