//! Native access rules in Kafka's terms. A rule is listed and deleted as the ACL bindings that come closest. Below
//! feature level 5, new bindings are stored as native rules too.
//!
//! A rule for a role is neither listed nor deleted. Kafka's tools would take it for an ACL of a user, and copy it as one.
//!
//! Kafka has finer operations than Busbar has rights. Invariant: a right is allowed or denied only if the request names
//! every operation that the right stands for.

use std::collections::BTreeMap;

use busbar_machine::catalog::{self, AnyRule, Effect, KafkaAcl, Operation, Permission, ResourceType, Right, Rule};
use busbar_proto::NamePattern;

use super::binding::{self, ALL, ALLOW, Binding, DENY, LITERAL, PREFIXED, WILDCARD};
use crate::kafka::{
    Call,
    admin::{Failure, for_each},
};

const READ: i8 = Operation::Read as i8;
const WRITE: i8 = Operation::Write as i8;
const CREATE: i8 = Operation::Create as i8;
const DELETE: i8 = Operation::Delete as i8;
const ALTER: i8 = Operation::Alter as i8;
const DESCRIBE: i8 = Operation::Describe as i8;
const DESCRIBE_CONFIGS: i8 = Operation::DescribeConfigs as i8;
const ALTER_CONFIGS: i8 = Operation::AlterConfigs as i8;
const IDEMPOTENT_WRITE: i8 = Operation::IdempotentWrite as i8;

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

/// What a binding is about, apart from its operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    principal: NamePattern,
    is_allowed: bool,
    resource_type: i8,
    /// `None` for the cluster.
    name: Option<NamePattern>,
}

impl Subject {
    fn of(binding: &Binding) -> Result<Self, String> {
        if binding.host != WILDCARD {
            return Err("Busbar's rules apply to all hosts: use the host *".to_owned());
        }
        if ![ALLOW, DENY].contains(&binding.permission_type) {
            return Err("the permission must be Allow or Deny".to_owned());
        }

        let pattern = |text: &str| text.parse::<NamePattern>().map_err(|error| error.to_string());
        let name = binding.resource_name.as_str();
        let name = match (binding.resource_type, binding.resource_pattern_type) {
            (CLUSTER, LITERAL) if name == CLUSTER_NAME => None,
            (CLUSTER, _) => return Err(format!("the cluster's resource has the literal name {CLUSTER_NAME}")),
            (TOPIC | GROUP | TRANSACTIONAL_ID, LITERAL) if name == WILDCARD || !name.contains('*') => {
                Some(pattern(name)?)
            }
            (TOPIC | GROUP | TRANSACTIONAL_ID, PREFIXED) if !name.is_empty() => Some(pattern(&format!("{name}*"))?),
            (TOPIC | GROUP | TRANSACTIONAL_ID, _) => return Err("give a literal name, a prefix, or * alone".to_owned()),
            (other, _) => return Err(format!("Busbar has no rules for resource type {other}")),
        };

        let principal = pattern(binding.principal.strip_prefix(USER).ok_or("a principal has the form User:NAME")?)?;
        if principal.prefix().is_some_and(|prefix| !prefix.is_empty()) {
            return Err("Kafka's principals have no prefixes: give a whole name, or * alone".to_owned());
        }
        if principal.as_str().contains('=') {
            return Err("a rule can't name a certificate's subject".to_owned());
        }
        Ok(Self { principal, is_allowed: binding.permission_type == ALLOW, resource_type: binding.resource_type, name })
    }

    fn effect(&self) -> Effect {
        if self.is_allowed { Effect::Allow } else { Effect::Deny }
    }

    /// The rights that `operations` name completely.
    fn rights(&self, operations: &[i8]) -> impl Iterator<Item = (Right, &'static [i8])> {
        let is_named = |needed: &[i8]| operations.contains(&ALL) || needed.iter().all(|it| operations.contains(it));
        let rights =
            RIGHTS.into_iter().filter(move |(_, resource, needed)| *resource == self.resource_type && is_named(needed));
        rights.map(|(right, _, needed)| (right, needed))
    }

    /// The rules to add for `operations`.
    fn permissions(&self, operations: &[i8]) -> Vec<Permission> {
        self.rights(operations).map(|(right, _)| Permission { right, name: self.name.clone() }).collect()
    }

    /// Checks that a requested `operation` takes effect through the rights that all the subject's `operations` add up
    /// to. Otherwise the request would succeed for an ACL that no rule stores.
    fn require_covered(&self, operation: i8, operations: &[i8]) -> Result<(), &'static str> {
        let is_part_of_a_right = self.rights(operations).any(|(_, parts)| parts.contains(&operation));
        let has_any_right = self.rights(operations).next().is_some();
        let is_implied = match (self.resource_type, operation) {
            (_, ALL) => true,
            // Idempotent writes have no right of their own, so they can't be denied.
            (CLUSTER, IDEMPOTENT_WRITE) => self.is_allowed,
            // The one right on a group includes its deletion.
            (GROUP, DELETE) => has_any_right,
            // Any right on a resource allows describing it.
            (_, DESCRIBE | DESCRIBE_CONFIGS) => self.is_allowed && has_any_right,
            _ => false,
        };
        if is_part_of_a_right || is_implied {
            return Ok(());
        }

        Err(match self.resource_type {
            TOPIC if matches!(operation, DESCRIBE | DESCRIBE_CONFIGS) => {
                "Busbar has no rule for describing alone: a principal may describe the topics that it has any right on"
            }
            TOPIC => {
                "for a topic, Busbar has rules for Read, Write, All, and for Create, Delete, Alter and AlterConfigs \
                 together"
            }
            GROUP => "for a group, Busbar has rules for Read, which includes Describe and Delete, and All",
            CLUSTER => "for the cluster, Busbar has rules for Describe, Alter and All",
            _ => "for a transactional id, which is a producer's name, Busbar has rules for Write and All",
        })
    }
}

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

fn needs_upgrade(fault: &str) -> Failure {
    Failure::invalid_request(format!("until all nodes are upgraded to feature level 5: {fault}"))
}

/// Stores bindings as native rules, beside `rules`. Returns a result for each.
pub(super) async fn create(call: &Call, rules: &[AnyRule], creations: &[Binding]) -> Vec<Result<(), Failure>> {
    let mut existing: BTreeMap<Subject, Vec<i8>> = BTreeMap::new();
    for binding in native(rules).flat_map(bindings) {
        if let Ok(subject) = Subject::of(&binding) {
            existing.entry(subject).or_default().push(binding.operation);
        }
    }

    let mut results = vec![Ok(()); creations.len()];
    // For each subject, the operations and their positions in the request.
    let mut subjects: BTreeMap<Subject, Vec<(i8, usize)>> = BTreeMap::new();
    for (position, creation) in creations.iter().enumerate() {
        match Subject::of(creation) {
            Ok(subject) => subjects.entry(subject).or_default().push((creation.operation, position)),
            Err(fault) => results[position] = Err(needs_upgrade(&fault)),
        }
    }

    let added = for_each(subjects.into_iter().collect(), |(subject, creations)| {
        let existing = existing.remove(&subject).unwrap_or_default();
        add(call, subject, creations, existing)
    });
    for (position, result) in added.await.into_iter().flatten() {
        results[position] = result;
    }
    results
}

/// Adds the rules for one subject. Returns the result for each position. Tools send only what they don't find listed,
/// so an operation may also be implied by the `existing` ones.
async fn add(
    call: &Call,
    subject: Subject,
    creations: Vec<(i8, usize)>,
    existing: Vec<i8>,
) -> Vec<(usize, Result<(), Failure>)> {
    let mut operations: Vec<i8> = creations.iter().map(|(operation, _)| *operation).collect();
    operations.sort_unstable();
    operations.dedup();

    let permissions = subject.permissions(&operations);
    let added = if permissions.is_empty() {
        Ok(Vec::new())
    } else {
        let principal = catalog::Subject::Principal(subject.principal.clone());
        call.broker.acls.add(&call.context, subject.effect(), principal, permissions).await
    };
    let added = added.map(drop).map_err(Failure::of_cluster);

    operations.extend(existing);
    let result = |operation| subject.require_covered(operation, &operations).map_err(needs_upgrade);
    creations.into_iter().map(|(operation, position)| (position, result(operation).and(added.clone()))).collect()
}
