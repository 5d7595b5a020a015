//! Racks: the failure domains that a partition's replicas are spread over.
//!
//! A node without a rack counts as a rack of its own. So a cluster without racks places replicas as it does at feature
//! level 1, where no node has one.

use std::collections::BTreeMap;

use busbar_proto::NodeId;

/// Bytes of a rack's name.
pub const RACK_BYTES_MAX: usize = 64;

/// Which nodes share a rack.
#[derive(Clone, Debug, Default)]
pub struct Racks {
    /// The first node in the rack of each node that has one.
    first_nodes: BTreeMap<NodeId, NodeId>,
}

impl Racks {
    /// The racks of these nodes.
    pub fn new<'a>(racks: impl IntoIterator<Item = (NodeId, &'a str)>) -> Self {
        let mut by_name = BTreeMap::new();
        Self {
            first_nodes: racks.into_iter().map(|(node, rack)| (node, *by_name.entry(rack).or_insert(node))).collect(),
        }
    }

    /// Whether no node has a rack.
    pub fn is_empty(&self) -> bool {
        self.first_nodes.is_empty()
    }

    /// A value that is equal for exactly the nodes of one rack.
    pub(super) fn key(&self, node: NodeId) -> NodeId {
        self.first_nodes.get(&node).copied().unwrap_or(node)
    }

    /// How many of `nodes` are in the rack of `node`.
    pub fn count_in_rack_of<'a>(&self, node: NodeId, nodes: impl IntoIterator<Item = &'a NodeId>) -> usize {
        let rack = self.key(node);
        nodes.into_iter().filter(|other| self.key(**other) == rack).count()
    }
}

/// Checks the name of a rack.
///
/// # Errors
/// A message that states the rule.
pub fn check_rack(rack: &str) -> Result<(), String> {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/' | ':');
    if (1..=RACK_BYTES_MAX).contains(&rack.len()) && rack.chars().all(is_legal) {
        return Ok(());
    }
    let shown: String = rack.chars().take(RACK_BYTES_MAX).collect();
    Err(format!("{shown:?} is not a valid rack name: use 1 to {RACK_BYTES_MAX} of a-z A-Z 0-9 . _ - / :"))
}
