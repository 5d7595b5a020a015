//! Connections of any protocol: accepting them, their limits, and eviction.

pub mod accept;
pub mod tracker;
pub(crate) mod windows;
