//! Helpers that know nothing about the broker.

pub mod channel;
pub mod coalesce;
pub mod erased;
pub mod log_limit;
pub mod when_woken;
