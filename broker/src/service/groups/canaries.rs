//! Canary versions of consumer groups: judges the members' reports, rolls a failing canary back, and describes it.
//! `controller/group_coordinator.rs` copies the rules from the policies to the shards.

use std::{collections::BTreeSet, sync::Arc};

use busbar_machine::{
    catalog::Access,
    group::{Canary, CanaryRollback, CanaryRule, Command, Group, GroupShard, Outcome},
};
use busbar_proto::{GroupName, MemberId, Reason, Refusal, TopicName, ops, policy::Percent};

use super::router::ShardRouter;
use crate::{
    cluster::LocalNode,
    groups::failure_rate::Outcomes,
    service::{RequestContext, audit::Audit, authorization::Authorizer},
};

/// Serves the canaries of the groups that this node coordinates.
pub struct CanaryHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    authorizer: Arc<Authorizer>,
    audit: Arc<Audit>,
}

impl CanaryHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, audit: Arc<Audit>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer, audit }
    }

    /// Counts how a member's deliveries have ended, if it belongs to an active canary. Rolls the canary back if its
    /// failure rate is then above the policy's limit.
    pub async fn report(
        &self,
        context: &RequestContext,
        group: &GroupName,
        member: MemberId,
        outcomes: Outcomes,
    ) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        let shard = self.router.led_shard(group)?;
        let canary = shard.read().group(group).filter(|found| found.is_canary(member)).and_then(Group::canary).cloned();
        let Some(Canary { rule, rollback: None }) = canary else { return Ok(()) };
        let sample = shard.failure_rates().lock().entry(group.clone()).or_default().record(&rule, outcomes);
        let Some(limit) = self.failure_limit(&rule).filter(|limit| sample.exceed(*limit)) else { return Ok(()) };
        let Outcomes { deliveries, failures } = sample;
        let why = CanaryRollback { at_ms: self.node.clock.unix_ms(), deliveries, failures, limit };
        let what = format!("{group}: {}: {}", rule_text(&rule), rollback_text(&why));
        let (node, audit, context, group) = (&self.node, self.audit.clone(), context.clone(), group.clone());
        // Not part of the call, which the member may cancel between the rollback and its audit record.
        node.tasks.spawn("canary rollback", async move {
            let outcome = shard.propose(&Command::RollBackCanary { group, rule, why }).await;
            if outcome == Ok(Outcome::CanaryChanged(true)) {
                tracing::warn!("rolled back the canary of group {what}");
            }
            if outcome != Ok(Outcome::CanaryChanged(false)) {
                audit.change(&context, "canary.rollback", &what, &outcome);
            }
        });
        Ok(())
    }

    fn failure_limit(&self, rule: &CanaryRule) -> Option<Percent> {
        let set = self.node.catalog.read(|catalog| catalog.policies().active().clone());
        let mut policies = set.policies().iter();
        let active =
            policies.find(|active| *active.id.name == rule.policy && active.id.version == rule.policy_version)?;
        active.policy.canary.as_ref()?.rollback_above_failure_percent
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
        let unknown = || Refusal::new(Reason::UnknownGroup, format!("there is no consumer group '{name}'"));
        let (group, mut response) = (machine.group(name).ok_or_else(unknown)?, ops::DescribeCanaryResponse::default());
        for (id, member) in group.members().iter().filter(|(_, member)| !member.version.is_empty()) {
            let mut entry = ops::MemberVersion::default();
            (entry.member_id, entry.version) = (id.get(), member.version.clone());
            response.members.push(entry);
        }
        let Some(canary) = group.canary().cloned() else { return Ok(response) };
        let mut status = status(&machine, group, &canary);
        drop(machine);
        let may_see = |topic: &String| self.authorizer.allows(context, Access::DescribeTopic(topic));
        status.topics_without_stable_members.retain(may_see);
        let sample = shard.failure_rates().lock().get(name).map(|rate| rate.sample(&canary.rule));
        Outcomes { deliveries: status.deliveries, failures: status.failures } = sample.unwrap_or_default();
        status.summary = summary(&status, &canary);
        response.canary = Some(status);
        Ok(response)
    }
}

fn status(shard: &GroupShard, group: &Group, canary: &Canary) -> ops::CanaryStatus {
    let topics_of = |is_canary: bool| -> BTreeSet<&TopicName> {
        let members = group.members().iter().filter(|(id, _)| group.is_canary(**id) == is_canary);
        members.flat_map(|(_, member)| &member.topics).collect()
    };
    let (canary_topics, stable_topics) = (topics_of(true), topics_of(false));
    let is_read = |name| canary_topics.contains(name) || stable_topics.contains(name);
    let targets = group.partitions().values().filter_map(|position| position.target);
    let mut status = ops::CanaryStatus::default();
    (status.policy, status.policy_version) = (canary.rule.policy.clone(), canary.rule.policy_version);
    (status.version, status.percent) = (canary.rule.version.clone(), canary.rule.percent.into());
    status.members = group.members().keys().filter(|id| group.is_canary(**id)).count() as u32;
    status.partitions = targets.filter(|target| group.is_canary(*target)).count() as u32;
    status.total_partitions =
        shard.topics().values().filter(|topic| is_read(&topic.name)).map(|topic| topic.partitions).sum();
    status.topics_without_stable_members = canary_topics.difference(&stable_topics).map(ToString::to_string).collect();
    status.rollback = canary.rollback.map(|CanaryRollback { at_ms, deliveries, failures, limit }| {
        let mut rollback = ops::CanaryRollback::default();
        (rollback.at_ms, rollback.limit_percent) = (at_ms, limit.into());
        (rollback.deliveries, rollback.failures) = (deliveries, failures);
        rollback
    });
    status
}

fn rule_text(rule: &CanaryRule) -> String {
    format!("version {} (policy {} version {})", rule.version, rule.policy, rule.policy_version)
}

fn rollback_text(CanaryRollback { deliveries, failures, limit, .. }: &CanaryRollback) -> String {
    format!("{failures} of its last {deliveries} deliveries failed, which is above {limit} %")
}

fn summary(status: &ops::CanaryStatus, canary: &Canary) -> String {
    let ops::CanaryStatus { partitions, total_partitions, deliveries, failures, .. } = status;
    let state = match &canary.rollback {
        Some(why) => {
            let at = std::time::UNIX_EPOCH + std::time::Duration::from_millis(why.at_ms.max(0).cast_unsigned());
            format!("was rolled back at {}: {}", humantime::format_rfc3339_seconds(at), rollback_text(why))
        }
        None if status.members == 0 => "has no members".to_owned(),
        None => format!(
            "has {partitions} of {total_partitions} partitions; {failures} of its last {deliveries} deliveries failed"
        ),
    };
    let topics = status.topics_without_stable_members.join(", ");
    let note = match canary.share_of(1) {
        _ if topics.is_empty() => String::new(),
        0 => format!("; nobody reads {topics}: start a member of another version, or change the policy"),
        _ => format!("; it has all partitions of {topics}, which no other version reads"),
    };
    format!("{} {state}{note}", rule_text(&canary.rule))
}
