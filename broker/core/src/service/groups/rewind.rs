//! Finds the commits with which a reset that goes back keeps a group's scheduled and waiting records.

use std::collections::BTreeMap;

use busbar_delivery::rewind::{self, Target};
use busbar_machine::group::{Committed, Group, PartitionKey};
use busbar_proto::{Reason, Refusal, limits};

use super::{admin::ResetOffsets, router::unknown_group};
use crate::{cluster::LocalNode, groups::Shard};

/// Kafka's clients know only the committed offset, so they would read all that follows a kept record.
pub(super) fn suits(group: &Group) -> bool {
    group.kafka().is_none()
}

/// The commits of the partitions that keep records. The other partitions get only their new offsets.
pub(super) fn kept_commits(
    node: &LocalNode,
    shard: &Shard,
    request: &ResetOffsets,
) -> Result<BTreeMap<PartitionKey, Committed>, Refusal> {
    let mut kept = BTreeMap::new();
    let machine = shard.read();
    let group = machine.group(&request.group).ok_or_else(|| unknown_group(&request.group))?;
    if !suits(group) {
        return Ok(kept);
    }

    let is_queue = group.queue().is_some();
    // A request may repeat a partition, and then its last entry counts.
    let mut commits = BTreeMap::new();
    for entry in &request.entries {
        if let Some(committed) = group.partitions().get(&entry.key).and_then(|position| position.committed.clone()) {
            commits.insert(entry.key, (committed, entry.offset));
        }
    }
    // A queue's state takes long to decode.
    drop(machine);

    let targets = commits.values().map(|(current, to)| Target::new(current.offset, &current.state, *to));
    let targets = Vec::from_iter(targets);
    let keeping = rewind::keeping(&targets, request.goes_back);
    for ((key, target), _) in commits.keys().zip(&targets).zip(keeping).filter(|(_, keeps)| *keeps) {
        let state = if is_queue { target.in_queue(node.clock.unix_ms()) } else { target.in_group() };
        let state = state.map_err(|error| Refusal::new(Reason::Internal, format!("a committed state: {error}")))?;
        kept.insert(*key, Committed { offset: target.committed, state, record_time_ms: 0 });
    }

    if kept.values().map(|committed| committed.state.len()).sum::<usize>() > limits::COMMIT_BYTES_MAX {
        let message = "too many records are unfinished for one reset to keep them: reset fewer partitions at a time";
        return Err(Refusal::new(Reason::LimitReached, message));
    }
    Ok(kept)
}
