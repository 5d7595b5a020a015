//! Canary versions of consumer groups: judges the members' reports, describes a canary, and lifts its rollback.
//! `controller/group_coordinator.rs` copies the rules from the policies to the shards.
//!
//! A canary is rolled back after too many failures, a stall or a crash.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use busbar_machine::{
    catalog::Access,
    group::{Canary, CanaryRollback, CanaryRule, Command, Group, GroupShard, kafka::KafkaGroup},
};
use busbar_proto::{GroupName, MemberId, Reason, Refusal, TopicId, TopicName, ops, time::time_text};

use super::{
    canary_rollback::{Rollbacks, VersionedMember, rollback_text, rule_text},
    router::{ShardRouter, unknown_group},
};
use crate::{
    cluster::LocalNode,
    groups::{
        canary::{Cause, Report, StableReaders, fails_too_often},
        failure_rate::Outcomes,
        queue_canary::QueueCanary,
    },
    service::{RequestContext, authorization::Authorizer},
};

/// Serves the canaries of the groups that this node coordinates.
pub struct CanaryHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    authorizer: Arc<Authorizer>,
    rollbacks: Rollbacks,
}

impl CanaryHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, rollbacks: Rollbacks) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer, rollbacks }
    }

    /// Judges the report of a canary member, which may pause the canary or roll it back. Returns the topics in which
    /// the member must leave dead letters to the stable members.
    pub async fn report(
        &self,
        context: &RequestContext,
        name: &GroupName,
        id: MemberId,
        report: Report,
    ) -> Result<Vec<String>, Refusal> {
        self.authorizer.require(context, Access::Group(name.as_str())).await?;
        let shard = self.router.led_shard(name)?;
        let unknown = || Refusal::new(Reason::UnknownMember, format!("group '{name}' has no member {id}"));
        let member =
            shard.read().group(name).and_then(|group| group.members().get(&id).cloned()).ok_or_else(unknown)?;
        let Some((rule, section)) = self.rollbacks.policy(name, &member.version) else { return Ok(Vec::new()) };

        let machine = shard.read();
        let group = machine.group(name).ok_or_else(unknown)?;
        let is_rolled_back = group.is_canary(id) && group.canary().is_some_and(|canary| canary.rollback.is_some());
        let holds_partitions = || group.partitions().values().any(|position| position.holder == Some(id));
        // A stall matters after a rollback too, because the member must then lose its partitions.
        let is_stalled = report.is_stalled(&section) && holds_partitions();
        let mut cause = is_stalled.then_some(Cause::Stall);
        if !is_rolled_back {
            let mut states = shard.canaries().lock();
            let state = states.entry(name.clone()).or_default();
            let sample = state.failure_rate.record(&rule, report.outcomes);
            if fails_too_often(&section, sample) {
                cause = Some(Cause::Failures(sample));
            } else if report.has_withheld_records {
                // The canary has given records up. During a pause, the stable members try them.
                state.request_pause(self.node.clock.now());
            }
        }

        if let Some(cause) = cause {
            let shard = shard.clone();
            let group = name.clone();
            let context = context.clone();
            let version = rule.version;
            self.rollbacks.start(VersionedMember { shard, group, id, joins: member.joins, version, context }, cause);
        }

        // A broken canary must not turn good records into dead letters, so stable members try them where possible.
        let readers = group.members().iter().filter(|(id, _)| !group.waits_for_filter(**id));
        let stable = readers.map(|(_, other)| other).filter(|other| other.version != member.version);
        let stable_topics: BTreeSet<&TopicName> = stable.flat_map(|other| &other.topics).collect();
        let mut topics: Vec<String> = Vec::new();
        for topic in &member.topics {
            if is_rolled_back || StableReaders::of(&topic, &stable_topics).decide_dead_letters(section.percent) {
                topics.push(topic.to_string());
            }
        }
        drop(machine);
        topics.retain(|topic| self.authorizer.allows(context, Access::DescribeTopic(topic)));
        Ok(topics)
    }

    /// Gives a canary that was rolled back its share again. Returns false if the group had no rollback.
    pub async fn lift_rollback(&self, context: &RequestContext, name: &GroupName) -> Result<bool, Refusal> {
        self.authorizer.change(context, Access::Admin, ("canary.lift", name.as_str()), self.lift(name)).await
    }

    async fn lift(&self, name: &GroupName) -> Result<bool, Refusal> {
        let shard = self.router.led_shard(name)?;
        let _changing = shard.lock_canary_changes().await;
        let canary = shard.read().group(name).ok_or_else(|| unknown_group(name))?.canary().cloned();
        let Some(Canary { rule, rollback: Some(_) }) = canary else { return Ok(false) };

        shard.canaries().lock().remove(name);
        let revision = shard.read().policies_revision();
        let Some((current, _)) = self.rollbacks.policy(name, &rule.version) else {
            // The rollback has outlasted its policy, so the version becomes a stable one.
            shard.propose(&Command::SetCanary { group: name.clone(), revision, rule: None }).await.map(drop)?;
            return Ok(true);
        };
        // The shard clears a rollback only when the rule changes. So set a placeholder rule with policy version 0,
        // which no policy has, and then the real rule.
        for rule in [CanaryRule { policy_version: 0, ..current.clone() }, current] {
            shard.propose(&Command::SetCanary { group: name.clone(), revision, rule: Some(rule) }).await.map(drop)?;
        }
        Ok(true)
    }

    /// The versions of a group's members, and the state of its canary.
    pub async fn describe(
        &self,
        context: &RequestContext,
        name: &GroupName,
    ) -> Result<ops::DescribeCanaryResponse, Refusal> {
        self.authorizer.require(context, Access::DescribeGroup(name.as_str())).await?;
        let shard = self.router.led_shard(name)?;
        let machine = shard.read();
        let unknown = || unknown_group(name);
        let group = machine.group(name).ok_or_else(unknown)?;

        let mut response = ops::DescribeCanaryResponse::default();
        for (id, version, _) in members(group).into_iter().filter(|(_, version, _)| !version.is_empty()) {
            let mut entry = ops::MemberVersion::default();
            entry.member_id = id.get();
            entry.version = version.to_owned();
            response.members.push(entry);
        }

        let Some(canary) = group.canary().cloned() else { return Ok(response) };
        let readers = match shard.canaries().lock().get(name).filter(|_| group.queue().is_some()) {
            Some(state) => Readers::of_queue(&machine, &state.queue, self.node.clock.now()),
            None => Readers::of_group(group),
        };
        let mut status = status(&machine, group, &canary, readers);
        let reach = Reach::of(group);
        drop(machine);

        let may_see = |topic: &String| self.authorizer.allows(context, Access::DescribeTopic(topic));
        status.topics_without_stable_members.retain(may_see);

        // The shard's rule has no share during a pause.
        let stated = self.rollbacks.policy(name, &canary.rule.version).map(|(rule, _)| rule);
        let has_policy = stated.is_some();
        let rule = stated.unwrap_or_else(|| canary.rule.clone());
        status.percent = rule.percent.into();
        let sample = shard.canaries().lock().get(name).map(|state| state.failure_rate.sample(&rule));
        let Outcomes { deliveries, failures } = sample.unwrap_or_default();
        status.deliveries = deliveries;
        status.failures = failures;
        status.summary = summary(&status, &canary, reach);
        if !has_policy && canary.rollback.is_some() {
            status.summary += "; no policy names it, and it gets no records until `busbar group lift-rollback`";
        }
        response.canary = Some(status);
        Ok(response)
    }
}

/// How far a canary acts on a group's members.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Full,
    /// The share is one of records, not of partitions.
    Queue,
    WithoutRollback,
    /// The canary has no effect, for this reason.
    None(&'static str),
}

impl Reach {
    fn of(group: &Group) -> Self {
        match group.kafka().filter(|kafka| kafka.member_count() > 0) {
            None if group.queue().is_some() => Self::Queue,
            None => Self::Full,
            Some(KafkaGroup::Consumer(consumer)) if consumer.follows_canary => Self::WithoutRollback,
            Some(KafkaGroup::Consumer(_)) => Self::None("the coordinator has yet to apply it to this Kafka group"),
            Some(KafkaGroup::Classic(_)) => Self::None("the members need group.protocol=consumer"),
        }
    }
}

/// The members to which the shard assigns, with their versions and topics.
fn members(group: &Group) -> Vec<(MemberId, &str, Vec<&TopicName>)> {
    match Group::consumer(Some(group)) {
        Ok(kafka) => {
            kafka.members.iter().map(|(id, it)| (*id, it.client.version(), it.subscription().collect())).collect()
        }
        Err(_) => {
            group.members().iter().map(|(id, it)| (*id, it.version.as_str(), it.topics.iter().collect())).collect()
        }
    }
}

/// Who reads a group's topics.
struct Readers<'a> {
    canary_members: usize,
    canary_topics: BTreeSet<&'a TopicName>,
    stable_topics: BTreeSet<&'a TopicName>,
}

impl<'a> Readers<'a> {
    fn of_group(group: &'a Group) -> Self {
        let (canaries, stable): (Vec<_>, Vec<_>) =
            members(group).into_iter().partition(|(id, ..)| group.is_canary(*id));
        Self {
            canary_members: canaries.len(),
            canary_topics: canaries.into_iter().flat_map(|(.., topics)| topics).collect(),
            stable_topics: stable.into_iter().flat_map(|(.., topics)| topics).collect(),
        }
    }

    fn of_queue(shard: &'a GroupShard, queue: &QueueCanary, now: Instant) -> Self {
        let names = |ids: BTreeSet<TopicId>| ids.iter().filter_map(|id| Some(&shard.topics().get(id)?.name)).collect();
        Self {
            canary_members: queue.worker_count(now),
            canary_topics: names(queue.canary_topics(now)),
            stable_topics: names(queue.stable_topics(now)),
        }
    }
}

fn status(shard: &GroupShard, group: &Group, canary: &Canary, readers: Readers<'_>) -> ops::CanaryStatus {
    let Readers { canary_members, canary_topics, stable_topics } = readers;
    let is_read = |name| canary_topics.contains(name) || stable_topics.contains(name);
    let slots = Group::consumer(Some(group)).into_iter().flat_map(|kafka| kafka.slots.values());
    let targets = group.partitions().values().filter_map(|it| it.target).chain(slots.filter_map(|it| it.target));

    let mut status = ops::CanaryStatus::default();
    status.policy = canary.rule.policy.clone();
    status.policy_version = canary.rule.policy_version;
    status.version = canary.rule.version.clone();
    status.percent = canary.rule.percent.into();
    status.members = canary_members as u32;
    status.partitions = targets.filter(|target| group.is_canary(*target)).count() as u32;
    status.total_partitions =
        shard.topics().values().filter(|topic| is_read(&topic.name)).map(|topic| topic.partitions).sum();
    status.topics_without_stable_members = canary_topics.difference(&stable_topics).map(ToString::to_string).collect();
    status.rollback = canary.rollback.map(|CanaryRollback { at_ms, deliveries, failures, limit }| {
        let mut rollback = ops::CanaryRollback::default();
        rollback.at_ms = at_ms;
        rollback.limit_percent = limit.into();
        rollback.deliveries = deliveries;
        rollback.failures = failures;
        rollback
    });
    status
}

fn summary(status: &ops::CanaryStatus, canary: &Canary, reach: Reach) -> String {
    if let Reach::None(cause) = reach {
        return format!("{} has no effect: {cause}", rule_text(&canary.rule));
    }

    let ops::CanaryStatus { partitions, total_partitions, deliveries, failures, .. } = status;
    let has_share = canary.share_of(1) > 0;
    let state = match &canary.rollback {
        Some(why) => format!("was rolled back at {}: {}", time_text(why.at_ms), rollback_text(why)),
        None if status.members == 0 => "has no members".to_owned(),
        None if reach == Reach::Queue => {
            let share = status.percent;
            format!("gets up to {share} % of the new records; {failures} of its last {deliveries} deliveries failed")
        }
        None if reach == Reach::WithoutRollback => {
            format!("has {partitions} of {total_partitions} partitions; to roll Kafka members back, set percent to 0")
        }
        None if !has_share && status.percent > 0.0 => {
            "is paused while the stable members try the records that it gave up".to_owned()
        }
        None => format!(
            "has {partitions} of {total_partitions} partitions; {failures} of its last {deliveries} deliveries failed"
        ),
    };

    let topics = status.topics_without_stable_members.join(", ");
    let note = if topics.is_empty() {
        String::new()
    } else if has_share {
        format!("; it has all partitions of {topics}, which no other version reads")
    } else {
        format!("; nobody reads {topics}: start a member of another version, change the policy, or lift a rollback")
    };
    format!("{} {state}{note}", rule_text(&canary.rule))
}
