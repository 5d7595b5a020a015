//! Finds the commits of a reset that are more than an offset: those that the request states, and those with which a
//! reset that goes back keeps a group's scheduled and waiting records.

use std::collections::BTreeMap;

use busbar_delivery::{
    progress::{self, Progress},
    rewind,
    state::State,
};
use busbar_machine::{
    catalog::FeatureLevel,
    group::{Committed, Group, PartitionKey},
};
use busbar_proto::{ErrorCode, Reason, Refusal, limits};

use super::{admin::ResetOffsets, router::unknown_group};
use crate::{cluster::LocalNode, groups::Shard};

/// Kafka's clients know only the committed offset, so they would read all that follows a kept record.
pub(super) fn suits(group: &Group) -> bool {
    group.kafka().is_none()
}

/// Refuses a state that can't be read, or that the coordinator might ignore.
pub(super) fn check_states(node: &LocalNode, request: &ResetOffsets) -> Result<(), Refusal> {
    for (entry, state) in request.stated() {
        let invalid =
            |error| Refusal::new(Reason::InvalidArgument, format!("a state in the reset is invalid: {error}"));
        State::decode(entry.offset, state).map_err(invalid)?;
    }

    // A node of 0.7.0 does not know the field.
    if node.catalog.read(|catalog| catalog.feature_level()) < FeatureLevel::V15 {
        return require_no_repeats(request, "a cluster below feature level 15 copies only offsets");
    }
    Ok(())
}

/// Refuses a request whose offsets alone would repeat finished records. A caller that accepts that sends no states.
fn require_no_repeats(request: &ResetOffsets, cause: &str) -> Result<(), Refusal> {
    let finished = request.stated().map(|(entry, state)| Progress::of(entry.offset, state).finished_from(entry.offset));
    let records = finished.fold(0, u64::saturating_add);
    if records == 0 {
        return Ok(());
    }
    Err(ErrorCode::WouldLoseData.refusal(format_args!(
        "the change needs --allow-data-loss, or allow_data_loss in a program, because {cause}, so group {} would get \
         up to {records} finished records again",
        request.group.as_str().escape_debug()
    )))
}

/// The commits of the partitions that get a state. The other partitions get only their new offsets.
pub(super) fn kept_commits(
    node: &LocalNode,
    shard: &Shard,
    request: &ResetOffsets,
) -> Result<BTreeMap<PartitionKey, Committed>, Refusal> {
    let mut kept = BTreeMap::new();
    let machine = shard.read();
    let group = machine.group(&request.group).ok_or_else(|| unknown_group(&request.group))?;
    let holds_states = suits(group);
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

    if !holds_states {
        require_no_repeats(request, "a Kafka group stores only offsets")?;
        return Ok(kept);
    }

    let targets = commits.values().map(|(current, to)| (Progress::of(current.offset, &current.state), *to));
    let targets = Vec::from_iter(targets);
    let goes_back = progress::goes_back(targets.iter().map(|(progress, to)| (progress, *to)), request.goes_back);
    for ((key, (current, to)), (progress, _)) in commits.iter().zip(&targets) {
        if !goes_back || !progress.keeps_below(*to) {
            continue;
        }
        let state = if is_queue {
            rewind::in_queue(current.offset, &current.state, *to, node.clock.unix_ms())
        } else {
            rewind::in_group(current.offset, &current.state, *to)
        };
        let state = state.map_err(|error| Refusal::new(Reason::Internal, format!("a committed state: {error}")))?;
        kept.insert(*key, Committed { offset: current.offset, state, record_time_ms: 0 });
    }
    for (entry, state) in request.stated() {
        kept.insert(entry.key, Committed { offset: entry.offset, state: state.clone(), record_time_ms: 0 });
    }

    if kept.values().map(|committed| committed.state.len()).sum::<usize>() > limits::COMMIT_BYTES_MAX {
        let message = "too many records are unfinished for one reset to keep them: reset fewer partitions at a time";
        return Err(Refusal::new(Reason::LimitReached, message));
    }
    Ok(kept)
}
