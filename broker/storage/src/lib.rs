//! Busbar's log engine: many replicated logs on one disk, made durable by one sync for all of them.
//!
//! ```text
//!    append(group, entries)                         read(group, from)
//!         │                                              │
//!    [ tail cache ]────────────────────────────────▶ memory         newest, bounded in bytes
//!         │                                              │
//!    [ journal: ring of recycled files, one fdatasync ]  (file, pos)    recent log of ALL groups
//!         │  retire: copy committed runs in bulk, or     │
//!         │  promote a whole file with a hard link       │
//!    [ segments: per group, committed, immutable ]   (segment, pos) older log; retention unlinks whole files
//! ```
//!
//! An entry is in either the journal or a segment, and may also be cached. Uncommitted entries live in the journal
//! only, so a truncation never touches a segment.
//!
//! | module | job |
//! |---|---|
//! | `engine`, `log` | the public API: the engine, and each group's log |
//! | `read`, `parts`, `search` | reading entries and parts of them, and finding them by mark or time |
//! | `shared`, `group`, `cache`, `page_cache`, `jobs` | in-memory state of the engine and of each group |
//! | `pinned`, `cold`, `cold_entries` | reads that skip a copy: from the page cache to a socket, and past the page cache |
//! | `journal` | the write path: queue, writer, ring, superblock and recovery |
//! | `overtaking` | light groups pass a backlog |
//! | `segment` | each group's older entries |
//! | `maintenance` | the background thread: retiring journal files, rewriting and deleting segments |
//! | `repair` | finding damaged entries and replacing them with other replicas' copies |
//! | `erase` | removing the bytes of deleted entries from all files |
//! | `merge` | choosing the small segments that become one |
//! | `file_watch` | stopping the engine when its files are removed under it |
//! | `inspect` | read-only access to a stopped node's directory |
//! | `frame`, `scan`, `hard_state`, `replica_tombstone` | on-disk formats |
//! | `vfs`, `sim`, `file_systems` | the file system, real and simulated, and which ones are in use |
//!
//! The crate does not depend on Raft, gRPC or topics. It uses tokio only to wake readers and for the blocking pool.
//! With [`Threading::Manual`] it starts no thread and is a deterministic function of the calls made.

mod cache;
mod cold;
mod cold_entries;
mod engine;
mod erase;
mod error;
mod file_systems;
mod file_watch;
mod frame;
mod group;
mod hard_state;
mod inspect;
mod jobs;
mod journal;
mod log;
mod maintenance;
mod merge;
mod options;
pub mod overtaking;
mod page_cache;
mod parts;
mod pinned;
mod read;
mod repair;
mod replica_tombstone;
mod scan;
mod search;
mod segment;
mod shared;
pub mod sim;
mod types;
pub mod vfs;

#[cfg(test)]
mod tests;

pub use cold::ReaderState;
pub use engine::LogEngine;
pub use erase::{Eraser, Haste, Removal, saved_torn_tails};
pub use error::{AppendError, OpenError, ReadError, RepairError, RewriteError};
pub use file_watch::FileWatch;
pub use inspect::{Corruption, InspectedLog, Inspection};
pub use journal::recovery::{DamagedEntry, RecoveryReport, TornTail};
pub use log::GroupLog;
pub use merge::MergePause;
pub use options::{LogOptions, PAYLOAD_BYTES_MAX, Threading};
pub use pinned::{Candidate, Pinned, Pinner};
pub use repair::scrub::{ScrubCursor, ScrubReport};
pub use repair::{Damaged, RepairReport};
pub use replica_tombstone::ReplicaTombstone;
pub use segment::set::SegmentsVersion;
pub use shared::FatalHook;
pub use types::{
    EngineStats, Entry, FlushCallback, GroupId, LogState, NewPayload, Part, Position, ReadMode, RepairData,
    RepairRequest, RepairSource, RewriteFn, RewriteReport, SegmentInfo, Vote,
};
pub use vfs::Residency;
