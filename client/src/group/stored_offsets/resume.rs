//! Combines a partition's stored offset with its last commit. Pure.
//!
//! A commit can be ahead of the stored offset for two reasons. Records were finished without an acknowledgement, such as
//! dead letters and skipped records, which must stay finished. Or the database has lost acknowledged records, which
//! must be delivered again. The commit's [`Mark`] tells the two apart.

use busbar_delivery::{ranges::Ranges, state::State};
use busbar_proto::{Offset, v1};

/// The first identity of a mark.
const TAG: u64 = u64::from_le_bytes(*b"external");

/// What a member with stored offsets adds to its commits.
///
/// The mark takes the place of the identities for deduplication, which such a member does not have. So every broker
/// can read the state and keeps the mark through a skip, and the first commit of an ordinary member removes the mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Where to start if the database has no offset.
    pub(super) origin: Offset,
    /// A database with this offset or a later one has the effect of every acknowledged record.
    pub(super) acked_end: Offset,
}

impl Mark {
    /// Whether a member with stored offsets has made the commit.
    pub(crate) fn is_in(committed: &v1::Committed) -> bool {
        State::decode(Offset::new(committed.offset), &committed.state).is_ok_and(|state| Self::read(&state).is_some())
    }

    fn read(state: &State) -> Option<Self> {
        let [TAG, origin, acked_end] = state.seen[..] else { return None };
        Some(Self { origin: Offset::new(origin), acked_end: Offset::new(acked_end) })
    }

    pub(super) fn add_to(self, committed: &mut v1::Committed) {
        let offset = Offset::new(committed.offset);
        // A window's own snapshot always decodes.
        let Ok(mut state) = State::decode(offset, &committed.state) else { return };
        state.seen = vec![TAG, self.origin.get(), self.acked_end.get()];
        committed.state = state.encode(offset);
    }
}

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
        let marked = vec![TAG, 3, 8];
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

    #[test]
    fn a_mark_keeps_its_bytes() {
        let mut committed = v1::Committed { offset: 10, ..Default::default() };
        assert!(!Mark::is_in(&committed));

        Mark { origin: at(3), acked_end: at(8) }.add_to(&mut committed);

        assert_eq!(committed.state, &b"\x02\0\0\0\x03external\x03\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0"[..]);
        assert!(Mark::is_in(&committed));
    }
}
