//! This node's view of the cluster: the state that request handlers and controllers share.
//!
//! | file | contents |
//! |---|---|
//! | `local_node` | the handles to everything below, and to the log, the links and the clock |
//! | `catalog` | the catalog's Raft group: reads, and commands from any node |
//! | `catalog_trust` | whether this node may act on its catalog after a start |
//! | `read_barrier` | the wait until this node's catalog is current |
//! | `refresh` | work that waiting callers share |
//! | `leaders` | the leader of each group and the disk state of each node, from node reports |
//! | `known_bounds` | the bounds of any partition, from the local replica or the leader's report |
//! | `unfinished`, `surveyed`, `due_times` | the records of a partition that a group has not finished, and which of them are lag |
//! | `losses` | the unfinished records that a trim or retention has taken from a group |
//! | `finished` | how far a group has finished a partition, from its coordinator |
//! | `in_sync` | which followers have caught up with this node |
//! | `quorum` | whether a leader has a quorum |
//! | `isolation` | whether this node is cut off from a quorum |
//! | `usability` | which nodes are working, and which are usable for new replicas |
//! | `placement` | the nodes that can take replicas, and the wait for their racks |
//! | `usage` | the sizes and traffic of Raft groups, and the space on the disks |
//! | `storage_quotas` | the usage of storage quotas, and whether a change fits into them |
//! | `healing` | which nodes count as dead, and which of their replicas are not rebuilt |
//! | `node_removal` | the drain and the removal of a node |
//! | `sharing` | how many Raft groups new partitions get |
//! | `move_rate` | the rate of moves, if it is set in the catalog |
//! | `replicas` | the table of replicas on this node |
//! | `serving` | whether this node serves clients |
//! | `floor` | what runs below the lowest feature level that serves clients |
//! | `shards` | the route to the leader of a group's shard |
//! | `shard_topics` | the topic changes that a consumer group shard must apply |
//! | `replay_topics` | deletes a group's replay topics with the group |
//! | `trash` | why deleted topics are purged, and how many were |
//! | `erasures` | the records that this node's replicas hide, and the erasures that it has finished |
//! | `flush` | uploads that can't wait: before a deletion, at a stop, and on request |
//! | `uploads` | how far all partitions with remote storage reach, and how far the bucket has them |
//! | `voters` | which nodes should vote on the catalog |

mod catalog;
mod catalog_trust;
pub mod due_times;
pub mod erasures;
pub(crate) mod finished;
pub mod floor;
pub mod flush;
pub(crate) mod healing;
pub mod in_sync;
pub(crate) mod isolation;
pub(crate) mod known_bounds;
pub mod leaders;
pub mod local_node;
pub(crate) mod losses;
pub mod move_rate;
pub(crate) mod node_removal;
pub(crate) mod placement;
pub(crate) mod quorum;
pub mod read_barrier;
pub(crate) mod refresh;
pub(crate) mod replay_topics;
pub(crate) mod replica_counts;
pub mod replicas;
pub mod serving;
pub(crate) mod shard_topics;
pub(crate) mod shards;
pub(crate) mod sharing;
pub(crate) mod storage_quotas;
pub mod surveyed;
pub(crate) mod table_usage;
pub(crate) mod trash;
pub(crate) mod unfinished;
pub(crate) mod uploads;
pub(crate) mod usability;
pub(crate) mod usage;
pub(crate) mod voters;

pub(crate) use catalog::COMMAND_BYTES_MAX;
pub use catalog::ReplicatedCatalog;
pub use local_node::{Components, LocalNode};
pub(crate) use replicas::LocalReplica;
