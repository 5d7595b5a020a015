//! Registration of this node and its addresses in the catalog.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command, Outcome};
use busbar_proto::Refusal;

use crate::cluster::{Components, LocalNode};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Registers this node, once the cluster is founded.
pub(crate) struct Registration {
    node: Arc<LocalNode>,
}

/// Whether the catalog has this node with its current addresses.
pub fn is_registered(local: &LocalNode, catalog: &Catalog) -> bool {
    let ours = &local.advertised;
    let known = catalog.nodes().get(local.id());
    catalog.incarnation().is_some()
        && known.is_some_and(|known| known.address == ours.client && known.peer_address == ours.peer)
}

impl Registration {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// Keeps this node's addresses in the catalog. One check is not enough: a node that has moved from address A to B
    /// and back may find A in its stale catalog, and see B only after it has caught up.
    pub(crate) async fn run(self) {
        let catalog = &self.node.catalog;
        let node = self.node.id();
        let is_done = |catalog: &Catalog| is_registered(&self.node, catalog) || catalog.nodes().is_removed(node);

        let mut applied = catalog.group().machine().watch();
        while applied.wait_for(|_| !catalog.read(is_done)).await.is_ok() {
            match self.register().await {
                Ok(_) => tracing::info!(%node, cluster_id = self.node.identity.cluster_id(), "registered"),
                Err(refusal) => tracing::warn!(%refusal, "not registered yet; retrying"),
            }
            catalog.wait_until(RETRY_DELAY, is_done).await;
        }
    }

    /// Another task writes the cluster id to the data directory. The registration waits for the write, because peers
    /// refuse a registered node without a cluster id as one that has lost its data. A crash in between would otherwise
    /// lock this node out.
    async fn register(&self) -> Result<Outcome, Refusal> {
        let Components { catalog, identity, advertised, .. } = &**self.node;
        identity.wait_persisted().await;

        let address = advertised.client.clone();
        let peer_address = advertised.peer.clone();
        catalog.submit(Command::RegisterNode { node: Some(self.node.id()), address, peer_address }).await
    }
}
