//! The policies that act on a producer or on a group, and with which sections. Kafka clients do not run policies, so
//! only what the brokers enforce acts on them.

use busbar_machine::group::{Group, kafka::KafkaGroup};
use busbar_proto::{
    NamePattern, ops,
    policy::{ActivePolicy, FaultTarget, PolicySet, RateLimit, Scope},
};

/// The members of a group, as far as policies tell them apart.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Members {
    #[default]
    Native,
    Kafka,
    KafkaWithCanary,
}

impl Members {
    pub(super) fn of(group: &Group) -> Self {
        match group.kafka() {
            None => Self::Native,
            Some(KafkaGroup::Consumer(consumer)) if consumer.follows_canary => Self::KafkaWithCanary,
            Some(_) => Self::Kafka,
        }
    }
}

/// The policies in force, for one request.
pub(super) struct Policies<'a> {
    pub(super) set: &'a PolicySet,
    pub(super) now_ms: i64,
    pub(super) may_see_topic: &'a dyn Fn(&str) -> bool,
}

impl Policies<'_> {
    /// The policies with at least one section that acts on this producer.
    pub(super) fn of_producer(&self, topic: &str, principal: &str, is_kafka: bool) -> Vec<ops::AppliedPolicy> {
        let mut all = Vec::new();
        for active in self.set.matching(Scope::new(topic, principal, None)) {
            let policy = &active.policy;
            // A split diverts records to target topics, and a shadow copies them. Neither acts on its own targets.
            let routes = !is_kafka && !policy.routes_to(topic);
            let is_limited = policy.rate_limit.as_ref().is_some_and(limits_publishing);
            let sections = [
                ("timeouts", !is_kafka && policy.timeouts.is_some()),
                ("retries", !is_kafka && policy.retries.is_some()),
                ("breaker", !is_kafka && policy.breaker.is_some()),
                ("split", routes && !policy.split.is_empty()),
                ("shadow", routes && policy.shadow.is_some()),
                ("fault", self.has_fault(active, FaultTarget::Publish, is_kafka)),
            ];

            let Some(mut applied) = applied(active, is_limited, &sections) else { continue };
            if routes {
                let targets = policy.split.iter().map(|it| &it.topic).chain(policy.shadow.iter().map(|it| &it.topic));
                applied.targets = targets.filter(|target| (self.may_see_topic)(target)).cloned().collect();
            }
            all.push(applied);
        }
        all
    }

    /// The members' principals are not known. With `only`, policies for other principals than that one are left out.
    pub(super) fn of_group(
        &self,
        topic: &str,
        group: &str,
        only: Option<&str>,
        members: Members,
    ) -> Vec<ops::AppliedPolicy> {
        let is_kafka = members != Members::Native;
        let selects =
            |patterns: &[NamePattern], name| patterns.is_empty() || patterns.iter().any(|it| it.matches(name));

        let mut all = Vec::new();
        for active in self.set.policies() {
            let policy = &active.policy;
            let is_visible = only.is_none_or(|principal| selects(&policy.principals, principal));
            if !(is_visible && selects(&policy.topics, topic) && selects(&policy.groups, group)) {
                continue;
            }

            let is_limited = policy.rate_limit.as_ref().is_some_and(RateLimit::limits_consuming);
            let sections = [
                ("breaker", !is_kafka && policy.breaker.is_some()),
                ("redelivery", !is_kafka && policy.redelivery.is_some()),
                ("paused", !is_kafka && policy.paused),
                ("fault", self.has_fault(active, FaultTarget::Delivery, is_kafka)),
                (
                    "canary",
                    members != Members::Kafka && policy.canary.as_ref().is_some_and(|canary| canary.group == group),
                ),
            ];
            if let Some(mut applied) = applied(active, is_limited, &sections) {
                applied.conditional = !policy.principals.is_empty();
                all.push(applied);
            }
        }
        all
    }

    /// Whether the policy injects an unexpired fault for this kind of client. Lost responses apply only to Kafka
    /// clients, and duplicates only to native ones. A fault that selects groups never reaches Kafka clients.
    fn has_fault(&self, active: &ActivePolicy, target: FaultTarget, is_kafka: bool) -> bool {
        let Some(fault) = &active.policy.fault else { return false };
        if !fault.acts_on(&active.policy, target) {
            return false;
        }
        if is_kafka && !active.policy.groups.is_empty() {
            return false;
        }

        let protocol_specific = if is_kafka { fault.lost_response_percent } else { fault.duplicate_percent };
        let injects = fault.delay.is_some() || fault.abort_percent.is_some() || protocol_specific.is_some();
        injects && self.now_ms < fault.expires_at_ms(active.applied_at_ms)
    }
}

fn limits_publishing(limit: &RateLimit) -> bool {
    limit.publish_record_rate().is_some() || limit.publish_bytes_per_second.is_some() || limit.connections.is_some()
}

/// `None` if no section acts.
fn applied(active: &ActivePolicy, limits: bool, others: &[(&str, bool)]) -> Option<ops::AppliedPolicy> {
    let others = others.iter().filter(|(_, acts)| *acts).map(|(section, _)| *section);
    let mut applied = ops::AppliedPolicy::default();
    applied.name = active.id.name.to_string();
    applied.version = active.id.version;
    applied.sections = limits.then_some("rate_limit").into_iter().chain(others).map(str::to_owned).collect();
    Some(applied).filter(|applied| !applied.sections.is_empty())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use busbar_proto::policy::Policy;

    use super::*;

    #[test]
    fn only_the_sections_that_act_on_an_edge_are_named() {
        let json = r#"{"name": "p", "topics": ["t*"], "principals": ["shop"], "redelivery": {"max_deliveries": 2},
            "rate_limit": {"publish_records_per_second": 5}, "split": [{"topic": "t2"}], "shadow": {"topic": "secret"}}"#;
        let set = PolicySet::new(1, vec![Arc::new(ActivePolicy::new(Policy::from_json(json).unwrap(), 1, 0))]);
        let policies = Policies { set: &set, now_ms: 0, may_see_topic: &|name| name != "secret" };
        let text = |all: Vec<ops::AppliedPolicy>| {
            all.into_iter().flat_map(|it| [it.sections, it.targets].concat()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(text(policies.of_producer("t", "shop", false)), "rate_limit split shadow t2");
        assert_eq!(text(policies.of_producer("t", "shop", true)), "rate_limit", "a Kafka client");
        assert_eq!(text(policies.of_producer("t2", "shop", false)), "rate_limit", "the split's target");
        assert_eq!(text(policies.of_producer("t", "other", false)), "");
        assert_eq!(text(policies.of_group("t", "g", None, Members::Native)), "redelivery");
        assert_eq!(text(policies.of_group("t", "g", Some("other"), Members::Native)), "");
    }
}
