//! This node's identity in the peer handshake, and the checks that keep a node with lost data out of the cluster.

use std::collections::BTreeSet;

use busbar_peer as wire;
use busbar_planted::{Bug, planted};
use busbar_proto::NodeId;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::protocol::{DATA_LOST, NODE_REMOVED, PROTOCOL};
use crate::raft::failover::liveness::Boot;

/// The identity that this node presents to its peers.
#[derive(Debug)]
pub struct Identity {
    /// The cluster's name.
    pub cluster: String,
    /// Distinguishes clusters of the same name. Empty while unknown.
    pub incarnation: RwLock<String>,
    /// This node; 0 until it has joined.
    pub node: NodeId,
    /// The boot id of this process.
    pub boot: Boot,
    /// The message of a peer that refused this node permanently, because it was removed or has lost its data.
    pub(super) removal_reason: watch::Sender<Option<String>>,
    /// The nodes that the catalog knows.
    registered: RwLock<BTreeSet<NodeId>>,
    /// Whether the incarnation is stored in the data directory.
    persisted: watch::Sender<bool>,
}

impl Identity {
    /// Creates an identity with a new boot id.
    pub fn new(cluster: String, incarnation: String, node: NodeId) -> Self {
        let persisted = watch::Sender::new(!incarnation.is_empty());
        let incarnation = RwLock::new(incarnation);
        Self {
            cluster,
            incarnation,
            node,
            boot: Boot::new(rand::random()),
            removal_reason: watch::Sender::default(),
            registered: RwLock::default(),
            persisted,
        }
    }

    /// The hello that this node sends to its peers.
    pub(crate) fn hello(&self) -> wire::Hello {
        let (cluster, incarnation) = (self.cluster.clone(), self.incarnation.read().clone());
        wire::Hello { cluster, incarnation, node: self.node.get(), protocol: PROTOCOL, boot: self.boot.get() }
    }

    /// Records the nodes that the catalog knows.
    pub fn set_registered(&self, nodes: BTreeSet<NodeId>) {
        *self.registered.write() = nodes;
    }

    /// Records that the incarnation is stored in the data directory.
    pub fn set_persisted(&self, incarnation: String) {
        *self.incarnation.write() = incarnation;
        self.persisted.send_replace(true);
    }

    /// Waits until the incarnation is stored in the data directory. A node may register only after that, because a
    /// registered node without an incarnation counts as having lost its data.
    pub async fn wait_persisted(&self) {
        // This can't fail, because `self` owns the sender.
        let _ = self.persisted.subscribe().wait_for(|done| *done).await;
    }

    /// Refuses the hello of a node that has lost its data directory: it is registered but does not know the cluster's
    /// incarnation, which it stored before it registered. It has forgotten its votes and acknowledgements, so it must
    /// not take part under its old id.
    pub(crate) fn check_data_loss(&self, hello: &wire::Hello) -> Result<(), wire::Failed> {
        let node = NodeId::new(hello.node);
        let is_known = !self.incarnation.read().is_empty() && self.registered.read().contains(&node);
        if !is_known || !hello.incarnation.is_empty() || planted(Bug::ReuseNodeId) {
            return Ok(());
        }
        let message = format!(
            "node {node} is known to this cluster, but its data directory is new: the entries that it acknowledged \
             are lost. Drain and remove node {node}, then let it join as a new node (cluster.join) with an empty data \
             directory"
        );
        Err(wire::Failed { reason: DATA_LOST.to_owned(), message })
    }

    /// Whether a peer's refusal is permanent, because this node was removed or has lost its data.
    ///
    /// A new node sends its hello before it knows the incarnation, and registers as soon as it does. A peer that reads
    /// that hello late reports lost data. This refusal is not permanent, because the next hello has the incarnation.
    pub(crate) fn is_permanent_refusal(&self, refusal: &wire::Failed) -> bool {
        match refusal.reason.as_str() {
            NODE_REMOVED => true,
            DATA_LOST => self.incarnation.read().is_empty(),
            _ => false,
        }
    }

    /// Watches for a permanent refusal by a peer. The message is meant for the operator.
    pub fn removal_reason(&self) -> watch::Receiver<Option<String>> {
        self.removal_reason.subscribe()
    }
}
