//! The translation between Kafka's ACL bindings and Busbar's rules. Pure.
//!
//! Kafka has finer operations than Busbar has rights. Invariant: a right is allowed or denied only if the request names
//! every operation that the right stands for.

use std::collections::BTreeMap;

use self::operation::{
    ALL, ALTER, ALTER_CONFIGS, CREATE, DELETE, DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE, READ, WRITE,
};
use busbar_kafka::messages::create_acls::AclCreation;
use busbar_machine::catalog::{Effect, Permission, Right, Rule};
use busbar_proto::NamePattern;

/// Kafka's codes for operations.
pub(in crate::kafka) mod operation {
    pub(in crate::kafka) const ALL: i8 = 2;
    pub(in crate::kafka) const READ: i8 = 3;
    pub(in crate::kafka) const WRITE: i8 = 4;
    pub(in crate::kafka) const CREATE: i8 = 5;
    pub(in crate::kafka) const DELETE: i8 = 6;
    pub(in crate::kafka) const ALTER: i8 = 7;
    pub(in crate::kafka) const DESCRIBE: i8 = 8;
    pub(in crate::kafka) const CLUSTER_ACTION: i8 = 9;
    pub(in crate::kafka) const DESCRIBE_CONFIGS: i8 = 10;
    pub(in crate::kafka) const ALTER_CONFIGS: i8 = 11;
    pub(in crate::kafka) const IDEMPOTENT_WRITE: i8 = 12;
}

/// In a filter, any value of a field.
const ANY: i8 = 1;

// Resource types.
const TOPIC: i8 = 2;
const GROUP: i8 = 3;
const CLUSTER: i8 = 4;
const TRANSACTIONAL_ID: i8 = 5;

// Pattern types. `MATCH` selects the patterns that apply to a name.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

// Permission types.
const DENY: i8 = 2;
const ALLOW: i8 = 3;

const CLUSTER_NAME: &str = "kafka-cluster";
const USER: &str = "User:";
const WILDCARD: &str = "*";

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

/// One operation that is allowed or denied to a principal on a resource.
pub(super) type Binding = AclCreation;

/// What a binding is about, apart from its operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subject {
    pub(super) principal: NamePattern,
    is_allowed: bool,
    resource_type: i8,
    /// `None` for the cluster.
    name: Option<NamePattern>,
}

impl Subject {
    pub(super) fn of(binding: &Binding) -> Result<Self, String> {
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
        Ok(Self { principal, is_allowed: binding.permission_type == ALLOW, resource_type: binding.resource_type, name })
    }

    pub(super) fn effect(&self) -> Effect {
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
    pub(super) fn permissions(&self, operations: &[i8]) -> Vec<Permission> {
        self.rights(operations).map(|(right, _)| Permission { right, name: self.name.clone() }).collect()
    }

    /// Checks that the rules for `operations` have the effect that `operation`, which is one of them, asks for.
    pub(super) fn require_covered(&self, operation: i8, operations: &[i8]) -> Result<(), &'static str> {
        let is_implied = match (self.resource_type, operation) {
            (_, ALL) => true,
            (CLUSTER, IDEMPOTENT_WRITE) => self.is_allowed,
            (GROUP, DELETE) => self.rights(operations).next().is_some(),
            (_, DESCRIBE | DESCRIBE_CONFIGS) => self.is_allowed && self.rights(operations).next().is_some(),
            _ => false,
        };
        if is_implied || self.rights(operations).any(|(_, named)| named.contains(&operation)) {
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
pub(super) fn bindings(rule: &Rule) -> Vec<Binding> {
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
        principal: format!("{USER}{}", rule.principal),
        host: WILDCARD.to_owned(),
        operation,
        permission_type: if rule.effect == Effect::Allow { ALLOW } else { DENY },
    };
    operations.map(binding).collect()
}

/// A rule and its bindings.
pub(super) struct Listed<'a> {
    pub(super) rule: &'a Rule,
    pub(super) bindings: Vec<Binding>,
    /// Whether its subject has a rule for every right of the resource, which is how the operation All is stored.
    pub(super) is_part_of_all: bool,
}

/// Translates all rules.
pub(super) fn list(rules: &[Rule]) -> Vec<Listed<'_>> {
    let resource = |right: Right| RIGHTS.iter().find(|(known, ..)| *known == right).map(|(_, resource, _)| *resource);
    let subject = |rule: &Rule| {
        let Rule { principal, effect, permission, .. } = rule;
        (principal.clone(), *effect == Effect::Allow, resource(permission.right), permission.name.clone())
    };
    let mut held: BTreeMap<_, Vec<Right>> = BTreeMap::new();
    rules.iter().for_each(|rule| held.entry(subject(rule)).or_default().push(rule.permission.right));
    let has_all = |rule: &Rule| {
        let (held, wanted) = (&held[&subject(rule)], resource(rule.permission.right));
        RIGHTS.iter().all(|(right, resource, _)| Some(*resource) != wanted || held.contains(right))
    };
    rules.iter().map(|rule| Listed { rule, bindings: bindings(rule), is_part_of_all: has_all(rule) }).collect()
}

/// Selects bindings. `None` matches any text.
pub(super) struct Filter {
    pub(super) resource_type: i8,
    pub(super) name: Option<String>,
    pub(super) pattern_type: i8,
    pub(super) principal: Option<String>,
    pub(super) host: Option<String>,
    pub(super) operation: i8,
    pub(super) permission_type: i8,
}

impl Filter {
    /// As in Kafka, the operation All is no wildcard: it selects what an ACL for All has stored.
    pub(super) fn matches(&self, binding: &Binding, is_part_of_all: bool) -> bool {
        let code = |wanted: i8, found: i8| wanted == ANY || wanted == found;
        let text = |wanted: &Option<String>, found: &str| wanted.as_deref().is_none_or(|wanted| wanted == found);
        let found = binding.resource_name.as_str();
        let is_name_matched = match (self.pattern_type, binding.resource_pattern_type, &self.name) {
            (MATCH, _, None) => true,
            (MATCH, PREFIXED, Some(name)) => name.starts_with(found),
            (MATCH, _, Some(name)) => found == name || found == WILDCARD,
            (wanted, pattern_type, name) => code(wanted, pattern_type) && text(name, found),
        };
        is_name_matched
            && code(self.resource_type, binding.resource_type)
            && text(&self.principal, &binding.principal)
            && text(&self.host, &binding.host)
            && ((self.operation == ALL && is_part_of_all) || code(self.operation, binding.operation))
            && code(self.permission_type, binding.permission_type)
    }
}
