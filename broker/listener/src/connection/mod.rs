//! Connections of any protocol: accepting them, TLS, their limits, and eviction.

pub mod accept;
pub(crate) mod preface;
pub mod tracker;
pub(crate) mod windows;
mod wrong_transport;
