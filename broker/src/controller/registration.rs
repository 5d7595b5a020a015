//! Registration of this node and its addresses in the catalog.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command, Outcome};

use crate::cluster::{LocalNode, local_node::AdvertisedAddresses};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Registers this node, and initializes the cluster's name and incarnation if they are not set.
pub(crate) struct Registration {
    node: Arc<LocalNode>,
}

impl Registration {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// Retries until the catalog has this node's current addresses.
    pub(crate) async fn run(self) {
        let AdvertisedAddresses { client: address, peer: peer_address } = self.node.advertised.clone();
        let node = self.node.id();
        let is_current = |catalog: &Catalog| {
            let known = catalog.node(node);
            catalog.incarnation().is_some()
                && known.is_some_and(|known| known.address == address && known.peer_address == peer_address)
        };
        while !self.node.catalog.read(is_current) {
            let incarnation = format!("{:032x}", rand::random::<u128>());
            let init = Command::InitCluster { cluster: self.node.config.cluster.name.clone(), incarnation };
            let register = Command::RegisterNode {
                node: Some(node),
                address: address.clone(),
                peer_address: peer_address.clone(),
            };
            let done = async {
                let _: Outcome = self.node.catalog.submit(init).await?;
                self.node.identity.wait_persisted().await;
                self.node.catalog.submit(register).await
            };
            match done.await {
                Ok(_) => tracing::info!(%node, "registered"),
                Err(refusal) => tracing::warn!(%refusal, "not registered yet; retrying"),
            }
            self.node.catalog.wait_until(RETRY_DELAY, is_current).await;
        }
    }
}
