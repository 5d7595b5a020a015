//! The transactional outbox. The application writes records to a table inside its own transaction, and a relay
//! publishes them from there. A record is published if and only if its transaction commits, and each row is stored once
//! and in order.
//!
//! ```text
//!  the application's transaction          the relay
//!    UPDATE orders ..                      pending(0) ──────▶ producer ──▶ a batch per partition ──▶ all acknowledged
//!    INSERT INTO outbox ..                                                                           │
//!    COMMIT ── notify ──────────────────▶  done_rows(rows) ◀─────────────────────────────────────────┘
//! ```
//! Each record carries its row's sequence in the header `busbar-outbox-seq`. Before a relay first writes to a
//! partition, it asks for the last record stored there under the relay's name. All of the partition's rows up to that
//! one are stored, and no later one is. The request also fences the previous relay of that name.
//!
//! A sequence alone proves nothing, because a restored database reuses it. So a row is skipped only if the partition
//! holds its record, and is marked done only while it is still the row that was stored.
//!
//! | module | job |
//! |---|---|
//! | `store`, `memory` | the trait that the application's database implements; an in-memory store |
//! | `relay` | the loop that fetches rows, waits and stops |
//! | `dispatcher` | groups rows into deliveries, and sends those that are not stored |
//! | `succession` | decides which of two relays goes on |
//! | `progress` | one topic: its partition counts, and the rows stored in each partition |
//! | `content` | what makes a row and a record the same event |
//! | `builder`, `error` | options and errors |

mod builder;
mod content;
mod dispatcher;
mod error;
mod memory;
mod progress;
mod relay;
mod store;
mod store_retry;
mod succession;

pub use self::{
    builder::RelayBuilder,
    error::RelayError,
    memory::{MemoryOutbox, OutboxFull},
    relay::{Relay, RelayHandle, RelayStats},
    store::{OutboxRow, OutboxStore},
};

/// The header that holds a row's sequence, in decimal.
pub const OUTBOX_SEQUENCE_HEADER: &str = busbar_delivery::key_expiry::OUTBOX_SEQUENCE_HEADER;

/// The header that holds the partition count that a row's partition was chosen with, in decimal.
const PARTITIONS_HEADER: &str = "busbar-outbox-partitions";
