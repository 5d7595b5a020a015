//! Decides a request from a principal's rules. Pure.
//!
//! Invariants:
//! - Nothing is allowed without an allow rule.
//! - A deny rule that matches a request wins over every allow rule and every implied right.
//! - A dead-letter topic is readable only with the right to read its origin, and a private reply topic only by its
//!   principal. An allow rule overrides that only if it names the topic exactly, because a prefix that is meant for
//!   other topics would match these too.

use std::fmt;

use super::{
    DerivedTopic, Effect, PrincipalTag, Right, Rule,
    derived::{ReplayProducer, relay_topic},
};
use crate::catalog::Producers;

/// The longest chain of derived topics that an implied right creates, as in `orders.dlq.replays`.
const CREATION_DEPTH_MAX: usize = 2;

/// What a principal asks to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// Publish to a topic.
    Publish(&'a str),
    /// Read the records of a topic.
    Subscribe(&'a str),
    /// Read the records that one of its named producers has published to a topic.
    ReadBack(&'a str),
    /// See a topic's name, settings and state.
    DescribeTopic(&'a str),
    /// Create a topic. Without [`Self::ManageTopic`], the caller must check the settings.
    CreateTopic(&'a str),
    /// Create, change and delete a topic.
    ManageTopic(&'a str),
    /// See a consumer group's name and state.
    DescribeGroup(&'a str),
    /// See, join, reset and delete a consumer group.
    Group(&'a str),
    /// Claim a producer name.
    Producer(&'a str),
    /// See the state of the cluster and its metrics.
    Monitor,
    /// Change the cluster, its users, ACLs and policies.
    Admin,
}

/// The result for a request, and the rule that causes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision<'a> {
    /// The rule allows the request, or implies a right that does.
    Allowed(&'a Rule),
    /// The rule denies it.
    Denied(&'a Rule),
    /// No rule allows it, so it is denied.
    NoRule,
}

impl Decision<'_> {
    /// Whether the request may proceed.
    pub fn is_allowed(self) -> bool {
        matches!(self, Self::Allowed(_))
    }

    /// Falls back to a right that implies this one. A denial of that right does not deny this one.
    fn or_implied_by(self, other: impl FnOnce() -> Self) -> Self {
        match self {
            Self::NoRule => Some(other()).filter(|other| other.is_allowed()).unwrap_or(Self::NoRule),
            decided => decided,
        }
    }

    fn and(self, other: impl FnOnce() -> Self) -> Self {
        if self.is_allowed() { other() } else { self }
    }

    /// Keeps an allowance only if its rule is no prefix.
    fn if_exact(self) -> Self {
        match self {
            Self::Allowed(rule) if !is_exact(rule) => Self::NoRule,
            decided => decided,
        }
    }
}

/// The rules that apply to one principal.
#[derive(Clone, Debug)]
pub struct Rights<'a> {
    principal: &'a str,
    rules: Vec<&'a Rule>,
}

impl<'a> Rights<'a> {
    pub(super) fn new(principal: &'a str, rules: Vec<&'a Rule>) -> Self {
        Self { principal, rules }
    }

    /// Decides a request.
    pub fn decide(&self, access: Access<'_>) -> Decision<'a> {
        let decision = match access {
            Access::Publish(topic) => self.publish(topic),
            Access::Subscribe(topic) => self.subscribe(topic),
            Access::ReadBack(topic) => self.subscribe(topic).or_implied_by(|| self.publish(topic)),
            Access::CreateTopic(topic) => self.stated(Right::Manage, topic).or_implied_by(|| self.create(topic)),
            Access::ManageTopic(topic) => self.stated(Right::Manage, topic),
            Access::DescribeTopic(topic) => Decision::NoRule
                .or_implied_by(|| self.publish(topic))
                .or_implied_by(|| self.subscribe(topic))
                .or_implied_by(|| self.stated(Right::Manage, topic))
                .or_implied_by(|| self.stated(Right::Monitor, "")),
            Access::DescribeGroup(group) => Decision::NoRule
                .or_implied_by(|| self.stated(Right::Group, group))
                .or_implied_by(|| self.stated(Right::Monitor, "")),
            Access::Group(group) => self.stated(Right::Group, group),
            Access::Producer(name) => self.stated(Right::Producer, name).or_implied_by(|| self.replay(name)),
            Access::Monitor => self.stated(Right::Monitor, ""),
            Access::Admin => return self.stated(Right::Admin, ""),
        };
        decision.or_implied_by(|| self.stated(Right::Admin, ""))
    }

    /// Like [`Self::decide`], and also allows the available producer names of an outbox relay for a topic that the
    /// principal may publish to.
    pub(in crate::catalog) fn decide_with(&self, access: Access<'_>, producers: &Producers) -> Decision<'a> {
        let decision = self.decide(access);
        let Access::Producer(name) = access else { return decision };
        decision.or_implied_by(|| {
            let by_topic = relay_topic(name).map_or(Decision::NoRule, |topic| self.publish(topic));
            let is_available = || producers.is_available(name, &PrincipalTag::of(self.principal));
            if by_topic.is_allowed() && is_available() { by_topic } else { Decision::NoRule }
        })
    }

    /// What the rules say about this right, without implications. Of several allow rules it prefers an exact one.
    fn stated(&self, right: Right, name: &str) -> Decision<'a> {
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
            // Only group members produce dead letters, and only a principal that may publish can replay them.
            Some(DerivedTopic::DeadLetters { origin }) => {
                stated.or_implied_by(|| self.any(Right::Group).and(|| self.subscribe(origin)))
            }
            Some(DerivedTopic::Journal { origin }) => {
                stated.or_implied_by(|| self.any(Right::Publish).and(|| self.subscribe(origin)))
            }
            Some(DerivedTopic::Replies { origin, .. }) => stated.if_exact().or_implied_by(|| self.subscribe(origin)),
        }
    }

    fn subscribe(&self, topic: &str) -> Decision<'a> {
        let stated = self.stated(Right::Subscribe, topic);
        match DerivedTopic::of(topic) {
            None => stated,
            Some(DerivedTopic::DeadLetters { origin } | DerivedTopic::Journal { origin }) => {
                match self.subscribe(origin) {
                    denied @ Decision::Denied(_) => denied,
                    of_origin => stated.if_exact().or_implied_by(|| of_origin),
                }
            }
            Some(DerivedTopic::Replies { origin, tag }) => {
                stated.if_exact().or_implied_by(|| self.request(origin, tag))
            }
        }
    }

    /// Whether the principal may send requests to `topic` and has the tag `tag`.
    fn request(&self, topic: &str, tag: &str) -> Decision<'a> {
        if PrincipalTag::of(self.principal).as_str() == tag { self.publish(topic) } else { Decision::NoRule }
    }

    /// Whether the principal needs this derived topic for what it may do with the origin.
    fn create(&self, topic: &str) -> Decision<'a> {
        match DerivedTopic::of(topic).filter(|derived| derived.depth() <= CREATION_DEPTH_MAX) {
            None => Decision::NoRule,
            Some(DerivedTopic::Replies { origin, tag }) => self.subscribe(topic).and(|| self.request(origin, tag)),
            Some(derived) => self.publish(topic).and(|| self.subscribe(derived.origin())),
        }
    }

    /// Whether `name` is a producer of a replay that the principal may run.
    fn replay(&self, name: &str) -> Decision<'a> {
        let Some(replay) = ReplayProducer::of(name) else { return Decision::NoRule };
        let may_replay = self.publish(&replay.journal()).and(|| self.subscribe(replay.dead_letters));
        may_replay.and(|| replay.target.map_or(may_replay, |target| self.publish(target)))
    }
}

fn is_exact(rule: &Rule) -> bool {
    rule.permission.name.as_ref().is_none_or(|name| name.prefix().is_none())
}

/// The request as it follows "is not allowed to": `publish to topic 'orders'`. Names are escaped and cut to their limit.
impl fmt::Display for Access<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (action, name) = match *self {
            Self::Publish(topic) => ("publish to topic", topic),
            Self::Subscribe(topic) => ("subscribe to topic", topic),
            Self::ReadBack(topic) => ("read its own records in topic", topic),
            Self::DescribeTopic(topic) => ("publish to, subscribe to or describe topic", topic),
            Self::CreateTopic(topic) => ("create topic", topic),
            Self::ManageTopic(topic) => ("manage topic", topic),
            Self::DescribeGroup(group) => ("describe group", group),
            Self::Group(group) => ("use group", group),
            Self::Producer(name) => ("use the producer name", name),
            Self::Monitor => return f.write_str("monitor the cluster"),
            Self::Admin => return f.write_str("administer the cluster"),
        };
        let shown = &name[..name.floor_char_boundary(busbar_proto::limits::TOPIC_NAME_BYTES_MAX)];
        write!(f, "{action} '{}'", shown.escape_debug())
    }
}
