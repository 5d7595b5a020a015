//! A queue's state in all versions, its commands and checkpoints in a shard, and the calls between nodes.

use busbar_delivery::{
    queue_state::{JOBS_MAX, SavedQueue},
    state::{State, WAITING_MAX},
};
use busbar_machine::group::{
    Command, GroupShard,
    queue::{Call, Reply},
};
use busbar_proto::Offset;

use crate::{assert_bounded, parts, select};

const NOW_MS: i64 = 1_000_000;

/// Checks one input.
pub fn check(input: &[u8]) -> Option<()> {
    match select(input, 5)? {
        (0, bytes) => state(bytes)?,
        (1, bytes) => commands(bytes)?,
        (2, bytes) => assert_eq!(GroupShard::decode(bytes).ok()?.encode(), bytes),
        (3, bytes) => assert_eq!(Call::decode(bytes).ok()?.encode(), bytes),
        (_, bytes) => assert_eq!(Reply::decode(bytes).ok()?.encode(), bytes),
    }
    Some(())
}

/// The first byte is the committed offset.
fn state(input: &[u8]) -> Option<()> {
    let (offset, bytes) = input.split_first()?;
    let offset = Offset::new((*offset).into());
    let saved = SavedQueue::decode(offset, bytes, NOW_MS).ok()?;
    // Below version 5, a few bytes stand for a run of postponed records, or of leased ones.
    let in_runs = if SavedQueue::is_version_5(bytes) { 0 } else { 2 * JOBS_MAX };
    assert_bounded(saved.jobs.len().saturating_sub(in_runs) + saved.done.count() + saved.delayed.len(), bytes);
    assert!(saved.delayed.iter().map(|range| range.waiting).sum::<u64>() <= WAITING_MAX);
    // A long run shows nothing that a short one doesn't, and takes a thousand times as long.
    if saved.jobs.len() < 1000 {
        assert!(saved.jobs.keys().all(|at| *at >= offset && !saved.done.contains(*at)));
        save_again(offset, &saved);
    }
    Some(())
}

/// Saving may shorten waits and reasons once. It never changes what is done, or how often a record was tried.
fn save_again(offset: Offset, saved: &SavedQueue) {
    let decode = |bytes: &[u8]| SavedQueue::decode(offset, bytes, NOW_MS).expect("an encoded value decodes");
    let attempts = |saved: &SavedQueue| -> Vec<_> {
        saved.jobs.iter().map(|(at, job)| (*at, job.attempts)).filter(|(_, attempts)| *attempts > 0).collect()
    };
    let next = decode(&saved.encode());
    // A range of an older version may count more records than it has offsets.
    let delayed = Vec::from_iter(saved.delayed.iter().filter_map(|range| range.within(offset, Offset::new(u64::MAX))));
    assert_eq!((&next.done, &next.delayed, &next.removed), (&saved.done, &delayed, &saved.removed));
    assert_eq!(attempts(&next), attempts(saved));
    assert_eq!(decode(&next.encode()), next);
    let repeated = next.encode_changes(next.jobs.clone(), false);
    assert_eq!(decode(&[next.encode(), repeated].concat()), next, "a repeated frame changes nothing");

    // The older versions store the offset after the last job, which must have a successor too.
    if saved.jobs.keys().all(|at| at.get() < u64::MAX - 1) {
        let old = saved.to_state(offset).encode(offset);
        assert_eq!(State::decode(offset, &old).expect("an encoded value decodes").done, saved.done);
        assert_eq!(retried(&decode(&old)), retried(saved));
    }
}

/// The older versions count any lease as an attempt, so they can't tell 0 from 1.
fn retried(saved: &SavedQueue) -> Vec<(Offset, u32)> {
    saved.jobs.iter().map(|(at, job)| (*at, job.attempts)).filter(|(_, attempts)| *attempts > 1).collect()
}

/// A replica that restarts after each command must agree with one that does not.
fn commands(input: &[u8]) -> Option<()> {
    let mut shard = GroupShard::new();
    let mut restarted = GroupShard::new();
    for bytes in parts(input) {
        let command = Command::decode(bytes).ok()?;
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        assert_eq!(shard.apply(command.clone()), restarted.apply(command));
        restarted = GroupShard::decode(&restarted.encode()).expect("an encoded value decodes");
        assert_eq!(restarted, shard);
    }
    Some(())
}
