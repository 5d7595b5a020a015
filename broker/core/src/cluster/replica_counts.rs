//! The number of replicas of a new topic that states none, and the wait for the initial nodes that a new topic needs.
//!
//! Invariant: the default depends on which nodes belong to the cluster, and not on which are running. A topic keeps its
//! number of replicas long after an outage or a slow start.

use std::time::Duration;

use busbar_machine::catalog::{Catalog, REPLICAS_DEFAULT, Role};
use busbar_proto::{NodeId, Reason, Refusal};

use super::LocalNode;
use crate::queue::settings::dead_letter_origins;

/// Nodes that start together register within this time. Not every client retries a refused creation.
const REGISTRATION_WAIT: Duration = Duration::from_secs(3);

/// Three, or the size of a smaller cluster. Initial nodes count before their first start.
pub(crate) fn default_replicas(local: &LocalNode) -> u32 {
    let members = catalog_members(local);
    local.catalog.read(|catalog| {
        let registered = catalog.nodes().iter().filter(|node| !node.draining).count();
        let expected = registered + awaited_nodes(catalog, &members, REPLICAS_DEFAULT).len();
        expected.clamp(1, REPLICAS_DEFAULT) as u32
    })
}

/// Returns [`default_replicas`] once that many nodes have registered.
///
/// A topic does not start with fewer replicas to get the rest later, because its first records would lack copies.
pub(crate) async fn wait_for_default_replicas(local: &LocalNode) -> Result<u32, Refusal> {
    if (default_replicas(local) as usize) < REPLICAS_DEFAULT {
        // This node may not have heard of a join yet. Without a quorum, the creation fails anyway.
        local.catalog.catch_up().await;
    }

    wait_for_initial_nodes(local, REPLICAS_DEFAULT).await?;
    Ok(local.catalog.read(|catalog| catalog.nodes().default_replicas(&[])))
}

/// Waits briefly until there are nodes for this many `replicas`, or no further node is expected.
pub(crate) async fn wait_for_initial_nodes(local: &LocalNode, replicas: usize) -> Result<(), Refusal> {
    let members = catalog_members(local);
    local.catalog.wait_until(REGISTRATION_WAIT, |catalog| awaited_nodes(catalog, &members, replicas).is_empty()).await;

    local.catalog.read(|catalog| {
        let awaited = awaited_nodes(catalog, &members, replicas);
        let Some(late) = awaited.first() else { return Ok(()) };
        let message = format!(
            "the topic's replicas need initial node {late}, which has never started: start that node, drain and \
             remove it, or state fewer replicas"
        );
        // Clients retry for this reason, so a deployment succeeds once the node is up.
        Err(Refusal::new(Reason::NoLeader, message))
    })
}

/// The most replicas of a topic whose dead letters or replays go to the topic `name`; 0 if there is no such topic.
pub(crate) fn origin_replicas(catalog: &Catalog, name: &str) -> u32 {
    let topics = catalog.topics();
    let existing = topics.by_name(name);
    let by_table = existing.and_then(|topic| catalog.inherited_replicas(topic));
    // A topic that is about to be created has no link yet, and a queue links its choice only when it runs.
    let by_name = Role::of_name(name).filter(|(role, _)| existing.is_none() && role.is_part_of_owner());
    let origins = dead_letter_origins(catalog.entity_configs(), name).chain(by_name.map(|(_, origin)| origin));
    let future = origins.filter_map(|origin| topics.by_name(origin));
    future.map(|topic| catalog.replicas_of(topic)).chain(by_table).max().unwrap_or(0)
}

/// An initial node is a member of the catalog's Raft group before its first start.
fn catalog_members(local: &LocalNode) -> Vec<NodeId> {
    let (voters, learners) = local.catalog.group().members();
    voters.union(&learners).copied().collect()
}

/// The members whose registration a topic with this many `replicas` waits for.
fn awaited_nodes(catalog: &Catalog, members: &[NodeId], replicas: usize) -> Vec<NodeId> {
    let nodes = catalog.nodes();
    if nodes.iter().filter(|node| !node.draining).count() >= replicas {
        return Vec::new();
    }

    members.iter().copied().filter(|node| nodes.get(*node).is_none() && !nodes.is_removed(*node)).collect()
}
