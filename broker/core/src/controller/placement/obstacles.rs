//! Reports the dead replicas and full disks that healing can't deal with. An obstacle is reported only once it has
//! lasted, because most end with the next election, node report or round of planning.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use busbar_machine::catalog::UnrelievedDisk;
use busbar_proto::NodeId;

use crate::cluster::{LocalNode, healing::Unhealed};

/// The most disks that are reported. The list travels in each report of the catalog's leader.
const DISKS_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Obstacles {
    dead: Lasting,
    disks: Lasting,
}

impl Obstacles {
    /// Logs one example of each obstacle.
    pub(super) fn report_dead(&mut self, local: &LocalNode, found: Vec<Unhealed>, grace: Duration) {
        self.dead.observe(found.iter().map(|it| it.node).collect(), local.clock.now());
        for Unhealed { name, node, obstacle } in found {
            if self.dead.has_lasted(node, grace) && self.dead.logged.insert((node, obstacle)) {
                tracing::warn!(%node, example = name, obstacle, "replicas of a dead node can't be rebuilt");
            }
        }
    }

    pub(super) fn report_disks(&mut self, local: &LocalNode, mut found: Vec<UnrelievedDisk>, grace: Duration) {
        self.disks.observe(found.iter().map(|it| it.node).collect(), local.clock.now());
        found.retain(|it| self.disks.has_lasted(it.node, grace));

        let mut lines = Vec::new();
        for UnrelievedDisk { node, percent, obstacle } in found.into_iter().take(DISKS_MAX) {
            if self.disks.logged.insert((node, obstacle)) {
                tracing::warn!(%node, percent, obstacle, "a disk that fills can't be relieved");
            }
            lines.push(format!("the disk of node {node} stays {percent} % full, because {obstacle}"));
        }
        *local.metrics.unrelieved_disks.lock() = lines;
    }

    /// Forgets all obstacles, on a node that does not lead the catalog.
    pub(super) fn clear(&mut self, local: &LocalNode) {
        *self = Self::default();
        local.metrics.unrelieved_disks.lock().clear();
    }
}

/// The nodes that had an obstacle in the last round.
#[derive(Default)]
struct Lasting {
    /// The times of the first and the last of the consecutive rounds in which the node had an obstacle.
    seen: BTreeMap<NodeId, [Instant; 2]>,
    logged: BTreeSet<(NodeId, &'static str)>,
}

impl Lasting {
    fn observe(&mut self, nodes: BTreeSet<NodeId>, now: Instant) {
        self.seen.retain(|node, _| nodes.contains(node));
        self.logged.retain(|(node, _)| nodes.contains(node));
        for node in nodes {
            let [_first, last] = self.seen.entry(node).or_insert([now, now]);
            *last = now;
        }
    }

    fn has_lasted(&self, node: NodeId, grace: Duration) -> bool {
        self.seen.get(&node).is_some_and(|[first, last]| *first + grace <= *last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock as _, SystemClock};

    #[test]
    fn only_an_uninterrupted_obstacle_is_reported() {
        let node = NodeId::new(1);
        let start = SystemClock.now();
        let mut lasting = Lasting::default();
        let reported =
            [(0, true), (1, false), (9, true), (10, true), (13, true), (14, false)].map(|(second, is_found)| {
                lasting.observe(is_found.then_some(node).into_iter().collect(), start + Duration::from_secs(second));
                lasting.has_lasted(node, Duration::from_secs(4))
            });
        assert_eq!(reported, [false, false, false, false, true, false]);
    }
}
