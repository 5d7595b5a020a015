//! A consumer group's committed offset never decreases, since the workload has no resets. This catches a late commit
//! from a member that has lost its partition. In a queue the claim of the last commit never decreases either.

use std::collections::BTreeMap;

use busbar_machine::group::PartitionKey;
use busbar_proto::{ClaimId, GroupId, GroupName, LogIndex, NodeId, Offset};

use super::{Invariant, NodeView};

#[derive(Default)]
pub(super) struct MonotonicCommits(BTreeMap<(NodeId, u32, GroupId), ShardReplica>);

/// A replica's state at the last check.
#[derive(Default)]
struct ShardReplica {
    applied: Option<LogIndex>,
    committed: BTreeMap<(GroupName, PartitionKey), (Offset, ClaimId)>,
}

impl Invariant for MonotonicCommits {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        // A replica that is moved away and back without a restart replays its log.
        let is_here = |group: &GroupId| seen.shards.iter().any(|shard| shard.group().id() == *group);
        self.0.retain(|(node, run, group), _| *node != seen.node.id() || (*run == seen.run && is_here(group)));
        for shard in seen.shards {
            let replica = self.0.entry((seen.node.id(), seen.run, shard.group().id())).or_default();
            let applied = shard.group().machine().applied().at.index;
            if replica.applied.replace(applied) == Some(applied) {
                continue;
            }
            for (name, group) in shard.read().groups() {
                for (partition, position) in group.partitions() {
                    let Some(now) = position.committed.as_ref().map(|committed| committed.offset) else { continue };
                    let key = (name.clone(), *partition);
                    let claim = group.queue().map_or(ClaimId::new(0), |_| position.committed_claim);
                    let (before, newest) = replica.committed.insert(key, (now, claim)).unwrap_or((now, claim));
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
