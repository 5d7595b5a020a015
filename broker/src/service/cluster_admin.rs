//! Cluster administration: move partitions, drain nodes and remove nodes.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Access, Command, Outcome};
use busbar_proto::{NodeId, PartitionId, Reason, Refusal};

use super::{authorization::Authorizer, context::RequestContext};
use crate::cluster::{LocalNode, placement::wait_for_racks};

/// How long a removal waits for the node to leave the catalog's voters.
const CATALOG_LEAVE_WAIT: Duration = Duration::from_secs(10);

/// Submits placement changes to the catalog. The controllers carry them out.
pub struct ClusterAdminHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl ClusterAdminHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// Starts to move a partition.
    pub async fn move_partition(
        &self,
        context: &RequestContext,
        topic: String,
        partition: PartitionId,
        to: Vec<NodeId>,
    ) -> Result<(), Refusal> {
        let resource = format!("{topic}/{partition}");
        let start = self.node.catalog.submit(Command::MovePartition { topic, partition, to });
        self.authorizer.change(context, Access::Admin, ("partition.move", &resource), start).await.map(drop)
    }

    /// Starts to move all replicas off a node. Returns the number of moves.
    pub async fn drain_node(&self, context: &RequestContext, node: NodeId) -> Result<u32, Refusal> {
        self.authorizer.change(context, Access::Admin, ("node.drain", &node.to_string()), self.drain(node)).await
    }

    async fn drain(&self, node: NodeId) -> Result<u32, Refusal> {
        wait_for_racks(&self.node).await;
        let (catalog, unreachable) = (&self.node.catalog, self.node.unreachable_nodes());
        let mut redirected = 0;
        for redirect in catalog.read(|catalog| catalog.redirects_before_drain(node, &unreachable)) {
            let _: Outcome = catalog.submit(redirect).await?;
            redirected += 1;
        }
        match catalog.submit(Command::DrainNode { node, unreachable }).await? {
            Outcome::DrainStarted { moves } => Ok(moves + redirected),
            other => Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {other:?}"))),
        }
    }

    /// Removes a node that has no replicas. Peers reject it from then on, so it must first leave the catalog's voters,
    /// or the rest might have no quorum. A draining node leaves them automatically, and this waits for that.
    pub async fn remove_node(&self, context: &RequestContext, node: NodeId) -> Result<(), Refusal> {
        self.authorizer.change(context, Access::Admin, ("node.remove", &node.to_string()), self.remove(node)).await
    }

    async fn remove(&self, node: NodeId) -> Result<(), Refusal> {
        let catalog = &self.node.catalog;
        let is_draining = || catalog.read(|catalog| catalog.nodes().get(node).is_some_and(|node| node.draining));
        // This node may not have applied the drain yet.
        if is_draining() || catalog.catch_up().await && is_draining() {
            let group = catalog.group();
            let mut applied = group.machine().watch();
            let left = applied.wait_for(|_| !group.members().0.contains(&node));
            let left = tokio::time::timeout(CATALOG_LEAVE_WAIT, left).await;
            left.map(drop).map_err(|_| {
                let message = format!(
                    "node {node} still votes on the catalog: retry when a quorum of the catalog's voters is reachable"
                );
                Refusal::new(Reason::FailedPrecondition, message)
            })?;
        }
        catalog.submit(Command::RemoveNode { node }).await.map(drop)
    }
}
