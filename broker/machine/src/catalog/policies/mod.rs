//! The cluster's policies and their history.
//!
//! A *policy* is a versioned document of traffic rules, in *sections* such as `retries`.
//!
//! The proposer validates each document alone. Apply makes the checks that depend on other policies and on topics, so
//! that concurrent changes can't get around them. Invariants: no two policies in force overlap; their splits and shadows
//! form no cycle; and their targets exist.

mod command;
mod footprint;
mod history;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, sync::Arc};

use busbar_proto::{
    ErrorCode, Reason, Refusal,
    policy::{ActivePolicy, Policy, PolicySet},
};
use serde::{Deserialize, Serialize};

pub use self::{
    command::{PolicyAction, PolicyChange, PolicyCommand, PolicyDocument, PolicyOutcome},
    footprint::Footprint,
    history::{Authorship, PolicyVersion},
};
use super::{Applied, Outcome, Topics, refusal};
use history::History;

/// How many of the latest commands are recognized when they run again.
const COMMANDS_KEPT: usize = 32;

/// The policies in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Snapshot", into = "Snapshot")]
pub struct Policies {
    history: History,
    /// The number and the outcome of the latest commands that changed something, oldest first.
    commands: VecDeque<(u64, PolicyOutcome)>,
    /// Derived from `history`. Apply reads only its revision.
    active: Arc<PolicySet>,
}

impl Policies {
    /// The policies in force.
    pub fn active(&self) -> &Arc<PolicySet> {
        &self.active
    }

    /// The number of changes so far.
    pub fn revision(&self) -> u64 {
        self.active.revision()
    }

    /// The stored versions in force, by name.
    pub fn in_force(&self) -> impl Iterator<Item = &Arc<PolicyVersion>> {
        self.history.in_force()
    }

    pub(super) fn usage(&self) -> [crate::capacity::Usage; 2] {
        self.history.usage()
    }

    /// The versions that are kept of a policy, oldest first. It may be deleted.
    pub fn versions(&self, name: &str) -> impl DoubleEndedIterator<Item = &Arc<PolicyVersion>> + use<'_> {
        self.history.of(name)
    }

    /// The kept versions with a split that have ended after `since_ms`, newest first, each with the time of its end.
    pub fn former_splits(&self, since_ms: i64) -> Vec<(Arc<PolicyVersion>, i64)> {
        let mut ended: Vec<_> = self.history.splits().into_iter().filter_map(|(it, end)| Some((it, end?))).collect();
        ended.retain(|(_, end)| end.at_ms > since_ms);
        ended.sort_by_key(|(_, end)| std::cmp::Reverse(end.revision));
        ended.into_iter().map(|(version, end)| (version.clone(), end.at_ms)).collect()
    }

    /// Whether a split from or to `topic` has begun or ended after `revision`.
    pub fn has_split_changed_since(&self, revision: u64, topic: &str) -> bool {
        self.history.splits().into_iter().any(|(version, end)| {
            end.unwrap_or(&version.applied).revision > revision && version.document.footprint.involves(topic)
        })
    }

    /// The error for a name that is not in force, with a suggestion if another is close.
    pub fn not_found(&self, name: &str) -> Refusal {
        if let Some(last) = self.versions(name).next_back() {
            return ErrorCode::NotFound.refusal(format!("policy '{name}' was deleted at version {}", last.version));
        }

        let known = self.in_force().map(|known| &known.document.name);
        let advice = match known.map(|known| (strsim::osa_distance(known, name), known)).min() {
            Some((differences, closest)) if differences <= (name.len() / 3).max(1) => {
                format!("did you mean '{closest}'?")
            }
            _ => "list the policies".to_owned(),
        };
        ErrorCode::NotFound.refusal(format!("there is no policy '{name}': {advice}"))
    }

    pub(super) fn is_unused(&self) -> bool {
        self.revision() == 0
    }

    /// Refuses to delete a topic that producers are told to write to.
    pub(super) fn check_topic_deletion(&self, topic: &str) -> Result<(), Refusal> {
        let mut documents = self.in_force().map(|version| &version.document);
        let Some(user) = documents.find(|document| document.footprint.targets.iter().any(|target| target == topic))
        else {
            return Ok(());
        };

        let message = format!(
            "topic '{topic}' is the target of a split or shadow of policy '{}': change or delete the policy first",
            user.name
        );
        Err(refusal(Reason::FailedPrecondition, message))
    }

    /// The policies as `command` would leave them, and its outcome.
    ///
    /// Both apply and dry runs use this, so that a dry run makes the same checks.
    ///
    /// # Errors
    /// The refusal of the command.
    pub fn after(&self, command: PolicyCommand, topics: &Topics) -> Result<(Self, PolicyOutcome), Refusal> {
        // A retry gets the outcome of its first run.
        if let Some((_, outcome)) = self.commands.iter().find(|(number, _)| *number == command.number) {
            return Ok((self.clone(), outcome.clone()));
        }

        let PolicyCommand { number, author, now_ms, expected_version, action } = command;
        let authorship = Authorship { author, at_ms: now_ms, revision: self.revision() + 1 };
        // Work on a copy, so that a refused command changes nothing.
        let mut updated = self.clone();
        let changes = match action {
            PolicyAction::Apply(documents) => {
                documents.into_iter().map(|document| updated.store(document, None, &authorship)).collect()
            }
            PolicyAction::Rollback { name, to } => {
                let earlier = self.rollback_target(&name, to)?;
                vec![updated.store(earlier.document.clone(), Some(earlier.version), &authorship)]
            }
            PolicyAction::Delete { name } => vec![updated.delete(name, &authorship)?],
        };

        for change in &changes {
            check_version(change, expected_version)?;
        }
        if changes.iter().all(|change| change.before == change.after) {
            return Ok((updated, PolicyOutcome { revision: self.revision(), changes }));
        }

        updated.check(&changes, topics)?;
        updated.history.trim();
        updated.activate(authorship.revision);

        let outcome = PolicyOutcome { revision: authorship.revision, changes };
        updated.commands.push_back((number, outcome.clone()));
        updated.commands.drain(..updated.commands.len().saturating_sub(COMMANDS_KEPT));
        Ok((updated, outcome))
    }

    pub(super) fn apply(&mut self, command: PolicyCommand, topics: &Topics) -> Result<Applied, Refusal> {
        let before = self.revision();
        let (next, outcome) = self.after(command, topics)?;
        *self = next;
        Ok(Applied::changed_if(self.revision() != before, Outcome::Policies(outcome)))
    }

    /// Stores a new version, unless the same document is in force. A document from before 0.8.0 is also stored again if
    /// its fault has expired, as it was when its entry was first applied.
    fn store(&mut self, document: PolicyDocument, rollback_of: Option<u64>, change: &Authorship) -> PolicyChange {
        let name = document.name.clone();
        let current = self.history.current(&name);
        let before = current.map(|current| current.version);
        if current.is_some_and(|current| current.document.json == document.json && !current.has_expired(change.at_ms)) {
            return PolicyChange { name, before, after: before };
        }
        let version = self.history.next_version(&name);
        self.history.put(PolicyVersion { version, applied: change.clone(), rollback_of, deleted: None, document });
        PolicyChange { name, before, after: Some(version) }
    }

    fn delete(&mut self, name: String, change: &Authorship) -> Result<PolicyChange, Refusal> {
        let current = PolicyVersion::clone(self.history.current(&name).ok_or_else(|| self.not_found(&name))?);
        let before = Some(current.version);
        self.history.put(PolicyVersion { deleted: Some(change.clone()), ..current });
        Ok(PolicyChange { name, before, after: None })
    }

    /// The version that a rollback copies. The default is the version before the one in force, or the last version of
    /// a deleted policy.
    ///
    /// # Errors
    /// The history lacks that version.
    pub fn rollback_target(&self, name: &str, to: Option<u64>) -> Result<&Arc<PolicyVersion>, Refusal> {
        let oldest = self.versions(name).next().ok_or_else(|| self.not_found(name))?.version;
        let found = match to {
            Some(to) => self.versions(name).find(|kept| kept.version == to),
            None if self.history.current(name).is_some() => self.versions(name).nth_back(1),
            None => self.versions(name).next_back(),
        };
        found.ok_or_else(|| {
            let wanted = to.map_or_else(|| "earlier version".to_owned(), |to| format!("version {to}"));
            let newest = self.history.next_version(name) - 1;
            ErrorCode::NotFound.refusal(format!("policy '{name}' has no {wanted}: its history is {oldest} to {newest}"))
        })
    }

    /// Checks the new versions against the topics, the other policies and the limits.
    fn check(&self, changes: &[PolicyChange], topics: &Topics) -> Result<(), Refusal> {
        self.history.check_limits()?;
        let all: Vec<_> = self.in_force().map(|version| &version.document).collect();
        let changed = changes.iter().filter(|change| change.before != change.after);
        for document in changed.filter_map(|change| Some(&self.history.current(&change.name)?.document)) {
            for topic in document.footprint.required_topics() {
                topics.require_records(topic).map_err(|unknown| {
                    // Not UNKNOWN_TOPIC, which tells a client that this node may lag.
                    refusal(Reason::FailedPrecondition, format!("policy '{}': {}", document.name, unknown.message))
                })?;
            }
            footprint::check_conflicts(document, &all)?;
        }
        Ok(())
    }

    /// Derives the policies in force. Like a client, it leaves out a document of a newer node that it can't read.
    fn activate(&mut self, revision: u64) {
        let parse = |stored: &Arc<PolicyVersion>| {
            let mut known = self.active.policies().iter();
            let same = known.find(|known| *known.id.name == stored.document.name && known.id.version == stored.version);
            same.cloned().or_else(|| {
                let policy = Policy::from_json(&stored.document.json).ok()?;
                Some(Arc::new(ActivePolicy::new(policy, stored.version, stored.fault_start_ms())))
            })
        };
        self.active = Arc::new(PolicySet::new(revision, self.in_force().filter_map(parse).collect()));
    }
}

fn check_version(change: &PolicyChange, expected: Option<u64>) -> Result<(), Refusal> {
    let Some(expected) = expected.filter(|expected| *expected != change.before.unwrap_or(0)) else { return Ok(()) };
    let found = change.before.map_or_else(|| "does not exist".to_owned(), |found| format!("is at version {found}"));
    let message = format!("policy '{}' {found}, but version {expected} was expected: read it again", change.name);
    Err(ErrorCode::VersionConflict.refusal(message))
}

/// The stored form of [`Policies`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Snapshot {
    revision: u64,
    dropped_version: u64,
    versions: Vec<PolicyVersion>,
    commands: VecDeque<(u64, PolicyOutcome)>,
}

impl From<Policies> for Snapshot {
    fn from(policies: Policies) -> Self {
        Self {
            revision: policies.revision(),
            dropped_version: policies.history.dropped_version,
            versions: policies.history.all().map(|version| PolicyVersion::clone(version)).collect(),
            commands: policies.commands,
        }
    }
}

impl TryFrom<Snapshot> for Policies {
    type Error = &'static str;

    fn try_from(snapshot: Snapshot) -> Result<Self, Self::Error> {
        if !snapshot.versions.is_sorted_by(|a, b| (&a.document.name, a.version) < (&b.document.name, b.version)) {
            return Err("the versions of the policies are not in order");
        }
        if snapshot.revision == 0 || snapshot.revision == u64::MAX {
            return Err("the revision of the policies is out of range");
        }

        let mut policies = Self { commands: snapshot.commands, ..Self::default() };
        policies.history.dropped_version = snapshot.dropped_version;
        snapshot.versions.into_iter().for_each(|version| policies.history.put(version));
        policies.activate(snapshot.revision);
        Ok(policies)
    }
}
