//! The mark in the commits of a group with *stored offsets*: offsets that the application keeps in its own database.
//! A member resumes by the mark, and the coordinator refuses to reset a partition that has one.

use busbar_proto::{Offset, v1};

use super::state::State;

/// The first identity of a mark.
const TAG: u64 = u64::from_le_bytes(*b"external");

/// What a member with stored offsets adds to its commits.
///
/// The mark takes the place of the identities for deduplication, which such a member does not have. So every broker
/// can read the state and keeps the mark through a skip, and the first commit of an ordinary member removes the mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// Where to start if the database has no offset.
    pub origin: Offset,
    /// A database with this offset or a later one has the effect of every acknowledged record.
    pub acked_end: Offset,
}

impl Mark {
    /// Whether a member with stored offsets has made the commit.
    pub fn is_in(offset: Offset, state: &[u8]) -> bool {
        State::decode(offset, state).is_ok_and(|state| Self::read(&state).is_some())
    }

    pub fn read(state: &State) -> Option<Self> {
        let [TAG, origin, acked_end] = state.seen[..] else { return None };
        Some(Self { origin: Offset::new(origin), acked_end: Offset::new(acked_end) })
    }

    /// The mark as a value of [`State::seen`].
    pub fn identities(self) -> Vec<u64> {
        vec![TAG, self.origin.get(), self.acked_end.get()]
    }

    pub fn add_to(self, committed: &mut v1::Committed) {
        let offset = Offset::new(committed.offset);
        // A window's own snapshot always decodes.
        let Ok(mut state) = State::decode(offset, &committed.state) else { return };
        state.seen = self.identities();
        committed.state = state.encode(offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_keeps_its_bytes() {
        let mut committed = v1::Committed { offset: 10, ..Default::default() };
        assert!(!Mark::is_in(Offset::new(10), &committed.state));

        Mark { origin: Offset::new(3), acked_end: Offset::new(8) }.add_to(&mut committed);

        assert_eq!(committed.state, &b"\x02\0\0\0\x03external\x03\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0"[..]);
        assert!(Mark::is_in(Offset::new(10), &committed.state));
    }
}
