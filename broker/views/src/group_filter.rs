//! A consumer group's stored filter, and the result of changing it.

use busbar_client::{Admin, ClientError};
use busbar_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::some_unless_empty;

/// Which records a group reads.
#[derive(Debug, Serialize, ToSchema)]
pub struct GroupFilter {
    /// Null for all records.
    #[schema(required)]
    pub expression: Option<String>,
    /// The members with another filter, which get no partitions.
    pub waiting_members: Vec<u64>,
    /// The members whose client does not state its filter, so that it can't be checked.
    pub unchecked_members: Vec<u64>,
}

impl GroupFilter {
    /// `None` if the group has no stored filter.
    pub(crate) fn new(wire: v1::describe_group_response::Filter) -> Option<Self> {
        Some(Self {
            expression: some_unless_empty(wire.expression?),
            waiting_members: wire.waiting_members,
            unchecked_members: wire.unchecked_members,
        })
    }
}

/// A group whose filter was set.
#[derive(Debug, Serialize, ToSchema)]
pub struct FilterChange {
    pub group: String,
    /// Null for all records.
    #[schema(required)]
    pub filter: Option<String>,
    /// The members that do not follow the filter, for people.
    pub warnings: Vec<String>,
}

impl FilterChange {
    /// Stores the filter, which is `None` for all records.
    ///
    /// # Errors
    /// The errors of [`Admin::set_group_filter`].
    pub async fn run(admin: &Admin, group: &str, filter: Option<&str>) -> Result<Self, ClientError> {
        let described = admin.set_group_filter(group, filter).await?;
        let stored = described.filter.unwrap_or_default();
        let held = described.partitions.iter().filter(|state| stored.waiting_members.contains(&state.member_id));

        let findings = [
            (stored.waiting_members.len(), "members with another filter, which wait until you replace them"),
            (held.count(), "partitions that those members still hold, and in which they may skip records"),
            (
                stored.unchecked_members.len(),
                "members whose client states no filter, which go on with their own, and skip records if it differs",
            ),
        ];
        let warnings = findings.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{what}: {count}"));
        Ok(Self {
            group: described.group,
            filter: stored.expression.and_then(some_unless_empty),
            warnings: warnings.collect(),
        })
    }
}
