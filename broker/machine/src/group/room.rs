//! The room for groups in a shard. Most groups of an old shard are abandoned and wait for their offsets to expire, so an
//! index keeps them out of the coordinator's rounds. No group is ever evicted.

use std::collections::BTreeSet;

use busbar_proto::{GroupName, Reason, Refusal, limits};

use super::{Group, GroupShard, refusal};
use crate::capacity::{self, Occupancy, Size, Tenancy, Usage};

/// Finds groups by their state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupIndex {
    pub(super) occupancy: Occupancy<GroupName>,
    active: BTreeSet<GroupName>,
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

impl GroupShard {
    /// The groups that may need their coordinator, by name: those with members, pending offsets or a canary, and Kafka
    /// groups that have nothing.
    pub fn active_groups(&self) -> impl Iterator<Item = (&GroupName, &Group)> {
        self.index.active.iter().filter_map(|name| self.groups.get_key_value(name))
    }

    /// The groups without members and pending offsets, the last used one first.
    pub fn idle_groups(&self) -> impl Iterator<Item = (&GroupName, &Group)> {
        self.index.occupancy.idle().rev().filter_map(|(_, name)| self.groups.get_key_value(name))
    }

    /// The groups that are in use, and then at most `idle_max` that were used last.
    pub fn recent_groups(&self, idle_max: usize) -> impl Iterator<Item = (&GroupName, &Group)> {
        self.active_groups().filter(|(_, group)| !group.is_idle()).chain(self.idle_groups().take(idle_max))
    }

    /// How full the shard's tables are.
    pub fn usage(&self, now_ms: i64) -> Vec<Usage> {
        let limit = self.limit_without_reserve();
        let mut all = vec![
            Usage { table: "groups", used: self.groups.len(), limit: limit.entries },
            Usage { table: "group_bytes", used: self.bytes, limit: limit.bytes },
        ];
        all.extend(self.transactions.usage(now_ms));
        all
    }

    /// Checks that the group exists, or may be created.
    pub(super) fn check_room_for(&self, name: &GroupName) -> Result<(), Refusal> {
        if self.groups.contains_key(name) {
            return Ok(());
        }
        if self.groups.len() >= self.limits.groups_with_reserve() {
            let message = format!("this shard has the maximum of {} groups: delete unused ones", self.groups.len());
            return Err(refusal(Reason::LimitReached, message));
        }
        if self.limits.has_reserves && !self.index.occupancy.admits(name.as_str(), self.limit_without_reserve()) {
            let advice = "reuse names, delete unused groups, or lower groups.offsets_retention_ms";
            return Err(capacity::no_room("the groups of this shard", name.as_str(), advice));
        }
        Ok(())
    }

    fn limit_without_reserve(&self) -> Size {
        Size { entries: self.limits.groups, bytes: self.limits.bytes.min(limits::LARGE_SHARD_BYTES_MAX) }
    }
}
