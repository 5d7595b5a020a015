//! The transactional outbox. The application writes records to a table inside its own transaction, and a relay
//! publishes them from there. A record is published if and only if its transaction commits, and each row is stored once
//! and in order.
//!
//! ```text
//!  the application's transaction          the relay
//!    UPDATE orders ..                      pending(after) ──▶ producer ──▶ a batch per partition ──▶ all acknowledged
//!    INSERT INTO outbox ..                                                                           │
//!    COMMIT ── notify ──────────────────▶  done(up_to)  ◀────────────────────────────────────────────┘
//! ```
//! Each record carries its row's sequence in the header `busbar-outbox-seq`. Before a relay first writes to a
//! partition, it asks for the last record stored there under the relay's name. All of the partition's rows up to that
//! one are stored, and no later one is. The request also fences the previous relay of that name.
//!
//! | module | job |
//! |---|---|
//! | `store`, `memory` | the trait that the application's database implements; an in-memory store |
//! | `relay` | the loop that fetches rows, waits and stops |
//! | `dispatcher` | the producers of all topics, and the last row stored in each partition |
//! | `builder`, `error` | options and errors |

mod builder;
mod dispatcher;
mod error;
mod memory;
mod relay;
mod store;

pub use self::{
    builder::RelayBuilder,
    error::RelayError,
    memory::{MemoryOutbox, OutboxFull},
    relay::{Relay, RelayHandle, RelayStats},
    store::{OutboxRow, OutboxStore},
};

/// The header that holds a row's sequence, in decimal.
pub const OUTBOX_SEQUENCE_HEADER: &str = "busbar-outbox-seq";
