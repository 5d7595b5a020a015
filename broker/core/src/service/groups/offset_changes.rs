//! The old and new offsets in the audit records that a group's coordinator writes.

use busbar_machine::group::{Group, PartitionKey};
use busbar_proto::{GroupName, Offset};

use crate::{
    cluster::LocalNode,
    groups::Shard,
    service::audit::{Changes, topic_name},
};

/// The offsets that a request replaces: the partition, the old offset and the new one.
pub(crate) struct OffsetChanges(Vec<(PartitionKey, Option<Offset>, Option<Offset>)>);

impl OffsetChanges {
    /// The `new` offsets that differ from the committed ones.
    pub(super) fn of_commit(
        shard: &Shard,
        group: &GroupName,
        new: impl Iterator<Item = (PartitionKey, Option<Offset>)>,
    ) -> Self {
        let machine = shard.read();
        let group = machine.group(group);
        let all = new.map(|(key, offset)| (key, group.and_then(|group| committed(group, key)), offset));
        Self(all.filter(|(_, old, new)| old != new).collect())
    }

    /// The deletion of the offsets in the partitions that `is_deleted` selects.
    pub(crate) fn of_deletion(shard: &Shard, group: &GroupName, is_deleted: impl Fn(&PartitionKey) -> bool) -> Self {
        let machine = shard.read();
        let Some(group) = machine.group(group) else { return Self(Vec::new()) };
        let keys = group.partitions().keys().copied().filter(is_deleted);
        Self(keys.filter_map(|key| Some((key, Some(committed(group, key)?), None))).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an offset goes back or is removed.
    pub(super) fn rewinds(&self) -> bool {
        self.0.iter().any(|(_, old, new)| new < old)
    }

    /// Reads the catalog, so the shard must not be locked.
    pub(crate) fn audited(&self, node: &LocalNode) -> Changes {
        let mut changes = Changes::default();
        for (key, old, new) in &self.0 {
            let topic = node.catalog.read(|catalog| topic_name(catalog, key.topic));
            let name = format!("{topic}/{} offset", key.partition);
            changes.replace(&name, old.map(|offset| offset.get()), new.map(|offset| offset.get()));
        }
        changes
    }
}

fn committed(group: &Group, key: PartitionKey) -> Option<Offset> {
    Some(group.partitions().get(&key)?.committed.as_ref()?.offset)
}
