//! A batch between the network and the application: fetched and verified, but not yet decoded into records.
//!
//! A broker sends only as many bytes as the consumer has granted it as credit.

use busbar_proto::{Offset, PartitionId, batch::BatchHeader, limits};
use bytes::Bytes;

/// Distinguishes one assignment of a partition to a consumer from earlier ones, whose data must be ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AssignmentEpoch(u64);

impl AssignmentEpoch {
    pub(crate) const fn new(raw: u64) -> Self {
        Self(raw)
    }
}

/// One verified batch, or a range that the broker's filter skipped.
#[derive(Clone, Debug)]
pub(crate) struct FetchedBatch {
    pub(crate) partition: PartitionId,
    pub(crate) assignment_epoch: AssignmentEpoch,
    /// `None` means that no record below `from` matches. Such a range costs [`limits::PASSED_CREDIT_BYTES`].
    pub(crate) batch: Option<Bytes>,
    /// Records below this offset were returned before or are not wanted.
    pub(crate) from: Offset,
    /// Retention removed the records below `from`. Such a notice has no batch and costs no credit.
    pub(crate) follows_removed: bool,
}

impl FetchedBatch {
    /// The bytes of flow-control credit that this batch or range holds.
    pub(crate) fn bytes(&self) -> usize {
        if self.follows_removed { 0 } else { self.batch.as_ref().map_or(limits::PASSED_CREDIT_BYTES, Bytes::len) }
    }

    /// The batch with its header, which has been verified.
    pub(crate) fn into_batch(self) -> Option<(BatchHeader, Bytes)> {
        self.batch.and_then(|batch| Some((BatchHeader::parse(&batch).ok()?, batch)))
    }
}
