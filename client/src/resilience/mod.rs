//! Retries, retry budgets and circuit breakers: pure state machines.

pub(crate) mod breaker;
pub(crate) mod broker_health;
pub(crate) mod budget;
pub(crate) mod full_disk;

use std::time::Duration;

use busbar_proto::backoff::Backoff;

pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(10);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The client's default backoff between retries. Callers add full jitter.
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
