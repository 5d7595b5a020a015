//! The shard's topic metadata: names and partition counts, copied from the catalog by the shard's leader. A view of an
//! older catalog is rejected, so that a lagging new leader can't delete a topic and its offsets.
//!
//! Invariant: when a topic grows, each group that refers to it gets offset 0 committed in the new partitions before
//! they are assigned. So no member skips their first records, wherever it would start without a commit. Kafka
//! groups are left out: their clients expect `auto.offset.reset` to apply.

use std::ops::Range;

use busbar_proto::{GroupName, Reason, Refusal, TopicId, TopicName};

use super::{GroupShard, Outcome, command::TopicView, refusal, state::POSITION_BYTES};

/// A topic as the catalog has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// Its name.
    pub name: TopicName,
    /// How many partitions it has.
    pub partitions: u32,
}

/// Upper bound on a topic's encoded size, without its name.
const TOPIC_BYTES: usize = 32;

impl Topic {
    pub(super) fn bytes(&self) -> usize {
        TOPIC_BYTES + self.name.as_str().len()
    }
}

impl GroupShard {
    pub(super) fn update_topics(&mut self, seen: &TopicView) -> Result<Outcome, Refusal> {
        self.check_view(seen)?;
        self.apply_view(seen);
        self.remove_unused_topics();
        Ok(Outcome::TopicsUpdated)
    }

    pub(super) fn check_view(&self, seen: &TopicView) -> Result<(), Refusal> {
        if seen.catalog_version >= self.catalog_version {
            return Ok(());
        }
        let message = format!(
            "the shard's topics are from catalog version {}, but this view is from version {}: the leader's catalog lags behind",
            self.catalog_version, seen.catalog_version
        );
        Err(refusal(Reason::NoLeader, message))
    }

    /// Applies a validated view and rebalances the affected groups.
    pub(super) fn apply_view(&mut self, seen: &TopicView) {
        self.catalog_version = seen.catalog_version;
        let mut touched: Vec<(TopicId, TopicName)> = Vec::new();
        // Names are unique, so an older topic with the same name was deleted.
        let same_name: Vec<TopicId> = seen
            .known
            .iter()
            .flat_map(|new| self.topics.iter().filter(|(id, old)| old.name == new.name && **id != new.id))
            .map(|(id, _)| *id)
            .collect();
        for id in seen.gone.iter().chain(&same_name) {
            if let Some(topic) = self.topics.remove(id) {
                self.bytes -= topic.bytes();
                // A queue may have totals without an offset.
                let readers =
                    self.groups.iter().filter(|(_, it)| it.queue().is_some() || it.refers_to(*id, &topic.name));
                let groups: Vec<GroupName> = readers.map(|(name, _)| name.clone()).collect();
                for group in &groups {
                    self.change(group, |group, _| group.remove_topic(*id));
                }
                touched.push((*id, topic.name));
            }
        }
        for new in &seen.known {
            let topic = Topic { name: new.name.clone(), partitions: new.partitions };
            let before = self.topics.get(&new.id).map_or(new.partitions, |known| known.partitions);
            // Without room for the offsets the old count stays, and the shard's leader proposes the new one again.
            if before < new.partitions && !self.start_partitions(new.id, &new.name, before..new.partitions) {
                continue;
            }
            if self.topics.get(&new.id) != Some(&topic) {
                self.bytes += topic.bytes();
                touched.push((new.id, topic.name.clone()));
                if let Some(before) = self.topics.insert(new.id, topic) {
                    self.bytes -= before.bytes();
                }
            }
        }
        if touched.is_empty() {
            return;
        }
        let affected =
            self.groups.iter().filter(|(_, group)| touched.iter().any(|(id, name)| group.refers_to(*id, name)));
        let groups: Vec<GroupName> = affected.map(|(name, _)| name.clone()).collect();
        for group in &groups {
            self.rebalance(group);
        }
    }

    /// Commits offset 0 in a topic's added partitions for the groups that refer to it. Returns false, and changes
    /// nothing, if the shard has no room for that.
    fn start_partitions(&mut self, id: TopicId, name: &TopicName, added: Range<u32>) -> bool {
        let groups = self.groups.iter().filter(|(_, group)| group.kafka().is_none() && group.refers_to(id, name));
        let groups: Vec<GroupName> = groups.map(|(name, _)| name.clone()).collect();
        let fits = groups.len() * added.len() * POSITION_BYTES <= self.free_bytes();
        if fits {
            for group in &groups {
                self.change(group, |group, _| group.start_partitions(id, added.clone()));
            }
        }
        fits
    }

    fn remove_unused_topics(&mut self) {
        let unused = self
            .topics
            .iter()
            .filter(|(id, topic)| !self.groups.values().any(|group| group.refers_to(**id, &topic.name)));
        let unused: Vec<TopicId> = unused.map(|(id, _)| *id).collect();
        for id in unused {
            if let Some(topic) = self.topics.remove(&id) {
                self.bytes -= topic.bytes();
            }
        }
    }
}
