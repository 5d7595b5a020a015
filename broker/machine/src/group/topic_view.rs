//! The shard's topic metadata: names and partition counts, copied from the catalog by the shard's leader. A view of an
//! older catalog is rejected, so that a lagging new leader can't delete a topic and its offsets.
//!
//! Invariant: when a topic grows, each group that refers to it gets offset 0 committed in the new partitions before
//! they are assigned. So no member skips their first records, wherever it would start without a commit. Below
//! feature level 14, Kafka's groups are left out. From that level on, abandoned groups are left out if their offsets
//! would fill the shard.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range};

use busbar_proto::{GroupName, Reason, Refusal, TopicId, TopicName};

use super::{
    Group, GroupShard, Outcome, PartitionKey, Topic, TopicInfo, TopicView, hidden, refusal, state::POSITION_BYTES,
};
use crate::capacity;

pub(super) fn update_topics(shard: &mut GroupShard, seen: &TopicView) -> Result<Outcome, Refusal> {
    check_view(shard, seen)?;
    apply_view(shard, seen);
    remove_unused_topics(shard);
    Ok(Outcome::TopicsUpdated)
}

pub(super) fn check_view(shard: &GroupShard, seen: &TopicView) -> Result<(), Refusal> {
    if seen.catalog_version >= shard.catalog_version {
        return Ok(());
    }
    let message = format!(
        "the shard's topics are from catalog version {}, but this view is from version {}: the leader's catalog lags behind",
        shard.catalog_version, seen.catalog_version
    );
    Err(refusal(Reason::NoLeader, message))
}

/// Applies a validated view and rebalances the affected groups.
pub(super) fn apply_view(shard: &mut GroupShard, seen: &TopicView) {
    shard.catalog_version = seen.catalog_version;
    let mut touched: Vec<(TopicId, TopicName)> = Vec::new();

    let superseded = superseded_topics(shard, seen);
    let is_renamed = |new: &&TopicInfo| shard.topics.get(&new.id).is_some_and(|old| old.name != new.name);
    let renamed = seen.known.iter().filter(is_renamed).map(|topic| &topic.id);
    let former = seen.gone.iter().chain(&superseded).chain(renamed).filter_map(|id| shard.topics.get(id));
    let freed_names: Vec<TopicName> = former.map(|topic| topic.name.clone()).collect();
    super::queue::forget_names(shard, &freed_names);

    for &id in seen.gone.iter().chain(&superseded) {
        if let Some(removed) = remove_deleted_topic(shard, id) {
            touched.push((id, removed.name));
        }
    }
    for topic in &seen.known {
        let is_undeleted = hidden::show(shard, topic);
        let is_changed = store_topic(shard, topic);
        if is_undeleted || is_changed {
            touched.push((topic.id, topic.name.clone()));
        }
    }
    if touched.is_empty() {
        return;
    }

    let affected = names_of_groups(shard, |group| touched.iter().any(|(id, name)| group.refers_to(*id, name)));
    for group in &affected {
        shard.rebalance(group);
    }
}

/// The shard's topics whose names have other ids in `seen`. Names are unique, so these topics were deleted,
/// unless `seen` has them under another name.
fn superseded_topics(shard: &GroupShard, seen: &TopicView) -> Vec<TopicId> {
    let mut superseded = Vec::new();
    for new in &seen.known {
        for (&id, old) in &shard.topics {
            if old.name == new.name && id != new.id {
                superseded.push(id);
            }
        }
    }
    superseded.retain(|id| seen.known.iter().all(|known| known.id != *id));
    superseded
}

/// Removes a topic, and hides or removes what groups have stored about it; `None` if the shard does not have the topic.
fn remove_deleted_topic(shard: &mut GroupShard, id: TopicId) -> Option<Topic> {
    let topic = shard.topics.remove(&id)?;
    shard.bytes -= topic.bytes();
    // A queue may have totals without an offset.
    let readers = names_of_groups(shard, |group| group.queue().is_some() || group.refers_to(id, &topic.name));
    let offsets = super::restore::save(readers.iter().map(|name| (name, &shard.groups[name])), |topic| topic == id);
    shard.final_offsets.add(id, shard.catalog_version, offsets);
    if shard.limits.has_level_15 {
        hidden::hide(shard, id, &topic, &readers);
    } else {
        for name in &readers {
            shard.change(name, |group, _| group.remove_topic(id));
        }
    }
    Some(topic)
}

/// Adds or updates a topic, and returns whether it has changed.
fn store_topic(shard: &mut GroupShard, new: &TopicInfo) -> bool {
    let partitions_before = shard.topics.get(&new.id).map_or(new.partitions, |known| known.partitions);
    if partitions_before < new.partitions {
        let are_started = start_partitions(shard, new.id, &new.name, partitions_before..new.partitions);
        // Without room for the offsets the old count stays, and the shard's leader proposes the new one again.
        if !are_started {
            return false;
        }
    }

    let topic = Topic { name: new.name.clone(), partitions: new.partitions };
    if shard.topics.get(&new.id) == Some(&topic) {
        return false;
    }
    shard.bytes += topic.bytes();
    if let Some(replaced) = shard.topics.insert(new.id, topic) {
        shard.bytes -= replaced.bytes();
    }
    true
}

fn names_of_groups(shard: &GroupShard, matches: impl Fn(&Group) -> bool) -> Vec<GroupName> {
    shard.groups.iter().filter(|(_, group)| matches(group)).map(|(name, _)| name.clone()).collect()
}

/// Commits offset 0 in a topic's added partitions for the groups that refer to it. Returns false, and changes
/// nothing, if the shard has no room for that.
fn start_partitions(shard: &mut GroupShard, id: TopicId, name: &TopicName, added: Range<u32>) -> bool {
    let mut groups = names_of_groups(shard, |group| starts_added_partitions(shard, group, id, name));
    let bytes_each = added.len() * POSITION_BYTES;
    if shard.limits.has_level_14 {
        let room = shard.limit_without_reserve().bytes.saturating_sub(shard.bytes);
        leave_out_abandoned(shard, &mut groups, room / bytes_each);
    }

    let fits = groups.len() * bytes_each <= shard.free_bytes();
    if fits {
        for group in &groups {
            shard.change(group, |group, _| group.start_partitions(id, added.clone(), &BTreeMap::new()));
        }
    }
    fits
}

/// Shortens `groups` towards `count_max` by the idle ones with generated names: the largest family first, and its
/// oldest group first. Applications with a random group id leave thousands behind, which must not hold a topic's new
/// partitions back from the other groups. A group with a chosen name may return, so it is never left out.
fn leave_out_abandoned(shard: &GroupShard, groups: &mut Vec<GroupName>, count_max: usize) {
    let surplus = groups.len().saturating_sub(count_max);
    if surplus == 0 {
        return;
    }

    let mut families: BTreeMap<String, usize> = BTreeMap::new();
    let mut abandoned = Vec::new();
    for name in std::mem::take(groups) {
        let family = capacity::family(name.as_str());
        if family != name.as_str() && shard.groups[&name].is_idle() {
            *families.entry(family.to_owned()).or_default() += 1;
            abandoned.push(name);
        } else {
            groups.push(name);
        }
    }

    let family_size = |name: &GroupName| families[capacity::family(name.as_str())];
    abandoned.sort_by_cached_key(|name| (Reverse(family_size(name)), shard.groups[name].idle_since_ms));
    groups.extend(abandoned.into_iter().skip(surplus));
}

fn starts_added_partitions(shard: &GroupShard, group: &Group, id: TopicId, name: &TopicName) -> bool {
    (shard.limits.has_level_14 || group.kafka().is_none()) && is_used_by(shard, group, id, name)
}

fn is_used_by(shard: &GroupShard, group: &Group, id: TopicId, name: &TopicName) -> bool {
    group.refers_to(id, name) || classic_subscriptions(shard, group).is_some_and(|topics| topics.contains_key(name))
}

/// The shard assigns nothing in a classic group. It follows the group's topics only to start their added partitions.
pub(super) fn classic_subscriptions<'a>(
    shard: &GroupShard,
    group: &'a Group,
) -> Option<&'a BTreeMap<TopicName, usize>> {
    Group::classic(Some(group)).ok().filter(|_| shard.limits.has_level_14)?.subscriptions()
}

pub(super) fn awaits_start(shard: &GroupShard, group: &Group, key: PartitionKey) -> bool {
    let Some(topic) = shard.topics.get(&key.topic) else { return false };
    key.partition.get() >= topic.partitions
        && !group.partitions.contains_key(&key)
        && starts_added_partitions(shard, group, key.topic, &topic.name)
}

fn remove_unused_topics(shard: &mut GroupShard) {
    let unused = shard
        .topics
        .iter()
        .filter(|(id, topic)| !shard.groups.values().any(|group| is_used_by(shard, group, **id, &topic.name)));
    let unused: Vec<TopicId> = unused.map(|(id, _)| *id).collect();

    for id in unused {
        if let Some(topic) = shard.topics.remove(&id) {
            shard.bytes -= topic.bytes();
        }
    }
}
