//! Decides a request from a principal's native rules. Pure.
//!
//! *Native* rules are Busbar's own, as opposed to Kafka's ACLs. A right is *stated* by a rule, or *implied* by another
//! right. A *derived* topic is named after its *origin* `T`: `T.dlq` has dead letters, `T.dlq.replays` is the journal
//! of their replays, and `T.replies.TAG` has one principal's replies.
//!
//! Invariants:
//! - Nothing is allowed without an allow rule.
//! - A deny rule that matches a request wins over every allow rule and every implied right.
//! - A dead-letter topic is readable only with the right to read its origin, and a private reply topic only by its
//!   principal. An allow rule overrides that only if it names the topic exactly, because a prefix that is meant for
//!   other topics would match these too.
//! - No rule allows a replay topic by its name. Writing one takes the right to publish to its origin, and reading one
//!   takes the rights of its group's members.
//! - Once the ownership table has ended a derivation, the origin's name implies only the right to add dead letters,
//!   which the consumers of the topic's other owners still need. Denials go on following the name.

use busbar_proto::derived::ReplayProducer;

use super::{
    Access, Decision, Derivations, DerivedTopic, Effect, Operation, PrincipalTag, ResourceType, Right, Rule,
    derived::relay_topic, kafka_rights::KafkaRights,
};
use crate::catalog::Producers;

/// The longest chain of derived topics that an implied right creates, as in `orders.dlq.replays`.
const CREATION_DEPTH_MAX: usize = 2;

/// The native rules that apply to one principal.
pub(super) struct NativeRights<'r, 'a> {
    pub(super) principal: &'a str,
    pub(super) rules: &'r [&'a Rule],
    /// If set, a right on records that these ACLs deny implies nothing.
    pub(super) limited_by: Option<KafkaRights<'r, 'a>>,
    pub(super) derivations: &'r Derivations,
}

impl<'a> NativeRights<'_, 'a> {
    /// Maps a request to the rights that allow it. The admin right allows whatever no rule denies.
    ///
    /// `a.or_implied_by(b)` is `a` if a rule decides `a`. Otherwise `b` can allow the request, but can't deny it. So a
    /// chain that starts at `NoRule` means "any of these rights". Rights on the cluster have the empty name.
    fn decide(&self, access: Access<'_>) -> Decision<'a> {
        use Operation::{Describe, DescribeConfigs, IdempotentWrite, Read, Write};
        let decision = match access {
            Access::Publish(topic) | Access::OnTopic(Write, topic) => self.publish(topic),
            Access::Subscribe(topic) | Access::OnTopic(Read, topic) => self.subscribe(topic),
            Access::ReadBack(topic) => self.subscribe(topic).or_implied_by(|| self.publish(topic)),
            Access::CreateTopic(topic) => self.stated(Right::Manage, topic).or_implied_by(|| self.create(topic)),
            Access::DescribeTopic(topic) | Access::OnTopic(Describe | DescribeConfigs, topic) => Decision::NoRule
                .or_implied_by(|| self.publish(topic))
                .or_implied_by(|| self.subscribe(topic))
                .or_implied_by(|| self.stated(Right::Manage, topic))
                .or_implied_by(|| self.stated(Right::Monitor, "")),
            Access::ManageTopic(topic)
            | Access::CreateCustomTopic(topic)
            | Access::DeleteTopic(topic)
            | Access::OnTopic(_, topic) => self.stated(Right::Manage, topic),
            Access::DescribeGroup(group)
            | Access::ListGroup(group)
            | Access::OnGroup(Describe | DescribeConfigs, group) => Decision::NoRule
                .or_implied_by(|| self.stated(Right::Group, group))
                .or_implied_by(|| self.stated(Right::Monitor, "")),
            Access::Group(group) | Access::OnGroup(_, group) => self.stated(Right::Group, group),
            Access::Producer(name) => self.stated(Right::Producer, name).or_implied_by(|| self.replay(name)),
            Access::Transaction(id) => self.stated(Right::Producer, id),
            Access::DescribeTransaction(id) => Decision::NoRule
                .or_implied_by(|| self.stated(Right::Producer, id))
                .or_implied_by(|| self.stated(Right::Monitor, "")),
            Access::ProducerId | Access::OnCluster(IdempotentWrite) => Decision::Unrestricted,
            Access::Monitor | Access::OnCluster(Describe | DescribeConfigs) => self.stated(Right::Monitor, ""),
            Access::Admin | Access::ListRules | Access::OnCluster(_) => return self.stated(Right::Admin, ""),
        };
        decision.or_implied_by(|| self.stated(Right::Admin, ""))
    }

    /// Like [`Self::decide`], and also allows the available producer names of an outbox relay for a topic that the
    /// principal may publish to.
    pub(super) fn decide_with(&self, access: Access<'_>, producers: Option<&Producers>) -> Decision<'a> {
        let decision = self.decide(access);
        let (Access::Producer(name), Some(producers)) = (access, producers) else { return decision };
        decision.or_implied_by(|| {
            let by_topic = match relay_topic(name) {
                // A relay records its start before it knows any of its topics.
                Some("") => self.any(Right::Publish),
                Some(topic) => self.publish(topic),
                None => Decision::NoRule,
            };
            let is_available = || producers.is_available(name, &PrincipalTag::of(self.principal));
            if by_topic.is_allowed() && is_available() { by_topic } else { Decision::NoRule }
        })
    }

    /// Whether rules deny every right on the resource. No rule denies describing, so this stands for it.
    pub(super) fn hides(&self, access: Access<'_>) -> bool {
        let denies = |right, name| matches!(self.stated(right, name), Decision::Denied(_));
        match access {
            Access::DescribeTopic(topic) | Access::OnTopic(_, topic) => {
                [Right::Publish, Right::Subscribe, Right::Manage].into_iter().all(|right| denies(right, topic))
            }
            Access::DescribeGroup(group) | Access::ListGroup(group) | Access::OnGroup(_, group) => {
                denies(Right::Group, group)
            }
            Access::DescribeTransaction(id) => denies(Right::Producer, id),
            _ => false,
        }
    }

    /// What the rules say about this right, without implications. Of several allow rules it prefers an exact one.
    fn stated(&self, right: Right, name: &str) -> Decision<'a> {
        let denial = self.limited_by.and_then(|kafka| match right {
            Right::Publish => kafka.denial(ResourceType::Topic, Operation::Write, name),
            Right::Subscribe => kafka.denial(ResourceType::Topic, Operation::Read, name),
            _ => None,
        });
        if let Some(rule) = denial {
            return Decision::Kafka(rule);
        }

        let mut decision = Decision::NoRule;
        for &rule in self.rules.iter().filter(|rule| rule.permission.right == right) {
            if rule.permission.name.as_ref().is_some_and(|pattern| !pattern.matches(name)) {
                continue;
            }
            match rule.effect {
                Effect::Deny => return Decision::Denied(rule),
                Effect::Allow if !decision.is_allowed() || is_exact(rule) => decision = Decision::Allowed(rule),
                Effect::Allow => {}
            }
        }
        decision
    }

    /// Whether a rule allows this right on any name.
    fn any(&self, right: Right) -> Decision<'a> {
        let found = self.rules.iter().find(|rule| rule.effect == Effect::Allow && rule.permission.right == right);
        found.map_or(Decision::NoRule, |&rule| Decision::Allowed(rule))
    }

    fn publish(&self, topic: &str) -> Decision<'a> {
        let stated = self.stated(Right::Publish, topic);
        match DerivedTopic::of(topic) {
            None => stated,
            // Only group members produce dead letters, and only those who may change the origin decide over them.
            Some(DerivedTopic::DeadLetters { origin }) => {
                stated.or_implied_by(|| self.any(Right::Group).and(|| self.subscribe(origin)))
            }
            Some(DerivedTopic::Journal { origin }) => if_exact(stated)
                .or_implied_by(|| self.if_derived(topic, self.decide_over(origin).and(|| self.subscribe(origin)))),
            Some(DerivedTopic::Replays { origin, .. }) => {
                unless_denied(stated, || self.if_derived(topic, self.publish(origin)))
            }
            Some(DerivedTopic::Replies { origin, .. }) => if_exact(stated).or_implied_by(|| self.subscribe(origin)),
        }
    }

    /// Keeps an allowance that follows from the origin of `topic` only while the topic is linked to that origin.
    fn if_derived(&self, topic: &str, by_origin: Decision<'a>) -> Decision<'a> {
        if by_origin.is_allowed() && self.derivations.has_ended(topic) { Decision::NoRule } else { by_origin }
    }

    /// Whether the principal may mark the dead letters in this topic as replayed or discarded, if it may read them.
    fn decide_over(&self, dead_letters: &str) -> Decision<'a> {
        let Some(original) = DerivedTopic::of(dead_letters).map(DerivedTopic::origin) else { return Decision::NoRule };
        Decision::NoRule.or_implied_by(|| self.publish(original)).or_implied_by(|| self.stated(Right::Manage, original))
    }

    /// Whether the principal may read a topic. For a derived topic, an allow rule counts only with the exact name.
    fn subscribe(&self, topic: &str) -> Decision<'a> {
        let stated = self.stated(Right::Subscribe, topic);
        match DerivedTopic::of(topic) {
            None => stated,
            Some(DerivedTopic::DeadLetters { origin } | DerivedTopic::Journal { origin }) => {
                // A denial of the origin also denies this topic, whatever is stated for it. Here, an ACL of Kafka is
                // always a denial.
                let of_origin = self.subscribe(origin);
                if matches!(of_origin, Decision::Denied(_) | Decision::Kafka(_)) {
                    return of_origin;
                }
                if_exact(stated).or_implied_by(|| self.if_derived(topic, of_origin))
            }
            Some(DerivedTopic::Replays { origin, group }) => {
                let as_member = || self.subscribe(origin).and(|| self.stated(Right::Group, group));
                unless_denied(stated, || self.if_derived(topic, as_member()))
            }
            Some(DerivedTopic::Replies { origin, tag }) => if_exact(stated).or_implied_by(|| self.request(origin, tag)),
        }
    }

    /// Whether the principal may send requests to `topic` and has the tag `tag`.
    fn request(&self, topic: &str, tag: &str) -> Decision<'a> {
        if PrincipalTag::of(self.principal).as_str() == tag { self.publish(topic) } else { Decision::NoRule }
    }

    /// Whether the principal needs this derived topic for what it may do with the origin.
    fn create(&self, topic: &str) -> Decision<'a> {
        match DerivedTopic::of(topic).filter(|derived| derived.depth() <= CREATION_DEPTH_MAX) {
            // The broker creates a replay topic itself.
            None | Some(DerivedTopic::Replays { .. }) => Decision::NoRule,
            Some(DerivedTopic::Replies { origin, tag }) => self.subscribe(topic).and(|| self.request(origin, tag)),
            Some(derived) => self.publish(topic).and(|| self.subscribe(derived.origin())),
        }
    }

    /// Whether `name` is a producer of a replay that the principal may run.
    fn replay(&self, name: &str) -> Decision<'a> {
        let Some(replay) = ReplayProducer::of(name) else { return Decision::NoRule };
        let may_replay =
            self.publish(&DerivedTopic::journal_of(replay.dead_letters)).and(|| self.subscribe(replay.dead_letters));
        match replay.target {
            Some(target) => may_replay.and(|| self.publish(target)),
            None => may_replay,
        }
    }
}

fn is_exact(rule: &Rule) -> bool {
    rule.permission.name.as_ref().is_none_or(|name| name.prefix().is_none())
}

/// Keeps a denial, and otherwise lets other rights decide. Here, an ACL of Kafka is always a denial.
fn unless_denied<'a>(stated: Decision<'a>, other: impl FnOnce() -> Decision<'a>) -> Decision<'a> {
    if matches!(stated, Decision::Denied(_) | Decision::Kafka(_)) { stated } else { other() }
}

/// Keeps an allowance only if its rule is no prefix.
fn if_exact(decision: Decision<'_>) -> Decision<'_> {
    match decision {
        Decision::Allowed(rule) if !is_exact(rule) => Decision::NoRule,
        decided => decided,
    }
}
