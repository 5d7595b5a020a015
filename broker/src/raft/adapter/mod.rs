//! Implements openraft's traits on the log engine and the state store.

pub mod checkpoint;
pub mod convert;
pub(crate) mod install_snapshot;
pub mod log_store;
pub mod runtime;
pub mod shared;
pub mod state_machine;
