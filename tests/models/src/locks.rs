//! The `parking_lot` mutex and condition variable API on top of shuttle: no poisoning, and waits borrow the guard.
//! Timed waits never time out.

use std::{
    ops::{Deref, DerefMut},
    time::{Duration, Instant},
};

use shuttle::sync as model;

/// As in `parking_lot`.
#[derive(Debug, Default)]
pub struct Mutex<T>(model::Mutex<T>);

/// As in `parking_lot`.
#[derive(Debug)]
pub struct MutexGuard<'a, T>(Option<model::MutexGuard<'a, T>>);

impl<T> Mutex<T> {
    /// An unlocked mutex.
    pub fn new(value: T) -> Self {
        Self(model::Mutex::new(value))
    }

    /// Blocks until the mutex is acquired.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard(self.0.lock().ok())
    }
}

const HELD: &str = "a guard holds its mutex, and no model continues after a panic";

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect(HELD)
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect(HELD)
    }
}

/// As in `parking_lot`.
#[derive(Debug, Default)]
pub struct Condvar(model::Condvar);

/// As in `parking_lot`.
#[derive(Clone, Copy, Debug)]
pub struct WaitTimeoutResult;

impl WaitTimeoutResult {
    /// Always false.
    pub fn timed_out(&self) -> bool {
        false
    }
}

impl Condvar {
    /// As in `parking_lot`.
    pub fn new() -> Self {
        Self::default()
    }

    /// Releases the mutex and waits for a notification.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        let held = guard.0.take().expect(HELD);
        guard.0 = self.0.wait(held).ok();
    }

    /// Like [`Condvar::wait`]: time does not pass in a model.
    pub fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, _until: Instant) -> WaitTimeoutResult {
        self.wait(guard);
        WaitTimeoutResult
    }

    /// Like [`Condvar::wait`]: time does not pass in a model.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, _wait: Duration) -> WaitTimeoutResult {
        self.wait(guard);
        WaitTimeoutResult
    }

    /// As in `parking_lot`.
    pub fn notify_one(&self) {
        self.0.notify_one();
    }

    /// As in `parking_lot`.
    pub fn notify_all(&self) {
        self.0.notify_all();
    }
}
