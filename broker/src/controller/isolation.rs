//! Decides whether this node is isolated.

use std::{sync::Arc, time::Duration};

use busbar_proto::NodeId;

use super::disk_stall::is_left_behind;
use crate::cluster::{LocalNode, quorum::is_quorum};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The checks that must fail in a row. One also fails while links reconnect, or after this node has stalled.
const FAILED_CHECKS_MIN: u32 = 4;

/// Runs until the node stops.
pub(super) async fn detect_isolation(node: Arc<LocalNode>) {
    let mut failed = 0_u32;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        failed = if has_lost_quorum(&node) { failed.saturating_add(1) } else { 0 };
        let is_isolated = failed >= FAILED_CHECKS_MIN || is_left_behind(&node);
        match (node.catalog.isolation.set(is_isolated), is_isolated) {
            (true, true) => tracing::warn!("this node is part of no quorum: sending its clients to other nodes"),
            (true, false) => tracing::info!("this node is part of a quorum again"),
            (false, _) => {}
        }
    }
}

fn has_lost_quorum(node: &LocalNode) -> bool {
    let ((voters, _), now) = (node.catalog.group().members(), node.clock.now());
    let is_silent = |peer| node.leaders.is_silent(peer, now) && node.liveness.is_suspect(peer, now);
    let is_reached = |peer: NodeId| peer == node.id() || (node.links.is_up(peer) && !is_silent(peer));
    // Until a node has registered it may have no links, and must be able to submit its registration.
    node.catalog.read(|catalog| catalog.nodes().get(node.id()).is_some()) && !is_quorum(&voters, is_reached)
}
