//! Which nodes hold and lead each Raft group.
//!
//! | loop | job | helpers |
//! |---|---|---|
//! | `moves` | moves partitions and leaderships | `copy_slots`, `stale_replica`, `disk_pressure`, `leadership`, `lag` |
//! | `drains` | replaces the targets of a drain that fill up or fail | |
//! | `rebalance` | plans a rebalance and starts its moves | |
//! | `healing` | rebuilds dead replicas, relieves disks and balances, without an operator | `obstacles` |
//! | `replica_growth` | adds the replicas that shards and recovered partitions lack | |

mod copy_slots;
pub(super) mod disk_pressure;
pub(super) mod drains;
pub(super) mod healing;
pub(super) mod lag;
pub(super) mod leadership;
pub(super) mod moves;
mod obstacles;
pub(super) mod rebalance;
pub(super) mod replica_growth;
