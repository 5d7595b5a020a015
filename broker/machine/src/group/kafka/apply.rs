//! Applies a Kafka group's command to its shard. A change of membership is made on a copy, which replaces the original
//! only if the change is accepted and fits. So a refused command leaves the group as it was.

use std::collections::BTreeMap;

use busbar_proto::{GroupName, MemberId, limits};

use super::{
    Change, ConsumerGroup, Heartbeat, KafkaCommand, KafkaError, KafkaGroup, MEMBER_BYTES_MAX, MEMBERSHIP_BYTES_MAX,
    Reply, consumer::Bounds, offsets,
};
use crate::group::{Group, GroupShard, Membership, TopicView, state::GROUP_BYTES};

const SHARD_FULL: KafkaError = KafkaError::LimitReached("the group's shard is full: delete unused groups");
const MEMBER_TOO_LARGE: KafkaError = KafkaError::LimitReached("a member's subscription and metadata exceed 1 MiB");

pub(in crate::group) fn apply(shard: &mut GroupShard, command: KafkaCommand) -> Result<Reply, KafkaError> {
    let KafkaCommand { group: name, now_ms, topics, change } = command;
    if let Some(seen) = &topics {
        record_topics(shard, seen)?;
    }
    let group = shard.groups.get(&name);
    let free_bytes = limits::SHARD_BYTES_MAX.saturating_sub(shard.bytes);
    let bounds = Bounds { topics: &shard.topics, canary: group.and_then(Group::canary), free_bytes };
    let (next, reply) = match change {
        Change::Commit { committer, entries } => {
            return offsets::commit(shard, &name, &committer, entries, &BTreeMap::new(), now_ms);
        }
        Change::CommitWithNegative { committer, entries, negative } => {
            return offsets::commit(shard, &name, &committer, entries, &negative, now_ms);
        }
        Change::DeleteOffsets(keys) => return offsets::delete(shard, &name, &keys),
        Change::DeleteIfUnused => {
            if group.is_some_and(Group::is_unused_by_kafka) {
                shard.remove_group(&name);
            }
            return Ok(Reply::Done);
        }
        Change::Join { join, .. } if join.bytes() > MEMBER_BYTES_MAX => return Err(MEMBER_TOO_LARGE),
        Change::Join { protocol_type, join, is_new, gathers } => {
            let mut classic = match group {
                None if !is_new => return Err(KafkaError::UnknownMemberId),
                _ => Group::classic_to_join(group)?.cloned().unwrap_or_default(),
            };
            let replaced = classic.join(protocol_type, join, is_new.then_some(shard.next_member), gathers)?;
            (KafkaGroup::Classic(classic), Reply::Joined { replaced })
        }
        Change::EndJoin { generation } => {
            let mut classic = Group::classic(group)?.clone();
            classic.end_join(generation);
            (KafkaGroup::Classic(classic), Reply::Done)
        }
        Change::Sync { identity, generation, assignments } => {
            let mut classic = Group::classic(group)?.clone();
            classic.sync(&identity, generation, assignments)?;
            (KafkaGroup::Classic(classic), Reply::Done)
        }
        Change::Leave(leaving) => {
            let mut next = group.and_then(Group::kafka).cloned().ok_or(KafkaError::UnknownMemberId)?;
            let results = match &mut next {
                KafkaGroup::Classic(classic) => classic.leave(&leaving),
                KafkaGroup::Consumer(consumer) => consumer.leave(&leaving, bounds),
            };
            // No limit is checked, so that a member can always leave. New targets stay within `bounds`.
            store(shard, &name, next, now_ms);
            return Ok(Reply::Each(results));
        }
        Change::FollowCanary => (follow_canary(Group::consumer(group)?, bounds), Reply::Done),
        Change::Heartbeat(heartbeat) => {
            let mut consumer = consumer(group, &heartbeat)?;
            let reply = consumer.heartbeat(&heartbeat, shard.next_member, bounds)?;
            if consumer.member(&heartbeat.identity).is_ok_and(|member| member.bytes() > MEMBER_BYTES_MAX) {
                return Err(MEMBER_TOO_LARGE);
            }
            (KafkaGroup::Consumer(consumer), Reply::Heartbeat(reply))
        }
    };
    let (before, after) = (group.and_then(Group::kafka).map_or(0, KafkaGroup::bytes), next.bytes());
    if after > before.max(MEMBERSHIP_BYTES_MAX) {
        return Err(KafkaError::LimitReached("the members and assignments of the group exceed 6 MiB"));
    }
    check_room(shard, &name, after.saturating_sub(before))?;
    store(shard, &name, next, now_ms);
    Ok(reply)
}

fn follow_canary(group: &ConsumerGroup, bounds: Bounds<'_>) -> KafkaGroup {
    let mut next = ConsumerGroup { follows_canary: true, ..group.clone() };
    next.follow_topics(bounds);
    KafkaGroup::Consumer(next)
}

fn record_topics(shard: &mut GroupShard, seen: &TopicView) -> Result<(), KafkaError> {
    shard.check_view(seen).map_err(|_| KafkaError::StaleTopics)?;
    let new = seen.known.iter().filter(|topic| !shard.topics.contains_key(&topic.id));
    match new.map(|topic| topic.name.as_str().len() + 32).sum() {
        0 => {}
        bytes => shard.check_capacity(bytes).map_err(|_| SHARD_FULL)?,
    }
    shard.apply_view(seen);
    Ok(())
}

fn consumer(group: Option<&Group>, heartbeat: &Heartbeat) -> Result<ConsumerGroup, KafkaError> {
    match Group::consumer(group) {
        Ok(consumer) => Ok(consumer.clone()),
        Err(KafkaError::GroupIdNotFound) if heartbeat.epoch == Heartbeat::JOIN => Ok(ConsumerGroup::default()),
        Err(error) => Err(error),
    }
}

/// Checks that the shard can take `bytes` more for a group, and the group itself if it is new.
pub(super) fn check_room(shard: &GroupShard, name: &GroupName, bytes: usize) -> Result<(), KafkaError> {
    let is_new = !shard.groups.contains_key(name);
    if is_new && shard.groups.len() >= limits::GROUPS_PER_SHARD_MAX {
        return Err(SHARD_FULL);
    }
    match bytes + if is_new { GROUP_BYTES + name.as_str().len() } else { 0 } {
        0 => Ok(()),
        needed => shard.check_capacity(needed).map_err(|_| SHARD_FULL),
    }
}

/// Replaces a group's membership, and creates the group if needed.
pub(super) fn store(shard: &mut GroupShard, name: &GroupName, next: KafkaGroup, now_ms: i64) {
    shard.next_member = shard.next_member.max(MemberId::new(next.newest_member().map_or(0, |number| number.get() + 1)));
    shard.ensure_group(name);
    shard.change(name, |group, _| {
        if group.kafka() != Some(&next) {
            group.idle_since_ms = now_ms;
            group.set_membership(Membership::Kafka(next));
        }
    });
}
