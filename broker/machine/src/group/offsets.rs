//! Committed offsets: a native member's commits, an operator's resets, and the checks of an offset before it is stored.

use std::collections::BTreeMap;

use busbar_planted::{Bug, planted};
use busbar_proto::{ClaimId, CommitNumber, GroupName, MemberId, Offset, Reason, Refusal, TopicId, limits};
use bytes::Bytes;

use super::{
    CommitEntry, Committed, GroupShard, Outcome, PartitionKey, ResetEntry, TOPIC_BYTES, Topic, TopicView, active,
    passes, refusal, state::POSITION_BYTES, topic_view,
};

/// The largest offset that a log can have.
const OFFSET_MAX: u64 = i64::MAX as u64;

pub(super) fn commit(
    shard: &mut GroupShard,
    name: &GroupName,
    member: MemberId,
    number: CommitNumber,
    entries: Vec<CommitEntry>,
) -> Result<Outcome, Refusal> {
    shard.require_member(name, member)?;
    let results = entries.into_iter().map(|entry| commit_one(shard, name, member, number, entry));
    Ok(Outcome::Committed(results.collect()))
}

fn commit_one(
    shard: &mut GroupShard,
    name: &GroupName,
    member: MemberId,
    number: CommitNumber,
    entry: CommitEntry,
) -> Result<(), Refusal> {
    if let Some(grown) = check_commit(shard, name, member, number, &entry)? {
        shard.check_offsets_fit(name, grown)?;
        let CommitEntry { held, committed } = entry;
        shard.change(name, |group, _| group.set_committed(held.key, committed, (held.claim, number)));
    }
    Ok(())
}

/// The bytes that a valid commit adds; `None` if it is to be ignored.
pub(super) fn check_commit(
    shard: &GroupShard,
    name: &GroupName,
    member: MemberId,
    number: CommitNumber,
    entry: &CommitEntry,
) -> Result<Option<usize>, Refusal> {
    let CommitEntry { held, committed } = entry;
    let group = shard.require(name)?;
    // `planted` is a deliberate bug for the simulator's self-test.
    let position = group.partitions.get(&held.key).filter(|_| group.holds(member, held) || planted(Bug::StaleCommit));
    let Some(position) = position else {
        let message = format!(
            "claim {} to partition {} of topic {} is stale: the partition was reassigned, drop its local state",
            held.claim, held.key.partition, held.key.topic
        );
        return Err(refusal(Reason::StaleClaim, message));
    };

    // A delayed commit. Ignore it even at the same offset, because its state is older than the stored one.
    if number.get() > 0 && position.committed_claim == held.claim && position.committed_number >= number {
        return Ok(None);
    }

    check_committed(committed, limits::COMMIT_STATE_BYTES_MAX)?;
    let before = position.committed.as_ref();
    if let Some(before) = before
        && position.committed_claim == held.claim
        && committed.offset < before.offset
    {
        let message = format!(
            "offset {} is below {}, which is already committed: only a reset moves a group backwards",
            committed.offset, before.offset
        );
        return Err(refusal(Reason::OffsetOutOfRange, message));
    }
    Ok(Some(committed.state.len().saturating_sub(before.map_or(0, |before| before.state.len()))))
}

/// An entry whose partition is in `kept` gets that commit.
pub(super) fn reset(
    shard: &mut GroupShard,
    name: &GroupName,
    entries: &[ResetEntry],
    kept: &BTreeMap<PartitionKey, Committed>,
    force: bool,
    seen: &TopicView,
) -> Result<Outcome, Refusal> {
    topic_view::check_view(shard, seen)?;
    let group = shard.require(name)?;
    if group.member_count() > 0 && !force {
        return Err(active(name, group.member_count(), "stop them first, or force it"));
    }

    let new = entries.iter().filter(|entry| !group.partitions.contains_key(&entry.key)).count();
    if group.partitions.len() + new > limits::GROUP_PARTITIONS_MAX {
        let message = format!("group '{name}' may have at most {} partitions", limits::GROUP_PARTITIONS_MAX);
        return Err(refusal(Reason::LimitReached, message));
    }

    let topics: usize = seen.known.iter().map(|topic| topic.name.as_str().len() + TOPIC_BYTES).sum();
    shard.check_capacity(new * POSITION_BYTES + topics)?;
    for entry in entries {
        check_target(&shard.topics, entry, seen)?;
    }

    let mut grown = 0;
    for (key, committed) in kept {
        check_committed(committed, group.state_bytes_max())?;
        let before = group.partitions.get(key).and_then(|position| position.committed.as_ref());
        grown += committed.state.len().saturating_sub(before.map_or(0, |before| before.state.len()));
    }
    if grown > 0 {
        shard.check_offsets_fit(name, new * POSITION_BYTES + topics + grown)?;
    }

    let passes = passes::after_reset(shard, name, entries, kept, new * POSITION_BYTES + topics + grown);
    topic_view::apply_view(shard, seen);
    shard.change(name, |group, _| {
        for ResetEntry { key, offset } in entries {
            let plain = Committed { offset: *offset, state: Bytes::new(), record_time_ms: 0 };
            let committed = kept.get(key).cloned().unwrap_or(plain);
            group.take_pending(*key);
            group.set_committed(*key, committed, (ClaimId::new(0), CommitNumber::new(0)));
            group.set_passes(*key, passes.get(key).cloned().unwrap_or_default());
        }
        group.restart_readers(entries.iter().map(|entry| entry.key));
    });
    Ok(Outcome::Reset)
}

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
