//! What a partition's commit keeps when an operator moves its group back. Pure.
//!
//! The committed offset stays at the oldest unfinished record, such as a job that is scheduled for next week, while the
//! group reads on. So a reset can go back and still be above that offset.
//!
//! Invariant: the new state, for the same committed offset, has the progress of [`Progress::reset_to`]. The unfinished
//! records below the reset's offset keep their delivery histories.

use busbar_proto::Offset;
use bytes::Bytes;

use crate::{
    progress::Progress,
    queue_state::SavedQueue,
    skip,
    state::{State, StateError},
};

/// A group's state after a reset to `to`, for which [`Progress::keeps_below`] holds.
pub fn in_group(committed: Offset, state: &[u8], to: Offset) -> Result<Bytes, StateError> {
    let mut old = State::decode(committed, state)?;
    // A running member's commit would look like a crash to the next owner.
    skip::release(&mut old, committed);

    // The identities of acknowledged records are left behind, or the repeated records would count as duplicates.
    let goes_back = true;
    let mut state = Progress::of_state(committed, &old).reset_to(to, goes_back).to_state();
    state.history = old.history.range(..to).map(|(offset, history)| (*offset, *history)).collect();
    state.runs = old.runs.range(..to).map(|(start, end)| (*start, to.min(*end))).collect();
    Ok(state.encode(committed))
}

/// Like [`in_group`], for a queue.
pub fn in_queue(committed: Offset, state: &[u8], to: Offset, now_ms: i64) -> Result<Bytes, StateError> {
    let mut saved = SavedQueue::decode(committed, state, now_ms)?;
    let goes_back = true;
    let Progress { done, delayed, .. } = Progress::of_queue(committed, &saved).reset_to(to, goes_back);
    saved.done = done;
    saved.delayed = delayed;
    saved.jobs.retain(|offset, _| *offset < to);
    Ok(saved.encode())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{delayed_ranges::DelayedRange, state::DeliveryHistory};

    const FAILED: DeliveryHistory = DeliveryHistory { deliveries: 3, first_ms: 5, ..DeliveryHistory::NONE };

    fn at(offset: u64) -> Offset {
        Offset::new(offset)
    }

    /// 10 and 40 wait for a retry, and three records among 20..30 for their time. The rest below 50 is done.
    fn commit() -> Bytes {
        // The counts differ, or a queue's state would merge the two histories.
        let history = [(at(10), FAILED), (at(40), DeliveryHistory { deliveries: 4, ..FAILED })].into();
        let mut state = State { seen: vec![7], history, ..State::fresh(at(90)) };
        state.done.insert(at(11), at(40));
        state.done.insert(at(41), at(50));
        state.delayed.push(DelayedRange { start: at(20), end: at(30), released_before_ms: 0, due_ms: 9, waiting: 3 });
        state.encode(at(10))
    }

    #[test]
    fn records_below_the_offset_stay_as_they_are_and_all_later_ones_are_new() {
        let commit = commit();
        for (to, unfinished, retried) in [(11, 1, 1), (22, 3, 1), (35, 4, 1), (50, 5, 2), (55, 5, 2)] {
            for state in [in_group(at(10), &commit, at(to)), in_queue(at(10), &commit, at(to), 0)] {
                let state = State::decode(at(10), &state.unwrap()).unwrap();
                assert_eq!(state.unfinished_within(at(10), at(to)), unfinished, "{to}");
                assert_eq!(state.done.missing_within(at(to), at(60)), 60 - to, "{to}");
                assert!(state.delayed.iter().all(|range| range.end <= at(to) && range.due_ms == 9), "{to}");
                assert_eq!(Vec::from_iter(state.history.values().map(|it| it.deliveries)), [3, 4][..retried], "{to}");
                assert!(state.seen.is_empty(), "{to}");
            }
        }
    }
}
