//! The set of a node's outgoing links, and the node heartbeats that are sent on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_peer::{self as wire, frame::Body};
use busbar_proto::{GroupId, NodeId};
use parking_lot::Mutex;

use super::{
    address_book::AddressBook,
    identity::Identity,
    link::{Lane, Link, LinkOptions},
};
use crate::env::{Net, Tasks};

/// The outgoing links of one node, opened on first use.
pub struct Links {
    identity: Arc<Identity>,
    addresses: Arc<AddressBook>,
    tasks: Tasks,
    net: Arc<dyn Net>,
    reply_timeout: Duration,
    open: Mutex<BTreeMap<(NodeId, Lane), Link>>,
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
        Self { identity, addresses, tasks, net, reply_timeout, open: Mutex::new(BTreeMap::new()) }
    }

    /// The link to `peer` on `lane`.
    pub(crate) fn get(&self, peer: NodeId, lane: Lane) -> Link {
        let mut open = self.open.lock();
        let options = || LinkOptions {
            peer,
            lane,
            identity: self.identity.clone(),
            addresses: self.addresses.clone(),
            reply_timeout: self.reply_timeout,
            net: self.net.clone(),
        };
        open.entry((peer, lane)).or_insert_with(|| Link::start(options(), &self.tasks)).clone()
    }

    /// Sends node heartbeats to all peers until the node stops. Runs as a separate task, so that nothing delays it.
    pub async fn send_heartbeats(self: Arc<Self>, interval: Duration) {
        let mut ticker = tokio::time::interval(interval);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            self.send_heartbeat();
        }
    }

    pub(super) fn send_heartbeat(&self) {
        for ((_, lane), link) in &*self.open.lock() {
            if *lane == Lane::Control {
                link.notify(GroupId::CATALOG, 0, Body::Beat(wire::Beat {}));
            }
            link.flush_closed_streams();
        }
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

    /// Whether a link to `peer` is up now.
    pub fn is_up(&self, peer: NodeId) -> bool {
        self.open.lock().iter().any(|((node, _), link)| *node == peer && link.is_up())
    }
}
