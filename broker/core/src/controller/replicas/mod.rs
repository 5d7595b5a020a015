//! The life of the replicas on this node: opening, restarting, repairing and removing them.
//!
//! | loop | job | helpers |
//! |---|---|---|
//! | `reconcile` | opens and deletes replicas | `supervisor`, `group_init`, `rebuild`, `removal` |
//! | `repair` | repairs known damage from other replicas | `supervisor`, `offset_range`, `rebuilt_store` |
//! | `rollback` | lets replicas catch up after the data directory was restored from an older copy | |
//! | `conflicts` | stops, archives and replaces replicas with another history | `removal` |
//! | `scrub` | searches segments and stores for damage | |

pub(super) mod conflicts;
pub mod group_init;
pub(crate) mod offset_range;
pub mod rebuild;
mod rebuilt_store;
pub(super) mod reconcile;
pub mod removal;
pub(super) mod repair;
pub(super) mod rollback;
pub(super) mod scrub;
pub(crate) mod stale_replica;
pub(super) mod supervisor;
