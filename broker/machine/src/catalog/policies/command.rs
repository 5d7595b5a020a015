//! The command that changes policies, and its outcome. The serde names are stored data.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::Footprint;

/// Precedes the start of a fault, as the last member of a document's JSON. In a JSON string, the quotes would be escaped.
const FAULT_START_MEMBER: &str = r#","fault_started_at_ms":"#;

/// A change of the policies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyCommand {
    /// A random number from the proposer. A command with the same number is a retry.
    pub number: u64,
    /// The principal that asked for the change.
    pub author: String,
    /// The proposer's clock, in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// The version that must be in force; 0 = none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_version: Option<u64>,
    /// What to do.
    pub action: PolicyAction,
}

/// What a [`PolicyCommand`] does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PolicyAction {
    /// Stores a new version of each document that has changed.
    Apply(Vec<PolicyDocument>),
    /// A policy rollback: applies an earlier version of the policy again.
    Rollback {
        /// The policy.
        name: String,
        /// `None` = the version before the one in force, or the last one of a deleted policy.
        to: Option<u64>,
    },
    /// Ends a policy.
    Delete {
        /// The policy.
        name: String,
    },
}

/// A document that the proposer has validated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyDocument {
    /// The policy's name.
    pub name: String,
    /// The document as it was written.
    pub text: String,
    /// The parsed document. It is opaque to apply, so a new field needs no feature level. It may end with the start of
    /// the fault; see [`Self::policy_json`].
    pub json: String,
    /// What apply checks.
    pub footprint: Footprint,
}

impl PolicyDocument {
    /// The policy as its author stated it, without the start of its fault.
    pub fn policy_json(&self) -> Cow<'_, str> {
        self.split_json().map_or(Cow::Borrowed(self.json.as_str()), |(members, _)| Cow::Owned(format!("{members}}}")))
    }

    /// When the fault started, in milliseconds since the Unix epoch. Documents from before 0.8.0 do not say.
    pub fn fault_start_ms(&self) -> Option<i64> {
        self.split_json().map(|(_, start_ms)| start_ms)
    }

    /// Fixes the start of the fault, so that no later version of the policy moves it.
    pub fn set_fault_start(&mut self, start_ms: i64) {
        let policy = self.policy_json().into_owned();
        let members = policy.strip_suffix('}').unwrap_or(&policy);
        self.json = format!("{members}{FAULT_START_MEMBER}{start_ms}}}");
        // With this, apply would store an unchanged document as a new version once the fault has expired.
        self.footprint.expires_after_ms = None;
    }

    fn split_json(&self) -> Option<(&str, i64)> {
        let (members, rest) = self.json.rsplit_once(FAULT_START_MEMBER)?;
        Some((members, rest.strip_suffix('}')?.parse().ok()?))
    }
}

/// The result of a [`PolicyCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyOutcome {
    /// The revision of the policies after the command.
    pub revision: u64,
    /// One for each policy that the command named.
    pub changes: Vec<PolicyChange>,
}

/// The version of a policy that was in force before and after a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyChange {
    /// The policy.
    pub name: String,
    /// `None` if it was created.
    pub before: Option<u64>,
    /// `None` if it was deleted.
    pub after: Option<u64>,
}
