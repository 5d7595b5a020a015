//! What is written to a partition: a batch as a listener passes it, and the requests in the sequencer's queue.

use std::sync::Arc;

use busbar_machine::{
    partition::{Slot, Verified},
    transaction::Marker,
};
use busbar_proto::{
    Reason, Refusal,
    batch::{BatchHeader, ChunkedBatch},
};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    RecordScan,
    conditions::KeyedWrite,
    key_expiry::Expiries,
    sequencer::{Precondition, PublishResult},
};
use crate::admission::storage::Charge;

/// About what a marker and its summary add to an entry.
const MARKER_BYTES: usize = 128;

/// Called once with the outcome of a write.
pub type Respond = Box<dyn FnOnce(PublishResult) + Send>;

/// A batch that a client wants to publish.
#[derive(Clone)]
pub struct PublishBatch {
    /// The whole batch, not verified.
    pub batch: ChunkedBatch,
    /// The producer's digest of the record headers; valid or empty.
    pub digest: Bytes,
    /// The producer's digest of the record keys; valid or empty. Without it, the leader of a compacted topic reads the
    /// keys from the records. A topic with a key index ignores the digest.
    pub keys: Bytes,
    /// What the listener has found in the records, if it has read them.
    pub scan: Option<RecordScan>,
    /// The batch is refused after this time, in milliseconds since the Unix epoch.
    pub deadline_unix_ms: Option<i64>,
    /// Whether publishes to other partitions wait until this one is admitted.
    pub blocks_other_partitions: bool,
    /// The batch is refused unless this holds when its turn comes.
    pub precondition: Option<Arc<dyn Precondition>>,
    /// Required for a batch with the transactional bit, and ignored for others.
    pub transaction: Option<TransactionalWrite>,
}

/// Refuses a publish whose deadline has passed. Both times are in milliseconds since the Unix epoch.
pub(crate) fn check_deadline(deadline_unix_ms: Option<i64>, now_ms: i64) -> Result<(), Refusal> {
    if deadline_unix_ms.is_some_and(|deadline| deadline < now_ms) {
        return Err(Refusal::new(Reason::DeadlineExceeded, "the publish's deadline passed before it was stored"));
    }
    Ok(())
}

/// How a batch joins its producer's transaction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionalWrite {
    /// The transactional id, which the caller must have the right to use.
    pub id: Arc<str>,
    /// Whether the partition adds itself to the transaction. In version 1 of Kafka's protocol, the client adds it.
    pub adds_partition: bool,
}

/// A verified and admitted batch, queued for the sequencer.
pub struct Publish {
    /// The partition.
    pub slot: Slot,
    /// The verified header. If the leader has read the records, it has their maximum timestamp.
    pub header: BatchHeader,
    /// Whether the records get the leader's time.
    pub stamps_time: bool,
    /// The whole batch.
    pub batch: ChunkedBatch,
    /// The producer's digest of the record headers, stored after the batches; valid or empty.
    pub digest: Bytes,
    /// The producer's digest of the record keys, stored after the header digests; valid or empty.
    pub keys: Bytes,
    /// The batch is refused after this time, in milliseconds since the Unix epoch.
    pub deadline_unix_ms: Option<i64>,
    /// The batch is refused unless this holds.
    pub precondition: Option<Arc<dyn Precondition>>,
    /// Set if the topic has a key index.
    pub(crate) keyed: Option<Box<KeyedWrite>>,
    /// The transaction of the batch.
    pub verified: Option<Verified>,
    /// The storage quota that the batch counts towards.
    pub quota: Option<Charge>,
    /// Set if the partition has reached its size limit.
    pub(crate) full: Option<Box<Refusal>>,
    /// Called once with the outcome.
    pub respond: Respond,
    /// The bytes taken from the group's and the node's budget, released on drop.
    pub permits: [OwnedSemaphorePermit; 2],
}

/// An item of the sequencer's queue. Each goes into one entry.
#[allow(clippy::large_enum_variant, reason = "a box would cost each publish an allocation")]
pub(crate) enum Request {
    Publish(Publish),
    Markers(Vec<(Slot, Marker, Respond)>),
    /// With the bytes taken from the group's and the node's budget.
    Expiries(Expiries, Respond, [OwnedSemaphorePermit; 2]),
}

impl Request {
    /// The bytes that the request adds to an entry.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Publish(publish) => publish.batch.len() + publish.digest.len() + publish.keys.len(),
            Self::Markers(markers) => markers.len() * MARKER_BYTES,
            Self::Expiries(expiries, ..) => expiries.bytes(),
        }
    }

    pub(super) fn refuse(self, refusal: Refusal) {
        match self {
            Self::Publish(publish) => (publish.respond)(Err(refusal)),
            Self::Markers(markers) => markers.into_iter().for_each(|(_, _, respond)| respond(Err(refusal.clone()))),
            Self::Expiries(_, respond, _) => respond(Err(refusal)),
        }
    }
}
