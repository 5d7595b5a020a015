//! While a node runs, the high watermark and the log start of its partitions never decrease, so a reader can rely on an
//! offset that it was given. With remote storage, only a leader is sure of the log start: a new replica learns what is
//! in the bucket as it catches up.

use std::collections::BTreeMap;

use busbar_proto::{GroupId, NodeId, Offset, PartitionId};

use super::{Invariant, NodeView};

#[derive(Default)]
pub(super) struct MonotonicWatermarks(BTreeMap<(GroupId, PartitionId, NodeId, u32), (Offset, Offset)>);

impl Invariant for MonotonicWatermarks {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        // A replica that is moved away and back without a restart starts from scratch.
        let is_here = |group: &GroupId| seen.sets.iter().any(|set| set.group_id() == *group);
        self.0.retain(|(group, _, node, run), _| *node != seen.node.id() || (*run == seen.run && is_here(group)));
        for replica in seen.partitions {
            let group = replica.group_id();
            let partition = replica.partition();
            let node = seen.node.id();
            let mut now = replica.bounds();
            let is_sure = !replica.may_have_remote_records() || replica.require_leading().is_ok();
            let before = self.0.entry((group, partition, node, seen.run)).or_default();
            if replica.config().may_have_gaps() && replica.group().is_catching_up() {
                // It serves no reader, and may be copied again.
                *before = Default::default();
                continue;
            }
            now.0 = if is_sure { now.0 } else { before.0 };
            if now.0 < before.0 || now.1 < before.1 {
                return Err(format!(
                    "partition {partition} of group {group} on node {node} went back from {before:?} to {now:?}"
                ));
            }
            *before = now;
        }
        Ok(())
    }
}
