//! Remote storage: the formats in the bucket, and each partition's replicated [`RemoteState`].
//!
//! A Raft group's records form a tree of immutable, checksummed [`Part`]s. Its [`Manifest`] lists the roots.
//!
//! ```text
//!   manifest ─┬─▶ index ─┬─▶ footer ─┬─▶ block: batches of one partition  ┐
//!             │          └─▶ ...     └─▶ block                            ├ one object, with its footer last
//!             └─▶ footer ──────────────▶ block                            ┘
//! ```
//! Invariant: each partition's [`Extent`]s ascend along every list, and have no gap between its start and its end.

mod backup;
mod block;
mod lineage;
mod manifest;
mod object;
mod state;

pub use backup::{Backup, RecordEnds};
pub use block::{LoggedBatch, frames, logged_batches};
pub use lineage::{Announcement, Lineage};
pub use manifest::{Extent, Manifest, ObjectId, OffsetRange, Part, PartKind, Place, Source, decode_list, encode_list};
pub use object::{NewObject, ObjectWriter};
pub use state::{RemoteChange, RemoteState, Upload};
