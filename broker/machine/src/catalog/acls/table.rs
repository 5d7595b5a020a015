//! The set of access control rules, indexed by principal.
//!
//! Invariants: no two rules are equal apart from their ids; the rules stay within [`RULES_MAX`] and [`NAME_BYTES_MAX`],
//! because the catalog's snapshot travels in one message.

use std::collections::BTreeMap;

use busbar_proto::{NamePattern, Reason, Refusal};
use serde::{Deserialize, Serialize};

use super::{Effect, Permission, Rights, Rule, RuleId};

/// The number of rules in a cluster.
pub const RULES_MAX: usize = 10_000;
/// The number of rules that one command adds or removes.
pub const RULES_PER_COMMAND_MAX: usize = 100;
/// The bytes of the principals and names of all rules.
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
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    version: u64,
    last_id: u64,
    rules: Vec<Rule>,
}

impl Acls {
    /// The number of changes so far.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether there has never been a rule.
    pub fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// Every rule, by id.
    pub fn rules(&self) -> Vec<&Rule> {
        let mut rules: Vec<&Rule> = self.unordered().collect();
        rules.sort_unstable_by_key(|rule| rule.id);
        rules
    }

    /// The rule that is spelt like this.
    pub fn find(&self, effect: Effect, principal: &NamePattern, permission: &Permission) -> Option<&Rule> {
        let candidates = match principal.prefix() {
            Some(_) => &self.by_prefix,
            None => self.by_principal.get(principal.as_str())?,
        };
        candidates
            .iter()
            .find(|rule| (rule.effect, &rule.principal, &rule.permission) == (effect, principal, permission))
    }

    /// What `principal` may do.
    pub fn rights_of<'a>(&'a self, principal: &'a str) -> Rights<'a> {
        let own = self.by_principal.get(principal).into_iter().flatten();
        Rights::new(principal, own.chain(self.by_prefix.iter().filter(|rule| rule.applies_to(principal))).collect())
    }

    pub(in crate::catalog) fn add(
        &mut self,
        effect: Effect,
        principal: &NamePattern,
        permissions: Vec<Permission>,
    ) -> Result<(), Refusal> {
        if !(1..=RULES_PER_COMMAND_MAX).contains(&permissions.len()) {
            let message = format!("add 1 to {RULES_PER_COMMAND_MAX} rules at once, not {}", permissions.len());
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }
        let mut new: Vec<Rule> = Vec::new();
        for permission in permissions {
            permission.validate()?;
            let is_repeated = new.iter().any(|rule| rule.permission == permission);
            if !is_repeated && self.find(effect, principal, &permission).is_none() {
                let id = RuleId(self.last_id + 1 + new.len() as u64);
                new.push(Rule { id, effect, principal: principal.clone(), permission });
            }
        }
        check_limits(self.unordered().chain(&new))?;
        self.version += u64::from(!new.is_empty());
        self.last_id += new.len() as u64;
        new.into_iter().for_each(|rule| self.insert(rule));
        Ok(())
    }

    pub(in crate::catalog) fn remove(&mut self, ids: &[RuleId]) {
        let before = self.unordered().count();
        for rules in self.by_principal.values_mut().chain([&mut self.by_prefix]) {
            rules.retain(|rule| !ids.contains(&rule.id));
        }
        self.by_principal.retain(|_, rules| !rules.is_empty());
        self.version += u64::from(self.unordered().count() < before);
    }

    /// Removes the rules that allow something to exactly this name, so that a later user does not inherit them. Rules
    /// that deny stay, because a certificate of that name could gain rights from their removal. Returns their number.
    pub(in crate::catalog) fn revoke(&mut self, name: &str) -> usize {
        let own = self.unordered().filter(|rule| rule.effect == Effect::Allow && rule.principal.as_str() == name);
        let ids: Vec<RuleId> = own.map(|rule| rule.id).collect();
        self.remove(&ids);
        ids.len()
    }

    fn unordered(&self) -> impl Iterator<Item = &Rule> {
        self.by_principal.values().flatten().chain(&self.by_prefix)
    }

    fn insert(&mut self, rule: Rule) {
        match rule.principal.prefix() {
            Some(_) => self.by_prefix.push(rule),
            None => self.by_principal.entry(rule.principal.to_string()).or_default().push(rule),
        }
    }
}

fn check_limits<'a>(rules: impl Iterator<Item = &'a Rule>) -> Result<(), Refusal> {
    let (mut count, mut bytes) = (0, 0);
    for Rule { principal, permission, .. } in rules {
        count += 1;
        bytes += principal.as_str().len() + permission.name.as_ref().map_or(0, |name| name.as_str().len());
    }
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
        Self { version: acls.version, last_id: acls.last_id, rules: acls.rules().into_iter().cloned().collect() }
    }
}

impl TryFrom<Stored> for Acls {
    type Error = Refusal;

    fn try_from(Stored { version, last_id, rules }: Stored) -> Result<Self, Refusal> {
        check_limits(rules.iter())?;
        let are_ordered = rules.is_sorted_by(|before, after| before.id < after.id);
        if !are_ordered || rules.last().is_some_and(|rule| rule.id.0 > last_id) || (version == 0) != (last_id == 0) {
            return Err(Refusal::new(Reason::Internal, "the ids of the ACL rules are inconsistent"));
        }
        let mut acls = Self { version, last_id, ..Self::default() };
        for rule in rules {
            rule.permission.validate()?;
            acls.insert(rule);
        }
        Ok(acls)
    }
}
