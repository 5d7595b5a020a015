//! This node's identity in the peer handshake, and the checks that keep other clusters and nodes with lost data out.
//!
//! The cluster id is called `incarnation` in stored data and on the wire.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use busbar_peer as wire;
use busbar_planted::{Bug, planted};
use busbar_proto::NodeId;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::protocol::{DATA_LOST, NODE_REMOVED, PROTOCOL, WRONG_CLUSTER, WRONG_PROTOCOL};
use crate::{failover::liveness::Boot, recovery::rollback::Rollback};

/// The identity that this node presents to its peers.
#[derive(Debug)]
pub struct Identity {
    /// The cluster's name.
    pub cluster: String,
    /// Distinguishes clusters of the same name. Empty while unknown.
    cluster_id: RwLock<String>,
    /// This node; 0 until it has joined.
    pub node: NodeId,
    /// The boot id of this process.
    pub boot: Boot,
    /// Whether the data directory went back to an older state.
    pub(crate) rollback: Arc<Rollback>,
    /// The address at which peers reach this process.
    peer_address: String,
    /// The nodes that the catalog knows.
    registered: RwLock<BTreeSet<NodeId>>,
    /// Whether this node is connected to a quorum of the catalog's voters.
    has_quorum: AtomicBool,
    /// Whether the cluster id is stored in the data directory.
    persisted: watch::Sender<bool>,
    rejection: watch::Sender<Option<Rejection>>,
    conflict: watch::Sender<Option<Conflict>>,
}

/// A peer's permanent refusal of this node. The text is meant for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The cluster has removed this node.
    Removed(String),
    /// The cluster knows this node, but with another data directory.
    DataLost(String),
}

/// A peer that expects this node to be a member of the peer's cluster, which has the same name but another cluster id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub node: NodeId,
    pub cluster_id: String,
    pub peer_address: String,
    /// Whether the peer's cluster works without this node.
    pub has_quorum: bool,
}

impl Identity {
    /// Creates an identity with a new boot id.
    pub fn new(cluster: String, cluster_id: String, node: NodeId) -> Self {
        Self {
            cluster,
            persisted: watch::Sender::new(!cluster_id.is_empty()),
            cluster_id: RwLock::new(cluster_id),
            node,
            boot: Boot::new(rand::random()),
            rollback: Arc::default(),
            peer_address: String::new(),
            registered: RwLock::default(),
            has_quorum: AtomicBool::new(false),
            rejection: watch::Sender::default(),
            conflict: watch::Sender::default(),
        }
    }

    /// Sets the address that this node announces to its peers.
    pub fn reachable_at(self, peer_address: String) -> Self {
        Self { peer_address, ..self }
    }

    /// The cluster id, once it is known.
    pub fn cluster_id(&self) -> Option<String> {
        Some(self.cluster_id.read().clone()).filter(|id| !id.is_empty())
    }

    /// The hello for any node of the cluster.
    pub(crate) fn hello(&self) -> wire::Hello {
        wire::Hello {
            cluster: self.cluster.clone(),
            incarnation: self.cluster_id.read().clone(),
            node: self.node.get(),
            protocol: PROTOCOL,
            boot: self.boot.get(),
            peer_address: self.peer_address.clone(),
            has_quorum: self.has_quorum.load(Ordering::Relaxed),
            ..wire::Hello::default()
        }
    }

    /// A hello to which a node responds without taking the connection for a link, because the hello is addressed to its
    /// own sender.
    pub(super) fn hello_without_link(&self) -> wire::Hello {
        wire::Hello { to_node: self.node.get(), ..self.hello() }
    }

    /// The hello for an address at which one of `nodes` may listen.
    pub fn hello_expecting(&self, nodes: &[NodeId]) -> wire::Hello {
        let hello = self.hello();
        let registered = self.registered.read();
        let members = nodes.iter().filter(|node| registered.contains(node)).map(|node| node.get());
        wire::Hello { expected_members: members.collect(), ..hello }
    }

    /// The hello for requests that only `node` may handle.
    pub fn hello_to(&self, node: NodeId) -> wire::Hello {
        wire::Hello { to_node: node.get(), counters: self.rollback.counters_for(node), ..self.hello_expecting(&[node]) }
    }

    /// Whether a hello is meant for this node, and not for one that had its address before.
    pub(super) fn is_addressee(&self, hello: &wire::Hello) -> bool {
        hello.to_node == 0 || hello.to_node == self.node.get()
    }

    /// Records the nodes that the catalog knows, and its cluster id if none is known yet.
    pub fn learn(&self, cluster_id: Option<&str>, nodes: BTreeSet<NodeId>) {
        *self.registered.write() = nodes;
        let mut known = self.cluster_id.write();
        if let Some(cluster_id) = cluster_id.filter(|_| known.is_empty()) {
            cluster_id.clone_into(&mut known);
        }
    }

    /// Records whether this node is connected to a quorum of the catalog's voters.
    pub fn set_has_quorum(&self, has_quorum: bool) {
        self.has_quorum.store(has_quorum, Ordering::Relaxed);
    }

    /// Records that the cluster id is stored in the data directory.
    pub fn set_persisted(&self, cluster_id: String) {
        *self.cluster_id.write() = cluster_id;
        self.persisted.send_replace(true);
    }

    /// Waits until the cluster id is stored in the data directory. A node may register only after that, because a
    /// registered node without a cluster id counts as having lost its data.
    pub async fn wait_persisted(&self) {
        // This can't fail, because `self` owns the sender.
        let _ = self.persisted.subscribe().wait_for(|done| *done).await;
    }

    /// Checks that a hello comes from this cluster, and records any [`Conflict`]. Both nodes log a refusal, and neither
    /// can tell from a hello which of them is wrong. So the message advises nothing that changes data.
    pub(super) fn check_cluster(&self, hello: &wire::Hello) -> Result<(), wire::Failed> {
        let theirs = hello.node;
        let ours = self.node;
        let refused = |reason: &str, message| Err(wire::Failed { reason: reason.to_owned(), message });

        if hello.protocol != PROTOCOL {
            let message = format!(
                "node {theirs} speaks peer protocol {}, node {ours} {PROTOCOL}: run one version on all nodes",
                hello.protocol
            );
            return refused(WRONG_PROTOCOL, message);
        }

        if hello.cluster != self.cluster {
            let message = format!(
                "node {theirs} belongs to cluster {:?}, node {ours} to {:?}: check cluster.name and the addresses",
                hello.cluster, self.cluster
            );
            return refused(WRONG_CLUSTER, message);
        }

        let our_id = self.cluster_id.read().clone();
        if hello.incarnation.is_empty() || hello.incarnation == our_id {
            return self.check_data_loss(hello);
        }

        // The peer has a cluster id that this node lacks. If the peer counts this node as a member, this node may have
        // lost its data.
        if hello.expected_members.contains(&ours.get()) {
            self.record_conflict(hello);
        }
        // A new node has yet to learn its cluster id from its peers.
        if our_id.is_empty() {
            return Ok(());
        }

        let message = format!(
            "node {theirs} has cluster id {:.64} and node {ours} has cluster id {our_id}: these are two clusters named \
             {:?}. Either an address is wrong, or a node has lost its data directory and bootstrapped a new cluster. \
             Keep all data directories; `busbar topic list --server ADDRESS` shows what each cluster holds",
            hello.incarnation, self.cluster
        );
        refused(WRONG_CLUSTER, message)
    }

    fn record_conflict(&self, hello: &wire::Hello) {
        // A deliberate bug for the simulator's self-test.
        if planted(Bug::ReuseNodeId) {
            return;
        }
        self.conflict.send_replace(Some(Conflict {
            node: NodeId::new(hello.node),
            cluster_id: hello.incarnation.clone(),
            peer_address: hello.peer_address.clone(),
            has_quorum: hello.has_quorum,
        }));
    }

    /// Whether `node` is registered in this cluster. If so, each hello that it writes from now on has the cluster id.
    pub(super) fn knows(&self, node: NodeId) -> bool {
        self.cluster_id().is_some() && self.registered.read().contains(&node)
    }

    /// Refuses the hello of a node that has lost its data directory: it is registered but does not know the cluster id,
    /// which it stored before it registered. It has forgotten its votes and acknowledgements, so it must not take part
    /// under its old id.
    pub(super) fn check_data_loss(&self, hello: &wire::Hello) -> Result<(), wire::Failed> {
        let node = NodeId::new(hello.node);
        let has_lost_data = self.knows(node) && hello.incarnation.is_empty();
        // `planted` is a deliberate bug for the simulator's self-test.
        if !has_lost_data || planted(Bug::ReuseNodeId) {
            return Ok(());
        }

        let message = format!(
            "node {node} is known to this cluster, but its data directory is new and lacks the entries that it \
             acknowledged. Check its node.data_dir and that its disk is mounted. If its data is lost, {}",
            replacement_steps(node)
        );
        Err(wire::Failed { reason: DATA_LOST.to_owned(), message })
    }

    /// Whether a peer has refused a hello that this node would no longer send.
    ///
    /// A new node sends its hello before it knows the cluster id, and registers as soon as it does. A peer that reads
    /// that hello late reports lost data. This refusal is not permanent, because the next hello has the cluster id.
    pub(super) fn is_outdated(&self, refusal: &wire::Failed) -> bool {
        refusal.reason == DATA_LOST && self.cluster_id().is_some()
    }

    /// Records a peer's refusal if it is permanent.
    pub fn record_refusal(&self, refusal: &wire::Failed) {
        let rejection = match refusal.reason.as_str() {
            NODE_REMOVED => Rejection::Removed(refusal.message.clone()),
            DATA_LOST if !self.is_outdated(refusal) => Rejection::DataLost(refusal.message.clone()),
            _ => return,
        };
        self.rejection.send_replace(Some(rejection));
    }

    /// Watches for a permanent refusal by a peer.
    pub fn rejection(&self) -> watch::Receiver<Option<Rejection>> {
        self.rejection.subscribe()
    }

    /// Watches the latest conflict. Each hello of the conflicting node reports the conflict again.
    pub fn conflict(&self) -> watch::Receiver<Option<Conflict>> {
        self.conflict.subscribe()
    }
}

/// How an operator replaces a node whose data is lost. The new node comes first, because a cluster of three can't be
/// drained without it. No step deletes data: a drain waits for replicas that it can't copy.
pub fn replacement_steps(node: NodeId) -> String {
    format!(
        "replace the node: start a new one with a new node.data_dir and cluster.seeds or cluster.join, without \
         node.id and cluster.initial_nodes; then run `busbar cluster drain {node} --wait` and `busbar cluster remove \
         {node}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(cluster: &str, cluster_id: &str, node: u64) -> Identity {
        let identity = Identity::new(cluster.into(), cluster_id.into(), NodeId::new(node));
        identity.learn(None, [1, 2].map(NodeId::new).into());
        identity.reachable_at(format!("node-{node}:7500"))
    }

    /// Otherwise a node of a new cluster could exit at its first start if its peers are slow.
    #[test]
    fn a_data_lost_refusal_is_not_permanent_once_the_cluster_id_is_known() {
        let is_permanent = |cluster_id: &str, reason: &str| {
            let identity = identity("prod", cluster_id, 1);
            identity.record_refusal(&wire::Failed { reason: reason.to_owned(), message: String::new() });
            identity.rejection().borrow().is_some()
        };
        assert!(is_permanent("", DATA_LOST));
        assert!(is_permanent("", NODE_REMOVED));
        assert!(!is_permanent("a", DATA_LOST), "the refused hello predates the cluster id");
        assert!(is_permanent("a", NODE_REMOVED));
        assert!(!is_permanent("a", WRONG_CLUSTER));
    }

    #[test]
    fn only_a_node_that_expects_this_one_as_a_member_is_a_conflict() {
        for (cluster, cluster_id, node, is_accepted, is_conflict) in [
            ("prod", "a", 1, true, false),
            ("prod", "", 1, true, true),
            ("prod", "b", 1, false, true),
            ("test", "b", 1, false, false),
            // An initial node that starts late is not registered.
            ("prod", "", 3, true, false),
            ("prod", "b", 3, false, false),
        ] {
            let receiver = identity(cluster, cluster_id, node);
            let checked = receiver.check_cluster(&identity("prod", "a", 2).hello_to(NodeId::new(node)));
            let got = (checked.is_ok(), receiver.conflict().borrow().is_some());
            assert_eq!(got, (is_accepted, is_conflict), "node {node} of {cluster} {cluster_id:?}");
        }
    }
}
