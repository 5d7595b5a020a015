//! Detects that this node is cut off from a quorum of the catalog. Also decides when a restarted node may act on its
//! stored catalog: after catching up with a leader, or once the stored version is as new as the version that running
//! peers report ("vouch for").

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::catalog::Catalog;
use busbar_planted::{Bug, planted};
use busbar_proto::NodeId;

use super::disk_stall::is_left_behind;
use crate::cluster::{LocalNode, isolation::Reach};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The checks that must fail in a row. A single check also fails while links reconnect, or after this node has stalled.
const FAILED_CHECKS_MIN: u32 = 4;
/// How often a node logs that it is waiting for the catalog.
const RECOVERY_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the catalog has caught up with a quorum for the first time.
pub(in crate::controller) async fn follow_recovery(node: Arc<LocalNode>) {
    let catalog = &node.catalog;
    loop {
        match catalog.group().wait_recovered(RECOVERY_LOG_INTERVAL).await {
            Ok(true) => break,
            Ok(false) => tracing::info!("waiting for the catalog: is a quorum of the cluster's nodes running?"),
            Err(_) => return, // the node is stopping
        }
    }

    catalog.trust.record(|evidence| evidence.is_recovered = true);
    while !catalog.catch_up().await {}
    catalog.trust.record(|evidence| evidence.is_confirmed = true);
}

/// Keeps the node's [`Reach`] current, until the node stops.
pub(in crate::controller) async fn detect_quorum_isolation(node: Arc<LocalNode>) {
    let mut failed = 0_u32;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        failed = if has_lost_quorum(&node) { failed.saturating_add(1) } else { 0 };
        let reach = if is_left_behind(&node) {
            Reach::Nothing
        } else if failed < FAILED_CHECKS_MIN {
            Reach::Catalog
        } else {
            compare_catalog_with_peers(&node);
            if can_serve_partitions(&node) { Reach::Partitions } else { Reach::Nothing }
        };

        if node.catalog.isolation.set(reach) {
            log(reach);
            node.leaders.notify_watchers();
            node.leaders.request_changes();
        }
    }
}

fn log(reach: Reach) {
    match reach {
        Reach::Catalog => tracing::info!("this node is part of a quorum again"),
        Reach::Partitions => {
            tracing::warn!("this node reaches no quorum of the catalog: serving only the partitions that have theirs");
        }
        Reach::Nothing => tracing::warn!("this node is part of no quorum: sending its clients to other nodes"),
    }
}

/// Lets a node that has started without a quorum use its catalog, unless it has missed a change that a peer has.
fn compare_catalog_with_peers(node: &LocalNode) {
    let catalog = &node.catalog;
    // After a restore, only a current catalog tells which replicas the node has lost.
    if catalog.trust.evidence().is_vouched_for || catalog.group().is_catching_up() {
        return;
    }

    let version = catalog.read(Catalog::version);
    if node.leaders.vouched_catalog_version(node.clock.now()).is_some_and(|newest| version >= newest) {
        tracing::info!(version, "this node's catalog is as new as that of the nodes which it reaches");
        catalog.trust.record(|evidence| evidence.is_vouched_for = true);
    }
}

/// Whether the nodes in contact have the quorum of a partition. A node that is alone is most likely the one that is cut
/// off, so a partition with one replica must not keep that node in a load balancer.
fn can_serve_partitions(node: &LocalNode) -> bool {
    let mut reached: BTreeSet<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
    reached.retain(|peer| node.is_in_contact(*peer));

    let has_quorum =
        |replicas: &[NodeId]| replicas.iter().filter(|it| reached.contains(it)).count() * 2 > replicas.len();
    let has_available_set =
        |catalog: &Catalog| catalog.placement().sets().any(|set| has_quorum(&set.replicas) || has_quorum(set.target()));
    // The planted bug is deliberate, for the simulator's self-test.
    reached.len() > 1
        && !planted(Bug::StopWithCatalog)
        && node.catalog.trust.evidence().may_vouch()
        && node.catalog.read(has_available_set)
}

fn has_lost_quorum(node: &LocalNode) -> bool {
    let now = node.clock.now();
    let is_silent = |peer| node.leaders.is_silent(peer, now) && node.liveness.is_suspect(peer, now);
    let is_reached = |peer: NodeId| peer == node.id() || (node.links.is_up(peer) && !is_silent(peer));
    // Until a node has registered it may have no links, and must be able to submit its registration.
    node.catalog.read(|catalog| catalog.nodes().get(node.id()).is_some()) && !node.catalog.group().is_quorum(is_reached)
}
