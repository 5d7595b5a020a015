//! Node membership: register, join and remove.

use std::collections::BTreeSet;

use busbar_proto::{NodeId, Reason, Refusal};

use super::{ADDRESS_BYTES_MAX, Catalog, FeatureLevel, NODE_ID_MAX, NODES_MAX, Node, Outcome, list, refusal};

/// The join request of a node with an empty data directory.
pub(super) struct JoiningNode {
    /// The requested id; `None` = assign one.
    pub(super) wanted: Option<NodeId>,
    pub(super) address: String,
    pub(super) peer_address: String,
    pub(super) ticket: Option<u64>,
    pub(super) supports: FeatureLevel,
}

impl Catalog {
    pub(super) fn register_node(
        &mut self,
        id: Option<NodeId>,
        address: String,
        peer_address: String,
    ) -> Result<Outcome, Refusal> {
        check_address("address", &address)?;
        check_address("peer address", &peer_address)?;
        if let Some(known) = id.and_then(|id| self.nodes.get_mut(&id)) {
            let node = known.id;
            if known.address != address || known.peer_address != peer_address {
                known.address = address;
                known.peer_address = peer_address;
                self.version += 1;
            }
            return Ok(Outcome::NodeRegistered { node });
        }
        if self.nodes.len() >= NODES_MAX {
            let message = format!("the cluster has the maximum of {NODES_MAX} nodes: remove one first");
            return Err(refusal(Reason::LimitReached, message));
        }
        let id = self.new_node_id(id)?;
        self.next_node_id = self.next_node_id.max(NodeId::new(id.get() + 1));
        let node = Node { id, address, peer_address, draining: false, ticket: None, rack: None, rack_reported: false };
        self.nodes.insert(id, node);
        self.version += 1;
        Ok(Outcome::NodeRegistered { node: id })
    }

    /// Rejects an id that is in use: its node has voted and acknowledged entries, and an empty data directory has no
    /// record of that. A retry with the same ticket is safe, because that node has not run yet: it missed the response,
    /// or its first start was interrupted.
    pub(super) fn join_node(&mut self, joining: JoiningNode, taken: &[NodeId]) -> Result<Outcome, Refusal> {
        let JoiningNode { wanted, address, peer_address, ticket, supports } = joining;
        self.admit_level(supports)?;
        let is_retry = |node: &&Node| {
            let same_addresses = node.address == address && node.peer_address == peer_address;
            ticket.is_some() && node.ticket == ticket && same_addresses && wanted.is_none_or(|id| id == node.id)
        };
        if let Some(known) = self.nodes.values().find(is_retry) {
            return Ok(Outcome::NodeRegistered { node: known.id });
        }
        let is_taken = |id: &NodeId| self.nodes.contains_key(id) || taken.contains(id);
        if let Some(id) = wanted.filter(is_taken) {
            let message = format!(
                "node {id} is already in this cluster, and a new data directory lacks the entries that it has \
                 acknowledged: join without an id (node.id); if node {id} is lost, drain and remove it after that"
            );
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        let mut id = wanted.unwrap_or(self.next_node_id);
        while wanted.is_none() && taken.contains(&id) {
            id = NodeId::new(id.get() + 1);
        }
        let registered = self.register_node(Some(id), address, peer_address)?;
        if let Some(node) = self.nodes.get_mut(&id) {
            node.ticket = ticket;
        }
        Ok(registered)
    }

    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<Outcome, Refusal> {
        if self.removed_nodes.contains(&node) {
            return Ok(Outcome::NodeRemoved { node });
        }
        let known = self.nodes.get(&node).ok_or_else(|| self.unknown_node(node))?;
        if !known.draining {
            let message =
                format!("node {node} is not drained: drain it, wait until it holds no replica, then remove it");
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        if let Some(example) = self.partitions_of_node(node).next() {
            let (count, example) = (self.partitions_of_node(node).count(), self.partition_name(example));
            let message =
                format!("node {node} still holds replicas ({count}, such as of {example}): wait until it is drained");
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        if self.nodes.len() == 1 {
            let message = format!("node {node} is the cluster's last node: stop it instead");
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        self.nodes.remove(&node);
        self.removed_nodes.insert(node);
        self.version += 1;
        Ok(Outcome::NodeRemoved { node })
    }

    /// The error for an unknown node.
    pub fn unknown_node(&self, node: NodeId) -> Refusal {
        let known = list(self.nodes.keys().copied());
        let message = match self.removed_nodes.contains(&node) {
            true => format!("node {node} was removed, and its id is not used again; the nodes are {known}"),
            false => format!("there is no node {node}; the nodes are {known}"),
        };
        refusal(Reason::UnknownNode, message)
    }

    /// The nodes that may get replicas: neither draining nor listed in `unreachable`.
    pub(super) fn eligible_nodes(&self, unreachable: &[NodeId]) -> BTreeSet<NodeId> {
        let nodes = self.nodes.values().filter(|node| !node.draining && !unreachable.contains(&node.id));
        nodes.map(|node| node.id).collect()
    }

    /// Describes the eligible and excluded nodes: `2 (of 4, 1 draining, 1 unreachable)`.
    pub(super) fn describe_eligible(&self, eligible: &BTreeSet<NodeId>, unreachable: &[NodeId]) -> String {
        let draining = self.nodes.values().filter(|node| node.draining).count();
        let unreachable_count =
            self.nodes.values().filter(|node| !node.draining && unreachable.contains(&node.id)).count();
        let mut text = format!("{}", eligible.len());
        if draining + unreachable_count > 0 {
            text += &format!(" (of {}", self.nodes.len());
            if draining > 0 {
                text += &format!(", {draining} draining");
            }
            if unreachable_count > 0 {
                text += &format!(", {unreachable_count} unreachable");
            }
            text.push(')');
        }
        text
    }

    fn new_node_id(&self, wanted: Option<NodeId>) -> Result<NodeId, Refusal> {
        let id = wanted.unwrap_or(self.next_node_id);
        if self.removed_nodes.contains(&id) {
            let message = format!(
                "node {id} was removed from the cluster, and its id is not used again: let the node join as a new \
                 node, with a new node.data_dir and without node.id"
            );
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        if !(1..=NODE_ID_MAX).contains(&id.get()) {
            let message = format!("{id} is not a valid node id: use 1 to {NODE_ID_MAX}");
            return Err(refusal(Reason::InvalidArgument, message));
        }
        Ok(id)
    }
}

fn check_address(what: &str, address: &str) -> Result<(), Refusal> {
    let parts = address.rsplit_once(':').filter(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0) && !address.contains(char::is_whitespace)
    });
    if parts.is_some() && address.len() <= ADDRESS_BYTES_MAX {
        return Ok(());
    }
    let shown: String = address.chars().take(ADDRESS_BYTES_MAX).collect();
    Err(refusal(Reason::InvalidArgument, format!("'{shown}' is not a valid node {what}: write host:port")))
}
