//! Checks an offset that a commit, a reset or a restore wants to store.

use std::collections::BTreeMap;

use busbar_proto::{Offset, Reason, Refusal, TopicId};

use super::{Committed, PartitionKey, ResetEntry, Topic, TopicView, refusal};

/// The largest offset that a log can have.
const OFFSET_MAX: u64 = i64::MAX as u64;

/// Checks the offset's range, and that its partition exists once `seen` is applied to `topics`.
pub(super) fn check_target(
    topics: &BTreeMap<TopicId, Topic>,
    entry: &ResetEntry,
    seen: &TopicView,
) -> Result<(), Refusal> {
    let PartitionKey { topic, partition } = entry.key;
    let updated = seen.known.iter().find(|known| known.id == topic).map(|known| known.partitions);
    let known = updated.or_else(|| topics.get(&topic).map(|known| known.partitions));
    match known.filter(|_| !seen.gone.contains(&topic)) {
        None => Err(refusal(Reason::UnknownTopic, format!("no topic has the id {topic}"))),
        Some(partitions) if partition.get() >= partitions => {
            let message = format!("topic {topic} has {partitions} partitions, so partition {partition} does not exist");
            Err(refusal(Reason::UnknownPartition, message))
        }
        Some(_) => check_offset(entry.offset),
    }
}

/// Checks the offset's range and the state's size.
///
/// # Errors
/// [`Reason::OffsetOutOfRange`], [`Reason::InvalidArgument`].
pub(super) fn check_committed(committed: &Committed, most: usize) -> Result<(), Refusal> {
    check_offset(committed.offset)?;
    let found = committed.state.len();
    if found > most {
        let message = format!("the state beside an offset has {found} bytes, at most {most} are allowed");
        return Err(refusal(Reason::InvalidArgument, message));
    }
    Ok(())
}

fn check_offset(offset: Offset) -> Result<(), Refusal> {
    if offset.get() <= OFFSET_MAX {
        Ok(())
    } else {
        Err(refusal(Reason::OffsetOutOfRange, format!("{offset} is not a valid offset: the largest is {OFFSET_MAX}")))
    }
}
