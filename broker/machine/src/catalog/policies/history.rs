//! The stored versions of all policies, within their limits. The serde names are stored data.
//!
//! Invariants: each name has at least one version; its versions ascend; a version in force is never dropped; and a new
//! version is higher than any that its name had.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{
    Reason, Refusal,
    policy::limits::{IN_FORCE_BYTES_MAX, POLICIES_MAX, STORED_BYTES_MAX, VERSIONS_KEPT},
};
use serde::{Deserialize, Serialize};

use super::PolicyDocument;
use crate::{capacity::Usage, catalog::snapshot};

/// One version of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyVersion {
    /// Counted from 1.
    pub version: u64,
    /// The change that made this version.
    pub applied: Authorship,
    /// The version that a policy rollback copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_of: Option<u64>,
    /// The change that deleted the policy at this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted: Option<Authorship>,
    /// The document.
    pub document: PolicyDocument,
}

/// Who made a change, and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Authorship {
    /// The principal.
    pub author: String,
    /// Milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The revision of the policies after the change.
    pub revision: u64,
}

impl PolicyVersion {
    /// The time from which the version's fault expires. Without a fault, it is the time of the version.
    pub fn fault_start_ms(&self) -> i64 {
        self.document.fault_start_ms().unwrap_or(self.applied.at_ms)
    }

    /// Whether the version has a fault that has ended.
    pub(super) fn has_expired(&self, now_ms: i64) -> bool {
        let lasts = self.document.footprint.expires_after_ms;
        lasts.is_some_and(|lasts| now_ms >= self.applied.at_ms.saturating_add_unsigned(lasts))
    }
}

/// A version and its encoded size.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Stored {
    version: Arc<PolicyVersion>,
    bytes: usize,
}

/// The versions of each name, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    by_name: BTreeMap<String, Vec<Stored>>,
    /// The highest version of any name that was dropped. New names start above it.
    pub(super) dropped_version: u64,
}

impl History {
    pub(super) fn of(&self, name: &str) -> impl DoubleEndedIterator<Item = &Arc<PolicyVersion>> + use<'_> {
        self.by_name.get(name).into_iter().flatten().map(|stored| &stored.version)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<PolicyVersion>> {
        self.by_name.values().flatten().map(|stored| &stored.version)
    }

    /// Each version with a split, and the change that has replaced or deleted it, if any.
    pub(super) fn splits(&self) -> Vec<(&Arc<PolicyVersion>, Option<&Authorship>)> {
        let mut splits = Vec::new();
        for versions in self.by_name.values() {
            for (at, Stored { version, .. }) in versions.iter().enumerate() {
                if version.document.footprint.has_split() {
                    let replaced = versions.get(at + 1).map(|next| &next.version.applied);
                    splits.push((version, version.deleted.as_ref().or(replaced)));
                }
            }
        }
        splits
    }

    pub(super) fn current(&self, name: &str) -> Option<&Arc<PolicyVersion>> {
        self.of(name).next_back().filter(|last| last.deleted.is_none())
    }

    pub(super) fn in_force(&self) -> impl Iterator<Item = &Arc<PolicyVersion>> {
        self.stored_in_force().map(|stored| &stored.version)
    }

    fn stored_in_force(&self) -> impl Iterator<Item = &Stored> {
        self.by_name.values().filter_map(|versions| versions.last()).filter(|last| last.version.deleted.is_none())
    }

    pub(super) fn next_version(&self, name: &str) -> u64 {
        self.of(name).next_back().map_or(self.dropped_version, |last| last.version).saturating_add(1)
    }

    /// Adds a version, or replaces the last one if it has the same number.
    pub(super) fn put(&mut self, version: PolicyVersion) {
        let versions = self.by_name.entry(version.document.name.clone()).or_default();
        versions.pop_if(|last| last.version.version == version.version);
        versions.push(Stored { bytes: snapshot::to_json(&version).len(), version: Arc::new(version) });
    }

    pub(super) fn usage(&self) -> [Usage; 2] {
        let bytes = self.stored_in_force().map(|stored| stored.bytes).sum();
        [
            Usage { table: "policies", used: self.in_force().count(), limit: POLICIES_MAX },
            Usage { table: "policy_bytes", used: bytes, limit: IN_FORCE_BYTES_MAX },
        ]
    }

    /// Checks the limits on the versions in force.
    pub(super) fn check_limits(&self) -> Result<(), Refusal> {
        let bytes: usize = self.stored_in_force().map(|stored| stored.bytes).sum();
        let limit = if self.in_force().count() > POLICIES_MAX {
            format!("{POLICIES_MAX} policies")
        } else if bytes > IN_FORCE_BYTES_MAX {
            format!("{IN_FORCE_BYTES_MAX} bytes of policies, and these would take {bytes}")
        } else {
            return Ok(());
        };
        Err(Refusal::new(Reason::LimitReached, format!("a cluster has at most {limit}: merge or shorten some")))
    }

    /// Drops the oldest versions that are not in force until the history is within its limits.
    pub(super) fn trim(&mut self) {
        for versions in self.by_name.values_mut() {
            versions.drain(..versions.len().saturating_sub(VERSIONS_KEPT));
        }

        while self.deleted_count() > POLICIES_MAX {
            let Some(name) = self.deleted_first() else { break };
            self.drop_all(&name);
        }

        let mut bytes: usize = self.by_name.values().flatten().map(|stored| stored.bytes).sum();
        while bytes > STORED_BYTES_MAX {
            let Some(name) = self.ended_first() else { break };
            let Some(dropped_bytes) = self.drop_first(&name) else { break };
            bytes -= dropped_bytes;
        }
    }

    /// The number of deleted policies that still have a history.
    fn deleted_count(&self) -> usize {
        self.by_name.len() - self.in_force().count()
    }

    /// The name of the policy that has been deleted for the longest time.
    fn deleted_first(&self) -> Option<String> {
        let mut deletions = Vec::new();
        for newest in self.by_name.values().filter_map(|versions| versions.last()) {
            if let Some(deletion) = &newest.version.deleted {
                deletions.push((deletion.revision, &newest.version.document.name));
            }
        }
        let (_, name) = deletions.into_iter().min()?;
        Some(name.clone())
    }

    /// The name whose oldest version has been out of force for the longest time; `None` if all versions are in force.
    fn ended_first(&self) -> Option<String> {
        let mut ends = Vec::new();
        for (name, versions) in &self.by_name {
            let Some(oldest) = versions.first() else { continue };
            if let Some(deletion) = &oldest.version.deleted {
                ends.push((deletion.revision, name));
            } else if let Some(successor) = versions.get(1) {
                ends.push((successor.version.applied.revision, name));
            }
        }
        let (_, name) = ends.into_iter().min()?;
        Some(name.clone())
    }

    fn drop_all(&mut self, name: &str) {
        while self.by_name.contains_key(name) {
            self.drop_first(name);
        }
    }

    /// Drops the oldest version of a name, and returns its size.
    fn drop_first(&mut self, name: &str) -> Option<usize> {
        let versions = self.by_name.get_mut(name)?;
        let dropped = versions.remove(0);
        if versions.is_empty() {
            self.by_name.remove(name);
            self.dropped_version = self.dropped_version.max(dropped.version.version);
        }
        Some(dropped.bytes)
    }
}
