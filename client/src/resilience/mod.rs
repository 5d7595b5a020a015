//! Retries, retry budgets and circuit breakers: pure state machines.

pub(crate) mod breaker;
pub(crate) mod broker_health;
pub(crate) mod budget;
pub(crate) mod retry;
pub(crate) mod sliding_window;
