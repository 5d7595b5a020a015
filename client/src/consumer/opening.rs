//! The ids of one opening of a subscription: its assignment epoch, its stream and its id on the wire. They distinguish
//! the current opening's messages from stale ones.

use busbar_proto::{NodeId, PartitionId, limits};

use super::start::StartAt;
pub(crate) use crate::record::AssignmentEpoch;

/// Identifies one opening of one subscription on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SubscriptionId(u32);

impl SubscriptionId {
    const PARTITION_BITS: u32 = 14;

    pub(crate) fn new(partition: PartitionId, opening: u32) -> Self {
        Self(opening << Self::PARTITION_BITS | partition.get())
    }

    pub(crate) const fn from_wire(raw: u32) -> Self {
        Self(raw)
    }

    pub(crate) const fn get(self) -> u32 {
        self.0
    }

    pub(crate) const fn partition(self) -> PartitionId {
        PartitionId::new(self.0 & ((1 << Self::PARTITION_BITS) - 1))
    }
}

const _: () = assert!(limits::PARTITIONS_PER_TOPIC_MAX <= 1 << SubscriptionId::PARTITION_BITS);

/// Identifies one stream to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamId {
    pub(crate) node: NodeId,
    pub(crate) number: u64,
}

/// The parameters of a request to open a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Opening {
    pub(crate) id: SubscriptionId,
    pub(crate) from: StartAt,
    pub(crate) credit: u64,
}
