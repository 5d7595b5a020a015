//! The section for fault injection.

use serde::{Deserialize, Serialize};

use super::{Percent, Period};

/// Faults that clients inject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Fault {
    /// Where they act. Default: `delivery` if the policy names groups, otherwise `publish`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applies_to: Option<FaultTarget>,
    /// The injected delay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<Period>,
    /// The share that is delayed. Default 100 if `delay` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_percent: Option<Percent>,
    /// The share that fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abort_percent: Option<Percent>,
    /// The share that is duplicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duplicate_percent: Option<Percent>,
    /// The faults end this long after the policy is applied.
    pub expires_after: Period,
}

/// Where faults act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum FaultTarget {
    /// In producers.
    Publish,
    /// In the members of consumer groups.
    Delivery,
    /// In both.
    Both,
}
