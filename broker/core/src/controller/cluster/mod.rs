//! This node's place in the cluster, what it tells its peers, and the upkeep of the catalog.
//!
//! | loop | job | helpers |
//! |---|---|---|
//! | `discovery` | finds peers that have changed their address | |
//! | `isolation` | detects that this node is cut off from a quorum, and when it may use its catalog | |
//! | `disk_stall` | detects that syncs hang | `leadership` |
//! | `registration` | registers this node in the catalog | |
//! | `replacement` | drains and removes the dead node that this one replaces | |
//! | `feature_level` | raises the cluster's feature level | |
//! | `leader_report` | reports this node's leaderships and disk state | |
//! | `quotas` | shares rate limits with the other nodes, and pays waiting requests | |
//! | `storage_quotas` | measures the replicas for storage quotas, and tells the other nodes | |
//! | `racks` | reports this node's rack | |
//! | `tables` | frees room in the catalog's tables, and warns of full ones | |
//! | `endings` | deletes the pauses and bans of groups whose time is over | |
//! | `catalog_voters` | maintains the catalog's Raft membership | |

pub(super) mod catalog_voters;
pub mod discovery;
pub(super) mod disk_stall;
pub(super) mod endings;
pub(super) mod feature_level;
pub(super) mod isolation;
pub(super) mod leader_report;
pub(crate) mod quotas;
pub(super) mod racks;
pub mod registration;
pub(super) mod replacement;
pub(crate) mod storage_quotas;
pub(super) mod tables;
