//! Gives consumer group shards and recovered partitions more replicas when a small cluster grows.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::Command;

use crate::cluster::{LocalNode, placement::Excluded};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Proposes the missing replicas while this node leads the catalog.
pub(crate) struct ReplicaGrowth {
    node: Arc<LocalNode>,
}

impl ReplicaGrowth {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(command) = self.next_command() else { continue };
            match self.node.catalog.propose(command.encode()).await {
                Ok(outcome) => tracing::info!(?outcome, "adding the replicas that partitions lack"),
                Err(refusal) => tracing::debug!(%refusal, "no replicas were added"),
            }
        }
    }

    fn next_command(&self) -> Option<Command> {
        if !self.node.catalog.group().leadership().is_self {
            return None;
        }

        let excluded = Excluded::of(&self.node);
        let now = self.node.clock.now();
        self.node.catalog.read(|catalog| {
            // A node that has joined may never start. No client waits for these replicas, so only nodes that report get
            // any.
            let nodes = catalog.nodes().ids();
            let unreachable: Vec<_> =
                nodes.filter(|node| excluded.contains(*node) || !self.node.leaders.is_alive(*node, now)).collect();
            catalog.can_add_replicas(&unreachable).then_some(Command::AddReplicas { unreachable })
        })
    }
}
