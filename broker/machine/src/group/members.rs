//! The commands for native members: join, remove, release of partitions, and [canaries](super::canary).
//!
//! ```text
//!   id 0, no name            a new member, unless this instance has already joined
//!   id 0, a name             the member with that name: the same instance, or a new one that replaces it
//!   an id                    the same member on a new stream; removed: UNKNOWN_MEMBER, replaced: FENCED_MEMBER
//! ```

use std::collections::BTreeSet;

use busbar_proto::{GroupName, MemberId, Reason, Refusal, TopicName, limits};

use super::{
    Canary, CanaryRollback, CanaryRule, Group, GroupShard, HeldClaim, Join, Member, Outcome, PartitionKey, ShardLimits,
    refusal,
    state::{GROUP_BYTES, POSITION_BYTES},
};

impl GroupShard {
    pub(super) fn join(&mut self, join: Join, version: String) -> Result<Outcome, Refusal> {
        self.check_view(&join.seen)?;
        check_join(&join)?;
        let known = self.find_member(&join)?;
        if self.groups.get(&join.group).and_then(Group::kafka).is_some_and(|kafka| kafka.member_count() > 0) {
            let message = format!("group '{}' has members that use Kafka's protocol: stop them first", join.group);
            return Err(refusal(Reason::GroupActive, message));
        }
        if self.groups.get(&join.group).and_then(Group::queue).is_some_and(|queue| !queue.workers().is_empty()) {
            let message = format!("group '{}' is a queue: join it as a worker, or stop its workers first", join.group);
            return Err(refusal(Reason::GroupActive, message));
        }
        self.check_join_fits(&join, &version, known)?;
        let id = known.unwrap_or(self.next_member);
        let Join { group: name, member: _, name: member_name, instance, topics, session_timeout_ms, seen } = join;
        self.apply_view(&seen);
        self.ensure_group(&name);
        if known.is_none() {
            self.next_member = MemberId::new(id.get() + 1);
        }
        // A topic's first member needs its partitions in its first assignment. Otherwise it would seem ready, and then
        // start at a later end of the log.
        let reads_all = |group: &Group| topics.iter().all(|topic| group.membership.subscribes(topic));
        let defers =
            self.groups.get(&name).is_some_and(reads_all) && self.is_large(&name, usize::from(known.is_none()));
        let joins = self.change(&name, |group, all_topics| {
            let before = group.members().get(&id);
            let joins = before.map_or(0, |before| before.joins) + 1;
            let replaced = before.is_some_and(|before| before.instance != instance);
            if defers {
                let keeps_side = group.canary().is_none() || before.is_none_or(|before| before.version == version);
                group.defer_rebalance(id, |topic| {
                    keeps_side && all_topics.get(&topic).is_some_and(|topic| topics.contains(&topic.name))
                });
            }
            group.insert_member(id, Member { name: member_name, instance, topics, session_timeout_ms, joins, version });
            if replaced {
                group.free_all(id);
            }
            joins
        });
        if !defers {
            self.rebalance(&name);
        }
        Ok(Outcome::Joined { member: id, joins: joins.unwrap_or(0) })
    }

    /// Duplicate and delayed commands are harmless, because `joins` identifies the membership that ended.
    pub(super) fn remove(
        &mut self,
        name: &GroupName,
        member: MemberId,
        joins: u64,
        now_ms: i64,
    ) -> Result<Outcome, Refusal> {
        let is_current = |group: &Group| group.members().get(&member).is_some_and(|known| known.joins == joins);
        if !self.groups.get(name).is_some_and(is_current) {
            return Ok(Outcome::Removed);
        }
        self.change(name, |group, _| {
            group.remove_member(member);
            if group.members().is_empty() {
                group.idle_since_ms = now_ms;
            }
        });
        if self.is_large(name, 0) {
            self.change(name, |group, _| {
                group.defer_rebalance(member, |_| false);
                group.free_all(member);
            });
        } else {
            self.rebalance(name);
        }
        Ok(Outcome::Removed)
    }

    /// Whether a group with `added` more members is too large to rebalance for each of them.
    fn is_large(&self, name: &GroupName, added: usize) -> bool {
        self.groups.get(name).map_or(0, Group::member_count) + added > self.limits.members_assigned_at_once
    }

    pub(super) fn release(
        &mut self,
        name: &GroupName,
        member: MemberId,
        held: &[HeldClaim],
    ) -> Result<Outcome, Refusal> {
        self.require_member(name, member)?;
        self.change(name, |group, _| {
            let is_held = |held: &&HeldClaim| group.holds(member, held);
            let keys: Vec<PartitionKey> = held.iter().filter(is_held).map(|held| held.key).collect();
            group.free(&keys);
        });
        Ok(Outcome::Released)
    }

    pub(super) fn set_canary(
        &mut self,
        name: &GroupName,
        revision: u64,
        rule: Option<CanaryRule>,
    ) -> Result<Outcome, Refusal> {
        if revision < self.policies_revision.max(1) {
            return Err(refusal(Reason::NoLeader, format!("revision {revision} of the policies is outdated")));
        }
        if self.require(name)?.canary().map(|canary| &canary.rule) == rule.as_ref() {
            return Ok(Outcome::CanaryChanged(false));
        }
        let canary = rule.map(|rule| Canary { rule, rollback: None });
        self.check_capacity(canary.as_ref().map_or(0, Canary::bytes))?;
        self.policies_revision = revision;
        self.change(name, |group, _| group.set_canary(canary));
        self.rebalance(name);
        Ok(Outcome::CanaryChanged(true))
    }

    /// Does nothing if the rule has changed since the failures were counted, or if the canary is rolled back already.
    pub(super) fn roll_back_canary(&mut self, name: &GroupName, rule: &CanaryRule, why: CanaryRollback) -> Outcome {
        let canary = self.groups.get_mut(name).and_then(|group| group.canary.as_mut());
        let Some(canary) = canary.filter(|canary| canary.rule == *rule && canary.rollback.is_none()) else {
            return Outcome::CanaryChanged(false);
        };
        canary.rollback = Some(why);
        self.rebalance(name);
        Outcome::CanaryChanged(true)
    }

    pub(super) fn require_member(&self, name: &GroupName, member: MemberId) -> Result<&Group, Refusal> {
        let group = self.groups.get(name).filter(|group| group.members().contains_key(&member));
        group.ok_or_else(|| {
            let message = format!("group '{name}' has no member {member}: its session has ended, join again");
            refusal(Reason::UnknownMember, message)
        })
    }

    fn find_member(&self, join: &Join) -> Result<Option<MemberId>, Refusal> {
        let group = self.groups.get(&join.group);
        let matching = group.and_then(|group| group.membership.find(&join.name, &join.instance));
        let Some(id) = join.member else { return Ok(matching.map(|(id, _)| id)) };
        // Another instance with this name is newer, even if this instance's session expired before it joined.
        let successor = matching.map(|(_, member)| member).filter(|member| member.instance != join.instance);
        let known = group.and_then(|group| group.members().get(&id)).or(successor).ok_or_else(|| {
            let message = format!("group '{}' has no member {id}: its session has ended, join again", join.group);
            refusal(Reason::UnknownMember, message)
        })?;
        if known.instance != join.instance {
            let message = format!(
                "another instance has joined group '{}' as '{}' and replaced this one: stop it",
                join.group, known.name
            );
            return Err(refusal(Reason::FencedMember, message));
        }
        if known.name != join.name {
            return Err(refusal(Reason::InvalidArgument, "a member can't change its name"));
        }
        Ok(Some(id))
    }

    fn check_join_fits(&self, join: &Join, version: &str, known: Option<MemberId>) -> Result<(), Refusal> {
        let group = self.groups.get(&join.group);
        self.check_room_for(&join.group)?;
        if known.is_none() && group.is_some_and(|group| group.members().len() >= self.limits.members) {
            let message = format!("group '{}' has the maximum of {} members", join.group, self.limits.members);
            return Err(refusal(Reason::LimitReached, message));
        }
        let partitions = self.partitions_after(join, group);
        if partitions > limits::GROUP_PARTITIONS_MAX {
            let message = format!(
                "group '{}' would read {partitions} partitions, at most {} are allowed: read fewer topics in one group",
                join.group,
                limits::GROUP_PARTITIONS_MAX
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        let new = partitions.saturating_sub(group.map_or(0, |group| group.partitions.len()));
        let bytes = |topics: &BTreeSet<TopicName>| topics.iter().map(|topic| topic.as_str().len() + 2).sum::<usize>();
        // A reconnecting member needs no new space. Otherwise a full shard would reject all members after a failover.
        let before = known.and_then(|id| group.and_then(|group| group.members().get(&id)));
        let needed = match before {
            Some(before) => {
                let instance = join.instance.len().saturating_sub(before.instance.len());
                let version = version.len().saturating_sub(before.version.len());
                instance + version + bytes(&join.topics).saturating_sub(bytes(&before.topics))
            }
            None => {
                let names = join.group.as_str().len() + join.name.len() + join.instance.len() + version.len();
                GROUP_BYTES * 2 + names + bytes(&join.topics)
            }
        };
        let (used, most) = (group.map_or(0, |group| group.membership.bytes()), self.limits.membership_bytes);
        if self.limits != ShardLimits::INITIAL && needed > most.saturating_sub(used) {
            let message = format!(
                "the names and subscriptions of the members of group '{}' would exceed {most} bytes: read fewer \
                 topics in one group",
                join.group
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        let seen: usize = join.seen.known.iter().map(|topic| topic.name.as_str().len() + 32).sum();
        match needed + seen + new * POSITION_BYTES {
            0 => Ok(()),
            needed => self.check_capacity(needed),
        }
    }

    /// The number of partitions that the group reads after this join.
    fn partitions_after(&self, join: &Join, group: Option<&Group>) -> usize {
        let is_subscribed = |name: &TopicName| {
            join.topics.contains(name) || group.is_some_and(|group| group.membership.subscribes(name))
        };
        let is_updated = |id| join.seen.known.iter().any(|topic| topic.id == id) || join.seen.gone.contains(&id);
        let known = self.topics.iter().filter(|(id, topic)| !is_updated(**id) && is_subscribed(&topic.name));
        let known: usize = known.map(|(_, topic)| topic.partitions as usize).sum();
        let updated = join.seen.known.iter().filter(|topic| is_subscribed(&topic.name));
        known + updated.map(|topic| topic.partitions as usize).sum::<usize>()
    }
}

fn check_join(join: &Join) -> Result<(), Refusal> {
    let invalid = |message: String| Err(refusal(Reason::InvalidArgument, message));
    if !join.name.is_empty()
        && let Err(error) = join.name.parse::<GroupName>()
    {
        return Err(refusal(Reason::InvalidName, error.to_string()));
    }
    let most = limits::MEMBER_TOPICS_MAX;
    if !(1..=most).contains(&join.topics.len()) {
        return invalid(format!("a member must subscribe to 1 to {most} topics, not {}", join.topics.len()));
    }
    let most = limits::MEMBER_INSTANCE_BYTES_MAX;
    if !(1..=most).contains(&join.instance.len()) {
        return invalid(format!("an instance id must have 1 to {most} bytes, not {}", join.instance.len()));
    }
    let allowed = limits::SESSION_TIMEOUT_MS_MIN..=limits::SESSION_TIMEOUT_MS_MAX;
    if !allowed.contains(&join.session_timeout_ms) {
        let (least, most) = allowed.into_inner();
        return invalid(format!("a session timeout is {least} to {most} ms, not {}", join.session_timeout_ms));
    }
    Ok(())
}
