//! The two steps that take a node out of the cluster, for an operator and for the node that replaces it.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::catalog::{Command, Outcome};
use busbar_proto::{NodeId, Reason, Refusal};

use super::{LocalNode, placement::wait_for_racks, usability::Usability, voters::voter_count};

/// How long a removal waits for the node to leave the catalog's voters.
const CATALOG_LEAVE_WAIT: Duration = Duration::from_secs(10);

/// Starts to move all replicas off a node. Returns the number of moves.
pub(crate) async fn drain(local: &LocalNode, node: NodeId) -> Result<u32, Refusal> {
    wait_for_racks(local).await;
    register_if_absent(local, node).await?;
    let catalog = &local.catalog;
    let usability = Usability::of(local);
    require_quorum_without(local, node, &usability.down())?;

    let unreachable = usability.not_working();
    // At feature level 1, `DrainNode` does not redirect the moves in progress that hold it up, so separate commands do
    // that first. A dead node keeps the level from rising, so the drain can't wait for a higher one.
    let mut redirected = 0;
    for redirect in catalog.read(|catalog| catalog.redirects_before_drain(node, &unreachable)) {
        let _: Outcome = catalog.submit(redirect).await?;
        redirected += 1;
    }

    let submitted = catalog.submit(Command::DrainNode { node, unreachable }).await;
    match submitted.map_err(|refusal| usability.explain(refusal))? {
        Outcome::DrainStarted { moves } => {
            let staying =
                catalog.read(|it| it.nodes().iter().filter(|other| !other.draining && other.id != node).count());
            if staying < 3 {
                tracing::warn!(%node, staying, "after this drain, the catalog and the groups' offsets survive no failure");
            }
            Ok(moves + redirected)
        }
        other => Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {other:?}"))),
    }
}

/// Only a registered node can be drained and removed, so an initial node that has never started is registered first.
async fn register_if_absent(local: &LocalNode, node: NodeId) -> Result<(), Refusal> {
    let catalog = &local.catalog;
    let is_absent = || catalog.read(|catalog| catalog.nodes().get(node).is_none() && !catalog.nodes().is_removed(node));
    let (voters, _) = catalog.group().members();
    let is_initial = voters.contains(&node) || local.config.cluster.initial_nodes.iter().any(|it| it.id == node.get());
    if !is_initial || !is_absent() {
        return Ok(());
    }

    // The local catalog may lack a recent registration, so check again with a current one.
    let is_current = catalog.catch_up().await;
    if !is_current || !is_absent() {
        return Ok(());
    }

    // A node that has joined later may not know the address. Nobody will connect to it.
    let address = local.addresses.get(node).unwrap_or_else(|| "never-started.invalid:1".to_owned());
    catalog.submit(Command::RegisterNode { node: Some(node), peer_address: address.clone(), address }).await.map(drop)
}

/// Refuses to drain a running node that the catalog needs for its quorum, because others are down.
fn require_quorum_without(local: &LocalNode, node: NodeId, unreachable: &[NodeId]) -> Result<(), Refusal> {
    let (rest, racks) = local.catalog.read(|catalog| {
        let serving = catalog.nodes().iter().filter(|other| !other.draining && other.id != node);
        (serving.map(|other| other.id).collect::<BTreeSet<NodeId>>(), catalog.nodes().racks())
    });

    let down: Vec<String> = rest.iter().filter(|it| unreachable.contains(it)).map(ToString::to_string).collect();
    let running = rest.len() - down.len();
    if down.is_empty() || unreachable.contains(&node) || running * 2 > voter_count(&rest, &racks) {
        return Ok(());
    }

    let message = format!(
        "without node {node}, the catalog would have no quorum, because node {} is down: start or drain that first",
        down.join(" and ")
    );
    Err(Refusal::new(Reason::FailedPrecondition, message))
}

/// Removes a node that has no replicas. Peers reject a removed node, so the node must first leave the catalog's voters,
/// or the other voters might have no quorum. A draining node loses its vote automatically, and this call waits until
/// then.
pub(crate) async fn remove(local: &LocalNode, node: NodeId) -> Result<(), Refusal> {
    let catalog = &local.catalog;
    let is_draining = || catalog.read(|catalog| catalog.nodes().get(node).is_some_and(|node| node.draining));
    // This node may not have applied the drain yet.
    let must_leave_voters = is_draining() || (catalog.catch_up().await && is_draining());
    if must_leave_voters {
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
