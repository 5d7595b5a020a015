//! Founds a new cluster at its feature level, and raises the level once every node supports a higher one.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command, FeatureLevel, Outcome};
use busbar_proto::{NodeId, Refusal};

use crate::cluster::{LocalNode, floor};

/// Short, because clients wait for the rise to the floor.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two looks at a cluster below the floor. The nodes of a full start may take this long to meet.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// What a rise to each level does to the state that a cluster already has.
const EFFECTS: [(FeatureLevel, &str); 4] = [
    (FeatureLevel::V5, "stored topic configs begin to act, and fault and canary policies reach Kafka's clients"),
    (FeatureLevel::V11, "Raft groups that have been moved are pinned; `busbar cluster unpin` releases them"),
    (FeatureLevel::V12, "topics that are already deleted may lack their last records in the bucket"),
    (FeatureLevel::V13, "patterns leave out dead-letter topics, and TOPIC.for-group.GROUP.replay goes with its group"),
];

/// Acts while this node leads the catalog.
pub(crate) struct FeatureLevelController {
    node: Arc<LocalNode>,
}

impl FeatureLevelController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// Runs until the cluster exists, and has reached the level that this node supports.
    pub(crate) async fn run(self) {
        let catalog = &self.node.catalog;
        let mut applied = catalog.group().machine().watch();
        while !self.is_founded() || catalog.read(Catalog::feature_level) < self.node.supported_level() {
            if let Err(refusal) = self.step().await {
                tracing::debug!(%refusal, "the feature level was not raised");
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            let _ = tokio::time::timeout(CHECK_INTERVAL, applied.changed()).await;
        }
    }

    fn is_founded(&self) -> bool {
        self.node.catalog.read(|catalog| catalog.incarnation().is_some())
    }

    /// Proposes, and does not submit: a retry later, or on another leader, would rest on old reports.
    async fn step(&self) -> Result<(), Refusal> {
        let group = self.node.catalog.group();
        let leadership = group.leadership();
        // Until an entry of this term is applied, the catalog may still be replaying, and look like a new cluster's.
        if !leadership.is_self || group.machine().applied().at.term != leadership.term {
            return Ok(());
        }
        if self.is_founded() { self.raise().await } else { self.found().await }
    }

    /// Sets the level, and then the cluster's name and id. Nodes register only after that, so no report is needed, and
    /// a founder that starts late delays nothing.
    async fn found(&self) -> Result<(), Refusal> {
        let cluster = &self.node.config.cluster;
        self.propose(Command::RaiseFeatureLevel { level: cluster.level_limit(), nodes: Vec::new() }).await?;
        let incarnation = format!("{:032x}", rand::random::<u128>());
        self.propose(Command::InitCluster { cluster: cluster.name.clone(), incarnation }).await
    }

    async fn raise(&self) -> Result<(), Refusal> {
        let from = self.node.catalog.read(Catalog::feature_level);
        let nodes = floor::deciding_nodes(&self.node);
        let now = self.node.clock.now();
        let reported = nodes.iter().map(|node| self.node.leaders.supported_level(*node, now));
        // `None` sorts first, so one node without a recent report holds the level.
        let Some(lowest_reported) = reported.min().flatten() else { return Ok(()) };
        // This node's own report may date from the replay.
        let level = lowest_reported.min(self.node.supported_level());
        // A step that ends below the floor would serve nobody, and only close the way back to the earlier program.
        if level <= from || level < FeatureLevel::FLOOR {
            return Ok(());
        }

        let nodes: Vec<NodeId> = nodes.into_iter().collect();
        self.propose(Command::RaiseFeatureLevel { level, nodes }).await?;
        tracing::info!(%from, to = %level, "every node supports a higher feature level, which the cluster now has");
        for (reached, effect) in EFFECTS.iter().filter(|(reached, _)| from < *reached) {
            tracing::warn!("from feature level {reached} on, {effect}");
        }
        Ok(())
    }

    async fn propose(&self, command: Command) -> Result<(), Refusal> {
        self.node.catalog.propose(command.encode()).await.and_then(Outcome::into_result).map(drop)
    }
}

/// Logs each new reason for which the cluster stays below the floor.
pub(crate) async fn warn_below_floor(node: Arc<LocalNode>) {
    let mut logged = None;
    while tokio::time::timeout(WARNING_INTERVAL, floor::wait_reached(&node)).await.is_err() {
        let reason = floor::refusal(&node).filter(|_| floor::is_level_current(&node));
        if let Some(reason) = reason.as_ref().filter(|_| reason != logged) {
            tracing::warn!(reason, "this node serves no clients");
        }
        logged = reason;
    }
}
