//! Reading records: offset lookups, the read loop of a subscription, and the cursors of clients that poll (`cursor`).
//!
//! ```text
//!   wait for credit, memory and a slot ──▶ read ──▶ events into the sink ──▶ at the end: wait for records
//! ```
//! The loop sends while the subscription's credit is positive. Batches are sent whole, so the last one may overdraw the
//! credit, which must then rise above zero again. A slow consumer costs its credit, the capacity of its sink and a part
//! of the read-ahead buffer. Nothing is read for a connection that does not receive.

mod contact;
mod credit;
mod cursor;
mod due;
mod erased;
mod followers;
mod handler;
mod large;
pub(super) mod pacer;
mod producer_batches;
mod read_ahead;
mod sink;
mod subscription;
mod throttle;

pub use credit::Credit;
pub use cursor::{Allowance, CONTACT_CHECK_INTERVAL, Cursor, Read};
pub use handler::{ClientSupport, FOLLOWER_LAG_WAIT, FetchHandler, FetchRequest, StableOffsets, StartAt};
pub use large::{guarded, may_be_large};
pub use sink::{FetchEvent, FetchSink};
pub(super) use throttle::ReadThrottle;

pub use crate::partition::{
    Visibility,
    reader::{BatchSupport, Isolation},
};
