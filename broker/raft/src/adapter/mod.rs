//! Implements openraft's traits on the log engine and the state store.

pub mod applied_machine;
pub mod checkpoint;
pub(crate) mod checkpoint_set;
pub mod convert;
pub mod executor;
pub(crate) mod flush_gate;
pub(crate) mod log_ends;
pub mod log_store;
pub mod members;
pub(crate) mod read_retry;
pub mod runtime;
pub mod state_machine;
pub(crate) mod wake_delay;
pub mod watch;
