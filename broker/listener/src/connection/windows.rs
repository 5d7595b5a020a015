//! Budgets the HTTP/2 flow-control windows: the bytes that each connection may send before the node reads them.
//!
//! A window is fixed when the connection starts, before anything is known about the client. Only a connection that has
//! sent a complete message can leave bytes unread, because everything before that is read at once. A window therefore
//! counts against the budget from the first message on, and silent connections take nothing from later ones. Very
//! recent connections may still become active, so the more there are, the smaller the next grant. Usually all of them
//! then fit. Those that don't will reconnect, so they count as recent too. An encrypted connection instead gets its
//! window when it is authenticated and in use.
//!
//! ```text
//!   grant ──▶ granted ── first message ──▶ counted until closed; if the budget is spent, the client must reconnect
//! ```
//! Invariant: counted windows total at most the budget. Every connection has the minimum window for free.

use std::collections::{HashMap, VecDeque};

/// One connection gets this fraction (1/n) of the remaining budget.
const WINDOW_DIVISOR: usize = 12;
pub(super) const WINDOW_MIN: usize = 64 << 10;
const WINDOW_MAX: usize = 16 << 20;
/// An active client usually sends its first message within this time.
const FIRST_MESSAGE_MS: u64 = 20;
/// A refused client reconnects within this time, even after a backoff.
const RECONNECT_MS: u64 = 10_000;
/// With this many refusals, every grant is the minimum.
const REFUSALS_MAX: usize = 256;

/// The windows of all connections, by connection id. Ids are never reused.
#[derive(Default)]
pub(super) struct Windows {
    /// The bytes for all connections, not counting the minimum window of each.
    budget: usize,
    granted: HashMap<u64, Window>,
    /// Recent connections, as (time until which it counts as new, id).
    recent: VecDeque<(u64, u64)>,
    /// How many recent connections have not sent a message yet.
    new: usize,
    /// For each recent refusal, the time until which its client is expected back.
    refusals: VecDeque<u64>,
    counted: usize,
}

struct Window {
    /// Bytes above the minimum window.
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
    pub(super) fn new(budget: usize) -> Self {
        Self { budget, ..Self::default() }
    }

    /// Grants a new connection its window.
    pub(super) fn grant(&mut self, id: u64, now_ms: u64) -> usize {
        while let Some((_, id)) = self.recent.pop_front_if(|(until_ms, _)| *until_ms <= now_ms) {
            if self.state(id) == Some(State::New) {
                self.set_state(id, State::Silent);
            }
        }
        while self.refusals.pop_front_if(|until_ms| *until_ms <= now_ms).is_some() {}
        // Summed over any number of new connections, these fractions add up to about the remaining budget.
        let divisor = (WINDOW_DIVISOR + self.new + self.refusals.len()).pow(2) / WINDOW_DIVISOR;
        let window = ((self.budget - self.counted) / divisor).clamp(WINDOW_MIN, WINDOW_MAX);
        self.granted.insert(id, Window { bytes: window - WINDOW_MIN, state: State::New });
        self.recent.push_back((now_ms + FIRST_MESSAGE_MS, id));
        self.new += 1;
        window
    }

    /// Counts a connection's window at its first message, and returns whether it fits. The grant of a connection that
    /// was silent at first assumed that it was the only new one. So it must leave a quarter of the budget to others,
    /// unless its window is about what it would get now, as that of a client on a slow path is.
    pub(super) fn activate(&mut self, id: u64, now_ms: u64) -> bool {
        let left = self.budget - self.counted;
        let fits = |window: &Window| match window.state {
            State::New => window.bytes <= left,
            State::Silent => window.bytes <= left.saturating_sub(self.budget / 4).max(2 * left / WINDOW_DIVISOR),
            State::Counted => true,
        };
        let is_within_budget = self.granted.get(&id).is_none_or(fits);
        if is_within_budget {
            self.set_state(id, State::Counted);
        } else {
            self.refusals.push_back(now_ms + RECONNECT_MS);
            self.refusals.drain(..self.refusals.len().saturating_sub(REFUSALS_MAX));
        }
        is_within_budget
    }

    /// Releases the window of a closed connection.
    pub(super) fn release(&mut self, id: u64) {
        self.set_state(id, State::Silent);
        self.granted.remove(&id);
    }

    fn state(&self, id: u64) -> Option<State> {
        self.granted.get(&id).map(|window| window.state)
    }

    fn set_state(&mut self, id: u64, state: State) {
        let Some(window) = self.granted.get_mut(&id) else { return };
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

    const WINDOWS_BYTES: usize = 192 << 20;

    #[test]
    fn windows_shrink_with_more_connections_and_are_released() {
        let mut windows = Windows::new(WINDOWS_BYTES);
        let granted: Vec<_> = (0..4_000).map(|id| windows.grant(id, 0)).collect();
        assert_eq!((granted[0], granted[3_999]), (WINDOW_MAX, WINDOW_MIN));
        assert!((0..4_000).all(|id| windows.activate(id, 0)));
        (0..4_000).for_each(|id| windows.release(id));
        assert_eq!((windows.counted, windows.granted.len()), (0, 0));
    }

    #[test]
    fn silent_connections_use_no_budget() {
        let mut windows = Windows::new(WINDOWS_BYTES);
        for id in 0..2_000 {
            windows.grant(id, id);
        }
        assert_eq!(windows.grant(2_000, 2_000 + FIRST_MESSAGE_MS), WINDOW_MAX);
        assert!(windows.activate(2_000, 3_000));
        // When they all become active, those that do not fit must reconnect.
        let stay = (0..2_000).filter(|&id| windows.activate(id, 3_000)).count();
        assert!((9..2_000).contains(&stay), "{stay}");
        assert!(windows.counted <= WINDOWS_BYTES, "{stay}");
    }

    /// Connects `clients` one after another, and lets each send its first message late. Returns how many are refused.
    fn refused_of_slow_clients(windows: &mut Windows, first_id: u64, clients: u64, now_ms: &mut u64) -> u64 {
        let ids = first_id..first_id + clients;
        for id in ids.clone() {
            windows.grant(id, *now_ms);
            *now_ms += FIRST_MESSAGE_MS / 4;
        }
        *now_ms += FIRST_MESSAGE_MS;
        windows.grant(u64::MAX - first_id, *now_ms); // makes the others count as silent
        ids.filter(|&id| !windows.activate(id, *now_ms)).count() as u64
    }

    #[test]
    fn a_client_on_a_slow_path_is_admitted_beside_any_number_of_active_ones() {
        let mut windows = Windows::new(WINDOWS_BYTES);
        let mut now_ms = 0;
        for id in 0..500 {
            assert_eq!(refused_of_slow_clients(&mut windows, id, 1, &mut now_ms), 0, "beside {id} others");
        }
    }

    #[test]
    fn refused_clients_fit_when_they_reconnect() {
        let mut windows = Windows::new(WINDOWS_BYTES);
        let mut now_ms = 0;
        let refused = refused_of_slow_clients(&mut windows, 0, 200, &mut now_ms);
        assert!(refused > 100, "{refused}");
        assert_eq!(refused_of_slow_clients(&mut windows, 1_000, refused, &mut now_ms), 0);
    }

    proptest! {
        #[test]
        fn counted_windows_never_exceed_the_budget(steps in vec((0u64..40, 0u8..3, 0u64..30), 0..400)) {
            let mut windows = Windows::new(WINDOWS_BYTES);
            let mut now_ms = 0;
            let mut next = 0;
            for (back, what, passed) in steps {
                now_ms += passed;
                let id = next - back.min(next);
                match what {
                    0 => { windows.grant(next, now_ms); next += 1 },
                    1 => {
                        windows.activate(id, now_ms);
                    }
                    _ => windows.release(id),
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
