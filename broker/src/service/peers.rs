//! What other nodes ask of this one beyond raft: forwarded catalog commands, joins, reports of who leads.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::catalog::{Command, Outcome};
use busbar_proto::{
    GroupId, LogIndex, NodeId, Reason, Refusal, Term,
    peer::{
        Checkpoint, Cleaned, DropFormerRequest, FetchEntriesRequest, FetchEntriesResponse, JoinRequest, JoinResponse,
        Leaders as LeaderReport, PeerNode,
    },
};
use busbar_storage::LogEngine;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::OnceCell;

use super::broker::Broker;
use crate::raft::{network::grpc::PeerHooks, recovery::repair};

/// How long this node may take to hear that the cluster is founded.
const FOUNDED_WITHIN: Duration = Duration::from_secs(8);

/// Hands peers' requests to the broker, which is made after the peer listener: until then they are told to retry. Only
/// the log is there from the start.
pub struct Hooks {
    broker: Arc<OnceCell<Arc<Broker>>>,
    engine: LogEngine,
}

impl Hooks {
    /// No broker yet.
    pub fn new(engine: LogEngine) -> Self {
        Self { broker: Arc::default(), engine }
    }

    /// From now on requests reach `broker`.
    pub fn attach(&self, broker: Arc<Broker>) {
        // Set once, by the node's start.
        drop(self.broker.set(broker));
    }
}

fn broker(cell: &OnceCell<Arc<Broker>>) -> Result<Arc<Broker>, Refusal> {
    let starting = || Refusal::new(Reason::NoLeader, "the node is starting").retry_after(Duration::from_millis(100));
    cell.get().cloned().ok_or_else(starting)
}

impl PeerHooks for Hooks {
    fn leaders(&self, node: NodeId, report: LeaderReport) {
        if let Some(broker) = self.broker.get() {
            let now = broker.clock().now();
            // First: as soon as it counts as alive it may be given something to lead.
            broker.leaders().note_disk(node, now, report.disk_full);
            let groups = report.led.into_iter().map(|led| (GroupId::new(led.group), Term::new(led.term)));
            broker.leaders().report(node, now, groups);
        }
    }

    fn cleaned(&self, node: NodeId, group: GroupId, told: Cleaned) {
        if let Some(broker) = self.broker.get() {
            broker.heard_cleaned(node, group, told);
        }
    }

    fn forward(&self, command: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let cell = self.broker.clone();
        Box::pin(async move { Ok(broker(&cell)?.cluster().propose(command).await?.encode()) })
    }

    fn is_removed(&self, node: NodeId) -> bool {
        self.broker.get().is_some_and(|broker| broker.cluster().read(|catalog| catalog.is_removed(node)))
    }

    fn has_room(&self) -> bool {
        self.broker.get().is_none_or(|broker| !broker.disk.is_full())
    }

    fn checkpoint(&self, group: GroupId, at: LogIndex) -> BoxFuture<'static, Result<Option<Checkpoint>, Refusal>> {
        let cell = self.broker.clone();
        Box::pin(async move { broker(&cell)?.checkpoint_for(group, at).await })
    }

    fn entries(&self, request: FetchEntriesRequest) -> BoxFuture<'static, FetchEntriesResponse> {
        let engine = self.engine.clone();
        Box::pin(async move { repair::answer(&engine, request).await })
    }

    fn drop_stale_replica(&self, request: DropFormerRequest) -> BoxFuture<'static, Result<(), Refusal>> {
        let cell = self.broker.clone();
        Box::pin(async move { broker(&cell)?.drop_stale_replica(request).await })
    }

    fn join(&self, request: JoinRequest) -> BoxFuture<'static, Result<JoinResponse, Refusal>> {
        let cell = self.broker.clone();
        Box::pin(async move { join(&*broker(&cell)?, request).await })
    }
}

async fn join(broker: &Broker, request: JoinRequest) -> Result<JoinResponse, Refusal> {
    let ours = &broker.config().cluster.name;
    if request.cluster != *ours {
        let message =
            format!("this is cluster {ours:?}, not {:?}: check cluster.name and cluster.join", request.cluster);
        return Err(Refusal::new(Reason::WrongCluster, message));
    }
    // Who joins is told the cluster's incarnation: by that its peers know later that it still has its data.
    if !broker.cluster().applied(FOUNDED_WITHIN, |catalog| catalog.incarnation().is_some()).await {
        let message = "the cluster is being founded, as far as this node has heard: try again";
        return Err(Refusal::new(Reason::NoLeader, message));
    }
    let (voters, learners) = broker.cluster().group().members();
    let first = broker.config().cluster.initial_nodes.iter().map(|node| NodeId::new(node.id));
    let taken: BTreeSet<NodeId> = voters.into_iter().chain(learners).chain(first).collect();
    let command = Command::JoinNode {
        node: (request.node > 0).then(|| NodeId::new(request.node)),
        address: request.address,
        peer_address: request.peer_address,
        ticket: (request.ticket > 0).then_some(request.ticket),
        taken: taken.into_iter().collect(),
    };
    let node = match broker.cluster().submit(command).await? {
        Outcome::NodeRegistered { node } => node,
        other => return Err(Refusal::new(Reason::Internal, format!("the catalog answered {other:?}"))),
    };
    broker.cluster().applied(Duration::from_secs(2), |catalog| catalog.node(node).is_some()).await;
    let (voters, _) = broker.cluster().group().members();
    Ok(broker.cluster().read(|catalog| JoinResponse {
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
