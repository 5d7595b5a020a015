//! A policy document: its name, its selectors and its sections.

use serde::{Deserialize, Serialize};

use super::{Breaker, Canary, Fault, RateLimit, Redelivery, Retries, Shadow, Split, StorageQuota, Timeouts};
use crate::NamePattern;

/// Settings for the topics, principals and groups that the selectors match. A selector that is left out matches all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Policy {
    /// The name, unique in the cluster.
    pub name: String,
    /// Topic names or prefixes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schemars(length(min = 1)))]
    pub topics: Vec<NamePattern>,
    /// Principal names or prefixes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schemars(length(min = 1)))]
    pub principals: Vec<NamePattern>,
    /// Consumer group names or prefixes. A policy that names groups does not apply to producers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schemars(length(min = 1)))]
    pub groups: Vec<NamePattern>,
    /// Timeouts of producers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeouts: Option<Timeouts>,
    /// How producers retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<Retries>,
    /// Circuit breakers of producers and group members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub breaker: Option<Breaker>,
    /// How groups redeliver records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redelivery: Option<Redelivery>,
    /// Rate limits and quotas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<RateLimit>,
    /// Limits on the bytes, topics and partitions of all selected topics together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_quota: Option<StorageQuota>,
    /// Records that go to other topics instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub split: Vec<Split>,
    /// Copies that also go to another topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shadow: Option<Shadow>,
    /// Injected faults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
    /// A canary version of a consumer group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<Canary>,
    /// Stops all deliveries to the selected groups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// When the cluster deletes the pause of `busbar group pause`, in milliseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_until_ms: Option<u64>,
}

impl Policy {
    /// Reads the JSON form. Unknown fields are ignored.
    ///
    /// # Errors
    /// The text is not JSON, or a known field has a value that this version can't read.
    pub fn from_json(json: &str) -> Result<Self, UnreadablePolicy> {
        serde_json::from_str(json).map_err(|error| UnreadablePolicy(error.to_string()))
    }

    /// The JSON form. Equal policies have equal JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|error| unreachable!("a policy has only texts as keys: {error}"))
    }
}

/// A text is not the JSON form of a policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unreadable policy: {0}")]
pub struct UnreadablePolicy(String);
