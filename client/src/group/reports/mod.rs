//! The tasks that tell the coordinator about a member's deliveries.

pub(super) mod activity;
pub(super) mod canary;
pub(super) mod failures;
pub(super) mod inspector;
#[cfg(feature = "opentelemetry")]
pub(super) mod lag;
