//! Adds an empty node to the cluster, at its request.
//!
//! A founder is a voter of the catalog even before it registers there. The request has the ticket of its data
//! directory, so a repeated request gets the same node id.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::catalog::{Command, FeatureLevel, Outcome};
use busbar_peer::{JoinRequest, JoinResponse, PeerNode};
use busbar_proto::{NodeId, Reason, Refusal};

use crate::cluster::LocalNode;

/// How long a join waits for the cluster's bootstrap to reach this node.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(8);
/// How long a join waits for the local catalog to show the new node.
const APPLY_WAIT: Duration = Duration::from_secs(2);

/// Registers the calling node in the catalog, and tells it its id and its peers. In the request, a node id or a ticket
/// of 0 means none.
pub(super) async fn join(local: &LocalNode, request: JoinRequest) -> Result<JoinResponse, Refusal> {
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
    register_lost_founder(local, &request).await?;

    let (voters, learners) = local.catalog.group().members();
    let initial_nodes = local.config.cluster.initial_nodes.iter().map(|node| NodeId::new(node.id));
    // These ids are in use even if their nodes have not registered yet.
    let taken: BTreeSet<NodeId> = voters.into_iter().chain(learners).chain(initial_nodes).collect();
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

    // The caller learns from the list of nodes which ones it replaces. With a ticket, it can safely ask again.
    let is_current = local.catalog.wait_until(APPLY_WAIT, |catalog| catalog.nodes().get(node).is_some()).await;
    if !is_current && request.ticket > 0 {
        return Err(Refusal::new(Reason::NoLeader, "this node has not caught up with the catalog yet: try again"));
    }

    let (voters, _) = local.catalog.group().members();
    Ok(local.catalog.read(|catalog| JoinResponse {
        node: node.get(),
        incarnation: catalog.incarnation().unwrap_or_default().to_owned(),
        nodes: catalog
            .nodes()
            .iter()
            .map(|node| PeerNode {
                node: node.id.get(),
                address: node.address.clone(),
                peer_address: node.peer_address.clone(),
            })
            .collect(),
        catalog_voters: voters.into_iter().map(NodeId::get).collect(),
    }))
}

/// A founder that lost its directory before it registered would stay a voter of the catalog for good, because only a
/// registered node can be removed. So it is registered when another directory joins at its address.
async fn register_lost_founder(local: &LocalNode, request: &JoinRequest) -> Result<(), Refusal> {
    let (voters, _) = local.catalog.group().members();
    let is_unregistered = |node: &NodeId| {
        local.catalog.read(|catalog| catalog.nodes().get(*node).is_none() && !catalog.nodes().is_removed(*node))
    };
    let was_formed_from_seeds = !local.config.cluster.seeds.is_empty();
    if !was_formed_from_seeds || !voters.iter().any(is_unregistered) {
        return Ok(());
    }

    let founder_at_address = local.origin.founders().find(|(_, it)| it.peer_address == request.peer_address);
    let is_at_address = |node: &NodeId| local.addresses.get(*node).is_some_and(|at| at == request.peer_address);
    // The caller may be the founder itself, with its directory intact, and must then not get a second id.
    let caller_may_be_founder = match founder_at_address {
        Some((_, founder)) => founder.ticket == request.ticket,
        // This node may not know the founders and their tickets, and can then go only by the voters' addresses.
        None => voters.iter().any(|node| is_unregistered(node) && is_at_address(node)),
    };
    if caller_may_be_founder {
        return Err(Refusal::new(Reason::NoLeader, "a founder at that address has not registered yet: try again"));
    }

    let Some((node, _)) = founder_at_address else { return Ok(()) };
    if !is_unregistered(&node) {
        return Ok(());
    }

    // Another directory has the founder's address, so the founder is lost.
    let address = request.address.clone();
    let peer_address = request.peer_address.clone();
    local.catalog.submit(Command::RegisterNode { node: Some(node), address, peer_address }).await.map(drop)
}
