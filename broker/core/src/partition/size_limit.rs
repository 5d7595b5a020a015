//! The size limit of a topic whose retention follows groups. A partition of that size refuses publishes.
//!
//! The size is that of the retained records, on the replica and in the bucket. The files can't stand in for it: a
//! segment keeps its deleted records until it is full, which it never becomes while publishes are refused.
//!
//! An exact measurement reads the log, so the leader adds the admitted batches to its last one. A partition can exceed
//! its limit by the batches that are in flight.

use std::time::{Duration, Instant};

use busbar_machine::partition::Slot;
use busbar_proto::{ErrorCode, Offset, Refusal, Term};
use parking_lot::Mutex;

use super::{PartitionSet, Replica, log::PartitionLog};
use crate::{
    config::{ByteSize, Millis},
    env::{Clock, clock::Downtime},
};

/// An estimate also counts duplicates, and misses what an erasure has freed. So it is used only for this long.
const ESTIMATE_LIFETIME: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How full a partition is. Only its leader keeps this up to date.
#[derive(Default)]
pub struct Fill {
    local: tokio::sync::Mutex<Option<Estimate>>,
    in_bucket: Mutex<InBucket>,
}

/// The retained records that are only in the bucket.
#[derive(Clone, Copy, Default)]
pub struct InBucket {
    /// The records' size, to a block.
    pub bytes: u64,
    pub(crate) min_age_ms: u64,
    /// All records below this offset are older than `min_age_ms`.
    pub(crate) aged_below: Offset,
}

/// The bytes of the replica's retained records.
#[derive(Clone, Copy)]
struct Estimate {
    bytes: u64,
    /// The local start of an exact measurement. `None` if `bytes` is only an upper bound.
    exact_from: Option<Offset>,
    term: Term,
    until: Instant,
    /// Whether the oldest record is below the minimum age. Found out at the first refusal.
    is_young: Option<bool>,
}

impl Fill {
    /// The last measurement of the bucket.
    pub fn in_bucket(&self) -> InBucket {
        *self.in_bucket.lock()
    }

    pub(crate) fn set_in_bucket(&self, in_bucket: InBucket) {
        *self.in_bucket.lock() = in_bucket;
    }
}

/// Counts a batch, or returns its refusal if the partition is full. The batch's size does not decide, or small batches
/// would starve a large one.
pub(super) async fn admit(set: &PartitionSet, slot: Slot, bytes: usize, clock: &dyn Clock) -> Option<Box<Refusal>> {
    let limit = set.config().refusing_bytes()?;
    // Boxed, so that the future of every other publish stays small.
    Box::pin(admit_within(set, slot, bytes as u64, limit, clock)).await
}

async fn admit_within(
    set: &PartitionSet,
    slot: Slot,
    bytes: u64,
    limit: u64,
    clock: &dyn Clock,
) -> Option<Box<Refusal>> {
    let now = clock.now();
    let position = slot.map_or(Ok(0), |partition| set.partitions().binary_search(&partition)).ok()?;
    let log = set.log(position);
    let mut known = log.fill.local.lock().await;

    let (local_start, _) = log.bounds();
    let (log_start, ..) = log.stable_bounds();
    let room = if log_start < local_start { limit.saturating_sub(log.fill.in_bucket().bytes) } else { limit };
    let term = set.group().leadership().term;
    // Only an exact measurement of the current records may refuse a batch.
    let is_usable =
        |it: &Estimate| it.term == term && now < it.until && (it.bytes < room || it.exact_from == Some(local_start));
    let mut estimate = match known.filter(is_usable) {
        Some(estimate) => estimate,
        None => {
            let most = log.size_bytes().await;
            let exact_from = (most >= room).then_some(local_start);
            let bytes = if exact_from.is_some() { log.retained_bytes().await } else { most };
            Estimate { bytes, exact_from, term, until: now + ESTIMATE_LIFETIME, is_young: None }
        }
    };

    let is_full = estimate.bytes >= room;
    let min_age_ms = set.config().retention_min_age_ms.unwrap_or(0);
    if !is_full {
        estimate.bytes += bytes;
    } else if estimate.is_young.is_none() {
        estimate.is_young = Some(is_oldest_young(log, min_age_ms, clock).await);
    }
    *known = Some(estimate);

    // A publisher may have no right to learn of the groups, so the message names none.
    is_full.then(|| {
        let partition = set.partitions()[position];
        let limit = ByteSize::new(limit);
        let cause = if estimate.is_young == Some(true) {
            let min_age = Millis::new(min_age_ms);
            format!(
                "keeps even finished records for the minimum age of {min_age}, which its oldest record has not \
                 reached: lower that with `busbar topic set --retention-min-age`"
            )
        } else {
            "keeps its oldest record until the topic's groups have finished it: run the groups".to_owned()
        };
        let full = format!("partition {partition} has reached its topic's size limit of {limit}");
        let message = format!("{full}, and {cause}, or raise the limit");
        Box::new(ErrorCode::TopicFull.refusal(message).retry_after(RETRY_DELAY))
    })
}

async fn is_oldest_young(log: &PartitionLog, min_age_ms: u64, clock: &dyn Clock) -> bool {
    let (log_start, ..) = log.stable_bounds();
    if log_start < log.bounds().0 {
        let in_bucket = log.fill.in_bucket();
        return min_age_ms > 0 && in_bucket.aged_below <= log_start;
    }
    let before_ms = clock.older_than(min_age_ms, Downtime::Counts);
    log.oldest_time_ms().await.is_some_and(|appended_ms| appended_ms > before_ms)
}

/// A replica's size for a description. Deleted records never take it to the limit, which would show it as full.
pub(crate) async fn described_bytes(replica: &Replica) -> u64 {
    let most = replica.size_bytes().await;
    let may_be_full = replica.config().refusing_bytes().is_some_and(|limit| most >= limit);
    if may_be_full { replica.log().retained_bytes().await } else { most }
}
