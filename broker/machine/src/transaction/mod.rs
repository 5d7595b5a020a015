//! The coordinator of transactions, a part of each [group shard](crate::group). An id runs one transaction at a time.
//!
//! ```text
//!   none ──first participant──▶ open ──one entry decides──▶ ending ──all markers are applied──▶ none
//! ```
//! Invariants:
//! - a participant is recorded before it stores anything, and none is added after the decision;
//! - a decision is final, and needs no room;
//! - a transaction is forgotten only after all its markers, so a participant may abort one that is unknown here;
//! - serials and producer ids are never reused. They are at least the time of their allocation, so that this also holds
//!   after the loss of a shard's log.

mod call;
mod command;
mod coordinator;
mod id_state;
mod ids;

pub use call::{Call, Description, Query, Reply, State};
pub use command::{Change, Ended, Enlist, InitProducer, TransactionCommand};
pub use coordinator::{Coordinator, Totals};
pub use id_state::{Transaction, unknown_id};
pub use ids::{Marker, Outcome, Participant, Producer, TransactionRef, TransactionSerial, TransactionalId};

/// Ids in a shard, without the temporary ones.
pub const IDS_MAX: usize = 20_000;
/// Bytes of those ids. One message lists them, and one checkpoint holds them beside the groups.
pub const ALL_ID_BYTES_MAX: usize = 12 << 20;
/// Bytes of an id, from feature level 11. Flink's have up to 1,000 characters and a suffix.
pub const ID_BYTES_MAX: usize = 4096;
/// Below feature level 11, a new id in a full shard replaces only one that has been idle for this long. From that level,
/// younger ones go too if they must: Flink takes a new id for each checkpoint.
pub const EVICTABLE_AFTER_MS: u64 = 3_600_000;
/// Temporary ids in a shard. At this limit, a new one replaces any that is idle.
pub const TEMPORARY_IDS_MAX: usize = 2_000;
/// Transactions in a shard that are open or ending.
pub const UNFINISHED_MAX: usize = 10_000;
/// Participants of one transaction.
pub const PARTICIPANTS_MAX: usize = 10_000;
/// Bytes of the participants of all transactions in a shard: 22 for each, and a group's name.
pub const PARTICIPANT_BYTES_MAX: usize = 4 << 20;
/// The commits that an id remembers. The aborts between and after them need no room.
pub const COMMITS_KEPT: usize = 8;
/// The highest epoch of a producer. The one above it is for the last marker.
pub const EPOCH_MAX: i16 = i16::MAX - 1;
