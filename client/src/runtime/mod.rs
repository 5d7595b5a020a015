//! The clock, randomness, tasks and timers that the client is given.

pub mod env;
pub(crate) mod task;
pub(crate) mod timer;
