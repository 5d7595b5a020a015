//! The set of access control rules, indexed by subject.
//!
//! Invariants: no two rules are equal apart from their ids; the rules stay within [`RULES_MAX`] and [`NAME_BYTES_MAX`],
//! because the catalog's snapshot travels in one message.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use busbar_proto::{ANONYMOUS, Reason, Refusal, derived::ReplayTopic};
use serde::{Deserialize, Serialize};

use super::{
    Effect, KafkaAcl, KafkaRule, Permission, Requester, ResourceType, Right, Rights, Rule, RuleId, Subject,
    kafka_acl::WILDCARD,
};
use crate::capacity::Usage;

/// The number of rules in a cluster.
pub const RULES_MAX: usize = 10_000;
/// The number of rules that one command adds or removes.
pub const RULES_PER_COMMAND_MAX: usize = 100;
/// The bytes of the principals, hosts and names of all rules.
const NAME_BYTES_MAX: usize = 1 << 20;

/// The access control rules of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub struct Acls {
    version: u64,
    last_id: u64,
    /// The rules for one principal each, in the order of their ids.
    by_principal: BTreeMap<String, Vec<Rule>>,
    /// The rules for a prefix of principals, in the order of their ids.
    by_prefix: Vec<Rule>,
    /// The rules for roles, in the order of their ids.
    by_role: BTreeMap<String, Vec<Rule>>,
    /// Kafka's ACLs by [`key`], in the order of their ids.
    kafka: BTreeMap<String, Vec<KafkaRule>>,
}

/// A rule of either kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnyRule {
    /// A native rule.
    Native(Rule),
    /// An ACL of Kafka.
    Kafka(KafkaRule),
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    version: u64,
    last_id: u64,
    rules: Vec<Rule>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    kafka: Vec<KafkaRule>,
}

impl Acls {
    /// The number of changes so far.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub(in crate::catalog) fn usage(&self) -> [Usage; 2] {
        let (count, bytes) = size(self.unordered(), self.kafka_rules());
        [
            Usage { table: "acl_rules", used: count, limit: RULES_MAX },
            Usage { table: "acl_bytes", used: bytes, limit: NAME_BYTES_MAX },
        ]
    }

    /// Whether there has never been a rule.
    pub fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// Every rule of either kind, by id.
    pub fn all(&self) -> Vec<AnyRule> {
        let kafka = self.kafka_rules().cloned().map(AnyRule::Kafka);
        let mut rules: Vec<AnyRule> = self.unordered().cloned().map(AnyRule::Native).chain(kafka).collect();
        rules.sort_unstable_by_key(AnyRule::id);
        rules
    }

    /// Every native rule, by id.
    pub fn rules(&self) -> Vec<&Rule> {
        let mut rules: Vec<&Rule> = self.unordered().collect();
        rules.sort_unstable_by_key(|rule| rule.id);
        rules
    }

    /// The rule that is spelt like this.
    pub fn find(&self, effect: Effect, subject: &Subject, permission: &Permission) -> Option<&Rule> {
        let candidates = match subject {
            Subject::Role(role) => self.by_role.get(role.as_str())?,
            Subject::Principal(pattern) if pattern.prefix().is_some() => &self.by_prefix,
            Subject::Principal(name) => self.by_principal.get(name.as_str())?,
        };
        candidates.iter().find(|rule| (rule.effect, &rule.subject, &rule.permission) == (effect, subject, permission))
    }

    /// Whether any rule is for a role.
    pub fn has_roles(&self) -> bool {
        !self.by_role.is_empty()
    }

    /// What a caller may do.
    pub fn rights_of<'a>(&'a self, requester: Requester<'a>) -> Rights<'a> {
        let principal = requester.principal;
        let own = self.by_principal.get(principal).into_iter().flatten();
        let by_prefix = self.by_prefix.iter().filter(|rule| rule.applies_to(requester));
        let native = own.chain(by_prefix).chain(self.of_roles(requester.roles)).collect();
        let named = requester.users().filter_map(|(user, _)| self.kafka.get(user)).flatten();
        let kafka = named.filter(|rule| requester.is_named_by(&rule.acl) && requester.is_at(&rule.acl.host)).collect();
        Rights { all: self, principal, native, kafka }
    }

    /// Whether the rights of a caller with these names may depend on its host.
    pub fn names_a_host_for(&self, requester: Requester<'_>) -> bool {
        let mut named = requester.users().filter_map(|(user, _)| self.kafka.get(user)).flatten();
        named.any(|rule| rule.acl.host != WILDCARD)
    }

    /// Whether an ACL of Kafka names a certificate's subject, which has the form `CN=name`.
    pub fn names_a_subject(&self) -> bool {
        self.kafka_rules().any(|rule| rule.acl.principal.contains('='))
    }

    pub(in crate::catalog) fn add(
        &mut self,
        effect: Effect,
        subject: &Subject,
        permissions: Vec<Permission>,
    ) -> Result<(), Refusal> {
        check_added(permissions.len())?;
        subject.validate()?;
        let mut new: Vec<Rule> = Vec::new();
        for permission in permissions {
            permission.validate()?;
            let is_repeated = new.iter().any(|rule| rule.permission == permission);
            if !is_repeated && self.find(effect, subject, &permission).is_none() {
                let id = RuleId(self.last_id + 1 + new.len() as u64);
                new.push(Rule { id, effect, subject: subject.clone(), permission });
            }
        }

        check_limits(self.unordered().chain(&new), self.kafka_rules())?;
        self.version += u64::from(!new.is_empty());
        self.last_id += new.len() as u64;
        new.into_iter().for_each(|rule| self.insert(rule));
        Ok(())
    }

    pub(in crate::catalog) fn add_kafka(&mut self, acls: Vec<KafkaAcl>) -> Result<(), Refusal> {
        check_added(acls.len())?;
        let mut new: Vec<KafkaRule> = Vec::new();
        for acl in acls {
            acl.validate()?;
            if !self.kafka.get(key(&acl)).into_iter().flatten().chain(&new).any(|rule| rule.acl == acl) {
                new.push(KafkaRule { id: RuleId(self.last_id + 1 + new.len() as u64), acl });
            }
        }

        check_limits(self.unordered(), self.kafka_rules().chain(&new))?;
        self.version += u64::from(!new.is_empty());
        self.last_id += new.len() as u64;
        new.into_iter().for_each(|rule| self.insert_kafka(rule));
        Ok(())
    }

    pub(in crate::catalog) fn remove(&mut self, ids: &[RuleId]) {
        let before = self.count();
        for rules in self.by_principal.values_mut().chain(self.by_role.values_mut()).chain([&mut self.by_prefix]) {
            rules.retain(|rule| !ids.contains(&rule.id));
        }
        self.by_principal.retain(|_, rules| !rules.is_empty());
        self.by_role.retain(|_, rules| !rules.is_empty());
        self.kafka.values_mut().for_each(|rules| rules.retain(|rule| !ids.contains(&rule.id)));
        self.kafka.retain(|_, rules| !rules.is_empty());
        self.version += u64::from(self.count() < before);
    }

    /// The rules that allow something to exactly this name, and so are removed with its user.
    pub fn granted_to(&self, name: &str) -> Vec<AnyRule> {
        let own = self.by_principal.get(name).into_iter().flatten().filter(|rule| rule.effect == Effect::Allow);
        let kafka = self.kafka_rules().filter(|rule| rule.acl.effect == Effect::Allow && rule.acl.user() == Some(name));
        own.cloned().map(AnyRule::Native).chain(kafka.cloned().map(AnyRule::Kafka)).collect()
    }

    /// Removes the rules that allow something to exactly this name, so that a later user does not inherit them. Rules
    /// that deny stay, because a certificate of that name could gain rights from their removal.
    /// Returns the number of rules removed.
    pub(in crate::catalog) fn revoke(&mut self, name: &str) -> usize {
        let ids: Vec<RuleId> = self.granted_to(name).iter().map(AnyRule::id).collect();
        self.remove(&ids);
        ids.len()
    }

    /// Whether a rule or an ACL allows something to this very principal, or to one of its roles.
    pub fn grants_to(&self, Requester { principal, roles, .. }: Requester<'_>) -> bool {
        let own = self.by_principal.get(principal).into_iter().flatten();
        let native = own.chain(self.of_roles(roles)).map(|rule| rule.effect);
        let kafka = self.kafka.get(principal).into_iter().flatten().map(|rule| rule.acl.effect);
        native.chain(kafka).any(|effect| effect == Effect::Allow)
    }

    /// A principal and an address for each kind of caller that the rules tell apart. Checking these callers answers
    /// whether anyone at all has some combination of rights.
    ///
    /// The authorizer uses the sample to find out whether anyone could read a dead-letter topic but not its source.
    pub fn sample_callers(&self) -> Vec<(String, Option<String>)> {
        let mut callers = Vec::new();
        for principal in self.sample_principals() {
            let networks = self.hosts_named_for(&principal).into_iter().filter_map(super::host::network);
            for address in networks.flat_map(super::host::boundaries).collect::<BTreeSet<_>>() {
                // ACLs ignore the port.
                callers.push((principal.clone(), Some(format!("{address}:0"))));
            }
            // A caller without an address stands for every host that no ACL names.
            callers.push((principal, None));
        }
        callers
    }

    /// The sets of roles to try with each of [`Self::sample_callers`], to find a caller that may read `dead_letters`
    /// but not their `source`. The empty set is among them.
    ///
    /// A provider may combine any roles. But such a caller needs at most two: one that allows the dead letters by their
    /// name, and one that takes away a right on the source. A further role can't expose more.
    pub fn sample_roles(&self, dead_letters: &str, source: &str) -> Vec<Vec<String>> {
        let opens = |Rule { effect, permission, .. }: &Rule| {
            let is_named = permission.name.as_ref().is_some_and(|name| name.as_str() == dead_letters);
            *effect == Effect::Allow && permission.right == Right::Subscribe && is_named
        };
        let closes = |rule: &Rule| {
            let is_about_reading = matches!(rule.permission.right, Right::Subscribe | Right::Admin);
            rule.effect == Effect::Deny && is_about_reading && rule.bears_on_topic(source)
        };
        let none_or_one_with = |is_wanted: &dyn Fn(&Rule) -> bool| {
            let roles = self.by_role.iter().filter(|(_, rules)| rules.iter().any(is_wanted));
            roles.map(|(role, _)| Some(role.clone())).chain([None]).collect::<Vec<_>>()
        };

        let closing = none_or_one_with(&closes);
        let mut sets = Vec::new();
        for first in none_or_one_with(&opens) {
            sets.extend(closing.iter().map(|second| first.iter().chain(second).cloned().collect::<Vec<_>>()));
        }
        sets
    }

    fn of_roles<'a>(&'a self, roles: &'a [String]) -> impl Iterator<Item = &'a Rule> {
        roles.iter().filter_map(|role| self.by_role.get(role)).flatten()
    }

    /// Each principal that a rule names, an invented one under each prefix, a stranger, and the anonymous one.
    fn sample_principals(&self) -> BTreeSet<String> {
        // No rule has a NUL, so such a name matches the prefix, but no longer prefix and no exact name.
        let invented_under = |prefix: &str| format!("{prefix}\0");
        let prefixes = self.by_prefix.iter().filter_map(|rule| rule.subject.name().prefix());
        let mut principals: BTreeSet<String> = prefixes.map(invented_under).collect();
        principals.extend(self.by_principal.keys().chain(self.kafka.keys()).cloned());
        principals.extend([invented_under(""), ANONYMOUS.to_owned()]);
        principals
    }

    /// The hosts of the Kafka ACLs that match a principal, by its own name or as `User:*`.
    fn hosts_named_for(&self, principal: &str) -> BTreeSet<&str> {
        let mut hosts = BTreeSet::new();
        for (user, _may_allow) in Requester::from(principal).users() {
            let Some(rules) = self.kafka.get(user) else { continue };
            hosts.extend(rules.iter().map(|rule| rule.acl.host.as_str()));
        }
        hosts
    }

    pub(super) fn kafka_rules(&self) -> impl Iterator<Item = &KafkaRule> {
        self.kafka.values().flatten()
    }

    fn count(&self) -> usize {
        self.unordered().count() + self.kafka_rules().count()
    }

    fn insert_kafka(&mut self, rule: KafkaRule) {
        self.kafka.entry(key(&rule.acl).to_owned()).or_default().push(rule);
    }

    fn unordered(&self) -> impl Iterator<Item = &Rule> {
        self.by_principal.values().chain(self.by_role.values()).flatten().chain(&self.by_prefix)
    }

    fn insert(&mut self, rule: Rule) {
        let rules = match &rule.subject {
            Subject::Role(role) => self.by_role.entry(role.to_string()).or_default(),
            Subject::Principal(pattern) if pattern.prefix().is_some() => &mut self.by_prefix,
            Subject::Principal(name) => self.by_principal.entry(name.to_string()).or_default(),
        };
        rules.push(rule);
    }
}

impl AnyRule {
    /// The rule's id.
    pub fn id(&self) -> RuleId {
        match self {
            Self::Native(rule) => rule.id,
            Self::Kafka(rule) => rule.id,
        }
    }

    /// Whether the rule can decide who may use `topic`.
    pub fn bears_on_topic(&self, topic: &str) -> bool {
        match self {
            Self::Native(rule) => rule.bears_on_topic(topic),
            Self::Kafka(rule) => {
                let mut origins = std::iter::successors(Some(topic), |&topic| Some(ReplayTopic::of(topic)?.origin));
                origins.any(|topic| rule.acl.covers_resource(ResourceType::Topic, topic))
            }
        }
    }
}

impl fmt::Display for AnyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Native(rule) => write!(f, "{rule}"),
            Self::Kafka(KafkaRule { id, acl }) => write!(f, "rule {id} ({acl})"),
        }
    }
}

/// The user's name, so that a lookup builds no text.
fn key(acl: &KafkaAcl) -> &str {
    acl.user().unwrap_or(&acl.principal)
}

fn check_added(count: usize) -> Result<(), Refusal> {
    if (1..=RULES_PER_COMMAND_MAX).contains(&count) {
        return Ok(());
    }
    Err(Refusal::new(Reason::InvalidArgument, format!("add 1 to {RULES_PER_COMMAND_MAX} rules at once, not {count}")))
}

/// The number of rules, and the bytes of their names.
fn size<'a>(rules: impl Iterator<Item = &'a Rule>, kafka: impl Iterator<Item = &'a KafkaRule>) -> (usize, usize) {
    let mut count = 0;
    let mut bytes = 0;
    for KafkaRule { acl, .. } in kafka {
        count += 1;
        bytes += acl.text_bytes();
    }

    for Rule { subject, permission, .. } in rules {
        count += 1;
        bytes += subject.name().as_str().len() + permission.name.as_ref().map_or(0, |name| name.as_str().len());
    }
    (count, bytes)
}

fn check_limits<'a>(
    rules: impl Iterator<Item = &'a Rule>,
    kafka: impl Iterator<Item = &'a KafkaRule>,
) -> Result<(), Refusal> {
    let (count, bytes) = size(rules, kafka);
    if count <= RULES_MAX && bytes <= NAME_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "a cluster has at most {RULES_MAX} ACL rules with {NAME_BYTES_MAX} bytes of names, and this would make {count} \
         with {bytes} bytes: remove rules, or combine them with prefixes"
    );
    Err(Refusal::new(Reason::LimitReached, message))
}

impl From<Acls> for Stored {
    fn from(acls: Acls) -> Self {
        let mut kafka: Vec<KafkaRule> = acls.kafka_rules().cloned().collect();
        kafka.sort_unstable_by_key(|rule| rule.id);
        Self { version: acls.version, last_id: acls.last_id, rules: acls.rules().into_iter().cloned().collect(), kafka }
    }
}

impl TryFrom<Stored> for Acls {
    type Error = Refusal;

    fn try_from(Stored { version, last_id, rules, kafka }: Stored) -> Result<Self, Refusal> {
        check_limits(rules.iter(), kafka.iter())?;
        let mut ids: Vec<RuleId> = rules.iter().map(|rule| rule.id).chain(kafka.iter().map(|rule| rule.id)).collect();
        ids.sort_unstable();

        let are_ordered = rules.is_sorted_by_key(|rule| rule.id) && kafka.is_sorted_by_key(|rule| rule.id);
        let are_unique = ids.is_sorted_by(|before, after| before < after);
        let are_allocated = ids.last().is_none_or(|id| id.0 <= last_id);
        // The first change adds a rule, so both counters leave 0 together.
        let do_counters_agree = if version == 0 { last_id == 0 } else { last_id > 0 };
        if !(are_ordered && are_unique && are_allocated && do_counters_agree) {
            return Err(Refusal::new(Reason::Internal, "the ids of the ACL rules are inconsistent"));
        }

        let mut acls = Self { version, last_id, ..Self::default() };
        for rule in rules {
            rule.subject.validate()?;
            rule.permission.validate()?;
            acls.insert(rule);
        }

        for rule in kafka {
            rule.acl.validate()?;
            acls.insert_kafka(rule);
        }
        Ok(acls)
    }
}
