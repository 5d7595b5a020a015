//! Counts the records of a partition that a group has not finished.
//!
//! A partition's readable end follows its last record that a consumer can get. Transaction markers and aborted records
//! after that end must not count as lag. A commit's state lists the finished ranges beyond the committed offset.
//!
//! A queue may delay a record until a later time. Version 5 of the state is the format of queues, which also lists
//! their jobs.

use busbar_delivery::{queue_state::SavedQueue, state::State};
use busbar_machine::group::Committed;
use busbar_proto::Offset;

use crate::partition::readable_end::LagBounds;

/// The records of one partition that a group has not finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unfinished {
    pub(crate) records: u64,
    pub(crate) oldest: Option<Offset>,
}

impl Unfinished {
    /// Counts the unfinished records between the commit and the high watermark, and finds the oldest of them. Counts
    /// with [`State::unfinished_within`], as a client does in the group's description.
    pub(crate) fn of(committed: Option<&Committed>, bounds: LagBounds) -> Self {
        let start = committed.map_or(Offset::ZERO, |committed| committed.offset).max(bounds.log_start);
        let end = bounds.high_watermark;
        if start >= end {
            return Self::default();
        }

        let mut state = committed.map(decode_progress).unwrap_or_default();
        // No consumer gets the offsets after the readable end, so they count as finished.
        if let Some(committed) = committed
            && let Some((from, to)) = unreadable_range(committed.offset, &committed.state, bounds)
        {
            state.done.insert(from, to);
        }

        // `done` includes the delayed records, although they are unfinished.
        let delayed = state.delayed.iter().find(|range| range.waiting_within(start, end) > 0);
        let first_delayed = delayed.map_or(end, |range| range.start.max(start));
        let oldest = state.done.first_missing(start).min(first_delayed);
        Self { records: state.unfinished_within(start, end), oldest: (oldest < end).then_some(oldest) }
    }
}

/// The number of finished offsets: all below the committed offset, and the finished ones beyond it.
pub(crate) fn finished_offsets(committed: &Committed) -> u64 {
    let state = decode_progress(committed);
    let end = state.done.end().max(committed.offset);
    end.get() - state.unfinished_within(committed.offset, end)
}

/// The finished and the delayed ranges of a commit. With an unreadable state, nothing beyond the offset is finished.
fn decode_progress(committed: &Committed) -> State {
    if !SavedQueue::is_version_5(&committed.state) {
        return State::decode(committed.offset, &committed.state).unwrap_or_default();
    }

    // `State::decode` would also convert each of the queue's jobs, which is slow.
    let saved = SavedQueue::decode(committed.offset, &committed.state, 0).unwrap_or_default();
    State { done: saved.done, delayed: saved.delayed, ..State::default() }
}

/// The start and end of the markers and aborted records after the readable end. A queue passes them by itself.
pub(crate) fn unreadable_range(committed: Offset, state: &[u8], bounds: LagBounds) -> Option<(Offset, Offset)> {
    let start = bounds.readable_end.max(bounds.log_start).max(committed);
    (start < bounds.last_stable && !SavedQueue::is_version_5(state)).then_some((start, bounds.last_stable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_and_unreadable_offsets_are_no_lag_but_held_back_ones_are() {
        // 10 is stuck, 11..60 are finished, 60..62 are aborted, and an open transaction has 62..65.
        let at = Offset::new;
        let mut state = State::fresh(at(10));
        state.done.insert(at(11), at(60));
        let committed = Committed { offset: at(10), state: state.encode(at(10)), record_time_ms: 0 };
        let bounds = LagBounds { log_start: at(0), readable_end: at(60), last_stable: at(62), high_watermark: at(65) };

        assert_eq!(finished_offsets(&committed), 59);
        assert_eq!(Unfinished::of(Some(&committed), bounds), Unfinished { records: 4, oldest: Some(at(10)) });

        let trimmed = LagBounds { log_start: at(20), ..bounds };
        assert_eq!(Unfinished::of(Some(&committed), trimmed), Unfinished { records: 3, oldest: Some(at(62)) });
        assert_eq!(Unfinished::of(None, trimmed), Unfinished { records: 45, oldest: Some(at(20)) });
    }
}
