//! The partitions on this node. A [`PartitionSet`] is the replica of one Raft group, with its [`sequencer`] (the only
//! writer) and [`compactor`]. Each of its partitions is a [`Replica`], with a [`log`] and its [`reader`]s.
//!
//! ```text
//!   publish ─▶ admission ─▶ queue ─▶ sequencer ─▶ Raft group ─▶ applied ─▶ responses, high watermark
//!                                                                   └▶ readers woken
//! ```

pub(crate) mod catch_up;
pub mod claims;
pub mod compactor;
pub(crate) mod conditions;
mod dense;
pub mod due_index;
pub(crate) mod erasure_pass;
mod excerpt;
pub(crate) mod expiry;
pub(crate) mod gate;
mod hiding;
mod inspect;
pub(crate) mod key_expiry;
pub mod key_index;
pub mod log;
mod open_entry;
mod opener;
pub(crate) mod partly_deleted;
mod read_index;
pub(crate) mod readable_end;
pub mod reader;
mod record_times;
pub mod remote;
pub mod replica;
mod request;
pub(crate) mod retention_hold;
pub mod sequencer;
pub mod set;
mod settings;
pub mod size_limit;
#[cfg(test)]
mod tests;
mod times;
mod visibility;

pub use crate::admission::inflight::InflightLimiter;
pub use claims::Claims;
pub use inspect::RecordScan;
pub use key_expiry::LevelSource;
pub use key_index::{KeyIndexStore, Lookup, PartitionKeys};
pub use opener::BatchOpener;
pub use replica::Replica;
pub(crate) use request::check_deadline;
pub use request::{Publish, PublishBatch, Respond, TransactionalWrite};
pub use sequencer::{PublishResult, Stored};
pub use set::{PartitionSet, SetOptions};
pub use settings::KAFKA_BATCH_BYTES_DEFAULT;
pub use times::TimedOffset;
pub use visibility::Visibility;
