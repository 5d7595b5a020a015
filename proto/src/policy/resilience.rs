//! The sections for timeouts, retries and circuit breakers.

use serde::{Deserialize, Serialize};

use super::{Percent, Period};

/// Timeouts of producers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Timeouts {
    /// How long a record may take to be acknowledged, retries included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivery: Option<Period>,
}

/// How producers retry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Retries {
    /// The delay before the first retry. It doubles with each further one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff: Option<Period>,
    /// The longest delay between retries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff_max: Option<Period>,
    /// Retries as a share of first attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub budget_percent: Option<Percent>,
}

/// The circuit breakers of producers and of consumer group members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Breaker {
    /// Consecutive failures that open the breaker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<u32>,
    /// How long it stays open before a probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_for: Option<Period>,
}
