//! Carries a group's [`Progress`] in a partition to another group, to a file, or to a copy of the topic. Pure.
//!
//! The result is a commit that both a member and a queue can start from. It has what the source knows about records,
//! such as their deliveries, and nothing about the source's readers, such as their leases.
//!
//! Invariant: each record stays finished, scheduled or unfinished.

use busbar_proto::{Offset, v1};

use crate::{
    delayed_ranges::{DelayedRange, DelayedRanges},
    mark::Mark,
    progress::{Progress, Standing},
    ranges::Ranges,
    skip,
    state::{DeliveryHistory, State, StateError},
};

/// A progress with the delivery histories of its unfinished records. The default has finished nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Carried {
    progress: Progress,
    /// Has the same finished and delayed ranges as `progress`.
    state: State,
}

impl Carried {
    /// The progress that a plain offset stands for.
    pub fn at(offset: Offset) -> Self {
        Self::new(offset, State::default())
    }

    /// Reads a member's or a queue's commit.
    pub fn of(offset: Offset, state: &[u8]) -> Result<Self, StateError> {
        let mut state = State::decode(offset, state)?;
        skip::release(&mut state, offset);
        state.leases.clear();
        state.given_up.clear();
        if Mark::read(&state).is_some() {
            state.seen.clear();
        }
        Ok(Self::new(offset, state))
    }

    /// Reads a partition of a group's description.
    pub fn described(partition: &v1::describe_group_response::Partition) -> Result<Self, StateError> {
        let Some(committed) = &partition.committed else { return Ok(Self::default()) };
        let offset = Offset::new(committed.offset);
        let mut state = Self::of(offset, &committed.state)?.state;
        // The description shows the markers at the partition's end as finished. They are no progress to carry.
        if let Some(read_end) = partition.read_end {
            state.done = state.done.within(offset, Offset::new(read_end)).collect();
        }
        Ok(Self::new(offset, state))
    }

    /// Drops what `state` says about the records below `start`, and moves the offset up to the first unfinished record.
    fn new(start: Offset, mut state: State) -> Self {
        let mut delayed = DelayedRanges::new(state.delayed);
        delayed.truncate(start);
        state.delayed = delayed.as_slice().to_vec();

        // `done` includes the scheduled records, so an offset beyond a delayed range would lose them.
        let done_up_to = state.done.absorb(start);
        let offset = state.delayed.first().map_or(done_up_to, |range| range.start.min(done_up_to));
        state.done.insert(offset, done_up_to);

        state.history = state.history.split_off(&offset);
        state.runs = state.runs.split_off(&offset);
        state.delivered_up_to = offset;
        Self { progress: Progress::of_state(offset, &state), state }
    }

    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// The progress in a log that starts at `log_start`.
    #[must_use]
    pub fn starting_at(self, log_start: Offset) -> Self {
        Self::new(self.progress.offset().max(log_start), self.state)
    }

    /// The same without the identities that deduplication remembers, which can fill a whole state.
    #[must_use]
    pub fn without_identities(mut self) -> Self {
        self.state.seen.clear();
        self
    }

    /// The commit, whose state is empty if the offset says it all.
    ///
    /// To fit into `bytes_max`, it leaves out the identities and then the histories, so records may get more
    /// deliveries. Returns `None` if the progress itself does not fit.
    pub fn commit(&self, bytes_max: usize) -> Option<v1::Committed> {
        let offset = self.progress.offset();
        let mut committed = v1::Committed { offset: offset.get(), ..v1::Committed::default() };
        if self.state == State::fresh(offset) {
            return Some(committed);
        }

        // The encoding drops as many identities as it must.
        committed.state = self.state.encode(offset);
        if committed.state.len() > bytes_max {
            committed.state = self.progress.to_state().encode(offset);
        }
        (committed.state.len() <= bytes_max).then_some(committed)
    }

    /// The history of an unfinished record, and whether the record shares it with the others of a run.
    fn history_of(&self, record: Offset) -> Option<(DeliveryHistory, bool)> {
        let State { history, runs, .. } = &self.state;
        let run = runs.range(..=record).next_back().filter(|(_, end)| record < **end);
        match run {
            Some((start, _)) if *start == record || !history.contains_key(&record) => {
                Some((*history.get(start)?, true))
            }
            _ => Some((*history.get(&record)?, false)),
        }
    }
}

/// Builds the progress in a partition of a topic's copy, where the records have other offsets.
#[derive(Debug)]
pub struct Translation {
    done: Ranges,
    delayed: DelayedRanges,
    /// The histories, the runs and the identities.
    rest: State,
    /// The offset after the last copy.
    end: Offset,
    /// The start of the run that the next unfinished copy may continue.
    open_run: Option<Offset>,
    /// The last unread copy that has a delivery time and no range, with the latest such time.
    unread: Option<(Offset, i64)>,
}

impl Translation {
    /// Starts with the identities that `source` remembers.
    pub fn new(source: &Carried) -> Self {
        Self {
            done: Ranges::default(),
            delayed: DelayedRanges::new(Vec::new()),
            rest: State { seen: source.state.seen.clone(), ..State::default() },
            end: Offset::ZERO,
            open_run: None,
            unread: None,
        }
    }

    /// Adds the `copy` of the record that `source` knows as `original`. Copies come in order, and `due_ms` is as for
    /// [`Progress::is_finished`].
    pub fn add(&mut self, copy: Offset, due_ms: Option<i64>, source: &Carried, original: Offset) {
        let progress = &source.progress;
        let is_done = progress.standing(original) != Standing::Unfinished;
        let end = copy.advance(1);
        if is_done {
            // The offsets between two copies hold no record.
            self.done.insert(self.end, end);
        } else {
            self.add_history(copy, source.history_of(original));
        }
        self.end = end;

        let Some(due_ms) = due_ms else { return };
        if original >= progress.read_end() {
            // A member keeps a record below the end of the ranges in memory, so no range may end beyond what is read.
            self.unread = Some((copy, self.unread.map_or(due_ms, |(_, latest_ms)| latest_ms.max(due_ms))));
            return;
        }

        // Each record with a delivery time needs a range. Otherwise the ranges around it could merge, and schedule it.
        let no_released_neighbours_ms = 0;
        if let Some((unread, latest_ms)) = self.unread.take() {
            self.delayed.push(DelayedRange::of_record(unread, latest_ms, false, no_released_neighbours_ms));
        }
        let is_scheduled = is_done && !progress.is_finished(original, Some(due_ms));
        self.delayed.push(DelayedRange::of_record(copy, due_ms, is_scheduled, no_released_neighbours_ms));
    }

    fn add_history(&mut self, copy: Offset, history: Option<(DeliveryHistory, bool)>) {
        let open_run = self.open_run.take();
        let Some((history, is_in_run)) = history else { return };
        if !is_in_run {
            self.rest.history.insert(copy, history);
            return;
        }

        let start = open_run.filter(|start| self.rest.history.get(start) == Some(&history)).unwrap_or(copy);
        self.rest.history.insert(start, history);
        self.rest.runs.insert(start, copy.advance(1));
        self.open_run = Some(start);
    }

    /// The progress among the copies that were added.
    pub fn result(&self) -> Carried {
        let state = State { done: self.done.clone(), delayed: self.delayed.as_slice().to_vec(), ..self.rest.clone() };
        Carried::new(Offset::ZERO, state)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        queue_state::{SavedJob, SavedQueue, SavedStage},
        state::STATE_BYTES_MAX,
    };

    const FAILED: DeliveryHistory = DeliveryHistory { deliveries: 3, first_ms: 5, ..DeliveryHistory::NONE };

    fn at(offset: u64) -> Offset {
        Offset::new(offset)
    }

    fn stored(carried: &Carried) -> Carried {
        let committed = carried.commit(STATE_BYTES_MAX).unwrap();
        Carried::of(at(committed.offset), &committed.state).unwrap()
    }

    #[test]
    fn a_queues_progress_is_carried_without_its_leases() {
        let stage = SavedStage::Leased { until_ms: 9_000, is_alone: false, deliveries_max: 5 };
        let job = SavedJob { attempts: 3, holder: Some(7), stage, ..SavedJob::default() };
        let mut saved = SavedQueue { jobs: [(at(4), job)].into(), ..SavedQueue::default() };
        saved.done.insert(at(5), at(9));

        let committed = Carried::of(at(4), &saved.encode()).unwrap().commit(STATE_BYTES_MAX).unwrap();

        let state = State::decode(at(committed.offset), &committed.state).unwrap();
        assert_eq!(committed.offset, 4);
        assert_eq!(state.done, saved.done);
        assert_eq!(state.leases, []);
        assert_eq!(state.history[&at(4)].deliveries, 2, "the running delivery does not count");
    }

    #[test]
    fn a_plain_offset_stays_plain() {
        let mut marked = v1::Committed { offset: 10, ..Default::default() };
        Mark { origin: at(3), acked_end: at(8) }.add_to(&mut marked);
        let mut with_marker = State::fresh(at(10));
        with_marker.done.insert(at(12), at(13));
        let with_marker = v1::Committed { offset: 10, state: with_marker.encode(at(10)), record_time_ms: 0 };

        for committed in [marked, with_marker] {
            let partition = v1::describe_group_response::Partition {
                committed: Some(committed),
                read_end: Some(10),
                ..Default::default()
            };
            let carried = Carried::described(&partition).unwrap();
            assert_eq!(carried.commit(0), Some(v1::Committed { offset: 10, ..Default::default() }));
        }
    }

    #[test]
    fn a_later_log_start_and_a_size_limit_finish_no_other_record() {
        let mut state = State { history: [(at(10), FAILED), (at(40), FAILED)].into(), ..State::fresh(at(10)) };
        state.done.insert(at(11), at(40));
        state.delayed.push(DelayedRange { start: at(20), end: at(30), released_before_ms: 0, due_ms: 9, waiting: 3 });
        let carried = Carried::of(at(10), &state.encode(at(10))).unwrap();

        for (log_start, offset, unfinished) in [(5, 10, 5), (15, 20, 4), (25, 25, 4), (35, 40, 1)] {
            let progress = stored(&carried.clone().starting_at(at(log_start))).progress;
            assert_eq!(progress.offset(), at(offset));
            assert_eq!(progress.unfinished_within(at(0), at(41)), unfinished, "{log_start}");
        }

        let whole_bytes = carried.commit(STATE_BYTES_MAX).unwrap().state.len();
        let small = carried.commit(whole_bytes - 1).unwrap();
        assert_eq!(Progress::of(at(10), &small.state).unfinished_within(at(0), at(41)), 5);
        assert_eq!(carried.commit(3), None);
    }

    /// What a source has done with a record.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Fate {
        Finished,
        Failed,
        Scheduled,
    }

    fn record() -> impl Strategy<Value = (Fate, Option<i64>)> {
        prop_oneof![
            (Just(Fate::Finished), prop::option::of(1_i64..20)),
            (Just(Fate::Failed), prop::option::of(1_i64..20)),
            (Just(Fate::Scheduled), (1_i64..20).prop_map(Some)),
        ]
    }

    /// The commit of a member that has read these records, at every third offset.
    fn source_of(records: &[(Fate, Option<i64>)]) -> Carried {
        let mut state = State::default();
        let mut delayed = DelayedRanges::new(Vec::new());
        for (index, &(fate, due_ms)) in (0..).zip(records) {
            let offset = at(3 * index);
            state.done.insert(offset.advance(u64::from(fate == Fate::Failed)), offset.advance(3));
            state.history.extend((fate == Fate::Failed).then_some((offset, FAILED)));
            if let Some(due_ms) = due_ms {
                delayed.push(DelayedRange::of_record(offset, due_ms, fate == Fate::Scheduled, 0));
            }
        }
        state.delayed = delayed.as_slice().to_vec();
        Carried::of(at(0), &state.encode(at(0))).unwrap()
    }

    proptest! {
        #![proptest_config(crate::test_support::cases(256))]

        /// The copies of two partitions are mixed in one, and the group has not read the last records of the first.
        #[test]
        fn each_copy_stands_as_its_original(
            first in prop::collection::vec(record(), 0..30),
            second in prop::collection::vec(record(), 0..30),
            read in 0_usize..30,
        ) {
            let sources = [source_of(&first[..read.min(first.len())]), source_of(&second)];
            let mut copies = Vec::new();
            for index in 0..30 {
                copies.extend(first.get(index).map(|record| (0, index, *record, index < read)));
                copies.extend(second.get(index).map(|record| (1, index, *record, true)));
            }

            let mut translation = Translation::new(&sources[0]);
            for (copy, &(partition, index, (_, due_ms), _)) in (0..).zip(&copies) {
                translation.add(at(copy), due_ms, &sources[partition], at(3 * index as u64));
            }
            let target = stored(&translation.result());

            for (copy, &(_, _, (fate, due_ms), is_read)) in (0..).map(at).zip(&copies) {
                let fate = is_read.then_some(fate);
                prop_assert_eq!(target.progress.is_finished(copy, due_ms), fate == Some(Fate::Finished));
                let is_read_anew = target.progress.standing(copy) == Standing::Unfinished;
                prop_assert_eq!(is_read_anew, matches!(fate, None | Some(Fate::Failed)));
                prop_assert_eq!(target.history_of(copy).is_some(), fate == Some(Fate::Failed));
                // A rescan would deliver a record a second time if it is both read anew and waits in a range.
                let waits_in = |range: &DelayedRange| (range.start..range.end).contains(&copy) && due_ms >= Some(range.due_ms);
                prop_assert_eq!(target.progress.delayed().iter().any(waits_in), fate == Some(Fate::Scheduled));
            }
        }
    }
}
