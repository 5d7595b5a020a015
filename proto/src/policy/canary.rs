//! The section for canary consumers.

use serde::{Deserialize, Serialize};

use super::Percent;

/// A version of a group's members that gets a limited share of the partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Canary {
    /// The consumer group.
    pub group: String,
    /// The version that the canary members name.
    pub version: String,
    /// Their share of the partitions.
    pub percent: Percent,
    /// They lose it when more than this share of their deliveries fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_above_failure_percent: Option<Percent>,
}
