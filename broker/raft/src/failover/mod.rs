//! Detects failed nodes and elects new leaders for the groups that they led.

pub mod election;
pub(crate) mod heartbeat_suppression;
pub(crate) mod lease;
pub mod liveness;
mod scan_schedule;
pub(crate) mod transfer;
mod vote_watch;
