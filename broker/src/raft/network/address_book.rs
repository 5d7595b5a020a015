//! The peer addresses of the cluster's nodes.

use std::collections::BTreeMap;

use busbar_proto::NodeId;
use parking_lot::RwLock;

/// The addresses at which peers listen. Filled from the configuration, then from the catalog.
#[derive(Debug, Default)]
pub struct AddressBook(RwLock<BTreeMap<NodeId, String>>);

impl AddressBook {
    /// Sets one peer's address.
    pub fn insert(&self, node: NodeId, peer_address: String) {
        self.0.write().insert(node, peer_address);
    }

    /// The addresses of all known nodes except `node`.
    pub fn others(&self, node: NodeId) -> Vec<String> {
        self.0.read().iter().filter(|(known, _)| **known != node).map(|(_, address)| address.clone()).collect()
    }

    /// `host:port` of a peer's peer listener.
    pub fn get(&self, node: NodeId) -> Option<String> {
        self.0.read().get(&node).cloned()
    }
}
