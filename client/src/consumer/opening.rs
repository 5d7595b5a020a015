//! The ids of one opening of a subscription: its assignment epoch, its stream and its id on the wire. They distinguish
//! the current opening's messages from stale ones.

use busbar_proto::NodeId;

use super::start::StartAt;
pub(crate) use crate::record::AssignmentEpoch;

/// Identifies one opening of one subscription on its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SubscriptionId(u32);

impl SubscriptionId {
    pub(crate) const fn new(raw: u32) -> Self {
        Self(raw)
    }

    pub(crate) const fn get(self) -> u32 {
        self.0
    }
}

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
