//! Decides a request from Kafka's ACLs alone, as a Kafka broker with its standard authorizer does. Pure.
//!
//! Kafka has no replay topics. Their records are shown as records of their origin, so the origin's ACLs decide too.

use super::{
    Access, Acls, Decision, Derivations, DerivedTopic, Effect, KafkaAcl, KafkaRule,
    Operation::{self, Alter, AlterConfigs, Create, Delete, Describe, IdempotentWrite, Read, Write},
    PatternType,
    ResourceType::{self, Cluster, Group, Topic, TransactionalId},
    kafka_acl::WILDCARD,
};

/// The ACLs that apply to one caller.
#[derive(Clone, Copy)]
pub(super) struct KafkaRights<'r, 'a> {
    pub(super) rules: &'r [&'a KafkaRule],
    /// If set, everyone may use a resource for which this table has no ACL.
    pub(super) open_unless_in: Option<&'a Acls>,
    pub(super) derivations: &'r Derivations,
}

impl<'a> KafkaRights<'_, 'a> {
    pub(super) fn decide(self, access: Access<'_>) -> Decision<'a> {
        let cluster = |operation| self.stated(Cluster, operation, KafkaAcl::CLUSTER_NAME);
        // Kafka does not look at the resource if the operation is allowed on the cluster.
        let cluster_or = |resource, operation, name| match cluster(operation) {
            allowed if allowed.is_allowed() => allowed,
            _ => self.stated(resource, operation, name),
        };

        match access {
            Access::Publish(topic) => self.stated(Topic, Write, topic),
            Access::Subscribe(topic) | Access::ReadBack(topic) => self.stated(Topic, Read, topic),
            Access::DescribeTopic(topic) => self.stated(Topic, Describe, topic),
            Access::CreateTopic(topic) | Access::CreateCustomTopic(topic) => cluster_or(Topic, Create, topic),
            Access::DeleteTopic(topic) => cluster_or(Topic, Delete, topic),
            Access::ManageTopic(topic) => all_of([
                cluster_or(Topic, Create, topic),
                cluster_or(Topic, Delete, topic),
                self.stated(Topic, Alter, topic),
                self.stated(Topic, AlterConfigs, topic),
            ]),
            Access::OnTopic(operation, topic) => self.stated(Topic, operation, topic),
            Access::ListGroup(group) => cluster_or(Group, Describe, group),
            Access::DescribeGroup(group) => self.stated(Group, Describe, group),
            Access::Group(group) => self.stated(Group, Read, group),
            Access::OnGroup(operation, group) => self.stated(Group, operation, group),
            Access::Producer(name) | Access::Transaction(name) => self.stated(TransactionalId, Write, name),
            Access::DescribeTransaction(id) => self.stated(TransactionalId, Describe, id),
            Access::ProducerId => {
                // Either right suffices, even if the other is denied.
                Decision::NoRule.or_implied_by(|| cluster(IdempotentWrite)).or_implied_by(|| self.write_any())
            }
            Access::Monitor | Access::ListRules => cluster(Describe),
            Access::Admin => cluster(Alter),
            Access::OnCluster(operation) => cluster(operation),
        }
    }

    /// The ACL that denies an operation.
    pub(super) fn denial(self, resource: ResourceType, operation: Operation, name: &str) -> Option<&'a KafkaRule> {
        self.with(Effect::Deny, resource, operation).find(|rule| rule.acl.covers_resource(resource, name))
    }

    /// What the ACLs say about one operation on one resource. For a replay topic, they must allow it on the origin too.
    fn stated(self, resource: ResourceType, operation: Operation, name: &str) -> Decision<'a> {
        let own = self.by_name(resource, operation, name);
        let derived = DerivedTopic::of(name).filter(|_| resource == Topic);
        let Some(DerivedTopic::Replays { origin, group }) = derived else { return own };

        // The origin's publishers and the group's members need no ACL with the replay topic's name.
        let own = own.or_implied_by(|| match operation {
            _ if self.derivations.has_ended(name) => Decision::NoRule,
            Write => Decision::Unrestricted,
            Read => self.by_name(Group, Read, group),
            Describe => Decision::NoRule
                .or_implied_by(|| self.stated(Topic, Write, name))
                .or_implied_by(|| self.stated(Topic, Read, name)),
            _ => Decision::NoRule,
        });
        all_of([self.stated(Topic, operation, origin), own])
    }

    /// What the ACLs that cover this name say. An ACL that denies wins over one that allows.
    fn by_name(self, resource: ResourceType, operation: Operation, name: &str) -> Decision<'a> {
        let covers = |rule: &KafkaRule| rule.acl.covers_resource(resource, name);
        let allowance = || self.with(Effect::Allow, resource, operation).find(|rule| covers(rule));
        match self.denial(resource, operation, name).or_else(allowance) {
            Some(rule) => Decision::Kafka(rule),
            None if self.open_unless_in.is_some_and(|all| !all.kafka_rules().any(covers)) => Decision::Unrestricted,
            None => Decision::NoRule,
        }
    }

    /// Whether there is a name of a topic that the caller may write to.
    fn write_any(self) -> Decision<'a> {
        let denials: Vec<&KafkaAcl> = self.with(Effect::Deny, Topic, Write).map(|rule| &rule.acl).collect();

        // Only a wildcard matches the empty name, so this first asks about all topics at once. If that decides nothing,
        // any ACL will do that allows writing and is not cancelled by a denial.
        self.stated(Topic, Write, "").or_implied_by(|| {
            for allowance in self.with(Effect::Allow, Topic, Write) {
                let is_cancelled = denials.iter().any(|denial| cancels(denial, &allowance.acl));
                if !is_cancelled {
                    return Decision::Kafka(allowance);
                }
            }
            Decision::NoRule
        })
    }

    fn with(self, effect: Effect, resource: ResourceType, operation: Operation) -> impl Iterator<Item = &'a KafkaRule> {
        self.rules.iter().copied().filter(move |KafkaRule { acl, .. }| {
            (acl.effect, acl.resource) == (effect, resource) && acl.covers_operation(operation)
        })
    }
}

/// The decision for a request that needs all of these: the first denial, or else `NoRule` if any lacks an ACL, or else
/// the first allowance.
fn all_of<const N: usize>(decisions: [Decision<'_>; N]) -> Decision<'_> {
    for decision in decisions {
        if !decision.is_allowed() && decision != Decision::NoRule {
            return decision;
        }
    }
    if decisions.contains(&Decision::NoRule) { Decision::NoRule } else { decisions[0] }
}

/// Whether `denial` covers every topic that `allowance` names.
fn cancels(denial: &KafkaAcl, allowance: &KafkaAcl) -> bool {
    match (denial.pattern, allowance.pattern) {
        // A prefix stands for many names, and the only literal that covers them all is the wildcard.
        (PatternType::Literal, PatternType::Prefixed) => denial.name == WILDCARD,
        _ => denial.covers_resource(Topic, &allowance.name),
    }
}
