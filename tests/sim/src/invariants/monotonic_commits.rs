//! A consumer group's committed offset never decreases, since the workload has no resets. This catches a late commit
//! from a member that has lost its partition.

use std::collections::BTreeMap;

use busbar_machine::group::PartitionKey;
use busbar_proto::{GroupId, GroupName, LogIndex, NodeId, Offset};

use super::{Invariant, NodeView};

#[derive(Default)]
pub(super) struct MonotonicCommits {
    committed: BTreeMap<(NodeId, u32, GroupName, PartitionKey), Offset>,
    /// Each shard's applied index at the last check.
    applied: BTreeMap<(NodeId, u32, GroupId), LogIndex>,
}

impl Invariant for MonotonicCommits {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        for shard in seen.shards {
            let applied = shard.group().machine().applied().at.index;
            if self.applied.insert((seen.node.id(), seen.run, shard.group().id()), applied) == Some(applied) {
                continue;
            }
            for (name, group) in shard.read().groups() {
                for (partition, position) in group.partitions() {
                    let Some(now) = position.committed.as_ref().map(|committed| committed.offset) else { continue };
                    let key = (seen.node.id(), seen.run, name.clone(), *partition);
                    let before = self.committed.entry(key).or_insert(now);
                    if now < *before {
                        return Err(format!("group {name} went back from {before} to {now} in {partition:?}"));
                    }
                    *before = now;
                }
            }
        }
        Ok(())
    }
}
