//! Only a node that has lost synced data concludes that its log went back. Crashes, power losses and full disks never
//! take its replicas out of their elections. From docs/internals/decisions/0029.

use std::collections::BTreeSet;

use busbar_proto::NodeId;

use super::{GroupView, Invariant};

pub(super) struct NoFalseRollback {
    /// The run corrupts stored bytes.
    may_rot: bool,
    restored: BTreeSet<NodeId>,
}

impl NoFalseRollback {
    pub(super) fn new(may_rot: bool) -> Self {
        Self { may_rot, restored: BTreeSet::new() }
    }
}

impl Invariant for NoFalseRollback {
    fn restored(&mut self, node: NodeId) {
        self.restored.insert(node);
    }

    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        if !seen.group.is_catching_up() || self.may_rot || self.restored.contains(&seen.node) {
            return Ok(());
        }
        Err(format!("node {} was not restored, but its replica of group {} acts as if", seen.node, seen.group.id()))
    }
}
