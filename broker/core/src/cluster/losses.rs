//! Counts the records that a trim or retention removes before a group has finished them, whatever its protocol and
//! whether or not it has members. A queue counts its own.
//!
//! ```text
//!        recorded end      commit           log start
//!   ── in the shard ─┤ finished ├── lost, pending ──┤── stored ──
//! ```
//! The pending part follows from the commit and the log start. So an abandoned group costs no proposal while retention
//! goes on.
//!
//! A removed offset no longer shows whether it had a record. So the markers and aborted records at which a group stands
//! are noted beforehand. Other offsets without a record count as lost.
//!
//! Invariant: a pending loss is recorded before a commit or a reset passes it.

use std::collections::BTreeMap;

use busbar_delivery::ranges::Ranges;
use busbar_machine::group::{Command, Committed, Edit, Loss, PartitionKey, Position};
use busbar_proto::{GroupName, Offset, PartitionId, TopicId, v1::describe_group_response as wire};

use super::{LocalNode, known_bounds::bounds, unfinished::progress_of};
use crate::{groups::Shard, partition::readable_end::LagBounds};

/// The partitions of one command, which keeps it far below the size of an entry.
const PARTITIONS_PER_COMMAND_MAX: usize = 1_000;

/// The recorded and the pending lost records of a partition.
pub(crate) fn count(recorded: &Loss, committed: Option<&Committed>, bounds: Option<LagBounds>) -> u64 {
    let whole = committed.zip(bounds).and_then(|(committed, bounds)| with_pending(recorded, committed, bounds));
    whole.map_or(recorded.records, |loss| loss.records)
}

/// `None` if the log start has not passed the commit since the loss was recorded.
fn with_pending(recorded: &Loss, committed: &Committed, bounds: LagBounds) -> Option<Loss> {
    let counted = committed.offset.max(recorded.end);
    let (unreadable_start, unreadable_end) = recorded.unreadable;
    let start = if counted >= unreadable_start { counted.max(unreadable_end) } else { counted };
    if start >= bounds.log_start {
        return None;
    }

    // A Kafka consumer that has finished all records may have committed the offset of the marker behind them. Of the
    // removed offsets, only the last is certainly a marker, because no search can read them any more.
    let ends_with_marker = bounds.log_start == bounds.last_stable && bounds.readable_end < bounds.last_stable;
    let end = Offset::new(bounds.log_start.get() - u64::from(ends_with_marker));

    let progress = progress_of(committed);
    let unfinished = progress.unfinished_parts(start, end);
    let all: Ranges = recorded.ranges.iter().copied().chain(unfinished.iter()).collect();
    let mut ranges = Vec::from_iter(all.iter());
    let forgotten = ranges.drain(..ranges.len().saturating_sub(Loss::RANGES_MAX)).map(|(_, end)| end).max();
    // A delayed range only counts its records.
    let delayed = progress.delayed().iter().filter(|range| range.waiting_within(start, end) > 0);
    let inexact_ends = delayed.map(|range| range.end.min(end)).chain(forgotten);

    Some(Loss {
        records: recorded.records.saturating_add(progress.unfinished_within(start, end)),
        end: bounds.log_start,
        inexact_end: inexact_ends.fold(recorded.inexact_end, Offset::max),
        ranges,
        unreadable: recorded.unreadable,
    })
}

/// The loss with a note that only markers and aborted records follow the commit; `None` if that is not so, or is noted.
fn with_unreadable(recorded: Option<&Loss>, committed: Offset, bounds: LagBounds) -> Option<Loss> {
    // The readable end says nothing about removed offsets.
    let stands_there = (bounds.readable_end.max(bounds.log_start)..bounds.last_stable).contains(&committed);
    let unreadable = (committed, bounds.last_stable);
    let is_new = recorded.is_none_or(|loss| loss.unreadable < unreadable);
    (stands_there && is_new).then(|| Loss { unreadable, ..recorded.cloned().unwrap_or_default() })
}

/// Records a group's pending losses in `partitions`. Each comes with a log start that a member has seen, because the
/// leader's report may be a second behind. A failure is only logged, so that it stops no commit.
pub(crate) async fn record(node: &LocalNode, shard: &Shard, name: &GroupName, partitions: Vec<(PartitionKey, Offset)>) {
    let mut losses = Vec::new();
    let mut records: u64 = 0;
    for (key, seen_start) in partitions {
        let unknown = LagBounds {
            log_start: seen_start,
            readable_end: seen_start,
            last_stable: seen_start,
            high_watermark: seen_start,
        };
        let known = bounds(node, key).filter(|known| known.log_start >= seen_start).unwrap_or(unknown);
        let Some((recorded, committed)) = overtaken(shard, name, key, known.log_start) else { continue };
        if let Some(loss) = with_pending(&recorded, &committed, known) {
            records = records.saturating_add(loss.records - recorded.records);
            losses.push((key, loss));
        }
    }

    if records > 0 {
        tracing::warn!(group = %name, records, "a trim or retention removed records that a group had not finished");
    }
    store(shard, name, &losses).await;
}

async fn store(shard: &Shard, name: &GroupName, losses: &[(PartitionKey, Loss)]) {
    for chunk in losses.chunks(PARTITIONS_PER_COMMAND_MAX) {
        let edit = Edit::RecordLosses { group: name.clone(), losses: chunk.iter().cloned().collect() };
        if let Err(refusal) = Box::pin(shard.propose(&Command::Edit(Box::new(edit)))).await {
            tracing::warn!(group = %name, %refusal, "a group's loss is not recorded, so its metric may miss it");
        }
    }
}

/// The recorded loss and the commit of a partition in which `log_start` has passed the commit.
fn overtaken(shard: &Shard, name: &GroupName, key: PartitionKey, log_start: Offset) -> Option<(Loss, Committed)> {
    let machine = shard.read();
    let group = machine.group(name).filter(|group| machine.limits().has_level_15 && group.queue().is_none())?;
    let position = group.partitions().get(&key)?;
    let committed = position.committed.as_ref().filter(|committed| committed.offset < log_start)?;
    Some((position.loss.as_deref().cloned().unwrap_or_default(), committed.clone()))
}

/// Records the first loss behind each commit, so that the log names a group that has no member. Runs until it is
/// dropped.
pub(crate) async fn watch(node: &LocalNode, shard: &Shard) {
    loop {
        tokio::time::sleep(node.config.retention.check_interval_ms.duration()).await;
        let known = known_partitions(node, shard);
        for (name, partitions) in newly_overtaken(shard, &known) {
            record(node, shard, &name, partitions).await;
        }
        for (name, losses) in newly_at_markers(shard, &known) {
            store(shard, &name, &losses).await;
        }
    }
}

fn known_partitions(node: &LocalNode, shard: &Shard) -> BTreeMap<PartitionKey, LagBounds> {
    // The catalog must not be read under the shard's lock.
    let topics: Vec<(TopicId, u32)> = shard.read().topics().iter().map(|(id, topic)| (*id, topic.partitions)).collect();
    let mut known = BTreeMap::new();
    for (topic, partitions) in topics {
        for key in (0..partitions).map(|partition| PartitionKey { topic, partition: PartitionId::new(partition) }) {
            known.extend(bounds(node, key).map(|found| (key, found)));
        }
    }
    known
}

fn newly_at_markers(
    shard: &Shard,
    known: &BTreeMap<PartitionKey, LagBounds>,
) -> Vec<(GroupName, Vec<(PartitionKey, Loss)>)> {
    let machine = shard.read();
    if !machine.limits().has_level_15 || known.values().all(|it| it.readable_end >= it.last_stable) {
        return Vec::new();
    }

    let mut found = Vec::new();
    for (name, group) in machine.groups().filter(|(_, group)| group.queue().is_none()) {
        let losses = Vec::from_iter(group.partitions().iter().filter_map(|(key, position)| {
            let committed = position.committed.as_ref()?.offset;
            Some((*key, with_unreadable(position.loss.as_deref(), committed, *known.get(key)?)?))
        }));
        if !losses.is_empty() {
            found.push((name.clone(), losses));
        }
    }
    found
}

fn newly_overtaken(
    shard: &Shard,
    known: &BTreeMap<PartitionKey, LagBounds>,
) -> BTreeMap<GroupName, Vec<(PartitionKey, Offset)>> {
    let trimmed = known.iter().filter(|(_, it)| it.log_start > Offset::ZERO);
    let log_starts: BTreeMap<PartitionKey, Offset> = trimmed.map(|(key, it)| (*key, it.log_start)).collect();
    let is_new = |key: &PartitionKey, position: &Position| {
        let Some((committed, log_start)) = position.committed.as_ref().zip(log_starts.get(key)) else { return false };
        committed.offset < *log_start && position.loss.as_ref().is_none_or(|loss| loss.end <= committed.offset)
    };
    let mut found: BTreeMap<GroupName, Vec<_>> = BTreeMap::new();
    if log_starts.is_empty() {
        return found;
    }
    for (name, group) in shard.read().groups().filter(|(_, group)| group.queue().is_none()) {
        for (key, _) in group.partitions().iter().filter(|(key, position)| is_new(key, position)) {
            found.entry(name.clone()).or_default().push((*key, Offset::ZERO));
        }
    }
    found
}

/// A loss in a group's description.
pub(crate) fn described(loss: &Loss) -> wire::Loss {
    let ranges = loss.ranges.iter().map(|(start, end)| wire::Range { start: start.get(), end: end.get() }).collect();
    wire::Loss { ranges, inexact_end: loss.inexact_end.get() }
}

#[cfg(test)]
mod tests {
    use busbar_delivery::{delayed_ranges::DelayedRange, state::State};

    use super::*;

    fn at(offset: u64) -> Offset {
        Offset::new(offset)
    }

    fn commit(offset: u64, state: &State) -> Committed {
        Committed { offset: at(offset), state: state.encode(at(offset)), record_time_ms: 0 }
    }

    fn starting_at(log_start: u64) -> LagBounds {
        LagBounds { log_start: at(log_start), readable_end: at(100), last_stable: at(100), high_watermark: at(100) }
    }

    #[test]
    fn each_unfinished_record_counts_once() {
        let mut state = State::fresh(at(10));
        state.done.insert(at(12), at(20));
        let committed = commit(10, &state);
        assert_eq!(with_pending(&Loss::default(), &committed, starting_at(10)), None);

        let first = with_pending(&Loss::default(), &committed, starting_at(25)).unwrap();
        assert_eq!((first.records, &first.ranges[..]), (7, &[(at(10), at(12)), (at(20), at(25))][..]));
        assert_eq!(count(&first, Some(&committed), Some(starting_at(25))), 7);
        assert_eq!(count(&first, Some(&committed), Some(starting_at(30))), 12);
        assert_eq!(count(&first, None, None), 7);

        // A reset to the first offset loses nothing again.
        assert_eq!(count(&first, Some(&commit(0, &State::fresh(at(0)))), Some(starting_at(25))), 7);
    }

    #[test]
    fn the_marker_behind_the_last_record_is_no_loss() {
        let bounds = LagBounds { readable_end: at(99), ..starting_at(100) };
        for (offset, want) in [(99, 0), (90, 9)] {
            let committed = commit(offset, &State::fresh(at(offset)));
            assert_eq!(count(&Loss::default(), Some(&committed), Some(bounds)), want);
        }
    }

    #[test]
    fn noted_markers_are_no_loss_when_newer_records_follow() {
        let at_markers = LagBounds { readable_end: at(48), last_stable: at(50), ..starting_at(0) };
        let noted = with_unreadable(None, at(48), at_markers).unwrap();
        assert_eq!(with_unreadable(Some(&noted), at(48), at_markers), None);
        assert_eq!(with_unreadable(None, at(47), at_markers), None);
        assert_eq!(with_unreadable(None, at(48), LagBounds { log_start: at(49), ..at_markers }), None);

        // The last case is a group that was reset since.
        for (offset, log_start, want) in [(48, 50, 0), (48, 53, 3), (0, 40, 40)] {
            let committed = commit(offset, &State::fresh(at(offset)));
            assert_eq!(count(&noted, Some(&committed), Some(starting_at(log_start))), want);
        }
    }

    #[test]
    fn old_ranges_and_delayed_records_are_inexact() {
        let mut state = State::fresh(at(0));
        state.done = (0..10).map(|index| (at(2 * index + 1), at(2 * index + 2))).collect();
        let loss = with_pending(&Loss::default(), &commit(0, &state), starting_at(20)).unwrap();
        assert_eq!((loss.records, loss.ranges.len(), loss.inexact_end), (10, Loss::RANGES_MAX, at(3)));

        let mut state = State::fresh(at(0));
        state.done.insert(at(1), at(50));
        state.delayed.push(DelayedRange { start: at(20), end: at(30), released_before_ms: 0, due_ms: 9, waiting: 3 });
        let loss = with_pending(&Loss::default(), &commit(0, &state), starting_at(40)).unwrap();
        assert_eq!((loss.records, loss.inexact_end), (4, at(30)));
    }
}
