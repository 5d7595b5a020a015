//! Reports this node's rack to the catalog.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command};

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
        let catalog = &self.node.catalog;
        let node = self.node.id();
        let rack = &self.node.config.node.rack;

        let is_due = |catalog: &Catalog| {
            let Some(registered) = catalog.nodes().get(node) else { return false };
            if registered.rack != *rack {
                return true;
            }
            // A node without a rack says so once another node has a rack, or placement would wait for its report.
            !registered.rack_reported && !catalog.nodes().racks().is_empty()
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
