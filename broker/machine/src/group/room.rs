//! The index of a shard's groups. Most groups of an old shard are abandoned and wait for their offsets to expire, so
//! the index keeps them out of the coordinator's rounds. No group is ever evicted.

use std::collections::BTreeSet;

use busbar_proto::GroupName;

use super::Group;
use crate::capacity::{Occupancy, Tenancy};

/// Finds groups by their state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupIndex {
    pub(super) occupancy: Occupancy<GroupName>,
    pub(super) active: BTreeSet<GroupName>,
}

/// What the index knows of a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct IndexEntry {
    tenancy: Tenancy,
    is_active: bool,
}

impl IndexEntry {
    pub(super) fn of(group: &Group) -> Self {
        let has_work = group.canary().is_some() || group.is_assignment_due() || group.is_unused_by_kafka();
        Self {
            tenancy: Tenancy { bytes: group.bytes(), idle_since_ms: group.is_idle().then_some(group.idle_since_ms) },
            is_active: has_work || !group.is_idle(),
        }
    }
}

impl GroupIndex {
    pub(super) fn add(&mut self, name: &GroupName, entry: IndexEntry) {
        self.occupancy.add(name, entry.tenancy);
        self.active.extend(entry.is_active.then(|| name.clone()));
    }

    pub(super) fn remove(&mut self, name: &GroupName, entry: IndexEntry) {
        self.occupancy.remove(name, entry.tenancy);
        self.active.remove(name);
    }

    pub(super) fn replace(&mut self, name: &GroupName, before: IndexEntry, after: IndexEntry) {
        if before != after {
            self.remove(name, before);
            self.add(name, after);
        }
    }
}
