//! The transport between the replicas of Raft groups. A node has two long-lived connections to each peer: the *bulk*
//! lane for log entries and checkpoints, and the *control* lane for votes and heartbeats. So a full connection never
//! delays an election. All groups are multiplexed on these links. Infrequent calls (joining, forwarding, fetching a
//! lost checkpoint) use gRPC on the same port.
//!
//! [`client`] works around two properties of openraft. It sets no deadline on an append stream, so one black-holed
//! follower would block the leader's retention forever: the client fails a stream whose oldest request times out. And
//! its default pre-vote is always granted: the client asks the peer.

mod address_book;
pub(crate) mod append_stream;
mod backoff;
mod call_progress;
mod checkpoint_chunks;
pub mod client;
mod commit_delay;
mod copy_throttle;
pub(crate) mod followers;
pub mod frames;
pub mod grpc;
mod hooks;
mod identity;
mod leader_view;
pub mod link;
mod links;
mod protocol;
mod receipts;
pub mod relay;
mod request_source;
pub mod router;
pub mod routes;
pub mod rpc_client;
pub mod server;
#[cfg(test)]
mod slow_link_tests;
#[cfg(test)]
mod tests;

pub use address_book::AddressBook;
pub use address_book::Source;
pub use hooks::PeerHooks;
pub use identity::Identity;
pub use identity::{Conflict, Rejection, replacement_steps};
pub use links::Links;
