//! Whether a group sleeps: the state, and the ticks of its core, which follow it. Knows nothing else of the group.
//!
//! A core needs no ticks either while it is in contact with the others, see [`super::tick_suppression`].
//!
//! Invariant: a core ticks unless its group sleeps or it is in contact, also when somebody wakes it in the moment in which it falls
//! asleep.

use std::{
    sync::atomic::{AtomicBool, AtomicU8, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::env::clock::deadline_after;

const AWAKE: u8 = 0;
/// Awake, and if it leads: no majority has said so since it slept.
const UNCONFIRMED: u8 = 1;
const ASLEEP: u8 = 2;

/// See the module.
pub(crate) struct TickState {
    state: AtomicU8,
    is_in_contact: AtomicBool,
    /// When it last woke. Held while it falls asleep, wakes or is in contact or not: state and ticks change together.
    woken_at: Mutex<Option<Instant>>,
}

impl TickState {
    /// Awake.
    pub(crate) fn new() -> Self {
        Self { state: AtomicU8::new(AWAKE), is_in_contact: AtomicBool::new(false), woken_at: Mutex::default() }
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.state.load(Ordering::Acquire) == ASLEEP
    }

    /// Whether it has a majority's word, as far as it needs one, since it slept.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.state.load(Ordering::Acquire) == AWAKE
    }

    /// It has that word, or does without.
    pub(crate) fn confirm(&self) {
        // Asleep again, or confirmed by another: nothing to do.
        let _ = self.state.compare_exchange(UNCONFIRMED, AWAKE, Ordering::AcqRel, Ordering::Acquire);
    }

    /// When it last woke.
    pub(crate) fn woken_at(&self) -> Option<Instant> {
        *self.woken_at.lock()
    }

    /// It sleeps; `tick` turns the core's ticks on or off.
    pub(crate) fn fall_asleep(&self, tick: impl FnOnce(bool)) {
        let _guard = self.woken_at.lock();
        self.state.store(ASLEEP, Ordering::Release);
        tick(false);
    }

    /// It is awake; whether it had slept.
    pub(crate) fn wake(&self, tick: impl FnOnce(bool)) -> bool {
        if !self.is_asleep() {
            return false;
        }
        let mut woken_at = self.woken_at.lock();
        if !self.is_asleep() {
            return false;
        }
        // The time first: whoever finds it unconfirmed waits for words that came after it.
        *woken_at = Some(deadline_after(Duration::ZERO));
        self.state.store(UNCONFIRMED, Ordering::Release);
        self.is_in_contact.store(false, Ordering::Release);
        tick(true);
        true
    }

    /// Whether it has heard enough of the others to do without ticks.
    pub(crate) fn set_in_contact(&self, is_in_contact: bool, tick: impl FnOnce(bool)) {
        if self.is_in_contact.load(Ordering::Acquire) == is_in_contact {
            return;
        }
        let _guard = self.woken_at.lock();
        let changes = self.is_in_contact.swap(is_in_contact, Ordering::AcqRel) != is_in_contact;
        if changes && !self.is_asleep() {
            tick(!is_in_contact);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, atomic::AtomicBool, mpsc},
        thread,
    };

    use super::*;

    #[test]
    fn a_group_that_is_woken_while_it_falls_asleep_ticks() {
        let (state, ticks) = (Arc::new(TickState::new()), Arc::new(AtomicBool::new(true)));
        let (done, woke) = mpsc::channel();
        let (shared_state, shared_ticks) = (state.clone(), ticks.clone());
        let wake = move || {
            shared_state.wake(|on| shared_ticks.store(on, Ordering::SeqCst));
            done.send(()).expect("somebody listens");
        };
        let mut waker = None;
        state.fall_asleep(|on| {
            waker = Some(thread::spawn(wake));
            // It has to wait until this is over. One that did not would be done long before.
            assert!(woke.recv_timeout(Duration::from_millis(200)).is_err(), "it woke half asleep");
            ticks.store(on, Ordering::SeqCst);
        });
        waker.expect("it was started").join().expect("it ends");
        assert!(!state.is_asleep() && ticks.load(Ordering::SeqCst));
        assert!(!state.is_confirmed() && state.woken_at().is_some());
        state.confirm();
        assert!(state.is_confirmed() && !state.wake(|_| unreachable!("it is awake")));
    }

    #[test]
    fn a_core_in_contact_ticks_again_after_losing_contact_or_waking() {
        let (state, ticks) = (TickState::new(), AtomicBool::new(true));
        let tick = |on| ticks.store(on, Ordering::SeqCst);
        let ticks = || ticks.load(Ordering::SeqCst);
        state.set_in_contact(true, tick);
        assert!(!ticks() && !state.is_asleep());
        state.set_in_contact(true, |_| unreachable!("it is known"));
        state.set_in_contact(false, tick);
        assert!(ticks());

        state.set_in_contact(true, tick);
        state.fall_asleep(tick);
        state.set_in_contact(false, |_| unreachable!("it sleeps"));
        state.set_in_contact(true, |_| unreachable!("it sleeps"));
        assert!(state.wake(tick) && ticks(), "whoever wakes it wants ticks");
        state.set_in_contact(true, tick);
        assert!(!ticks());
    }
}
