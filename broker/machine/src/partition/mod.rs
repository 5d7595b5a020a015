//! The state machine of one partition, and of the set of partitions that share a Raft group ([`SetMachine`]).
//!
//! ```text
//!  a batch ──▶ Sequencer (leader only)          admit: duplicate? gap? fenced? which offset?
//!                 │ seal                        one EntryHead for everything admitted since the last one
//!                 ▼
//!     raft entry = EntryHead ++ stamped batches
//!                 │ committed
//!                 ▼
//!              PartitionMachine (every replica) apply: advance offsets and producer table, or reject the entry
//! ```
//!
//! Both use the rules in [`producers`]. The sequencer speculates over the entries in flight, and the machine reaches
//! the same state when it applies them. The machine checks each entry again, so an entry from a sequencer of another
//! term, or from a failed speculation, changes nothing.

mod checkpoint;
pub mod compaction;
mod entry;
pub mod erasure;
mod expired;
mod fences;
mod horizon;
mod keyed;
mod live_batches;
mod locations;
mod machine;
pub mod producers;
mod recent_keys;
mod recent_locations;
pub mod records;
mod sequencer;
mod set;
mod set_entry;
mod slot_map;
mod transactions;
mod unwanted;

pub use entry::{BatchKind, BatchSummary, EntryHead};
pub use horizon::TombstoneHorizon;
pub use locations::{IndexEnd, Location, Manifest};
pub use machine::{Applied, PartitionMachine, RejectReason};
pub use producers::{Producer, ProducerLimits, SequenceError, StoredBatch};
pub use recent_keys::{Conditions, KeyCheck, Verdict};
pub use sequencer::{Admission, EnvelopeLengths, Sequencer};
pub use set::{SET_PARTITIONS_MAX, SetApplied, SetMachine};
pub use set_entry::{Payload, Section, SetHead, Slot, sections_of};
pub use slot_map::SlotMap;
pub use transactions::{
    ABORTS_MAX, BatchStatus, ENDED_TRANSACTIONS_MAX, OPEN_TRANSACTIONS_MAX, OpenTransaction, TransactionError, Verified,
};
