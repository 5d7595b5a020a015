//! A batch between the network and the application: fetched and verified, but not yet decoded into records.

use busbar_proto::{Offset, PartitionId, limits};
use bytes::Bytes;

/// Tells one stay of a partition with a consumer from the stays before: what is left of those must not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AssignmentEpoch(u64);

impl AssignmentEpoch {
    pub(crate) const fn new(raw: u64) -> Self {
        Self(raw)
    }

    pub(crate) const fn get(self) -> u64 {
        self.0
    }
}

/// One checked batch, or word of what the broker's filter passed over.
#[derive(Debug)]
pub(crate) struct FetchedBatch {
    pub(crate) partition: PartitionId,
    pub(crate) assignment_epoch: AssignmentEpoch,
    /// `None`: there is nothing that is wanted below `from`, and it costs [`limits::PASSED_CREDIT_BYTES`].
    pub(crate) batch: Option<Bytes>,
    /// Records below this were handed out before, or are not wanted.
    pub(crate) from: Offset,
}

impl FetchedBatch {
    /// Bytes of credit that it holds.
    pub(crate) fn bytes(&self) -> usize {
        self.batch.as_ref().map_or(limits::PASSED_CREDIT_BYTES, Bytes::len)
    }
}
