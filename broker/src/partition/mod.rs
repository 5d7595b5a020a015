//! The partitions on this node. Each has a [`Replica`] with a [`sequencer`] (the only writer), [`reader`]s, a
//! [`compactor`] and [`retention`].
//!
//! ```text
//!   publish ─▶ admission ─▶ queue ─▶ sequencer ─▶ Raft group ─▶ applied ─▶ responses, high watermark
//!                                                                   └▶ readers woken
//! ```

pub mod catch_up;
pub mod claims;
pub mod compactor;
mod dense;
mod inspect;
pub mod machine;
mod offsets;
mod opener;
pub mod reader;
pub mod replica;
pub mod retention;
pub mod sequencer;
mod settings;
pub(crate) mod terms;
#[cfg(test)]
mod tests;
mod times;

pub use crate::admission::inflight::InflightLimiter;
pub use claims::Claims;
pub use opener::BatchOpener;
pub use replica::{PublishBatch, Replica, ReplicaOptions};
pub use sequencer::{Publish, PublishResult, Stored};
pub use times::TimedOffset;
