//! Busbar's log engine: many replicated logs on one disk, made durable by one sync for all of them.
//!
//! ```text
//!    append(group, entries)                         read(group, from)
//!         │                                              │
//!    [ tail cache ]────────────────────────────────▶ memory         newest, bounded in bytes
//!         │                                              │
//!    [ journal: ring of recycled files, one fdatasync ]  (file, pos)    recent log of ALL groups
//!         │  retire: committed runs, in bulk; a file     │
//!         │  that is one group's goes over as it is      │
//!    [ segments: per group, committed, immutable ]   (segment, pos) history; retention unlinks whole files
//! ```
//!
//! An entry is in exactly one place at a time (plus memory). Uncommitted entries live in the journal only, so a
//! truncation never touches a segment.
//!
//! | module | owns |
//! |---|---|
//! | `engine`, `log` | the engine and one group's log: the public API |
//! | `group`, `shared` | what a log holds and where, in memory; what all parts of an engine share |
//! | `queue`, `journal` | the write path: lanes, frames, ring, recovery |
//! | `segment`, `retire`, `takeover`, `upkeep` | history, and moving entries into it |
//! | `read`, `cache` | the read path |
//! | `repair`, `scrub` | damaged entries made whole, with copies from elsewhere; looking for them |
//! | `inspect` | a log folder, looked at without a node |
//! | `frame`, `hard`, `replica_tombstone` | formats; what is known of every group, and of those that have left |
//! | `vfs`, `sim` | the disk, real and simulated |
//!
//! The crate knows nothing of raft, gRPC or topics. It uses tokio for waking readers and for its blocking pool only;
//! with [`Threading::Manual`] it starts no thread and is a deterministic function of the calls made.

mod cache;
mod engine;
mod error;
mod frame;
mod group;
mod hard_state;
mod inspect;
mod jobs;
mod journal;
mod log;
mod maintenance;
mod options;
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

pub use engine::LogEngine;
pub use error::{AppendError, OpenError, ReadError, RepairError, RewriteError};
pub use inspect::{Corruption, InspectedLog, Inspection};
pub use journal::recovery::{DamagedEntry, RecoveryReport, TornTail};
pub use log::GroupLog;
pub use options::{LogOptions, Threading};
pub use repair::scrub::{ScrubCursor, ScrubReport};
pub use repair::{Damaged, RepairReport};
pub use replica_tombstone::ReplicaTombstone;
pub use shared::FatalHook;
pub use types::{
    EngineStats, Entry, FlushCallback, GroupId, LogState, NewPayload, Position, ReadMode, RepairData, RepairRequest,
    RepairSource, RewriteFn, Rewritten, SegmentInfo, Vote,
};
