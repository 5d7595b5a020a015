//! Decides a request from both kinds of rules: native ones and Kafka's ACLs. Pure.
//!
//! A native right *implies* further rights, such as reading the dead letters of a readable topic.
//!
//! Invariants:
//! - Where only one kind applies to a caller, it alone decides.
//! - A request that one kind denies is denied, whatever the other allows.
//! - An ACL of Kafka implies none of the rights that a native rule implies, except those on replay topics.
//! - A chosen or shared link implies no right.
//! - No rule applies to a caller's own temporary transactional ids.
//! - Only the admin right opens a topic that was set aside.

use super::{
    Access, Acls, Derivations, Effect, KafkaRule, PrincipalTag, Rule, kafka_rights::KafkaRights,
    native_rights::NativeRights,
};
use crate::{catalog::Producers, transaction::TransactionalId};

/// The result for a request, and the rule that causes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision<'a> {
    /// The rule allows the request, or implies a right that does.
    Allowed(&'a Rule),
    /// The rule denies the request.
    Denied(&'a Rule),
    /// This ACL allows or denies the request.
    Kafka(&'a KafkaRule),
    /// The request needs no rule.
    Unrestricted,
    /// No rule allows it, so it is denied.
    NoRule,
}

impl Decision<'_> {
    /// Whether the request may proceed.
    pub fn is_allowed(self) -> bool {
        match self {
            Self::Allowed(_) | Self::Unrestricted => true,
            Self::Kafka(rule) => rule.acl.effect == Effect::Allow,
            Self::Denied(_) | Self::NoRule => false,
        }
    }

    /// Falls back to a right that implies this one. A denial of that right does not deny this one.
    pub(super) fn or_implied_by(self, other: impl FnOnce() -> Self) -> Self {
        if !matches!(self, Self::NoRule) {
            return self;
        }
        let implying = other();
        if implying.is_allowed() { implying } else { Self::NoRule }
    }

    pub(super) fn and(self, other: impl FnOnce() -> Self) -> Self {
        if self.is_allowed() { other() } else { self }
    }
}

/// The rules that apply to one caller.
#[derive(Clone, Debug)]
pub struct Rights<'a> {
    pub(super) all: &'a Acls,
    pub(super) principal: &'a str,
    pub(super) native: Vec<&'a Rule>,
    pub(super) kafka: Vec<&'a KafkaRule>,
}

impl<'a> Rights<'a> {
    /// Decides a request.
    pub fn decide(&self, access: Access<'_>, derivations: &Derivations) -> Decision<'a> {
        self.decide_with(access, derivations, None)
    }

    /// Whether Kafka would allow the request with `allow.everyone.if.no.acl.found`. Native rules do not count.
    pub fn allows_by_default(&self, access: Access<'_>, derivations: &Derivations) -> bool {
        let access = if access.uses_topic_set_aside() { Access::Admin } else { access };
        KafkaRights { rules: &self.kafka, open_unless_in: Some(self.all), derivations }.decide(access).is_allowed()
    }

    /// Whether the cluster has ACLs of Kafka, and no native rule applies to the caller.
    pub fn is_kafka_only(&self) -> bool {
        self.native.is_empty() && self.all.kafka_rules().next().is_some()
    }

    /// The native rules that apply to the caller.
    pub fn native_rules(&self) -> &[&'a Rule] {
        &self.native
    }

    /// The ACLs of Kafka that apply to the caller.
    pub fn kafka_rules(&self) -> &[&'a KafkaRule] {
        &self.kafka
    }

    /// Decides a request by whichever kinds of rules apply to the caller. With `producers`, the catalog's producer
    /// names, native rules also let an outbox relay claim a name that is available to the caller.
    pub fn decide_with(
        &self,
        access: Access<'_>,
        derivations: &Derivations,
        producers: Option<&Producers>,
    ) -> Decision<'a> {
        match (self.by_rules(access, derivations, producers), derivations.closed_leftover(access)) {
            // The right on a deleted topic's name may be that of its next owner.
            (Decision::Allowed(rule), Some(topic)) if !names_exactly(rule, topic) => {
                self.by_rules(Access::Admin, derivations, None)
            }
            (decision, _) => decision,
        }
    }

    fn by_rules(&self, access: Access<'_>, derivations: &Derivations, producers: Option<&Producers>) -> Decision<'a> {
        let access = if access.uses_topic_set_aside() { Access::Admin } else { access };
        if let Access::Transaction(id) | Access::DescribeTransaction(id) = access
            && let Some(owner) = TransactionalId::temporary_owner(id)
            && owner == PrincipalTag::of(self.principal).as_str()
        {
            return Decision::Unrestricted;
        }

        let kafka = KafkaRights { rules: &self.kafka, open_unless_in: None, derivations };
        if self.is_kafka_only() {
            return kafka.decide(access);
        }

        let native = NativeRights { principal: self.principal, rules: &self.native, limited_by: None, derivations };
        let by_native = native.decide_with(access, producers);
        if self.kafka.is_empty() || matches!(by_native, Decision::Denied(_)) {
            return by_native;
        }

        // Both kinds apply, and no native rule denies the request.
        let by_kafka = kafka.decide(access);
        if matches!(by_kafka, Decision::NoRule) {
            // Native rules decide. They are asked again, because a right that an ACL denies must not imply this one.
            let limited = NativeRights { limited_by: Some(kafka), ..native };
            return limited.decide_with(access, producers);
        }

        // An ACL that allows does not reveal a resource on which native rules deny every right.
        if by_kafka.is_allowed() && native.hides(access) { by_native } else { by_kafka }
    }
}

fn names_exactly(rule: &Rule, topic: &str) -> bool {
    rule.permission.name.as_ref().is_some_and(|pattern| pattern.prefix().is_none() && pattern.matches(topic))
}
