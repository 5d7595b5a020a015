//! What each connection may have on its way before anybody reads it. HTTP/2 settles that as a connection begins, when nobody
//! knows who it is; and only one that has sent a whole message can ever leave bytes unread, as everything before is read at
//! once. So a window counts from its connection's first message on, and a crowd that connects and says nothing takes nothing
//! away from those who come after it. Of those who came a moment ago nobody knows yet: the more there are, the less is
//! promised to the next, so that there is room for all of them, as a rule.
//!
//! ```text
//!   grant ──▶ promised ── a message ──▶ counts until it leaves; if there is no room any more, it has to come again
//! ```
//! Invariant: what counts is at most [`WINDOWS_BYTES`]. The least window is free, and everybody has it.

use std::collections::{HashMap, VecDeque};

/// All connections together, but for the least window of each.
const WINDOWS_BYTES: usize = 192 << 20;
/// One connection gets this part of what is left of it.
const WINDOW_PART: usize = 12;
pub(super) const WINDOW_MIN: usize = 64 << 10;
const WINDOW_MAX: usize = 16 << 20;
/// Whoever has business has said so by then, as a rule.
const FIRST_MS: u64 = 20;

/// See the module. Connections have numbers, which are not used again.
#[derive(Default)]
pub(super) struct Windows {
    granted: HashMap<u64, Window>,
    /// Those who came in the last moments, and when these end.
    came: VecDeque<(u64, u64)>,
    /// So many of them have said nothing yet.
    new: usize,
    counted: usize,
}

struct Window {
    /// Above the least.
    bytes: usize,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    New,
    Silent,
    Counted,
}

impl Windows {
    /// The window of a connection that begins.
    pub(super) fn grant(&mut self, number: u64, now_ms: u64) -> usize {
        while let Some((_, number)) = self.came.pop_front_if(|(until_ms, _)| *until_ms <= now_ms) {
            if self.state(number) == Some(State::New) {
                self.enter(number, State::Silent);
            }
        }
        // The sum of these, from no newcomer to any number of them, is what is left.
        let part = (WINDOW_PART + self.new).pow(2) / WINDOW_PART;
        let window = ((WINDOWS_BYTES - self.counted) / part).clamp(WINDOW_MIN, WINDOW_MAX);
        self.granted.insert(number, Window { bytes: window - WINDOW_MIN, state: State::New });
        self.came.push_back((now_ms + FIRST_MS, number));
        self.new += 1;
        window
    }

    /// A connection has sent its first message; whether there is room for its window. Those that took their time leave some to
    /// others: what they were promised was for one who comes alone.
    pub(super) fn hear(&mut self, number: u64) -> bool {
        let fits = |window: &Window| match window.state {
            State::New => self.counted + window.bytes <= WINDOWS_BYTES,
            State::Silent => self.counted + window.bytes <= WINDOWS_BYTES / 4 * 3,
            State::Counted => true,
        };
        let has_room = self.granted.get(&number).is_none_or(fits);
        if has_room {
            self.enter(number, State::Counted);
        }
        has_room
    }

    /// A connection has ended.
    pub(super) fn leave(&mut self, number: u64) {
        self.enter(number, State::Silent);
        self.granted.remove(&number);
    }

    fn state(&self, number: u64) -> Option<State> {
        self.granted.get(&number).map(|window| window.state)
    }

    fn enter(&mut self, number: u64, state: State) {
        let Some(window) = self.granted.get_mut(&number) else { return };
        match std::mem::replace(&mut window.state, state) {
            State::New => self.new -= 1,
            State::Silent => {}
            State::Counted => self.counted -= window.bytes,
        }
        if state == State::Counted {
            self.counted += window.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn windows_get_smaller_as_more_come_and_are_given_back() {
        let mut windows = Windows::default();
        let granted: Vec<_> = (0..4_000).map(|number| windows.grant(number, 0)).collect();
        assert_eq!((granted[0], granted[3_999]), (WINDOW_MAX, WINDOW_MIN));
        assert!((0..4_000).all(|number| windows.hear(number)));
        (0..4_000).for_each(|number| windows.leave(number));
        assert_eq!((windows.counted, windows.granted.len()), (0, 0));
    }

    #[test]
    fn those_who_say_nothing_take_nothing_away() {
        let mut windows = Windows::default();
        for number in 0..2_000 {
            windows.grant(number, number);
        }
        assert!(windows.grant(2_000, 2_000 + FIRST_MS) == WINDOW_MAX && windows.hear(2_000));
        // Once they all speak, those for whom there is no room come again.
        let stay = (0..2_000).filter(|&number| windows.hear(number)).count();
        assert!((9..2_000).contains(&stay) && windows.counted <= WINDOWS_BYTES, "{stay}");
    }

    proptest! {
        #[test]
        fn what_counts_never_passes_the_limit(steps in vec((0u64..40, 0u8..3, 0u64..30), 0..400)) {
            let (mut windows, mut now_ms, mut next) = (Windows::default(), 0, 0);
            for (back, what, passed) in steps {
                now_ms += passed;
                let number = next - back.min(next);
                match what {
                    0 => { windows.grant(next, now_ms); next += 1 },
                    1 => {
                        windows.hear(number);
                    }
                    _ => windows.leave(number),
                }
                let counted = windows.granted.values().filter(|window| window.state == State::Counted);
                let counted: usize = counted.map(|window| window.bytes).sum();
                prop_assert_eq!(windows.counted, counted);
                prop_assert!(counted <= WINDOWS_BYTES);
                prop_assert_eq!(windows.new, windows.granted.values().filter(|window| window.state == State::New).count());
            }
        }
    }
}
