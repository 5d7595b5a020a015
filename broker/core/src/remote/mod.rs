//! Access to the bucket: requests, caches, and reading and changing a Raft group's tree of objects. It knows nothing of
//! Raft, so tools use it without a cluster.
//!
//! ```text
//!   URL/CLUSTER_ID/topics/TOPIC_ID/FIRST_PARTITION/manifests/EPOCH-NUMBER
//!                                                  spares/EPOCH-NUMBER      second copies of manifests
//!                                                  objects/EPOCH-NUMBER
//!                                                  diverged/EPOCH-NUMBER    manifests that were set aside
//!                  catalog/GENERATION-TERM-INDEX-VERSION                     backups
//!                  groups/SHARD/GENERATION-TERM-INDEX-VERSION
//!                  diverged/catalog/, diverged/groups/SHARD/                 backups of another history
//!                  heartbeats/EPOCH-NUMBER
//! ```

mod backups;
mod cache;
mod dir;
mod draft;
mod failing_jobs;
pub(crate) mod flush_state;
mod losses;
pub(crate) mod offsets;
mod search;
mod source_cluster;
mod store;
mod sweep;
mod thinning;
mod tree;

pub use backups::{BackupName, Newest};
pub use dir::{DIVERGED, Dir, MANIFESTS, OBJECTS, SPARES};
pub(crate) use draft::{Draft, Roots};
pub(crate) use failing_jobs::Duty;
pub use losses::Loss;
pub(crate) use losses::{Inventory, examine_suspects, find_losses, lost_ranges, ranges_text, see_copies};
pub(crate) use search::{Findings, Scanner, Search};
pub use source_cluster::{ClusterChoice, SourceCluster};
pub(crate) use source_cluster::{newest_tree, refusal};
pub use store::{Operation, RemoteStore, RequestCounts};
pub(crate) use sweep::sweep;
pub(crate) use thinning::{ErasureRules, without_deleted};
pub use tree::{Block, Tree, Walk};
