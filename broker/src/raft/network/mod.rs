//! Peer links: how raft groups talk. Per peer two long-lived connections, the *bulk* lane for log entries and checkpoints
//! and the *control* lane for votes and heartbeats, so that a full pipe never delays an election. All groups are
//! multiplexed on them. What is rare (joining, forwarding, a lost checkpoint) goes by gRPC, on the same port.
//!
//! Hazards handled here: openraft puts no deadline on an append stream, and one black-holed follower would block the
//! leader's retention for ever: [`client`] fails a stream whose oldest request stays unanswered too long. Its default
//! pre-vote grants everything: ours asks the peer.

mod address_book;
pub(crate) mod append_stream;
mod backoff;
pub mod client;
pub mod frames;
pub mod grpc;
mod hooks;
mod identity;
pub mod link;
mod links;
mod protocol;
pub mod rpc_client;
pub mod server;
#[cfg(test)]
mod tests;

pub use address_book::AddressBook;
pub use identity::Identity;
pub use links::Links;
