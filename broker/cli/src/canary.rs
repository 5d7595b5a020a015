//! A consumer group's canary, as `group describe` and `policy status` show it.

use std::fmt;

use busbar_client::Admin;
use busbar_proto::{Reason, ops, policy::Policy};
use serde::Serialize;

use crate::output::diagnose;

#[derive(Serialize)]
pub(crate) struct CanaryView {
    group: String,
    policy: String,
    policy_version: u64,
    version: String,
    percent: f64,
    /// `active` or `rolled_back`.
    state: &'static str,
    members: u32,
    partitions: u32,
    total_partitions: u32,
    topics_without_stable_members: Vec<String>,
    deliveries: u64,
    failures: u64,
    rollback: Option<RollbackView>,
    summary: String,
}

#[derive(Serialize)]
struct RollbackView {
    at_ms: i64,
    deliveries: u64,
    failures: u64,
    limit_percent: f64,
}

impl CanaryView {
    pub(crate) fn new(group: &str, status: ops::CanaryStatus) -> Self {
        let rollback = |ops::CanaryRollback { at_ms, deliveries, failures, limit_percent, .. }| RollbackView {
            at_ms,
            deliveries,
            failures,
            limit_percent,
        };
        Self {
            group: group.to_owned(),
            policy: status.policy,
            policy_version: status.policy_version,
            version: status.version,
            percent: status.percent,
            state: if status.rollback.is_some() { "rolled_back" } else { "active" },
            members: status.members,
            partitions: status.partitions,
            total_partitions: status.total_partitions,
            topics_without_stable_members: status.topics_without_stable_members,
            deliveries: status.deliveries,
            failures: status.failures,
            rollback: status.rollback.map(rollback),
            summary: status.summary,
        }
    }

    /// The canaries that these policies set.
    pub(crate) async fn of_policies(admin: &Admin, policies: &[ops::PolicyVersion]) -> Vec<Self> {
        let canary = |version: &ops::PolicyVersion| serde_json::from_str::<Policy>(&version.document).ok()?.canary;
        let mut views = Vec::new();
        for group in policies.iter().filter_map(canary).map(|canary| canary.group) {
            views.extend(describe(admin, &group).await.canary.map(|status| Self::new(&group, status)));
        }
        views
    }
}

/// The versions and the canary of a group. If they are not available, the command goes on with a warning.
pub(crate) async fn describe(admin: &Admin, group: &str) -> ops::DescribeCanaryResponse {
    admin.describe_canary(group).await.unwrap_or_else(|error| {
        if error.reason() != Some(Reason::UnknownGroup) {
            diagnose(format_args!("warning: the versions and the canary of group {group} are missing: {error}"));
        }
        ops::DescribeCanaryResponse::default()
    })
}

impl fmt::Display for CanaryView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "canary of group {}: {}", self.group, self.summary)
    }
}
