//! Policies: their versions and changes, the values that they set, and which clients run them.

mod explain;
mod reach;
mod status;

use std::collections::BTreeMap;

use busbar_client::{NodePolicyStatus, Policies};
use busbar_proto::ops;
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

pub use self::{
    explain::{EffectiveValue, Explanation},
    reach::{ClientFilter, Reach, Unreached, UnreachedClient, connected_clients},
    status::{
        InjectedFaults, PolicyClient, PolicyId, PolicyStatus, PolicyUse, UnreachableNode, UnsplitRecords, canary_groups,
    },
};

#[derive(Debug, Serialize, ToSchema)]
pub struct PolicyVersion {
    pub name: String,
    pub version: u64,
    pub author: String,
    pub applied_at_ms: i64,
    /// The version that a rollback copied.
    #[schema(required)]
    pub rollback_of: Option<u64>,
    #[schema(required)]
    pub deleted_by: Option<String>,
    #[schema(required)]
    pub deleted_at_ms: Option<i64>,
    #[schema(required)]
    pub fault_expires_at_ms: Option<i64>,
    /// As `/v1/policy-schema` describes it.
    pub document: Value,
    /// The document as it was written.
    pub text: String,
    /// Only in the list of policies, for a policy with a `storage_quota`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_usage: Option<StorageUsage>,
}

/// What the topics of a storage quota hold.
#[derive(Debug, Serialize, ToSchema)]
pub struct StorageUsage {
    /// On the nodes' disks, of all replicas.
    pub bytes: u64,
    pub topics: u64,
    pub partitions: u64,
}

impl From<ops::StorageUsage> for StorageUsage {
    fn from(usage: ops::StorageUsage) -> Self {
        Self { bytes: usage.bytes, topics: usage.topics, partitions: usage.partitions }
    }
}

impl From<ops::PolicyVersion> for PolicyVersion {
    fn from(stored: ops::PolicyVersion) -> Self {
        let document = parse_document(&stored.document);
        let fault_expires_at_ms = fault_expiry_ms(&document, fault_start_ms(&stored));
        Self {
            name: stored.name,
            version: stored.version,
            author: stored.author,
            applied_at_ms: stored.applied_at_ms,
            rollback_of: stored.rollback_of,
            deleted_by: stored.deleted_at_ms.map(|_| stored.deleted_by),
            deleted_at_ms: stored.deleted_at_ms,
            fault_expires_at_ms,
            document,
            text: stored.text,
            storage_usage: stored.storage_usage.map(StorageUsage::from),
        }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct PolicyChange {
    pub name: String,
    /// `created`, `changed`, `unchanged` or `deleted`.
    pub result: &'static str,
    #[schema(required)]
    pub version: Option<u64>,
    #[schema(required)]
    pub previous_version: Option<u64>,
    #[schema(required)]
    pub rollback_of: Option<u64>,
    /// Whether the change starts a fault.
    pub starts_fault: bool,
    pub dry_run: bool,
    /// The number of changes to the cluster's policies.
    pub revision: u64,
    pub diff: Vec<Difference>,
    /// Likely mistakes in the policy, for people.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(flatten)]
    pub reach: Reach,
}

#[derive(Debug, PartialEq, Serialize, ToSchema)]
pub struct Difference {
    /// A path such as `timeouts.delivery`.
    pub key: String,
    #[schema(required)]
    pub before: Option<Value>,
    #[schema(required)]
    pub after: Option<Value>,
}

impl PolicyChange {
    /// Describes each change, and asks the nodes for the connected clients on which a new version has no effect.
    pub async fn all(changes: ops::PolicyChanges, dry_run: bool, policies: &Policies) -> Vec<Self> {
        let only_deletes = changes.changes.iter().all(|change| change.after.is_none());
        let nodes = if only_deletes { Vec::new() } else { connected_clients(policies).await };

        let revision = changes.revision;
        changes.changes.into_iter().map(|change| Self::of(change, revision, dry_run, &nodes)).collect()
    }

    fn of(change: ops::PolicyChange, revision: u64, dry_run: bool, nodes: &[NodePolicyStatus]) -> Self {
        let ops::PolicyChange { name, before, after, warnings, .. } = change;
        let previous_version = before.as_ref().map(|before| before.version);
        let version = after.as_ref().map(|after| after.version);
        let result = match (previous_version, version) {
            (None, _) => "created",
            (Some(_), None) => "deleted",
            (Some(old), Some(new)) if old == new => "unchanged",
            (Some(_), Some(_)) => "changed",
        };

        // An unchanged version may stem from an earlier rollback, which is not part of this change.
        let rollback_of = match &after {
            Some(after) if result != "unchanged" => after.rollback_of,
            _ => None,
        };

        let start_before_ms = before.as_ref().map(fault_start_ms);
        let start_ms = after.as_ref().and_then(|after| after.fault_started_at_ms);
        // A rollback restores the start that its version had.
        let starts_fault = start_ms.is_some() && start_ms != start_before_ms && rollback_of.is_none();

        let applied_at_ms = after.as_ref().map_or(0, |after| after.applied_at_ms);
        let reach = Reach::new(after.as_slice(), applied_at_ms, nodes, ClientFilter::default());

        let old_document = parse_document(&before.unwrap_or_default().document);
        let new_document = parse_document(&after.unwrap_or_default().document);
        let diff = differences(&old_document, &new_document);
        Self {
            name,
            result,
            version,
            previous_version,
            rollback_of,
            starts_fault,
            dry_run,
            revision,
            diff,
            warnings,
            reach,
        }
    }
}

fn differences(before: &Value, after: &Value) -> Vec<Difference> {
    let mut sides: BTreeMap<String, [Option<Value>; 2]> = BTreeMap::new();
    for (side, document) in [before, after].into_iter().enumerate() {
        for (key, value) in settings(document) {
            sides.entry(key).or_default()[side] = Some(value);
        }
    }

    let differing = sides.into_iter().filter(|(_, [before, after])| before != after);
    differing.map(|(key, [before, after])| Difference { key, before, after }).collect()
}

/// A stored document; `null` if the node did not send it.
pub fn parse_document(json: &str) -> Value {
    serde_json::from_str(json).unwrap_or_default()
}

/// The values of a document by their paths, such as `timeouts.delivery`. A list is one value.
fn settings(document: &Value) -> Vec<(String, Value)> {
    let mut found = Vec::new();
    for (key, value) in document.as_object().into_iter().flatten().filter(|(key, _)| *key != "name") {
        match value.as_object() {
            Some(section) => {
                found.extend(section.iter().map(|(field, value)| (format!("{key}.{field}"), value.clone())))
            }
            None => found.push((key.clone(), value.clone())),
        }
    }
    found
}

/// The time from which the fault of a version expires.
fn fault_start_ms(version: &ops::PolicyVersion) -> i64 {
    version.fault_started_at_ms.unwrap_or(version.applied_at_ms)
}

/// When the fault of a document ends, if it has one.
fn fault_expiry_ms(document: &Value, start_ms: i64) -> Option<i64> {
    let lasts = busbar_proto::duration::parse(document["fault"]["expires_after"].as_str()?).ok()?;
    Some(start_ms.saturating_add(i64::try_from(lasts.as_millis()).ok()?))
}
