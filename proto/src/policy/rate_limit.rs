//! The section for rate limits and quotas.

use serde::{Deserialize, Serialize};

/// Limits that hold across all nodes and clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RateLimit {
    /// Who shares a limit. Default: `principal` if the policy names principals, otherwise `topic`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<LimitKey>,
    /// Records published per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish_records_per_second: Option<u64>,
    /// Bytes published per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish_bytes_per_second: Option<u64>,
    /// Records consumed per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consume_records_per_second: Option<u64>,
    /// Bytes consumed per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consume_bytes_per_second: Option<u64>,
    /// Open connections of a principal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<u32>,
}

/// Who shares a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum LimitKey {
    /// Each matching topic has the limit.
    Topic,
    /// Each matching principal has the limit.
    Principal,
}
