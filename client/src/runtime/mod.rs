//! The clock, randomness, signals, tasks and timers that the client is given.

pub(crate) mod background;
pub mod env;
pub(crate) mod signal;
pub(crate) mod task;
pub(crate) mod time;
pub(crate) mod timer;
