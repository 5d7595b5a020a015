//! The state that decides whether a core ticks: asleep or awake, and in contact with its peers or not (see
//! [`super::tick_suppression`]). It knows nothing else about the group.
//!
//! Invariant: a core ticks unless it is asleep or in contact. This also holds if it is woken while it is falling
//! asleep.

use std::{
    sync::atomic::{AtomicBool, AtomicU8, Ordering},
    time::Duration,
};

use busbar_env::clock::deadline_after;
use parking_lot::Mutex;
use tokio::time::Instant;

const AWAKE: u8 = 0;
/// Awake, but no quorum has confirmed the leader since the group slept.
const UNCONFIRMED: u8 = 1;
const ASLEEP: u8 = 2;

/// Whether a replica is asleep or in contact. Each transition takes a `tick` callback that turns the core's ticks on or
/// off.
pub(crate) struct TickState {
    state: AtomicU8,
    is_in_contact: AtomicBool,
    /// When the replica last woke. This lock is held during each transition, so that state and ticks change together.
    woken_at: Mutex<Option<Instant>>,
}

impl TickState {
    /// Starts awake.
    pub(crate) fn new() -> Self {
        Self { state: AtomicU8::new(AWAKE), is_in_contact: AtomicBool::new(false), woken_at: Mutex::default() }
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.state.load(Ordering::Acquire) == ASLEEP
    }

    /// Whether the replica is awake and need not wait for a quorum to confirm it as the leader.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.state.load(Ordering::Acquire) == AWAKE
    }

    /// Records that a quorum has confirmed the leader, or that the wait for it is over.
    pub(crate) fn confirm(&self) {
        // This fails if the replica is asleep again or already confirmed, which needs no action.
        let _ = self.state.compare_exchange(UNCONFIRMED, AWAKE, Ordering::AcqRel, Ordering::Acquire);
    }

    /// When the replica last woke.
    pub(crate) fn woken_at(&self) -> Option<Instant> {
        *self.woken_at.lock()
    }

    /// Puts the replica to sleep.
    pub(crate) fn fall_asleep(&self, tick: impl FnOnce(bool)) {
        let _guard = self.woken_at.lock();
        self.state.store(ASLEEP, Ordering::Release);
        tick(false);
    }

    /// Wakes the replica. Returns whether it was asleep.
    pub(crate) fn wake(&self, tick: impl FnOnce(bool)) -> bool {
        if !self.is_asleep() {
            return false;
        }
        let mut woken_at = self.woken_at.lock();
        if !self.is_asleep() {
            return false;
        }
        // Set the time first: a task that sees `UNCONFIRMED` waits for acknowledgements after this time.
        *woken_at = Some(deadline_after(Duration::ZERO));
        self.state.store(UNCONFIRMED, Ordering::Release);
        self.is_in_contact.store(false, Ordering::Release);
        tick(true);
        true
    }

    /// Records whether the replica's contact with its peers is recent enough to do without ticks.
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
            done.send(()).expect("the test is waiting");
        };
        let mut waker = None;
        state.fall_asleep(|on| {
            waker = Some(thread::spawn(wake));
            // The waker must block until this callback returns. If it did not, it would finish well within the timeout.
            assert!(woke.recv_timeout(Duration::from_millis(200)).is_err(), "the wake-up overtook falling asleep");
            ticks.store(on, Ordering::SeqCst);
        });
        waker.expect("the waker was started").join().expect("the waker exits");
        assert!(!state.is_asleep() && ticks.load(Ordering::SeqCst));
        assert!(!state.is_confirmed() && state.woken_at().is_some());
        state.confirm();
        assert!(state.is_confirmed() && !state.wake(|_| unreachable!("the replica is already awake")));
    }

    #[test]
    fn a_core_in_contact_ticks_again_after_losing_contact_or_waking() {
        let (state, ticks) = (TickState::new(), AtomicBool::new(true));
        let tick = |on| ticks.store(on, Ordering::SeqCst);
        let ticks = || ticks.load(Ordering::SeqCst);
        state.set_in_contact(true, tick);
        assert!(!ticks() && !state.is_asleep());
        state.set_in_contact(true, |_| unreachable!("the state is unchanged"));
        state.set_in_contact(false, tick);
        assert!(ticks());

        state.set_in_contact(true, tick);
        state.fall_asleep(tick);
        state.set_in_contact(false, |_| unreachable!("the replica is asleep"));
        state.set_in_contact(true, |_| unreachable!("the replica is asleep"));
        assert!(state.wake(tick) && ticks(), "waking turns the ticks on");
        state.set_in_contact(true, tick);
        assert!(!ticks());
    }
}
