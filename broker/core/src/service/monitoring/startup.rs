//! The part of a node's start that needs the other nodes: catching up with the catalog, opening the replicas and
//! catching up with their leaders, and the wait before the node announces that it is ready.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicUsize,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::Duration,
};

use busbar_proto::{GroupId, NodeId};

use super::{cluster_metrics::unavailable_replicas, readiness::Readiness};
use crate::{
    cluster::{LocalNode, floor, quorum::is_quorum},
    raft::{GroupHandle, network::link::Lane},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the links to running nodes may take to come up. Without a quorum after that, there is nothing to wait for.
const CONNECT_WAIT: Duration = Duration::from_secs(1);
/// The longest wait if a quorum of nodes is running. It covers a bootstrap without the first node. Beyond it the
/// cluster needs another node or an operator, and a script that starts that node may be waiting for this one.
const CLUSTER_WAIT: Duration = Duration::from_secs(6);
/// If no replica opens for this long, the remaining ones have failed. They must not keep the node unready for good.
const OPEN_STALL: Duration = Duration::from_secs(5);
/// How long the start waits while only replicas without a leader remain. Their groups may have no quorum.
const LEADER_WAIT: Duration = Duration::from_secs(5);

/// The steps of the start that are complete. They stay complete, so a new topic does not make the node unready.
#[derive(Default)]
pub(super) struct Recovery {
    has_catalog: AtomicBool,
    has_replicas: AtomicBool,
    lagging_replicas: AtomicUsize,
}

impl Recovery {
    pub(super) fn has_catalog(&self) -> bool {
        self.has_catalog.load(Relaxed)
    }

    pub(super) fn has_replicas(&self) -> bool {
        self.has_replicas.load(Relaxed)
    }

    /// The replicas that have not been in sync since the start, once they are open.
    pub(super) fn lagging_replicas(&self) -> Option<usize> {
        self.has_replicas.load(Acquire).then(|| self.lagging_replicas.load(Relaxed))
    }

    /// Follows the start until it is complete.
    pub(super) async fn track(self: Arc<Self>, node: Arc<LocalNode>) {
        node.catalog.trust.wait_usable().await;
        self.has_catalog.store(true, Relaxed);

        floor::wait_reached(&node).await;
        wait_for_open_replicas(&node).await;
        self.wait_until_in_sync(&node).await;
        // A peer that wants to stop counts on this node for its quorums only from here on.
        node.serving.set_caught_up();
    }

    /// Waits for each replica to be in sync once. Gives up if none of the lagging ones has a leader for a while.
    async fn wait_until_in_sync(&self, node: &LocalNode) {
        let mut lagging: Vec<GroupId> = node.replicas.all().iter().map(|replica| replica.group_id()).collect();
        let mut led_at = node.clock.now();
        loop {
            lagging.retain(|group| must_catch_up(node, *group));
            if lagging.iter().any(|group| node.leaders.leader(*group).is_some()) {
                led_at = node.clock.now();
            } else if node.clock.now().saturating_duration_since(led_at) >= LEADER_WAIT {
                lagging.clear();
            }

            // Set `has_replicas` only after the first count, or the node would look ready in between.
            self.lagging_replicas.store(lagging.len(), Relaxed);
            self.has_replicas.store(true, Release);
            if lagging.is_empty() {
                return;
            }
            tokio::time::sleep(pause(lagging.len())).await;
        }
    }
}

/// Waits for this node's replicas to open, for as long as the number of unopened ones keeps falling.
async fn wait_for_open_replicas(node: &LocalNode) {
    let mut fewest_unopened = unavailable_replicas(node);
    let mut progressed_at = node.clock.now();
    while fewest_unopened > 0 && node.clock.now().saturating_duration_since(progressed_at) < OPEN_STALL {
        tokio::time::sleep(pause(fewest_unopened)).await;
        let unopened = unavailable_replicas(node);
        if unopened < fewest_unopened {
            fewest_unopened = unopened;
            progressed_at = node.clock.now();
        }
    }
}

/// The time until the next check, which is longer while many replicas remain because it visits them all.
fn pause(remaining: usize) -> Duration {
    Duration::from_millis(remaining as u64 / 2).clamp(POLL_INTERVAL * 2, Duration::from_secs(1))
}

/// Whether a replica on this node is not in sync, and the start waits for it. No quorum depends on the target of a move
/// yet, and other checks and metrics cover a replica that has failed, was restored or is in conflict.
fn must_catch_up(node: &LocalNode, group: GroupId) -> bool {
    let is_shared = |replicas: &[NodeId]| replicas.len() > 1 && replicas.contains(&node.id());
    let is_healthy = |it: &GroupHandle| it.failure().is_none() && !it.is_stopped() && !it.is_catching_up();
    node.leaders.is_in_sync(group, node.id()) != Some(true)
        && node.catalog.read(|catalog| catalog.placement().set(group).is_some_and(|set| is_shared(&set.replicas)))
        && node.replicas.get(group).is_some_and(|replica| is_healthy(replica.group()))
}

/// Waits until the start is complete and every node that can be reached is registered and reports to this one, so that
/// a new topic can use them all. Logs the reason if it gives up.
pub(super) async fn wait_for_cluster(node: &LocalNode, readiness: impl Fn() -> Readiness) {
    let started = node.clock.now();
    loop {
        let voters = expected_voters(node);
        let registered: BTreeSet<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
        let is_reachable = |peer: NodeId| peer == node.id() || node.links.get(peer, Lane::Control).is_up();
        let reachable: BTreeSet<NodeId> = voters.union(&registered).copied().filter(|id| is_reachable(*id)).collect();

        let late = reachable.iter().find(|peer| !registered.contains(peer) || !node.is_in_contact(**peer));
        let failure = readiness().start_failure().map(str::to_owned);
        let reason = if let Some(failure) = failure {
            failure
        } else if let Some(peer) = late {
            format!("node {peer} has not reported yet")
        } else {
            // Ready. The others place replicas on this node only once they have its report, so give that a moment.
            node.leaders.request_report();
            return tokio::time::sleep(POLL_INTERVAL).await;
        };

        let may_have_quorum = voters.is_empty() || is_quorum(&voters, |voter| reachable.contains(&voter));
        let limit = if may_have_quorum { CLUSTER_WAIT } else { CONNECT_WAIT };
        if node.clock.now().saturating_duration_since(started) >= limit {
            return tracing::info!(reason, "listening, but not ready for requests yet");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The catalog's voters, or the initial nodes until the catalog has a membership.
fn expected_voters(node: &LocalNode) -> BTreeSet<NodeId> {
    let (voters, _) = node.catalog.group().members();
    let initial = node.config.cluster.initial_nodes.iter().map(|initial| NodeId::new(initial.id));
    if voters.is_empty() { initial.collect() } else { voters }
}
