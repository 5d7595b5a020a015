//! Tokio's timers, for any thread. Tokio's own functions panic if the caller has no runtime.

use std::time::Duration;

use tokio::time::{self, Instant, Sleep, Timeout};

use super::background::with_runtime;

pub(crate) fn sleep(duration: Duration) -> Sleep {
    with_runtime(|| time::sleep(duration))
}

pub(crate) fn sleep_until(deadline: Instant) -> Sleep {
    with_runtime(|| time::sleep_until(deadline))
}

pub(crate) fn timeout<F: IntoFuture>(duration: Duration, future: F) -> Timeout<F::IntoFuture> {
    with_runtime(|| time::timeout(duration, future))
}

pub(crate) fn timeout_at<F: IntoFuture>(deadline: Instant, future: F) -> Timeout<F::IntoFuture> {
    with_runtime(|| time::timeout_at(deadline, future))
}
