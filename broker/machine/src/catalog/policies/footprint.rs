//! What the catalog knows about a document, and the checks between documents: overlaps and cycles.
//!
//! A *document* is one policy.
//!
//! The proposer derives the footprint. So nodes that know different sections still decide alike.

use std::collections::{BTreeSet, VecDeque};

use busbar_proto::{NamePattern, Reason, Refusal};
use serde::{Deserialize, Serialize};

use super::PolicyDocument;

/// The selectors of a document, and what it sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Footprint {
    /// The selected topics; empty = all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<NamePattern>,
    /// The selected principals; empty = all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub principals: Vec<NamePattern>,
    /// The selected groups; empty = all, and clients without a group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<NamePattern>,
    /// The sections that only one policy may set for a scope.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sections: Vec<String>,
    /// The group of the document's canary. A group has one canary at most, whatever the selectors are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canary_group: Option<String>,
    /// The topics that the document's splits and shadows write to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<String>,
    /// How long the document's fault lasts. Only documents from before 0.8.0 have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_after_ms: Option<u64>,
}

impl Footprint {
    /// The topics that must exist: the targets, and the selected topics that are no prefixes.
    pub(super) fn required_topics(&self) -> impl Iterator<Item = &str> {
        let exact = self.topics.iter().filter(|pattern| pattern.prefix().is_none());
        exact.map(NamePattern::as_str).chain(self.targets.iter().map(String::as_str))
    }

    /// Whether the document's splits and shadows take records of `topic`.
    pub fn routes(&self, topic: &str) -> bool {
        let is_selected = self.topics.is_empty() || self.topics.iter().any(|pattern| pattern.matches(topic));
        is_selected && !self.targets.is_empty() && !self.targets.iter().any(|target| target == topic)
    }

    pub(super) fn has_split(&self) -> bool {
        self.sections.iter().any(|section| section == "split")
    }

    /// Whether the document's splits and shadows take records of `topic`, or write to it.
    pub(super) fn involves(&self, topic: &str) -> bool {
        self.routes(topic) || self.targets.iter().any(|target| target == topic)
    }

    /// Describes a setting that both would make for one scope.
    fn overlap(&self, other: &Self) -> Option<String> {
        if let Some(group) = &self.canary_group
            && self.canary_group == other.canary_group
        {
            return Some(format!("a canary for group '{group}'"));
        }
        let section = self.sections.iter().find(|section| other.sections.contains(section))?;
        let topics = shared(&self.topics, &other.topics)?;
        let principals = shared(&self.principals, &other.principals)?;
        let groups = shared(&self.groups, &other.groups)?;
        Some(format!("{section} for topics '{topics}', principals '{principals}' and groups '{groups}'"))
    }
}

/// A pattern whose names both selectors match; `None` if they have no name in common. An empty selector matches all.
fn shared<'a>(first: &'a [NamePattern], second: &'a [NamePattern]) -> Option<&'a str> {
    if first.is_empty() || second.is_empty() {
        return Some(first.iter().chain(second).next().map_or("*", NamePattern::as_str));
    }
    let mut pairs = first.iter().flat_map(|one| second.iter().map(move |other| (one, other)));
    let (one, other) = pairs.find(|(one, other)| one.overlaps(other))?;
    Some(if one.covers(other) { other.as_str() } else { one.as_str() })
}

/// Checks `document` against all documents in force, which include it.
pub(super) fn check_conflicts(document: &PolicyDocument, all: &[&PolicyDocument]) -> Result<(), Refusal> {
    let name = &document.name;
    for other in all.iter().filter(|other| other.name != *name) {
        if let Some(setting) = document.footprint.overlap(&other.footprint) {
            let message = format!(
                "policy '{name}' overlaps policy '{}': both set {setting}. Narrow the selectors, or set it in one",
                other.name
            );
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }
    }

    match cycle(document, all) {
        Some(path) => Err(Refusal::new(Reason::FailedPrecondition, format!("splits and shadows form a cycle: {path}"))),
        None => Ok(()),
    }
}

/// Describes the shortest path from the targets of `start` back to a topic that it routes; `None` if there is no cycle.
/// The search is breadth-first, and visits each policy once.
fn cycle(start: &PolicyDocument, all: &[&PolicyDocument]) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut paths = VecDeque::from([(start, String::new())]);
    while let Some((from, path)) = paths.pop_front() {
        for target in &from.footprint.targets {
            let path = format!("{path}policy '{}' sends to '{target}', from where ", from.name);
            for next in all {
                // A record travels on only if `next` selects both its topic and its producer's principal.
                let forwards = next.footprint.routes(target)
                    && shared(&from.footprint.principals, &next.footprint.principals).is_some();
                if !forwards {
                    continue;
                }
                if next.name == start.name {
                    return Some(format!("{path}policy '{}' sends again", start.name));
                }
                if seen.insert(&next.name) {
                    paths.push_back((next, path.clone()));
                }
            }
        }
    }
    None
}
