//! What a pull asks for and gets, and how a lease ends.

use std::time::Duration;

use super::Receipt;
use crate::consumer::{ConsumedRecord, StartAt};

/// The options of [`Queue::pull`](super::Queue::pull). Start from the default, and set fields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PullOptions {
    /// The most records to lease, at least 1. Above 5,000 counts as 5,000. Default 1.
    pub max_records: u32,
    /// The most bytes to lease, but one record is leased whatever its size. 0, or above 8 MiB, counts as 8 MiB.
    /// Default 1 MiB.
    pub max_bytes: u32,
    /// How long to wait for a first record. Default 0.
    pub wait: Duration,
    /// Where the queue starts in a partition without an offset, unless its settings say so. It can't be an offset.
    /// Default: earliest.
    pub start: StartAt,
    /// The version of the application, for canaries.
    pub version: Option<String>,
    /// An id of at most 255 bytes that is unique to the worker's process. With an id, a record that may have crashed a
    /// worker is leased only while this worker holds no other record.
    pub worker: Option<String>,
}

impl Default for PullOptions {
    fn default() -> Self {
        Self {
            max_records: 1,
            max_bytes: 1 << 20,
            wait: Duration::ZERO,
            start: StartAt::default(),
            version: None,
            worker: None,
        }
    }
}

/// A record whose lease is durable. It is delivered again unless it is settled before the lease ends.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LeasedRecord {
    /// The record.
    pub record: ConsumedRecord,
    /// Names the lease in [`Queue::settle`](super::Queue::settle).
    pub receipt: Receipt,
    /// The deliveries that count towards the limit, including this delivery.
    pub attempt: u32,
    /// All deliveries that the partition's leader knows of.
    pub deliveries: u32,
    /// The deliveries after which the record is given up; 0 means no limit.
    pub max_deliveries: u32,
    /// What was left of the lease when the leader responded.
    pub lease: Duration,
    /// Why the last delivery failed, if that is known.
    pub last_failure: Option<String>,
    /// The record may have crashed a worker. Process no other until it is settled.
    pub is_isolated: bool,
    /// The topic's count of erasures when the record was read.
    pub(crate) erasure_count: u64,
}

/// How a worker ends or extends a lease. A reason is truncated to 1 KiB.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Settle {
    /// The record is done.
    Ack,
    /// The delivery failed. After the last allowed one, the record becomes a dead letter.
    Nack {
        /// The delay before the next delivery; `None` for the queue's backoff.
        after: Option<Duration>,
        /// Why the delivery failed.
        reason: String,
    },
    /// The delivery failed, but not because of the record. That counts for the breaker, and uses up no delivery.
    NackUncounted {
        /// The delay before the next delivery; `None` for the queue's backoff.
        after: Option<Duration>,
        /// Why the delivery failed.
        reason: String,
    },
    /// The worker did not try. That is no failure.
    Release {
        /// The delay before the next delivery.
        after: Duration,
    },
    /// The record becomes a dead letter now.
    Reject {
        /// Why the record can't be processed.
        reason: String,
    },
    /// The lease goes on.
    Extend {
        /// For at least this long from now; `None` for the queue's lease.
        by: Option<Duration>,
    },
    /// The worker tried, and was told to slow down. That is no failure, but the attempt counts towards rate limits.
    Throttled {
        /// The delay before the next delivery.
        after: Duration,
    },
    /// A dependency of the worker is down; see [`HandlerError::unavailable`](crate::HandlerError::unavailable).
    Unavailable {
        /// What is down.
        reason: String,
    },
}

/// The durable result of a [`Settle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settled {
    /// The settlement took effect.
    Applied,
    /// The record was done already, perhaps by an earlier copy of this settlement.
    AlreadyDone,
    /// The lease has ended, perhaps by an earlier copy of this settlement. An acknowledgement or a rejection still
    /// applies until the record is leased again.
    NotHeld,
}
