//! The sections for splits and shadows.

use serde::{Deserialize, Serialize};

use super::Percent;

/// Records that producers publish to another topic instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Split {
    /// The topic that gets them.
    pub topic: String,
    /// The share of keys, or of records without a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<Percent>,
    /// A filter on headers that selects the records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when: Option<String>,
}

/// Copies that producers also publish to another topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Shadow {
    /// The topic that gets them.
    pub topic: String,
    /// The share of records. Default 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<Percent>,
}
