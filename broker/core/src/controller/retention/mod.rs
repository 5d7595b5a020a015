//! Deletion of records, and of the space that they take on the local disk.
//!
//! | loop | job | helpers |
//! |---|---|---|
//! | `log_start` | advances log starts and purges logs | `future_times`, `named_groups` |
//! | `reclaim` | frees the space of deleted records in shared groups | |
//! | `merge` | merges small segments | |
//! | `erasure` | removes deleted records from the disk | |
//! | `requested` | removes the records of the catalog's erasures, and verifies that | `queues`, `shard_history` |
//! | `compaction` | compacts partitions | |
//! | `key_indexes` | removes the dead rows of key indexes | |
//! | `tombstones` | advances tombstone horizons | |

pub(super) mod compaction;
pub(super) mod erasure;
mod future_times;
pub(super) mod key_indexes;
pub(super) mod log_start;
pub(super) mod merge;
mod named_groups;
mod queues;
pub(super) mod reclaim;
pub(super) mod requested;
mod shard_history;
pub(crate) mod tombstones;
