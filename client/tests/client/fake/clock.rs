//! A wall clock that advances with tokio's clock, so that it stops and jumps when time is paused.

use busbar_client::env;
use tokio::time::Instant;

/// Far from the machine's time, so that a test fails if it or the client reads the machine's clock.
const START_MS: i64 = 1_700_000_000_000;

#[derive(Clone, Copy)]
pub(crate) struct Clock {
    started: Instant,
    pub(crate) ahead_ms: i64,
}

impl Default for Clock {
    fn default() -> Self {
        Self { started: Instant::now(), ahead_ms: 0 }
    }
}

impl env::Clock for Clock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn unix_ms(&self) -> i64 {
        START_MS + self.started.elapsed().as_millis() as i64 + self.ahead_ms
    }
}
