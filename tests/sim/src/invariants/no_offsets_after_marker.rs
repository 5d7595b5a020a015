//! A group has no pending offset of a transaction whose marker it has applied: nothing would ever end it. A shard does not
//! record which group a marker was for, so this relies on each simulated transaction having only one.

use super::{Invariant, NodeView};

pub(super) struct NoOffsetsAfterMarker;

impl Invariant for NoOffsetsAfterMarker {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        for shard in seen.shards {
            let state = shard.read();
            for (name, group) in state.groups() {
                if let Some((_, late)) = group.pending().find(|(_, of)| state.markers().has_recent(*of)) {
                    let node = seen.node.id();
                    return Err(format!("group {name} on node {node} took offsets of {late} after its marker"));
                }
            }
        }
        Ok(())
    }
}
