//! Concurrency helpers that know nothing about the broker.

pub mod channel;
pub mod coalesce;
