//! The faults that tests script for a topic or a partition.

use std::time::Duration;

use busbar_proto::Reason;

/// The fault that a partition's next publish meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublishFault {
    /// No fault: the batch is stored and acknowledged.
    None,
    Refuse(Reason),
    /// `PERMISSION_DENIED`.
    Deny,
    /// Leadership moves to another node, and the response names it.
    NotLeader,
    /// Leadership moves, but the response does not name the new leader.
    NotLeaderNoHint,
    /// `OUTCOME_UNKNOWN`.
    Unknown {
        stored: bool,
    },
    /// The stream breaks.
    Drop {
        stored: bool,
    },
    /// The node loses all its connections.
    Disconnect {
        stored: bool,
    },
    /// This request and all later ones on the stream get no response.
    Hang {
        stored: bool,
    },
    Slow(Duration),
    /// This request is executed and gets its response after a delay. Later requests are not delayed.
    Late(Duration),
    /// The response stream ends cleanly, but the node keeps reading and discarding requests.
    HalfClose,
}

/// The fault that the next batch for a partition's subscription meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeFault {
    None,
    End(Reason),
    /// Leadership moves to another node, and the response names it.
    NotLeader,
    Drop,
    Disconnect,
    /// A byte of the batch is flipped.
    Corrupt,
    /// The batch is skipped.
    Gap,
    /// The batch is sent twice.
    Twice,
}
