//! The state machine of one partition.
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
mod fences;
mod horizon;
mod keyed;
mod machine;
pub mod producers;
pub mod records;
mod sequencer;

pub use entry::{BatchSummary, EntryHead};
pub use horizon::TombstoneHorizon;
pub use machine::{Applied, PartitionMachine, RejectReason};
pub use producers::{Producer, ProducerLimits, SequenceError, StoredBatch};
pub use sequencer::{Admission, EnvelopeLengths, Sequencer};
