//! This node's identity in the peer handshake, and the checks that keep a node with lost data out of the cluster.

use std::collections::BTreeSet;

use busbar_planted::{Bug, planted};
use busbar_proto::{NodeId, peer as wire};
use parking_lot::RwLock;
use tokio::sync::watch;

use super::protocol::{DATA_LOST, NODE_REMOVED, PROTOCOL};
use crate::raft::failover::liveness::Boot;

/// Who we are to the peers.
#[derive(Debug)]
pub struct Identity {
    /// The cluster's name.
    pub cluster: String,
    /// Told apart from other clusters of the same name; empty while unknown.
    pub incarnation: RwLock<String>,
    /// This node; 0 until it has joined.
    pub node: NodeId,
    /// This run of the process.
    pub boot: Boot,
    /// What a peer said when it refused us for good: this node was removed, or has lost its data.
    pub(super) removal_reason: watch::Sender<Option<String>>,
    /// The nodes that the catalog knows.
    registered: RwLock<BTreeSet<NodeId>>,
    /// Whether the incarnation is written into the data folder.
    persisted: watch::Sender<bool>,
}

impl Identity {
    /// A member as far as it knows.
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

    /// Notes the nodes that the catalog knows.
    pub fn set_registered(&self, nodes: BTreeSet<NodeId>) {
        *self.registered.write() = nodes;
    }

    /// The data folder holds the incarnation from now on.
    pub fn set_persisted(&self, incarnation: String) {
        *self.incarnation.write() = incarnation;
        self.persisted.send_replace(true);
    }

    /// Waits until the data folder holds the incarnation. A node may be registered only then: one that
    /// is, and does not know its cluster any more, has lost its data.
    pub async fn remembered(&self) {
        // The sender lives as long as we do: this can't fail.
        let _ = self.persisted.subscribe().wait_for(|done| *done).await;
    }

    /// Whether a node that says hello has lost its data folder. It was registered, which it is only after its folder
    /// has learned the cluster's incarnation, and now it does not know that. What it had voted for and acknowledged
    /// is forgotten: it must not take part under its old id.
    pub(crate) fn check_data_loss(&self, hello: &wire::Hello) -> Result<(), wire::Failed> {
        let node = NodeId::new(hello.node);
        let is_known = !self.incarnation.read().is_empty() && self.registered.read().contains(&node);
        if !is_known || !hello.incarnation.is_empty() || planted(Bug::ReuseNodeId) {
            return Ok(());
        }
        let message = format!(
            "node {node} is known to this cluster, but its data folder is a new one: what it had acknowledged is lost. \
             Drain and remove node {node}, then let it join as a new node (cluster.join) with an empty data folder"
        );
        Err(wire::Failed { reason: DATA_LOST.to_owned(), message })
    }

    /// Whether a peer's refusal is for good: this node was removed, or has lost its data. A node that is new says hello
    /// before it knows its cluster, and is registered as soon as it does: a peer that is slow to read that hello takes it for
    /// one that has forgotten. It will not say so again.
    pub(crate) fn is_permanent_refusal(&self, refusal: &wire::Failed) -> bool {
        match refusal.reason.as_str() {
            NODE_REMOVED => true,
            DATA_LOST => self.incarnation.read().is_empty(),
            _ => false,
        }
    }

    /// Follows whether a peer has refused this node for good; the text is for the operator.
    pub fn removal_reason(&self) -> watch::Receiver<Option<String>> {
        self.removal_reason.subscribe()
    }
}
