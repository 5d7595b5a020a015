//! Finds the peers that are not at their known addresses.
//!
//! A node that comes back at another address announces the address in its hellos (handshakes), which is enough while
//! the node reaches its peers. If the peers have moved too, the node asks at all their known addresses, at the
//! configured addresses, and at a few connected peers. Each exchange introduces both nodes to each other, and returns
//! the peer addresses that the responder uses. So the nodes find each other as long as their current addresses connect
//! them, directly or through other nodes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_macros::boxed;
use busbar_proto::{NodeId, backoff::Backoff};
use futures::{StreamExt as _, stream};

use crate::{
    cluster::{Components, LocalNode},
    raft::network::Source,
};

/// The delay between two searches. It grows while the same peers stay missing.
const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(2);
/// How many connected peers a search asks for the addresses of the missing ones.
const CONNECTED_PEERS_ASKED: usize = 3;
const CONCURRENT_CALLS: usize = 32;

/// Searches for peers while any is missing.
pub struct Discovery {
    node: Arc<LocalNode>,
}

impl Discovery {
    pub fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
        let mut missing_before = Vec::new();
        loop {
            learn_from_catalog(&self.node);
            self.node.identity.set_has_quorum(self.has_quorum());

            let (missing, connected) = self.peers();
            if missing.is_empty() || missing != missing_before {
                backoff.reset();
            }
            // A node that joined knows no peer until it has applied its catalog.
            if !missing.is_empty() || connected.is_empty() {
                self.search().await;
            }

            missing_before = missing;
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Searches once. Returns the nodes that responded and already have a cluster id.
    #[boxed]
    pub async fn search(&self) -> Vec<NodeId> {
        let calls = stream::iter(self.addresses_to_ask()).map(|(address, expected)| self.ask(address, expected));
        let responses: Vec<Option<NodeId>> = calls.buffer_unordered(CONCURRENT_CALLS).collect().await;
        responses.into_iter().flatten().collect()
    }

    /// The known peers: those that are missing, and those that are connected.
    ///
    /// A peer also counts as missing while its hello and the catalog name different addresses.
    fn peers(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let Components { addresses, links, .. } = &**self.node;
        let peers = addresses.all().into_iter().map(|(node, _)| node).filter(|node| *node != self.node.id());
        peers.partition(|node| !links.is_up(*node) || addresses.is_uncertain(*node))
    }

    fn has_quorum(&self) -> bool {
        let (voters, _) = self.node.catalog.group().members();
        let reached = voters.iter().filter(|node| **node == self.node.id() || self.node.links.is_up(**node));
        reached.count() * 2 > voters.len()
    }

    /// Each address with the missing peers that may be there.
    ///
    /// The hello names those peers as expected members. A node that finds its own id there, but lacks this cluster's
    /// id, learns that it may have lost its data. A connected peer is asked only for the addresses that it knows.
    fn addresses_to_ask(&self) -> BTreeMap<String, Vec<NodeId>> {
        let (missing, connected) = self.peers();
        let mut asked: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
        for node in connected.into_iter().take(CONNECTED_PEERS_ASKED) {
            asked.extend(self.node.addresses.get(node).map(|address| (address, Vec::new())));
        }
        for node in &missing {
            for address in self.node.addresses.candidates(*node) {
                asked.entry(address).or_default().push(*node);
            }
        }

        asked.extend(self.node.config.cluster.contacts().map(|contact| (contact, missing.clone())));
        asked.remove(&self.node.advertised.peer);
        asked
    }

    /// Learns from the node at an address. Returns that node if it has a cluster id.
    async fn ask(&self, address: String, expected: Vec<NodeId>) -> Option<NodeId> {
        let Components { identity, addresses, links, rpc, .. } = &**self.node;
        let response = rpc.locate(&address, identity.hello_expecting(&expected)).await;
        let response = response.inspect_err(|refusal| tracing::trace!(address, %refusal, "no peer found")).ok()?;
        if let Some(refusal) = &response.refusal {
            tracing::debug!(address, reason = refusal.message, "the node at this address refuses this one");
            identity.record_refusal(refusal);
        }

        let theirs = response.hello?;
        links.accept(&theirs).ok()?;
        for other in response.nodes.iter().filter(|other| other.node != self.node.id().get()) {
            addresses.record(NodeId::new(other.node), Source::Reported, &other.peer_address);
        }
        (!theirs.incarnation.is_empty()).then_some(NodeId::new(theirs.node))
    }
}

/// Passes the catalog's nodes and cluster id to the peer links. A catalog that is still being replayed will do: it may
/// be a node's only source of addresses, and it does not replace those that peers have announced.
pub fn learn_from_catalog(local: &LocalNode) {
    local.catalog.read(|catalog| {
        for node in catalog.nodes().iter() {
            local.addresses.record(node.id, Source::Registered, &node.peer_address);
        }
        local.addresses.forget(|node| catalog.nodes().is_removed(node));
        local.identity.learn(catalog.incarnation(), catalog.nodes().ids().collect());
    });
}
