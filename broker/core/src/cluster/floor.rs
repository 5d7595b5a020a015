//! What a node does while its catalog is below [`FeatureLevel::FLOOR`], and why the level does not rise.
//!
//! Handlers and controllers assume the floor, so they could write what the cluster's earlier program can't read. Below
//! the floor, a node therefore runs only what leads to the rise: the catalog, the status, joins, and the removal of a
//! dead node. A node that replays its catalog passes through the old levels too, so it waits, and never exits.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::catalog::{Catalog, FeatureLevel};
use busbar_proto::NodeId;

use super::LocalNode;
use crate::telemetry::VERSION;

/// The lowest level at which a node serves clients.
pub const LEVEL: FeatureLevel = FeatureLevel::FLOOR;

/// How often a node below the floor looks for moves.
const MOVES_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the local catalog has reached the floor. The level never falls.
pub fn is_reached(node: &LocalNode) -> bool {
    node.catalog.read(Catalog::feature_level) >= FeatureLevel::FLOOR
}

/// Waits for [`is_reached`]. Cancel safe.
pub(crate) async fn wait_reached(node: &LocalNode) {
    let mut applied = node.catalog.group().machine().watch();
    // This can't fail, because `node` owns the sender.
    let _ = applied.wait_for(|_| is_reached(node)).await;
}

/// Waits until this node must run its replicas. Below the floor, only a move needs them, as off a dead node.
pub(crate) async fn wait_replicas_needed(node: &LocalNode) {
    while tokio::time::timeout(MOVES_INTERVAL, wait_reached(node)).await.is_err() {
        // A replay shows moves that are long finished.
        let has_move = node.catalog.read(|catalog| catalog.placement().sets().any(|set| set.moving_to.is_some()));
        if has_move && is_level_current(node) && !may_have_earlier_peers(node) {
            return;
        }
    }
}

/// Whether a node of another release may be running. It still serves clients, and this node's replicas would take
/// leaderships from it, and then serve nobody.
fn may_have_earlier_peers(node: &LocalNode) -> bool {
    let now = node.clock.now();
    let has_this_version = |peer| node.leaders.build_of(peer).is_some_and(|(version, _)| version == VERSION);
    deciding_nodes(node).into_iter().any(|peer| !node.leaders.is_silent(peer, now) && !has_this_version(peer))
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
