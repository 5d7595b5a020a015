//! A consumer group's committed offset never decreases, since the workload has no resets. This catches a late commit
//! from a member that has lost its partition. In a queue the claim of the last commit never decreases either.

use std::collections::BTreeMap;

use busbar_machine::group::PartitionKey;
use busbar_proto::{ClaimId, GroupId, GroupName, LogIndex, NodeId, Offset};

use super::{Invariant, NodeView};

#[derive(Default)]
pub(super) struct MonotonicCommits {
    committed: BTreeMap<(NodeId, u32, GroupName, PartitionKey), (Offset, ClaimId)>,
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
                    let claim = group.queue().map_or(ClaimId::new(0), |_| position.committed_claim);
                    let (before, newest) = self.committed.insert(key, (now, claim)).unwrap_or((now, claim));
                    if now < before {
                        return Err(format!("group {name} went back from {before} to {now} in {partition:?}"));
                    }
                    if claim < newest {
                        return Err(format!("queue {name} went back from claim {newest} to {claim} in {partition:?}"));
                    }
                }
            }
        }
        Ok(())
    }
}
