//! What a worker asks of a queue, and what it gets.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use busbar_machine::group::PartitionKey;
use busbar_proto::{Offset, TopicId};
use tokio::time::Instant;

use super::{Handle, Timer, Version, settings::Rules};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerKind {
    /// The worker names the id of the lease in each settlement, so it can settle at a partition's next leader too.
    Native,
    /// The worker settles only in the session that leased the record. A partition's settlements apply all or not at
    /// all, and only while their leases run.
    Kafka,
}

/// How a worker ends or extends a lease. Without `after` or `by`, the queue's backoff or lease applies.
#[derive(Clone, Debug)]
pub enum Action {
    Ack,
    /// The delivery failed.
    Nack {
        after: Option<Duration>,
        reason: Arc<str>,
        counts: bool,
        /// The worker has evidence that its dependencies work, or expects Kafka's exact limit.
        blames_record: bool,
    },
    /// A dependency of the worker is down. That uses up no delivery.
    Unavailable {
        reason: Arc<str>,
    },
    /// The worker did not try. Neither the limit on deliveries nor the breaker counts it.
    Release {
        after: Duration,
        reason: Option<Arc<str>>,
    },
    Reject {
        reason: Arc<str>,
    },
    Extend {
        by: Option<Duration>,
    },
    /// Kafka's acknowledgement of offsets without a record. It is never refused.
    Gap,
}

#[derive(Clone, Debug)]
pub struct Settlement {
    pub offsets: Range<Offset>,
    /// `None` for a Kafka worker, whose leases all have one id.
    pub lease_id: Option<u64>,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settled {
    Applied,
    /// The settlement's first record was done before.
    AlreadyDone,
    /// A lease has ended, or belongs to another worker. For a Kafka worker, also if that holds for another settlement
    /// of the partition.
    NotHeld,
}

/// A request for records.
#[derive(Clone, Debug)]
pub(crate) struct Want {
    pub(crate) worker: u64,
    pub(crate) kind: WorkerKind,
    pub(crate) lease_id: u64,
    pub(crate) version: Arc<str>,
    pub(crate) partitions: BTreeMap<PartitionKey, Arc<Rules>>,
    /// The topics in which a rate limit applies.
    pub(crate) metered: BTreeSet<TopicId>,
    pub(crate) records_max: usize,
    pub(crate) bytes_max: usize,
}

#[derive(Clone, Debug)]
pub struct LeasedRecord {
    pub offset: Offset,
    /// The deliveries that count towards the limit, with this one.
    pub attempt: u32,
    /// All deliveries that this leader knows of.
    pub deliveries: u32,
    pub last_failure: Option<Arc<str>>,
}

/// What is left of a request's limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) records: usize,
    pub(super) bytes: usize,
    /// The first record of a response is leased whatever its size.
    pub(super) is_empty_response: bool,
    pub(super) takes_suspect: bool,
}

/// The records of one partition that a request has leased.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    /// In offset order.
    pub(crate) records: Vec<LeasedRecord>,
    /// The records that are timers, with their checks before this lease.
    pub(crate) timers: Vec<(Offset, Timer)>,
    pub(super) bytes: usize,
    /// Set if the only record is delivered alone, because it may have crashed a worker: a token for this delivery.
    pub(crate) isolation: Option<u64>,
}

/// A principal that reads a topic under a rate limit.
pub(crate) type Payer = (TopicId, Arc<str>);

/// Leases that may be handed out once `version` is committed.
pub(crate) struct Grant {
    pub(crate) handle: Arc<Handle>,
    pub(crate) leases: Leases,
    pub(crate) version: Version,
    pub(crate) until: Instant,
    /// The partition's [`erasure_version`](super::Batches::erasure_version) before the records were read.
    pub(crate) erasure_version: u64,
    /// Set until the request has begun to pay a rate limit for the leases.
    pub(crate) debtor: Option<Payer>,
}
