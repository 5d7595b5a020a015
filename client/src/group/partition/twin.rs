//! Keeps a replayed record apart from the other records of its key.
//!
//! A partition of the group's replay topic and its *twin* in the original topic have the same keys, and the coordinator
//! assigns both to one member. Each has a window of its own.
//!
//! Invariants:
//! - a replay is delivered only while the member has its twin open, and the twin is released last, so no other member
//!   has the key meanwhile;
//! - under key order, neither window leases a key that the other has leased, and under partition order, any record
//!   while the other has one;
//! - only the task that starts deliveries locks both partitions at once, so there is no deadlock.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::AssignedPartition;

/// Stands for all keys, under partition order. No key has this hash.
pub(super) const ANY_KEY: u64 = u64::MAX;

/// A partition's link to its twin.
#[derive(Debug, Default)]
pub(in crate::group) struct Twin {
    partition: Mutex<Weak<AssignedPartition>>,
    /// The key for which the next replay waits. The twin yields it, or a busy key would hold the replay back for ever.
    wanted_key: Mutex<Option<u64>>,
}

impl Twin {
    pub(super) fn get(&self) -> Option<Arc<AssignedPartition>> {
        self.partition.lock().upgrade()
    }

    pub(super) fn forget_wanted_key(&self) {
        *self.wanted_key.lock() = None;
    }
}

/// Links a new partition with its twin, if that is among `others`.
pub(in crate::group) fn link<'a>(
    new: &Arc<AssignedPartition>,
    mut others: impl Iterator<Item = &'a Arc<AssignedPartition>>,
) {
    let is_twin = |other: &&Arc<AssignedPartition>| {
        other.claim.partition == new.claim.partition
            && other.origin.is_some() != new.origin.is_some()
            && other.source() == new.source()
    };
    if let Some(twin) = others.find(is_twin) {
        *twin.twin.partition.lock() = Arc::downgrade(new);
        *new.twin.partition.lock() = Arc::downgrade(twin);
    }
}

/// Whether the next record of `owned`, which has this key, must wait for the twin.
pub(super) fn holds_key(owned: &AssignedPartition, key: u64) -> bool {
    let Some(twin) = owned.twin.get() else { return false };
    let is_leased =
        twin.with_window(|window| if key == ANY_KEY { window.unsettled() > 0 } else { window.is_key_leased(key) });
    let is_leased = is_leased == Some(true);
    if owned.origin.is_some() {
        *owned.twin.wanted_key.lock() = is_leased.then_some(key);
        return is_leased;
    }

    let is_wanted = *twin.twin.wanted_key.lock() == Some(key);
    is_leased || (is_wanted && !twin.is_closed())
}
