//! Raises the cluster's feature level once every node supports a higher one.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_machine::catalog::{Command, FeatureLevel};
use busbar_proto::NodeId;

use crate::cluster::LocalNode;

/// Short, because the features of a new cluster wait for the first raise.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Proposes the raise while this node leads the catalog.
pub(crate) struct FeatureLevelController {
    node: Arc<LocalNode>,
}

impl FeatureLevelController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// Runs until the cluster has reached the level that this node supports.
    pub(crate) async fn run(self) {
        let catalog = &self.node.catalog;
        while catalog.read(|catalog| catalog.feature_level()) < self.node.supported_level() {
            if let Some((level, nodes)) = self.next_level() {
                // Not `submit`: a retry later, or on another leader, would rest on old reports.
                match catalog.propose(Command::RaiseFeatureLevel { level, nodes }.encode()).await {
                    Ok(outcome) => tracing::info!(?outcome, "every node supports a higher feature level"),
                    Err(refusal) => tracing::debug!(%refusal, "the feature level was not raised"),
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// The level that all nodes have recently reported, if it is above the cluster's, and those nodes.
    fn next_level(&self) -> Option<(FeatureLevel, Vec<NodeId>)> {
        let catalog = &self.node.catalog;
        let leadership = catalog.group().leadership();
        // Until an entry of this term is applied, the catalog may still be replaying, and look like a new cluster's.
        if !leadership.is_self || catalog.group().machine().applied().at.term != leadership.term {
            return None;
        }

        // An initial node replicates the catalog before it has registered.
        let (voters, learners) = catalog.group().members();
        let mut nodes: BTreeSet<NodeId> = voters.into_iter().chain(learners).collect();
        let current = catalog.read(|catalog| {
            nodes.extend(catalog.nodes().ids());
            nodes.retain(|node| !catalog.nodes().is_removed(*node));
            catalog.feature_level()
        });

        let now = self.node.clock.now();
        let reported = nodes.iter().map(|node| self.node.leaders.supported_level(*node, now));
        // `None` sorts first, so one node without a recent report holds the level.
        let lowest_reported = reported.min().flatten()?;
        // This node's own report may date from the replay.
        let level = lowest_reported.min(self.node.supported_level());
        (level > current).then(|| (level, nodes.into_iter().collect()))
    }
}
