//! Access to the bucket: requests, caches, and reading and changing a Raft group's tree of objects. It knows nothing of
//! Raft, so tools use it without a cluster.
//!
//! ```text
//!   URL/CLUSTER_ID/topics/TOPIC_ID/FIRST_PARTITION/manifests/EPOCH-NUMBER
//!                                                  objects/EPOCH-NUMBER
//!                                                  diverged/EPOCH-NUMBER    manifests of a history that was lost
//! ```

mod cache;
mod dir;
mod draft;
mod store;
mod sweep;
mod tree;

pub use dir::{DIVERGED, Dir, MANIFESTS, OBJECTS};
pub(crate) use draft::{Draft, Roots};
pub use store::{Operation, RemoteStore, RequestCounts};
pub(crate) use sweep::sweep;
pub use tree::{Block, Tree, Walk};
