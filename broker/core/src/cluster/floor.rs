//! What a node does while its catalog is below [`FeatureLevel::FLOOR`], and why the level does not rise.
//!
//! Handlers and controllers assume the floor, so they could write what the cluster's earlier program can't read. Below
//! the floor, a node therefore runs only what leads to the rise: the catalog, the status, joins, and the removal of a
//! dead node. A node that replays its catalog passes through the old levels too, so it waits, and never exits.

use std::collections::BTreeSet;

use busbar_machine::catalog::{Catalog, FeatureLevel};
use busbar_proto::NodeId;

use super::LocalNode;

/// The lowest level at which a node serves clients.
pub const LEVEL: FeatureLevel = FeatureLevel::FLOOR;

/// Whether the local catalog has reached the floor. The level never falls.
pub fn is_reached(node: &LocalNode) -> bool {
    node.catalog.read(Catalog::feature_level) >= FeatureLevel::FLOOR
}

/// Waits for [`is_reached`]. Cancel safe.
pub(crate) async fn wait_reached(node: &LocalNode) {
    wait_for(node, |catalog| catalog.feature_level() >= FeatureLevel::FLOOR).await;
}

/// Waits until this node must run its replicas. Below the floor, only a move needs them, as off a dead node. Otherwise
/// they stay closed: beside nodes of the earlier release, they would win elections, and then serve nobody.
pub(crate) async fn wait_replicas_needed(node: &LocalNode) {
    let has_move = async {
        // A replay shows moves that are long finished.
        node.catalog.trust.wait_usable().await;
        wait_for(node, |catalog| catalog.placement().sets().any(|set| set.moving_to.is_some())).await;
    };
    tokio::select! {
        biased;
        () = wait_reached(node) => {}
        () = has_move => {}
    }
}

async fn wait_for(node: &LocalNode, condition: impl Fn(&Catalog) -> bool) {
    let mut applied = node.catalog.group().machine().watch();
    // This can't fail, because `node` owns the sender.
    let _ = applied.wait_for(|_| node.catalog.read(&condition)).await;
}

/// Why the node serves no clients, if it is below the floor.
pub(crate) fn refusal(node: &LocalNode) -> Option<String> {
    if is_reached(node) {
        return None;
    }
    if !is_level_current(node) {
        let message = "this node has not caught up with the catalog: is a quorum of the cluster's nodes running?";
        return Some(message.to_owned());
    }

    let level = node.catalog.read(Catalog::feature_level);
    let floor = FeatureLevel::FLOOR;
    let obstacle = obstacle(node, floor).unwrap_or_else(|| "The level is about to rise".to_owned());
    Some(format!("the cluster is at feature level {level}, and this version serves from level {floor} on. {obstacle}"))
}

/// Whether the local catalog's level is the cluster's, and not that of a replay or of an empty catalog.
pub(crate) fn is_level_current(node: &LocalNode) -> bool {
    node.catalog.trust.evidence().is_usable() && node.catalog.read(|catalog| catalog.incarnation().is_some())
}

/// The nodes whose support a higher level needs. An initial node replicates the catalog before it has registered.
pub(crate) fn deciding_nodes(node: &LocalNode) -> BTreeSet<NodeId> {
    let (mut nodes, learners) = node.catalog.group().members();
    nodes.extend(learners);
    node.catalog.read(|catalog| {
        nodes.extend(catalog.nodes().ids());
        nodes.retain(|id| !catalog.nodes().is_removed(*id));
    });
    nodes
}

/// A sentence on what keeps the cluster below `wanted`, and what the operator can do. `None` if nothing is known to.
pub(crate) fn obstacle(node: &LocalNode, wanted: FeatureLevel) -> Option<String> {
    let cluster = &node.config.cluster;
    let mut steps = Vec::new();
    if cluster.level_limit() < wanted {
        steps.push("remove cluster.feature_level_max");
    }
    if cluster.keep_feature_level {
        steps.push("turn off cluster.keep_feature_level");
    }
    if !steps.is_empty() {
        return Some(format!("To raise the level, {} on every node, and restart it", steps.join(" and ")));
    }

    let now = node.clock.now();
    let mut others = deciding_nodes(node).into_iter().filter(|other| *other != node.id());
    others.find_map(|other| match node.leaders.supported_level(other, now) {
        None => Some(format!("The level waits for node {other}, which is down: start it, or drain and remove it")),
        Some(level) if level < wanted => Some(format!(
            "Node {other} agrees only to level {level}: upgrade it, and restart it without cluster.feature_level_max \
             and cluster.keep_feature_level"
        )),
        Some(_) => None,
    })
}
