//! The two steps that take a node out of the cluster, for an operator and for the node that replaces it.

use std::time::Duration;

use busbar_machine::catalog::{Command, Outcome};
use busbar_proto::{NodeId, Reason, Refusal};

use super::{LocalNode, placement::wait_for_racks};

/// How long a removal waits for the node to leave the catalog's voters.
const CATALOG_LEAVE_WAIT: Duration = Duration::from_secs(10);

/// Starts to move all replicas off a node. Returns the number of moves.
pub(crate) async fn drain(local: &LocalNode, node: NodeId) -> Result<u32, Refusal> {
    wait_for_racks(local).await;
    let (catalog, unreachable) = (&local.catalog, local.unreachable_nodes());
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

/// Removes a node that has no replicas. Peers reject it from then on, so it must first leave the catalog's voters, or the
/// rest might have no quorum. A draining node leaves them automatically, and this waits for that.
pub(crate) async fn remove(local: &LocalNode, node: NodeId) -> Result<(), Refusal> {
    let catalog = &local.catalog;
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
