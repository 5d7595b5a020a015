//! Marks one record as finished in a partition's commit, for an operator who gives the record up. Pure.
//!
//! Invariants: every other record stays finished or unfinished, and keeps its count of deliveries. A member's state
//! never gets a higher version, so the member that wrote the state can read the result.

use busbar_proto::Offset;
use bytes::Bytes;

use crate::{
    delayed_ranges::DelayedRange,
    queue_state::SavedQueue,
    ranges::Ranges,
    state::{State, StateError},
};

/// The result of skipping a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Skip {
    /// The commit in which the record is finished.
    Commit {
        offset: Offset,
        state: Bytes,
    },
    AlreadyFinished,
    /// The record is finished or waits for its delivery time. A [`DelayedRange`] does not say which, and can't leave
    /// out a single record.
    InDelayedRange,
}

/// Skips `record` in the state that a group's member has committed with the offset `committed`.
pub fn in_group(committed: Offset, state: &[u8], record: Offset) -> Result<Skip, StateError> {
    let mut state = State::decode(committed, state)?;
    let offset = match finish(&mut state.done, &state.delayed, committed, record) {
        Ok(offset) => offset,
        Err(unchanged) => return Ok(unchanged),
    };

    // A *run* is a range of postponed records that share the history at its start. The others still need that history.
    let starts_run = state.runs.contains_key(&record);
    if !starts_run {
        state.history.remove(&record);
    }

    // If the new offset falls inside a run, the rest of the run starts there.
    if let Some((run_start, &run_end)) = state.runs.range(..offset).next_back()
        && run_end > offset
        && let Some(&history) = state.history.get(run_start)
    {
        state.history.entry(offset).or_insert(history);
        state.runs.entry(offset).or_insert(run_end);
    }

    // The encoding counts from the committed offset, so nothing may stay below the new offset.
    state.history = state.history.split_off(&offset);
    state.runs = state.runs.split_off(&offset);
    state.delivered_up_to = state.delivered_up_to.max(offset);

    // Only a former queue leaves these behind, and members ignore them.
    state.leases.clear();
    state.given_up.clear();

    let state = if state == State::fresh(offset) { Bytes::new() } else { state.encode(offset) };
    Ok(Skip::Commit { offset, state })
}

/// Changes a running member's state to what it would commit for an orderly release. The member that restarts from the
/// result then suspects no record of a crash.
pub fn as_released(committed: Offset, state: &[u8]) -> Result<Bytes, StateError> {
    let mut state = State::decode(committed, state)?;
    release(&mut state, committed);
    Ok(state.encode(committed))
}

/// Like [`as_released`], for a decoded state.
pub(crate) fn release(state: &mut State, committed: Offset) {
    state.delivered_up_to = committed;
    state.retried_up_to = Offset::ZERO;

    // A solo delivery is counted before it starts.
    for history in state.history.values_mut().filter(|history| history.in_flight) {
        history.deliveries = history.deliveries.saturating_sub(1);
        history.in_flight = false;
    }
}

/// Skips `record` in a queue's state. The leases of the other records go on.
pub fn in_queue(committed: Offset, state: &[u8], record: Offset, now_ms: i64) -> Result<Skip, StateError> {
    let mut saved = SavedQueue::decode(committed, state, now_ms)?;
    let offset = match finish(&mut saved.done, &saved.delayed, committed, record) {
        Ok(offset) => offset,
        Err(unchanged) => return Ok(unchanged),
    };

    saved.jobs.remove(&record);
    Ok(Skip::Commit { offset, state: saved.encode() })
}

/// Adds `record` to `done`, and returns the new offset to commit. `done` then has nothing below that offset. The error
/// says why nothing has changed.
fn finish(done: &mut Ranges, delayed: &[DelayedRange], committed: Offset, record: Offset) -> Result<Offset, Skip> {
    if record < committed || done.contains(record) {
        let may_wait = delayed.iter().any(|range| range.may_hold(record));
        return Err(if may_wait { Skip::InDelayedRange } else { Skip::AlreadyFinished });
    }

    done.insert(record, record.advance(1));
    let done_up_to = done.absorb(committed);

    // `done` includes the records that wait in delayed ranges. An offset beyond a range would lose those records.
    let offset = delayed.first().map_or(done_up_to, |range| range.start.min(done_up_to));
    done.insert(offset, done_up_to);
    Ok(offset)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        queue_state::{SavedJob, SavedStage},
        state::DeliveryHistory,
    };

    const FAILED: DeliveryHistory = DeliveryHistory { deliveries: 3, first_ms: 5, ..DeliveryHistory::NONE };

    fn at(offset: u64) -> Offset {
        Offset::new(offset)
    }

    fn commit(skip: Result<Skip, StateError>) -> (Offset, Bytes) {
        match skip {
            Ok(Skip::Commit { offset, state }) => (offset, state),
            other => panic!("no commit: {other:?}"),
        }
    }

    #[test]
    fn a_skip_changes_no_other_record_whichever_are_finished() {
        for finished_bits in 0..64_u64 {
            let mut before = State::fresh(at(16));
            for bit in 0..6 {
                if (finished_bits >> bit) & 1 == 1 {
                    before.done.insert(at(10 + bit), at(11 + bit));
                } else {
                    before.history.insert(at(10 + bit), FAILED);
                }
            }
            let bytes = before.encode(at(10));

            for record in (9..16).map(at) {
                let mut unfinished = before.history.clone();
                if unfinished.remove(&record).is_none() {
                    assert_eq!(in_group(at(10), &bytes, record), Ok(Skip::AlreadyFinished));
                    continue;
                }

                let (offset, state) = commit(in_group(at(10), &bytes, record));
                let after = State::decode(offset, &state).unwrap();
                assert!(after.done.missing(offset, at(16)).eq(unfinished.keys().copied()), "{after:?}");
                assert_eq!(after.history, unfinished);
                assert!(state.first() <= bytes.first(), "the version has grown");
            }
        }
    }

    #[test]
    fn a_restart_for_a_skip_leaves_no_trace_of_a_crash() {
        let solo = DeliveryHistory { in_flight: true, ..FAILED };
        let history = [(at(10), solo), (at(11), FAILED)].into();
        let running = State { delivered_up_to: at(80), retried_up_to: at(20), history, ..State::default() };

        let released = as_released(at(10), &running.encode(at(10))).unwrap();

        let history = [(at(10), DeliveryHistory { deliveries: 2, ..FAILED }), (at(11), FAILED)].into();
        assert_eq!(State::decode(at(10), &released), Ok(State { history, ..State::fresh(at(10)) }));
    }

    #[test]
    fn the_offset_stops_at_delayed_records() {
        let mut before = State::fresh(at(10));
        before.done.insert(at(11), at(50));
        before.delayed.push(DelayedRange { start: at(20), end: at(30), released_before_ms: 0, due_ms: 9, waiting: 3 });
        let bytes = before.encode(at(10));

        for skip in [in_group(at(10), &bytes, at(10)), in_queue(at(10), &bytes, at(10), 0)] {
            let (offset, state) = commit(skip);
            let after = State::decode(offset, &state).unwrap();
            assert_eq!(offset, at(20));
            assert_eq!(after.delayed, before.delayed);
            assert_eq!(after.unfinished_within(offset, at(50)), 3);
        }
        assert_eq!(in_group(at(10), &bytes, at(25)), Ok(Skip::InDelayedRange));
        assert_eq!(in_group(at(10), &[99], at(10)), Err(StateError::Version(99)));
    }

    #[test]
    fn the_rest_of_a_postponed_run_keeps_its_history() {
        let mut before = State::fresh(at(15));
        before.history.insert(at(10), FAILED);
        before.runs.insert(at(10), at(15));

        let (offset, state) = commit(in_group(at(10), &before.encode(at(10)), at(10)));
        let after = State::decode(offset, &state).unwrap();
        assert_eq!(Vec::from_iter(after.history), [(at(11), FAILED)]);
        assert_eq!(Vec::from_iter(after.runs), [(at(11), at(15))]);
    }

    #[test]
    fn a_queue_keeps_its_other_leases() {
        let stage = SavedStage::Leased { until_ms: 9_000, is_alone: false, deliveries_max: 5 };
        let job = SavedJob { attempts: 2, holder: Some(7), stage, ..SavedJob::default() };
        let jobs = [(at(0), job.clone()), (at(1), job)].into();
        let mut saved = SavedQueue { saved_ms: 1_000, jobs, ..SavedQueue::default() };

        let (offset, state) = commit(in_queue(at(0), &saved.encode(), at(1), 2_000));
        saved.jobs.remove(&at(1));
        saved.done.insert(at(1), at(2));
        assert_eq!(SavedQueue::decode(offset, &state, 0), Ok(saved));
    }
}
