//! The set of a node's outgoing links, and the node heartbeats that are sent on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_env::{Clock, Net, Tasks};
use busbar_macros::boxed;
use busbar_peer::{self as wire, frame::Body};
use busbar_proto::{GroupId, NodeId};
use parking_lot::Mutex;

use super::{
    address_book::{AddressBook, Source},
    copy_throttle::CopyThrottle,
    identity::Identity,
    link::{Lane, Link, LinkOptions},
    protocol::DUPLICATE_NODE,
};
use crate::recovery::rollback::Rollback;

/// The outgoing links of one node, opened on first use.
pub struct Links {
    pub(super) identity: Arc<Identity>,
    pub(super) addresses: Arc<AddressBook>,
    tasks: Tasks,
    net: Arc<dyn Net>,
    reply_timeout: Duration,
    window_bytes: usize,
    pub(super) open: Mutex<BTreeMap<(NodeId, Lane), Link>>,
    /// Limits the copying of logs to new replicas, on all links together.
    pub copy_throttle: Arc<CopyThrottle>,
}

impl Links {
    /// Creates an empty set. `reply_timeout` limits how long a request waits for its reply.
    pub fn new(
        identity: Arc<Identity>,
        addresses: Arc<AddressBook>,
        net: Arc<dyn Net>,
        tasks: Tasks,
        reply_timeout: Duration,
    ) -> Self {
        Self {
            identity,
            addresses,
            tasks,
            net,
            reply_timeout,
            window_bytes: usize::MAX,
            open: Mutex::new(BTreeMap::new()),
            copy_throttle: Arc::default(),
        }
    }

    /// Limits the bytes that all groups together have in flight to one peer. Beyond the limit, each group sends one
    /// append at a time.
    pub fn with_window(self, window_bytes: usize) -> Self {
        Self { window_bytes, ..self }
    }

    pub(super) fn connect_timeout(&self) -> Duration {
        self.reply_timeout.max(super::link::CONNECT_TIMEOUT_MIN)
    }

    /// What this node knows about rollbacks of its data. The links' handshakes and heartbeats feed it.
    pub fn rollback(&self) -> &Arc<Rollback> {
        &self.identity.rollback
    }

    /// The link to `peer` on `lane`.
    pub fn get(&self, peer: NodeId, lane: Lane) -> Link {
        let mut open = self.open.lock();
        let options = || LinkOptions {
            peer,
            lane,
            identity: self.identity.clone(),
            addresses: self.addresses.clone(),
            reply_timeout: self.reply_timeout,
            window_bytes: self.window_bytes,
            net: self.net.clone(),
        };
        open.entry((peer, lane)).or_insert_with(|| Link::start(options(), &self.tasks)).clone()
    }

    /// Sends node heartbeats to all peers until the node stops. Runs as a separate task, so that nothing delays it.
    #[boxed]
    pub async fn send_heartbeats(self: Arc<Self>, interval: Duration, clock: Arc<dyn Clock>) {
        let mut ticker = tokio::time::interval(interval);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let time = clock.report();
            self.send_heartbeat(wire::Beat { time_ms: time.unix_ms, time_trusted: time.is_trusted, counters: None });
            self.open_bulk_lanes();
        }
    }

    /// Connects the bulk lanes before this node leads. A new leader's first entry would otherwise fail, and publishes
    /// would wait for the handshake and a backoff.
    fn open_bulk_lanes(&self) {
        for peer in self.peers() {
            self.get(peer, Lane::Bulk);
        }
    }

    pub(crate) fn send_heartbeat(&self, beat: wire::Beat) {
        for ((peer, lane), link) in &*self.open.lock() {
            if *lane == Lane::Control {
                let counters = self.rollback().counters_for(*peer);
                link.notify(GroupId::CATALOG, 0, Body::Beat(wire::Beat { counters, ..beat }));
            }
            link.flush_closed_streams();
        }
    }

    /// Records the address in the hello of a node of this cluster, and connects there at once if it is new.
    ///
    /// # Errors
    /// The node is connected at another address, so the sender runs on a copy of its data directory. If the node has
    /// really moved, that connection ends within seconds.
    pub fn accept(&self, hello: &wire::Hello) -> Result<(), wire::Failed> {
        let node = NodeId::new(hello.node);
        let address = &hello.peer_address;
        if node == self.identity.node {
            return Ok(());
        }

        let connected = self.open.lock().get(&(node, Lane::Control)).and_then(Link::remote);
        // Each process has its own boot id. Another process at the same address is only a restart.
        if let Some(other) = connected
            && other.boot != hello.boot
            && other.peer_address != *address
        {
            let message = format!(
                "node {node} is still connected at {}, so the process at {address:.261} is refused: run each node once",
                other.peer_address
            );
            return Err(wire::Failed { reason: DUPLICATE_NODE.to_owned(), message });
        }

        if self.addresses.record(node, Source::Announced, address) {
            tracing::info!(peer = %node, address, "a peer has announced its address");
            self.redial(node);
        }
        Ok(())
    }

    /// The address that this node uses for each node.
    pub(super) fn addresses(&self) -> Vec<wire::PeerNode> {
        let entry = |(node, peer_address): (NodeId, String)| wire::PeerNode {
            node: node.get(),
            address: String::new(),
            peer_address,
        };
        self.addresses.all().into_iter().map(entry).collect()
    }

    /// Reconnects at once to a new process of `peer`. The links' backoff may have grown beyond the peer's heartbeat
    /// timeout. The peer would then suspect this node, and this node could not request its vote.
    pub(crate) fn redial(&self, peer: NodeId) {
        self.open.lock().values().filter(|link| link.peer() == peer).for_each(Link::redial);
    }

    /// The peers to which this node has links.
    pub(crate) fn peers(&self) -> BTreeSet<NodeId> {
        self.open.lock().keys().map(|(node, _)| *node).collect()
    }

    /// The connected peers, any of which can relay, with their addresses.
    pub(super) fn relays(&self) -> Vec<(NodeId, String)> {
        let mut nodes = self.addresses.all();
        let open = self.open.lock();
        nodes.retain(|(node, _)| open.get(&(*node, Lane::Control)).is_some_and(Link::is_up));
        nodes
    }

    /// The connected peer that has this address.
    pub(super) fn connected_at(&self, address: &str) -> Option<NodeId> {
        let mut nodes = self.addresses.all().into_iter();
        nodes.find(|(node, known)| known == address && self.is_up(*node)).map(|(node, _)| node)
    }

    /// Whether a link to `peer` is up now.
    pub fn is_up(&self, peer: NodeId) -> bool {
        self.open.lock().range((peer, Lane::Bulk)..=(peer, Lane::Control)).any(|(_, link)| link.is_up())
    }
}
