//! The peer addresses of the cluster's nodes.
//!
//! Any address may be stale, and the catalog can't be updated before a quorum of the nodes have found each other. So
//! the book keeps one address from each [`Source`]. An address is only a place to try: the handshake checks which node
//! is there.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::{ADDRESS_BYTES_MAX, NODES_MAX};
use busbar_proto::{NodeId, address};
use parking_lot::RwLock;

/// The limit of nodes in the book. Leaves space for removed nodes, which stay until the local catalog has the removal.
const ENTRIES_MAX: usize = 2 * NODES_MAX;

/// Where an address comes from, most trusted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The node's latest hello.
    Announced,
    /// The catalog.
    Registered,
    /// The configuration, or the response to a join.
    Configured,
    /// A third node.
    Reported,
}

/// The addresses at which nodes may listen.
#[derive(Debug, Default)]
pub struct AddressBook(RwLock<BTreeMap<NodeId, BTreeMap<Source, String>>>);

impl AddressBook {
    /// Sets a node's configured address.
    pub fn insert(&self, node: NodeId, peer_address: String) {
        self.0.write().entry(node).or_default().insert(Source::Configured, peer_address);
    }

    /// Records an address, unless it is invalid. Returns whether [`AddressBook::get`] has changed.
    pub fn record(&self, node: NodeId, source: Source, peer_address: &str) -> bool {
        let mut book = self.0.write();
        // Discovery repeats the catalog's addresses several times a second.
        if book.get(&node).and_then(|known| known.get(&source)).is_some_and(|old| old == peer_address) {
            return false;
        }

        let is_valid = peer_address.len() <= ADDRESS_BYTES_MAX && address::parse_strict(peer_address).is_ok();
        let has_room = book.len() < ENTRIES_MAX || book.contains_key(&node);
        if !is_valid || !has_room {
            return false;
        }

        let known = book.entry(node).or_default();
        // The most trusted source sorts first.
        let changes_best_address = match known.first_key_value() {
            Some((best_source, best_address)) => source <= *best_source && best_address != peer_address,
            None => true,
        };
        known.insert(source, peer_address.to_owned());
        changes_best_address
    }

    /// Forgets the nodes for which `is_gone` holds.
    pub fn forget(&self, is_gone: impl Fn(NodeId) -> bool) {
        self.0.write().retain(|node, _| !is_gone(*node));
    }

    /// The most trusted `host:port` of a node's peer listener.
    pub fn get(&self, node: NodeId) -> Option<String> {
        self.0.read().get(&node)?.values().next().cloned()
    }

    /// Every known node with its most trusted address.
    pub fn all(&self) -> Vec<(NodeId, String)> {
        self.0.read().iter().filter_map(|(node, known)| Some((*node, known.values().next()?.clone()))).collect()
    }

    /// The addresses of all known nodes except `node`, each once. A node may have taken the address of a dead one.
    pub fn others(&self, node: NodeId) -> Vec<String> {
        let mut seen: BTreeSet<String> = self.get(node).into_iter().collect();
        self.all().into_iter().map(|(_, address)| address).filter(|address| seen.insert(address.clone())).collect()
    }

    /// All addresses at which a node may listen.
    pub fn candidates(&self, node: NodeId) -> Vec<String> {
        self.0.read().get(&node).map(|known| known.values().cloned().collect()).unwrap_or_default()
    }

    /// Whether a node's hello and the catalog disagree. Either may be the older one.
    pub fn is_uncertain(&self, node: NodeId) -> bool {
        let book = self.0.read();
        let from = |source| book.get(&node)?.get(&source);
        from(Source::Announced).zip(from(Source::Registered)).is_some_and(|(one, other)| one != other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NodeId = NodeId::new(1);

    #[test]
    fn a_replayed_catalog_does_not_replace_an_announced_address() {
        let book = AddressBook::default();
        book.insert(ONE, "configured:1".into());
        assert!(book.record(ONE, Source::Registered, "old:1"));
        assert!(book.record(ONE, Source::Announced, "new:1"));
        assert!(!book.record(ONE, Source::Announced, "new:1"));
        assert!(!book.record(ONE, Source::Registered, "older:1"));
        assert!(!book.record(ONE, Source::Reported, "reported:1"));
        assert_eq!(book.get(ONE).as_deref(), Some("new:1"));
        assert_eq!(book.candidates(ONE), ["new:1", "older:1", "configured:1", "reported:1"]);
        assert!(book.is_uncertain(ONE));
        book.record(ONE, Source::Registered, "new:1");
        assert!(!book.is_uncertain(ONE));
    }

    #[test]
    fn an_address_that_two_nodes_have_had_is_listed_once_and_never_to_its_owner() {
        let book = AddressBook::default();
        for (node, address) in [(1, "a:1"), (2, "b:1"), (3, "c:1"), (4, "c:1")] {
            book.insert(NodeId::new(node), address.into());
        }
        assert_eq!(book.others(ONE), ["b:1", "c:1"]);
        assert_eq!(book.others(NodeId::new(4)), ["a:1", "b:1"]);
    }

    #[test]
    fn invalid_addresses_and_excess_nodes_are_ignored() {
        let book = AddressBook::default();
        for invalid in ["", "no-port", "a b:1", &format!("{}:1", "a".repeat(ADDRESS_BYTES_MAX))] {
            assert!(!book.record(ONE, Source::Announced, invalid), "{invalid:?}");
        }
        for node in 0..2 * ENTRIES_MAX as u64 {
            book.record(NodeId::new(node), Source::Reported, "a:1");
        }
        assert_eq!(book.all().len(), ENTRIES_MAX);
    }
}
