//! Access to the bucket: requests, caches, and reading and changing a Raft group's tree of objects. It knows nothing of
//! Raft, so tools use it without a cluster.
//!
//! ```text
//!   URL/CLUSTER_ID/topics/TOPIC_ID/FIRST_PARTITION/manifests/EPOCH-NUMBER
//!                                                  objects/EPOCH-NUMBER
//!                                                  diverged/EPOCH-NUMBER    manifests of a history that was lost
//!                  catalog/GENERATION-TERM-INDEX-VERSION                     backups
//!                  groups/SHARD/GENERATION-TERM-INDEX-VERSION
//! ```

mod backups;
mod cache;
mod dir;
mod draft;
pub(crate) mod offsets;
mod source_cluster;
mod store;
mod sweep;
mod tree;

pub use backups::{BackupName, Newest};
pub use dir::{DIVERGED, Dir, MANIFESTS, OBJECTS};
pub(crate) use draft::{Draft, Roots};
pub use source_cluster::{ClusterChoice, SourceCluster};
pub(crate) use source_cluster::{newest_tree, refusal, visit_groups};
pub use store::{Operation, RemoteStore, RequestCounts};
pub(crate) use sweep::sweep;
pub use tree::{Block, Tree, Walk};
