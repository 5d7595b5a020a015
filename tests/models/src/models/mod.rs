//! The models. Each function runs one scenario, and panics or deadlocks if a property is violated. The scheduler picks
//! the thread at each step; `tests/schedules.rs` runs each scenario under thousands of schedules.

pub mod buffer_pools;
pub mod caches;
pub mod channels;
pub mod queues;

use std::{future::poll_fn, pin::pin, task::Poll};

/// Polls a future once and drops it, like a cancelled caller. Returns the output if the future was ready.
async fn cancelled<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}
