//! Detects failed nodes and elects new leaders for the groups that they led.

pub mod election;
pub mod liveness;
