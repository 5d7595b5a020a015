//! Native access rules in Kafka's terms. A rule is listed and deleted as the ACL bindings that come closest.
//!
//! A rule for a role is neither listed nor deleted. Kafka's tools would take it for an ACL of a user, and copy it as one.

use std::collections::BTreeMap;

use busbar_machine::catalog::{AnyRule, Effect, KafkaAcl, Operation, ResourceType, Right, Rule};

use super::binding::{self, ALLOW, Binding, DENY, LITERAL, PREFIXED, WILDCARD};

const READ: i8 = Operation::Read as i8;
const WRITE: i8 = Operation::Write as i8;
const CREATE: i8 = Operation::Create as i8;
const DELETE: i8 = Operation::Delete as i8;
const ALTER: i8 = Operation::Alter as i8;
const DESCRIBE: i8 = Operation::Describe as i8;
const ALTER_CONFIGS: i8 = Operation::AlterConfigs as i8;

const TOPIC: i8 = ResourceType::Topic as i8;
const GROUP: i8 = ResourceType::Group as i8;
const CLUSTER: i8 = ResourceType::Cluster as i8;
const TRANSACTIONAL_ID: i8 = ResourceType::TransactionalId as i8;

const CLUSTER_NAME: &str = KafkaAcl::CLUSTER_NAME;
const USER: &str = "User:";

/// Each right, with its resource type and the operations that it stands for.
const RIGHTS: [(Right, i8, &[i8]); 7] = [
    (Right::Publish, TOPIC, &[WRITE]),
    (Right::Subscribe, TOPIC, &[READ]),
    (Right::Manage, TOPIC, &[CREATE, DELETE, ALTER, ALTER_CONFIGS]),
    (Right::Group, GROUP, &[READ]),
    (Right::Producer, TRANSACTIONAL_ID, &[WRITE]),
    (Right::Monitor, CLUSTER, &[DESCRIBE]),
    (Right::Admin, CLUSTER, &[ALTER]),
];

/// The bindings that a rule stands for.
fn bindings(rule: &Rule) -> Vec<Binding> {
    let (resource_name, resource_pattern_type) = match &rule.permission.name {
        None => (CLUSTER_NAME, LITERAL),
        Some(name) => name.prefix().filter(|it| !it.is_empty()).map_or((name.as_str(), LITERAL), |it| (it, PREFIXED)),
    };
    let of_right = RIGHTS.into_iter().filter(|(right, ..)| *right == rule.permission.right);
    let operations = of_right.flat_map(|(_, resource, operations)| operations.iter().map(move |&it| (resource, it)));
    let binding = |(resource_type, operation)| Binding {
        resource_type,
        resource_name: resource_name.to_owned(),
        resource_pattern_type,
        principal: format!("{USER}{}", rule.subject.name()),
        host: WILDCARD.to_owned(),
        operation,
        permission_type: if rule.effect == Effect::Allow { ALLOW } else { DENY },
    };
    operations.map(binding).collect()
}

/// A rule and its bindings.
pub(super) struct Listed<'a> {
    pub(super) rule: &'a AnyRule,
    pub(super) bindings: Vec<Binding>,
    /// Whether the rule's subject has a native rule for every right of the resource, which amounts to the operation
    /// All.
    pub(super) is_part_of_all: bool,
}

/// Translates all rules into bindings, so that Kafka's filters can select them.
pub(super) fn list(rules: &[AnyRule]) -> Vec<Listed<'_>> {
    // Native rules that differ only in their right have the same subject.
    let subject_of = |rule: &Rule| {
        let Rule { subject, effect, permission, .. } = rule;
        (subject.clone(), *effect == Effect::Allow, resource_type_of(permission.right), permission.name.clone())
    };
    let mut rights_by_subject: BTreeMap<_, Vec<Right>> = BTreeMap::new();
    for rule in native(rules) {
        rights_by_subject.entry(subject_of(rule)).or_default().push(rule.permission.right);
    }

    let known = rules.iter().filter(|rule| !matches!(rule, AnyRule::Native(rule) if rule.subject.is_role()));
    let listed = known.map(|rule| match rule {
        AnyRule::Native(native) => {
            let held = &rights_by_subject[&subject_of(native)];
            let is_part_of_all = has_every_right(held, resource_type_of(native.permission.right));
            Listed { rule, bindings: bindings(native), is_part_of_all }
        }
        AnyRule::Kafka(kafka) => Listed { rule, bindings: vec![binding::of(&kafka.acl)], is_part_of_all: false },
    });
    listed.collect()
}

/// `None` for a right that is not in [`RIGHTS`].
fn resource_type_of(right: Right) -> Option<i8> {
    RIGHTS.iter().find(|(known, ..)| *known == right).map(|(_, resource_type, _)| *resource_type)
}

/// Whether `held` has all the rights that exist for a resource type.
fn has_every_right(held: &[Right], resource_type: Option<i8>) -> bool {
    let mut rights_of_type = RIGHTS.iter().filter(|(_, resource, _)| Some(*resource) == resource_type);
    rights_of_type.all(|(right, ..)| held.contains(right))
}

/// The native rules for principals.
fn native(rules: &[AnyRule]) -> impl Iterator<Item = &Rule> {
    rules
        .iter()
        .filter_map(|rule| if let AnyRule::Native(rule) = rule { Some(rule) } else { None })
        .filter(|rule| !rule.subject.is_role())
}
