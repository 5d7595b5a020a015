//! The section for the redelivery of records to consumer groups.

use serde::{Deserialize, Serialize};

use super::{Percent, Period};

/// How a consumer group redelivers records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Redelivery {
    /// Deliveries of a record before it becomes a dead letter. For a member without a dead-letter topic, which would
    /// drop the record, it can only raise the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_deliveries: Option<u32>,
    /// How long a handler may hold a record before it is delivered again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Period>,
    /// The ceiling of the delay before the first redelivery. It doubles with each further one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff: Option<Period>,
    /// The longest delay before a redelivery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff_max: Option<Period>,
    /// A member's failing redeliveries as a share of its first deliveries, beside ten a second. Further ones wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub budget_percent: Option<Percent>,
}
