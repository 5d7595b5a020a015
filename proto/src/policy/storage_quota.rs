//! The section for quotas on storage.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ActivePolicy, PolicySet, Scope, rate_limit::bytes};

/// Limits on what all selected topics hold together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct StorageQuota {
    /// Bytes on the nodes' disks, of all replicas: a number, or a size such as `100GiB`.
    #[serde(default, deserialize_with = "bytes", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<super::rate_limit::Size>"))]
    pub bytes: Option<u64>,
    /// The number of topics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topics: Option<u64>,
    /// The number of partitions, whatever their replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitions: Option<u64>,
}

impl PolicySet {
    /// The storage quota that `topic` counts towards, and its policy.
    pub fn storage_quota_of(&self, topic: &str) -> Option<(StorageQuota, &Arc<ActivePolicy>)> {
        // A policy with a storage quota selects no principals.
        self.find(Scope::new(topic, "", None), |policy| policy.storage_quota)
    }
}
