//! The rules for injected faults that members and queues share. Pure: the caller supplies the brokers' time.

use std::time::Duration;

use busbar_proto::{
    backoff::Backoff,
    policy::{ActivePolicy, Fault, FaultTarget},
};

use crate::state::WAIT_MAX;

/// The pause after consecutive aborts is short at first, because the whole partition waits.
const ABORT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));
/// A record is released this long before it would expire.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);

/// The policy's faults, if they act on deliveries at this time by the brokers' clock.
pub fn in_force(active: &ActivePolicy, now_ms: i64) -> Option<&Fault> {
    let fault = active.policy.fault.as_ref().filter(|fault| fault.acts_on(&active.policy, FaultTarget::Delivery));
    fault.filter(|_| !time_left(active, now_ms).is_zero())
}

/// The time until the policy's faults expire.
pub fn time_left(active: &ActivePolicy, now_ms: i64) -> Duration {
    let left = active.policy.fault.as_ref().and_then(|fault| fault.remaining(active.applied_at_ms, now_ms));
    left.unwrap_or_default().min(WAIT_MAX)
}

/// The pause after an abort that follows `earlier_aborts` others without a delivery between them.
pub fn abort_pause(earlier_aborts: u32) -> Duration {
    ABORT_BACKOFF.after(earlier_aborts).delay()
}

/// How much longer faults may hold a record that expires in this time. No fault may lose a record.
pub fn hold_max(expires_in: Duration) -> Duration {
    expires_in.saturating_sub(EXPIRY_MARGIN)
}
