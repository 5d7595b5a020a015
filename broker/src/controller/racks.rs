//! Reports this node's rack to the catalog, and spreads the catalog's voters over the racks.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command, FeatureLevel, Racks};
use busbar_proto::NodeId;

use crate::cluster::LocalNode;

/// How long to wait for the local catalog to show a report before it is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps this node's rack in the catalog equal to `node.rack`.
pub(crate) struct RackReporter {
    node: Arc<LocalNode>,
}

impl RackReporter {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        let (catalog, node, rack) = (&self.node.catalog, self.node.id(), &self.node.config.node.rack);
        // A node without a rack says so once another has one. Placement then need not wait for its report.
        let is_due = |catalog: &Catalog| {
            let known = catalog.nodes().get(node).filter(|_| catalog.feature_level() >= FeatureLevel::V2);
            known.is_some_and(|known| {
                known.rack != *rack || (!known.rack_reported && !catalog.nodes().racks().is_empty())
            })
        };
        let mut applied = catalog.group().machine().watch();
        loop {
            while catalog.read(is_due) {
                match catalog.submit(Command::SetRack { node, rack: rack.clone() }).await {
                    Ok(_) => tracing::info!(?rack, "reported this node's rack"),
                    Err(refusal) => tracing::warn!(%refusal, "this node's rack is not recorded yet; retrying"),
                }
                catalog.wait_until(RETRY_DELAY, |catalog| !is_due(catalog)).await;
            }
            if applied.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Replaces one of the `wanted` voters of the catalog with a `spare` node, if that spreads them over more racks. Only
/// while all of them are up, and never the `leader`.
pub(super) fn spread_voters(
    wanted: &mut BTreeSet<NodeId>,
    spare: &[NodeId],
    racks: &Racks,
    leader: NodeId,
    is_alive: impl Fn(NodeId) -> bool,
) {
    let in_rack = |node: &NodeId| racks.count_in_rack_of(*node, &*wanted);
    let leaving = wanted.iter().copied().filter(|node| *node != leader).max_by_key(in_rack);
    let joining = spare.iter().copied().filter(|node| !wanted.contains(node) && is_alive(*node)).min_by_key(in_rack);
    if let (Some(leaving), Some(joining)) = (leaving, joining)
        && in_rack(&joining) + 2 <= in_rack(&leaving)
        && wanted.iter().all(|node| is_alive(*node))
    {
        wanted.remove(&leaving);
        wanted.insert(joining);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catalog_voters_spread_over_racks_one_at_a_time() {
        let racks = Racks::new((1..).map(NodeId::new).zip(["a", "a", "a", "b", "b", "c"]));
        let cases = [
            ([1, 2, 3], &[4, 5, 6][..], 0, [1, 3, 4]),
            ([1, 3, 4], &[2, 5, 6], 0, [3, 4, 6]),
            ([3, 4, 6], &[1, 2, 5], 0, [3, 4, 6]),
            ([1, 3, 4], &[2, 5], 0, [1, 3, 4]),
            ([1, 2, 3], &[4, 5, 6], 1, [1, 2, 3]),
            ([1, 2, 3], &[4, 6], 4, [1, 3, 6]),
        ];
        for (voters, spare, dead, want) in cases {
            let mut wanted = voters.iter().copied().map(NodeId::new).collect();
            let spare: Vec<NodeId> = spare.iter().copied().map(NodeId::new).collect();
            spread_voters(&mut wanted, &spare, &racks, NodeId::new(3), |node| node.get() != dead);
            assert_eq!(wanted.iter().map(|node| node.get()).collect::<Vec<_>>(), want, "{voters:?}, {dead} is dead");
        }
    }
}
