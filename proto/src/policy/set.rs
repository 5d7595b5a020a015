//! The policies in force, and which of them apply to a producer or a consumer.

use std::{fmt, sync::Arc};

use super::Policy;
use crate::NamePattern;

/// Names the policy and version that acted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct PolicyRef {
    /// The policy's name.
    pub name: Arc<str>,
    /// The policy's version, counted from 1.
    pub version: u64,
}

impl PolicyRef {
    /// A reference to a version of a policy.
    pub fn new(name: impl Into<Arc<str>>, version: u64) -> Self {
        Self { name: name.into(), version }
    }
}

impl fmt::Display for PolicyRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy {} version {}", self.name, self.version)
    }
}

/// A version of a policy that is in force.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ActivePolicy {
    /// The policy's name and version.
    pub id: PolicyRef,
    /// When this version was applied, in milliseconds since the Unix epoch by the brokers' clock. A policy with a fault
    /// has the start of the fault here, which may be that of an earlier version.
    pub applied_at_ms: i64,
    /// The document.
    pub policy: Policy,
}

impl ActivePolicy {
    /// A version of `policy`.
    pub fn new(policy: Policy, version: u64, applied_at_ms: i64) -> Self {
        Self { id: PolicyRef::new(policy.name.as_str(), version), applied_at_ms, policy }
    }
}

/// Who does what: the subject that selectors are matched against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scope<'a> {
    /// The topic's name.
    pub topic: &'a str,
    /// The client's principal.
    pub principal: &'a str,
    /// The consumer group; `None` for a producer or a consumer without a group.
    pub group: Option<&'a str>,
}

impl<'a> Scope<'a> {
    /// The scope of a client of `topic`.
    pub fn new(topic: &'a str, principal: &'a str, group: Option<&'a str>) -> Self {
        Self { topic, principal, group }
    }

    /// Whether the selectors of `policy` match.
    pub fn is_selected_by(&self, policy: &Policy) -> bool {
        let selects = |patterns: &[NamePattern], name: Option<&str>| {
            patterns.is_empty() || name.is_some_and(|name| patterns.iter().any(|pattern| pattern.matches(name)))
        };
        selects(&policy.topics, Some(self.topic))
            && selects(&policy.principals, Some(self.principal))
            && selects(&policy.groups, self.group)
    }
}

/// The policies in force at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicySet {
    revision: u64,
    policies: Vec<Arc<ActivePolicy>>,
}

impl PolicySet {
    /// The set at a revision.
    pub fn new(revision: u64, policies: Vec<Arc<ActivePolicy>>) -> Self {
        Self { revision, policies }
    }

    /// The number of changes to the cluster's policies so far. It is the same on all nodes.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// All policies.
    pub fn policies(&self) -> &[Arc<ActivePolicy>] {
        &self.policies
    }

    /// The policies that apply to `scope`.
    pub fn matching<'a>(&'a self, scope: Scope<'_>) -> impl Iterator<Item = &'a Arc<ActivePolicy>> {
        self.policies.iter().filter(move |active| scope.is_selected_by(&active.policy))
    }

    /// The policy whose split applies to the producers of `scope`.
    pub fn split(&self, scope: Scope<'_>) -> Option<&Arc<ActivePolicy>> {
        self.policies.iter().find(|active| active.policy.splits(scope))
    }

    /// The section that applies to `scope`, and its policy. Overlaps are refused, so there is at most one.
    pub fn find<'a, T>(
        &'a self,
        scope: Scope<'_>,
        section: impl Fn(&'a Policy) -> Option<T>,
    ) -> Option<(T, &'a Arc<ActivePolicy>)> {
        self.matching(scope).find_map(|active| Some((section(&active.policy)?, active)))
    }
}
