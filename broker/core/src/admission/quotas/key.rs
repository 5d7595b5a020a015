//! What a limit counts, and for whom.

use std::sync::Arc;

use busbar_proto::{
    ErrorCode, Refusal,
    policy::{PolicyRef, RateLimit},
};

/// Stands for Kafka's client quotas. The versions of policies start at 1.
pub(super) const CLIENT_QUOTA_VERSION: u64 = 0;

/// What a limit counts. The numbers are sent to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    PublishRecords = 1,
    PublishBytes = 2,
    ConsumeRecords = 3,
    ConsumeBytes = 4,
    Connections = 5,
}

impl Resource {
    pub(crate) const PUBLISH: [Self; 2] = [Self::PublishRecords, Self::PublishBytes];
    pub(crate) const CONSUME: [Self; 2] = [Self::ConsumeRecords, Self::ConsumeBytes];

    pub(super) fn all() -> impl Iterator<Item = Self> {
        Self::PUBLISH.into_iter().chain(Self::CONSUME).chain([Self::Connections])
    }

    pub(crate) fn from_number(number: u32) -> Option<Self> {
        Self::all().find(|resource| *resource as u32 == number)
    }

    /// The resource's key in a policy document.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::PublishRecords => "publish_records_per_second",
            Self::PublishBytes => "publish_bytes_per_second",
            Self::ConsumeRecords => "consume_records_per_second",
            Self::ConsumeBytes => "consume_bytes_per_second",
            Self::Connections => "connections",
        }
    }

    /// Tokens per second, or a number of connections.
    pub(super) fn limit(self, section: &RateLimit) -> Option<f64> {
        match self {
            Self::PublishRecords => section.publish_record_rate(),
            Self::PublishBytes => section.publish_bytes_per_second.map(|bytes| bytes as f64),
            Self::ConsumeRecords => section.consume_record_rate(),
            Self::ConsumeBytes => section.consume_bytes_per_second.map(|bytes| bytes as f64),
            Self::Connections => section.connections.map(f64::from),
        }
    }
}

/// Identifies one limit on all nodes. A new version of a policy starts with new limits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QuotaKey {
    pub(crate) policy: PolicyRef,
    pub(crate) resource: Resource,
    /// The topic, principal or group that has the limit. Empty for all subjects that exceed the node's table of limits.
    pub(crate) subject: Arc<str>,
}

impl QuotaKey {
    pub(super) fn of_client(resource: Resource, subject: Arc<str>) -> Self {
        Self { policy: PolicyRef::new("client quota", CLIENT_QUOTA_VERSION), resource, subject }
    }

    pub(super) fn is_client_quota(&self) -> bool {
        self.policy.version == CLIENT_QUOTA_VERSION
    }

    pub(super) fn refusal(&self, limit: f64, why: &str) -> Refusal {
        let Self { policy, resource, subject } = self;
        let policy = if self.is_client_quota() { "a client quota".to_owned() } else { policy.to_string() };
        let limit = match resource.name().strip_suffix("_per_second") {
            // Only a limit per hour can be a fraction.
            Some(unit) if limit.fract() > 0.0 => format!("{:.0} {unit}_per_hour", limit * 3600.0),
            _ => format!("{limit} {}", resource.name()),
        };
        ErrorCode::Throttled.refusal(format_args!("{policy} limits {subject:?} to {limit}: {why}"))
    }
}
