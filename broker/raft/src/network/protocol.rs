//! Constants and error frames of the peer protocol that both ends of a link use.

use busbar_peer::{self as wire, frame::Body};

/// The version of the peer protocol.
pub(super) const PROTOCOL: u32 = 2;
/// Bytes that one group may have in flight to one follower.
pub(super) const WINDOW_BYTES: usize = 8 << 20;
/// Requests that one group may have in flight to one follower. The receiver queues as many.
pub(super) const WINDOW_REQUESTS: usize = 64;
/// Reason for a refused hello: the node was removed from the cluster. It must exit.
pub(super) const NODE_REMOVED: &str = "NODE_REMOVED";
/// Reason for a refused hello: the node's data directory is not the one that it registered with. It must exit.
pub(super) const DATA_LOST: &str = "DATA_LOST";
/// Reason for a refused hello: the node's cluster has another name or id.
pub(super) const WRONG_CLUSTER: &str = "WRONG_CLUSTER";
/// Reason for a refused hello: the node speaks another version of this protocol.
pub(super) const WRONG_PROTOCOL: &str = "WRONG_PROTOCOL";
/// Reason for a refused hello: another process runs as this node, at another address.
pub(super) const DUPLICATE_NODE: &str = "DUPLICATE_NODE";

/// The response to a request that failed without a specific reason code.
pub(super) fn failed(message: &str) -> Body {
    Body::Failed(wire::Failed { reason: "FAILED".to_owned(), message: message.to_owned() })
}

/// The response to a request on an append stream that is closed.
pub(super) fn stream_ended() -> Body {
    Body::Failed(wire::Failed { reason: "STREAM_ENDED".to_owned(), message: "this append stream is closed".to_owned() })
}
