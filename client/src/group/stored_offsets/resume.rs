//! Combines a partition's stored offset with its last commit. Pure.
//!
//! A commit can be ahead of the stored offset for two reasons. Records were finished without an acknowledgement, such as
//! dead letters and skipped records, which must stay finished. Or the database has lost acknowledged records, which
//! must be delivered again. The commit's [`Mark`] tells the two apart.

use busbar_delivery::{mark::Mark, ranges::Ranges, state::State};
use busbar_proto::Offset;

/// Where a partition resumes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Resumed {
    pub(super) offset: Offset,
    pub(super) mark: Mark,
    /// The start contradicts the commit. A crash between a transaction and its commit is no contradiction.
    pub(super) is_override: bool,
}

/// Changes the `state` that was committed with `committed` into the state to resume from.
pub(super) fn resume(stored: Option<Offset>, committed: Offset, state: &mut State) -> Resumed {
    let last_mark = Mark::read(state);
    let origin = match (last_mark, stored) {
        (Some(mark), _) => mark.origin,
        // The group begins to store offsets, and continues where it was.
        (None, None) => committed,
        // The group's commits are gone. If the stored offset vanishes too, only the log's start loses nothing.
        (None, Some(_)) => Offset::ZERO,
    };
    let start = stored.unwrap_or(origin);

    let has_all_effects = match last_mark {
        Some(mark) => start >= mark.acked_end,
        // The delayed records that an ordinary member has spilled count as done, and would come out of order.
        None => stored.is_none() && state.delayed.is_empty(),
    };
    let is_override = !has_all_effects && (start != committed || state.done.count() > 0);
    let offset = if has_all_effects { start.max(committed) } else { start };

    let mut done = Ranges::default();
    if has_all_effects {
        state.done.iter().for_each(|(from, to)| done.insert(from.max(offset), to));
    }

    // The counts and the bounds of earlier crashes stay, or a poison record would crash every owner for ever. Without a
    // crash, the records that are delivered again are no suspects.
    let has_crashed = state.delivered_up_to > committed;
    *state = State {
        done,
        delivered_up_to: if has_crashed { state.delivered_up_to.max(offset) } else { offset },
        retried_up_to: state.retried_up_to,
        history: state.history.split_off(&offset),
        ..State::default()
    };
    Resumed { offset, mark: Mark { origin, acked_end: start }, is_override }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64) -> Offset {
        Offset::new(offset)
    }

    #[test]
    fn finished_records_stay_finished_only_if_the_database_has_every_effect() {
        let marked = Mark { origin: at(3), acked_end: at(8) }.identities();
        for (seen, stored, offset, keeps_done, is_override) in [
            // The records 8 and 9 are dead letters.
            (marked.clone(), Some(8), 10, true, false),
            (marked.clone(), Some(11), 11, true, false),
            (marked.clone(), Some(7), 7, false, true),
            (marked, None, 3, false, true),
            (vec![], None, 10, true, false),
            (vec![], Some(10), 10, false, true),
            (vec![1, 3, 8], Some(8), 8, false, true),
        ] {
            let mut state = State { seen, ..State::fresh(at(10)) };
            state.done.insert(at(12), at(13));

            let resumed = resume(stored.map(at), at(10), &mut state);

            let found = (resumed.offset, state.done.contains(at(12)), resumed.is_override);
            assert_eq!(found, (at(offset), keeps_done, is_override), "{stored:?}");
            assert_eq!(state.delivered_up_to, at(offset));
        }
    }
}
