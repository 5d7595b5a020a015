//! Partitions on this node: one [`Replica`] each, with its [`sequencer`] (the only writer), its [`reader`]s and its
//! [`cleaner`].
//!
//! ```text
//!   publish ─▶ queue (bytes admitted before) ─▶ sequencer ─▶ raft group ─▶ applied ─▶ answers, high watermark
//!                                                                                      └▶ readers woken
//! ```

pub mod catch_up;
pub mod claims;
pub mod cleaner;
pub mod machine;
pub mod reader;
pub mod replica;
pub mod retention;
pub mod sequencer;
mod settings;
#[cfg(test)]
mod tests;

pub use crate::admission::inflight::InflightLimiter;
pub use claims::Claims;
pub use replica::{PublishBatch, Replica, ReplicaOptions};
pub use sequencer::{Publish, PublishResult, Stored};
