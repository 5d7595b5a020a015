//! Reads the groups' saved offsets, and fits them to the restored records.
//!
//! A shard's pin names two of its backups: the newest, and the newest that the restored records cover. A *delivery
//! state* tells which records above the committed offset are done, delayed or leased to a worker.
//!
//! Invariant: no offset and no delivery state covers an offset beyond the restored end, where new records will be.

use std::collections::BTreeMap;

use busbar_delivery::{
    progress::Progress,
    queue_state::{SavedQueue, SavedStage},
    ranges::Ranges,
    state::State,
};
use busbar_machine::{
    catalog::OffsetPin,
    group::{Committed, GroupKind, PartitionKey, SavedGroup, SavedGroups, SavedOffset},
    remote::OffsetRange,
};
use busbar_proto::Offset;
use bytes::Bytes;

use super::{BackupName, Dir};
use crate::env::BucketError;

/// Where each partition of the source is restored to, and with which offsets.
pub(crate) type Targets = BTreeMap<PartitionKey, (PartitionKey, OffsetRange)>;

/// A group as a pin restores it.
pub(crate) struct PinnedGroup {
    pub(crate) group: SavedGroup,
    /// The partitions in which the group's progress is behind the group's newest backup.
    pub(crate) rewound: Vec<PartitionKey>,
}

/// The groups of one of the shards in a `cluster`'s directory.
pub(crate) async fn load(cluster: &Dir, pin: &OffsetPin) -> Result<Vec<PinnedGroup>, BucketError> {
    let dir = cluster.groups().join(&pin.shard);
    let (newest, _) = dir.backup(&pin.newest, SavedGroups::decode).await?;
    let covered = match &pin.covered {
        Some(name) if *name == pin.newest => newest.clone(),
        Some(name) => dir.backup(name, SavedGroups::decode).await?.0,
        None => SavedGroups::default(),
    };

    let covered: BTreeMap<_, _> = covered.0.iter().map(|group| (&group.name, group)).collect();
    let pinned = |group: SavedGroup| {
        let earlier = covered.get(&group.name).copied();
        rewind(group, earlier)
    };
    Ok(newest.0.into_iter().map(pinned).collect())
}

/// Pins the newest readable backup of each shard that has one.
pub(crate) async fn pin_newest(cluster: &Dir) -> Result<Vec<OffsetPin>, BucketError> {
    let mut pins = Vec::new();
    for shard in cluster.groups().list_dirs().await? {
        let dir = &cluster.groups().join(&shard);
        let load = |name: BackupName| async move { dir.backup(name, SavedGroups::decode).await.map(|_| name) };
        if let Some(name) = dir.newest(load).await?.found {
            pins.push(OffsetPin { shard, newest: name.to_string(), covered: Some(name.to_string()) });
        }
    }
    Ok(pins)
}

/// Takes a group back to an `earlier` state. A partition without an earlier offset gets offset 0, because a Kafka
/// consumer without any offset may begin at the end.
fn rewind(mut group: SavedGroup, earlier: Option<&SavedGroup>) -> PinnedGroup {
    let mut rewound = Vec::new();
    for (key, saved) in &mut group.offsets {
        let bare = |offset| {
            let committed = Committed { offset, state: Bytes::new(), record_time_ms: saved.committed.record_time_ms };
            SavedOffset { committed, text: String::new(), passes: Vec::new() }
        };
        let safe = match earlier.and_then(|earlier| earlier.offsets.get(key)) {
            Some(earlier) if is_undone_by_reset(earlier, saved) => {
                bare(earlier.committed.offset.min(saved.committed.offset))
            }
            Some(earlier) if earlier.committed.offset <= saved.committed.offset => earlier.clone(),
            // An operator has moved the offset back since the earlier backup.
            Some(_) => bare(saved.committed.offset),
            None => bare(Offset::ZERO),
        };

        // A scheduled record keeps the offset in place, while the group finishes later records.
        let [newest, restored] = [&*saved, &safe].map(|it| Progress::of(it.committed.offset, &it.committed.state));
        if newest.change_to(&restored, &(Offset::ZERO..newest.read_end())).repeated > 0 {
            rewound.push(*key);
        }
        *saved = safe;
    }
    PinnedGroup { group, rewound }
}

/// Whether a reset since the `earlier` backup has given the group records again that it had finished by then. A
/// scheduled record may keep the offset in place, and the counts are upper bounds, so the passes must show a reset.
fn is_undone_by_reset(earlier: &SavedOffset, newest: &SavedOffset) -> bool {
    let [before, after] = [earlier, newest].map(|it| it.passes.last().map(|pass| (pass.claim, &pass.start)));
    if before == after {
        return false;
    }
    let [earlier, newest] = [earlier, newest].map(|it| Progress::of(it.committed.offset, &it.committed.state));
    earlier.change_to(&newest, &(Offset::ZERO..earlier.read_end())).repeated > 0
}

/// Takes the leases out of a queue's state. Their records are then delivered again.
pub(crate) fn drop_leases(group: &mut SavedGroup) {
    for Committed { offset, state, .. } in group.offsets.values_mut().map(|saved| &mut saved.committed) {
        if SavedQueue::is_version_5(state) {
            *state = fit_queue_state(*offset, state, OffsetRange { start: *offset, end: Offset::new(u64::MAX) });
        } else if group.kind == GroupKind::Queue
            && let Ok(decoded) = State::decode(*offset, state)
            && !decoded.leases.is_empty()
        {
            *state = State { leases: Vec::new(), ..decoded }.encode(*offset);
        }
    }
}

/// The group with only its offsets in `targets`, and how many of those were outside the restored records.
pub(crate) fn fit(mut group: SavedGroup, targets: &Targets) -> (SavedGroup, u32) {
    let mut clamped = 0;
    for (key, mut saved) in std::mem::take(&mut group.offsets) {
        let Some(&(key, range)) = targets.get(&key) else { continue };
        clamped += u32::from(!(range.start..=range.end).contains(&saved.committed.offset));
        if saved.committed.offset > range.end {
            // The passes may call offsets finished at which new records will be.
            saved.passes.clear();
        }
        saved.committed = clamp(&saved.committed, range);
        group.offsets.insert(key, saved);
    }
    (group, clamped)
}

/// Moves a committed offset into the restored range, and cuts the delivery state to that range. Otherwise new records
/// beyond `end` could count as done. All leases are dropped.
fn clamp(committed: &Committed, OffsetRange { start, end }: OffsetRange) -> Committed {
    let offset = committed.offset.max(start).min(end);
    // Only queues write version 5 of the state.
    if SavedQueue::is_version_5(&committed.state) {
        let state = fit_queue_state(committed.offset, &committed.state, OffsetRange { start: offset, end });
        return Committed { offset, state, ..*committed };
    }

    let decoded = State::decode(committed.offset, &committed.state).ok().filter(|_| !committed.state.is_empty());
    // Without a state, the group goes on from the offset alone, and skips nothing.
    let Some(mut state) = decoded else { return Committed { offset, state: Bytes::new(), ..*committed } };

    cut_state(&mut state, offset, end);
    Committed { offset, state: state.encode(offset), ..*committed }
}

/// Removes the leases from `state`, and all that it says about records outside `offset..end`.
fn cut_state(state: &mut State, offset: Offset, end: Offset) {
    let mut done = Ranges::default();
    for (from, to) in state.done.iter() {
        done.insert(from.max(offset), to.min(end));
    }
    state.done = done;
    state.delayed = state.delayed.iter().filter_map(|range| range.within(offset, end)).collect();

    state.delivered_up_to = state.delivered_up_to.max(offset).min(end);
    state.history.retain(|at, _| (offset..end).contains(at));
    state.runs.retain(|at, _| (offset..end).contains(at));
    state.runs.values_mut().for_each(|run_end| *run_end = end.min(*run_end));
    state.given_up.retain(|(at, _)| (offset..end).contains(at));
    state.leases.clear();
}

/// A queue's state within `range`, without its leases.
fn fit_queue_state(offset: Offset, state: &[u8], range: OffsetRange) -> Bytes {
    let Ok(mut saved) = SavedQueue::decode(offset, state, 0) else { return Bytes::new() };
    saved.retain(range.start, range.end);
    for job in saved.jobs.values_mut() {
        job.holder = None;
        if matches!(job.stage, SavedStage::Leased { .. }) {
            job.attempts = job.attempts.saturating_sub(1);
            job.stage = SavedStage::Due;
        }
    }
    saved.encode()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use busbar_delivery::{delayed_ranges::DelayedRange, state::DeliveryHistory};
    use busbar_machine::group::Pass;
    use busbar_proto::{ClaimId, PartitionId, TopicId};

    use super::*;

    fn group(offsets: &[(u32, u64)]) -> SavedGroup {
        let saved = |&(partition, offset): &(u32, u64)| {
            let key = PartitionKey { topic: TopicId::from_bytes([1; 16]), partition: PartitionId::new(partition) };
            let committed = Committed { offset: Offset::new(offset), state: "done".into(), record_time_ms: 3 };
            (key, SavedOffset { committed, text: String::new(), passes: Vec::new() })
        };
        let offsets = offsets.iter().map(saved).collect();
        SavedGroup {
            name: "g".parse().unwrap(),
            kind: GroupKind::Kafka,
            filter: None,
            failed_canary: None,
            last_claim: ClaimId::new(1),
            offsets,
        }
    }

    #[test]
    fn a_rewound_group_has_every_partition_and_nothing_that_only_the_newer_state_calls_done() {
        let pinned = rewind(group(&[(0, 9), (1, 9), (2, 9), (3, 2)]), Some(&group(&[(0, 9), (1, 4), (3, 7)])));
        let found = pinned.group.offsets.values().map(|it| (it.committed.offset.get(), it.committed.state.is_empty()));
        assert_eq!(found.collect::<Vec<_>>(), [(9, false), (4, false), (0, true), (2, true)]);
        assert_eq!(pinned.rewound.iter().map(|key| key.partition.get()).collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn a_group_is_rewound_also_behind_a_record_that_holds_its_offset() {
        let finished_up_to = |end: u64| {
            let mut state = State::fresh(Offset::new(4));
            state.done.insert(Offset::new(5), Offset::new(end));
            let mut group = group(&[(0, 4)]);
            group.offsets.values_mut().for_each(|saved| saved.committed.state = state.encode(Offset::new(4)));
            group
        };
        assert_eq!(rewind(finished_up_to(50), Some(&finished_up_to(10))).rewound.len(), 1);
        assert_eq!(rewind(finished_up_to(50), Some(&finished_up_to(50))).rewound.len(), 0);
    }

    #[test]
    fn an_earlier_backup_does_not_undo_a_reset_that_left_the_offset_in_place() {
        let at = Offset::new;
        let finished_up_to = |end: u64, was_reset: bool| {
            let mut state = State::fresh(at(4));
            state.done.insert(at(5), at(end));
            let mut group = group(&[(0, 4)]);
            for saved in group.offsets.values_mut() {
                saved.committed.state = state.encode(at(4));
                let pass = Pass { claim: ClaimId::new(1), start: (at(4), Bytes::new()), end: None };
                saved.passes.extend(was_reset.then_some(pass));
            }
            group
        };
        // In the second case, the reset has gone forward.
        for (newest_end, is_finished) in [(10, false), (60, true)] {
            let pinned = rewind(finished_up_to(newest_end, true), Some(&finished_up_to(50, false)));
            let restored = &pinned.group.offsets.values().next().unwrap().committed;
            assert_eq!(Progress::of(restored.offset, &restored.state).is_finished(at(30), None), is_finished);
        }
    }

    #[test]
    fn a_queues_state_ends_with_the_restored_records_and_has_no_leases() {
        let at = Offset::new;
        let stage = SavedStage::Leased { until_ms: 9, is_alone: false, deliveries_max: 5 };
        let job = busbar_delivery::queue_state::SavedJob { attempts: 2, holder: Some(7), stage, ..Default::default() };
        let mut saved = SavedQueue { jobs: [(at(10), job.clone()), (at(70), job)].into(), ..SavedQueue::default() };
        saved.done.insert(at(30), at(60));
        let committed = Committed { offset: at(10), state: saved.encode(), record_time_ms: 3 };
        let clamped = clamp(&committed, OffsetRange { start: at(0), end: at(50) });
        let SavedQueue { done, jobs, .. } = SavedQueue::decode(clamped.offset, &clamped.state, 0).unwrap();
        let jobs: Vec<_> = jobs.into_iter().map(|(offset, job)| (offset, job.attempts, job.stage)).collect();
        assert_eq!((done.end(), jobs), (at(50), vec![(at(10), 1, SavedStage::Due)]));
    }

    #[test]
    fn the_state_ends_with_the_restored_records() {
        let at = Offset::new;
        let history = DeliveryHistory { deliveries: 2, in_flight: false, first_ms: 5, wait: Duration::ZERO };
        let mut state = State { delivered_up_to: at(90), seen: vec![7], ..State::default() };
        [(12, 20), (30, 60)].into_iter().for_each(|(from, to)| state.done.insert(at(from), at(to)));
        state.history.extend([(at(10), history), (at(70), history)]);
        state.delayed = vec![DelayedRange { start: at(40), end: at(55), released_before_ms: 1, due_ms: 9, waiting: 3 }];
        let committed = Committed { offset: at(10), state: state.encode(at(10)), record_time_ms: 3 };
        let fitted = |start, end| {
            let clamped = clamp(&committed, OffsetRange { start: at(start), end: at(end) });
            let state = State::decode(clamped.offset, &clamped.state).unwrap();
            assert_eq!(state.seen, [7]);
            let done: Vec<_> = state.done.iter().map(|(from, to)| (from.get(), to.get())).collect();
            (clamped.offset.get(), done, state.delivered_up_to.get(), state.history.len(), state.delayed.len())
        };
        assert_eq!(clamp(&committed, OffsetRange { start: at(0), end: at(100) }), committed);
        assert_eq!(fitted(0, 50), (10, vec![(12, 20), (30, 50)], 50, 1, 1));
        assert_eq!(fitted(15, 100), (15, vec![(15, 20), (30, 60)], 90, 1, 1));
        assert_eq!(fitted(0, 4), (4, vec![], 4, 0, 0));
    }
}
