//! The part of [`crate::internal`] that concerns groups and queues.

use std::time::Duration;

use busbar_proto::{TopicId, ops};

use super::{
    GroupBreaker, GroupBuilder, GroupHandle, LeaseEnd, Received, SettleError, Settlement, handle::MemberHandle,
    partition::timers::find_replaced, received::Source, rules::Rules,
};
pub use super::{
    failed_records::FailedRecords,
    hindrance::{Hindrance, hindrance},
};
use crate::resilience::{breaker::BreakerState, budget::RetryBudget};

/// For `busbar push`, whose handler is another process, and which tells an outage from a poison record itself.
/// Every nack uses up a delivery, and nothing else does: no crash, expired lease or dropped record. The breaker and
/// the retry budget are on, and so is key order. A queue has its own key order and no budget, and counts lost
/// leases.
pub fn for_push(mut group: GroupBuilder) -> GroupBuilder {
    group.options.rules = Rules::PUSH;
    group.options.retry_budget = Some(RetryBudget::default());
    group.options.breaker = Some(GroupBreaker::default());
    group.options.policy.by_key = true;
    group
}

/// Sets what the console and `busbar why` show about `busbar push`. The call also shows that push has not stalled
/// while it asks for no records, as after a `Retry-After`.
pub fn set_push_status(handle: &GroupHandle, status: ops::PushStatus) {
    let Ok(MemberHandle { member, .. }) = handle.joined() else { return };
    *member.push_status.lock() = Some(status);
    if let Some(activity) = &member.activity {
        activity.lock().polled();
    }
}

/// Whether the member's own breaker holds back the records of any topic.
pub fn is_breaker_open(handle: &GroupHandle) -> bool {
    let Ok(MemberHandle { member, .. }) = handle.joined() else { return false };
    let now = member.cluster.env.now();
    let controls = member.controls.all();
    controls.iter().filter_map(|(_, control)| control.breaker_state(now)).any(|state| state != BreakerState::Closed)
}

/// Whether a policy names this member's version as the group's canary.
pub fn has_canary_version(handle: &GroupHandle) -> bool {
    let Ok(MemberHandle { member, .. }) = handle.joined() else { return false };
    let options = &member.options;
    let policies = member.cluster.policies.watch().borrow().clone();
    let mut canaries = policies.set.policies().iter().filter_map(|active| active.policy.canary.as_ref());
    canaries.any(|canary| canary.group == options.group && options.version.as_ref() == Some(&canary.version))
}

pub fn has_pending_records(handle: &GroupHandle) -> bool {
    handle.has_pending_records()
}

/// Whether a group's member may have records that wait for nothing but a fetch, a commit or their turn.
pub fn has_work(handle: &GroupHandle) -> bool {
    let Ok(MemberHandle { member, .. }) = handle.joined() else { return false };
    member.partitions().iter().any(|owned| owned.has_work() || owned.awaits_fetch())
}

/// The topic's id, which differs from that of a deleted topic with the same name. For a replay, the replay topic's.
pub fn topic_id(record: &Received) -> TopicId {
    match &record.source {
        Source::Window(owned, _) => owned.claim.topic,
        Source::Queue(lease) => lease.receipt.topic,
        #[cfg(feature = "testing")]
        Source::Test(_) => TopicId::from_bytes([0; 16]),
    }
}

/// Whether the session of the group's member has expired, so that another member may have the record.
pub fn is_unconfirmed(record: &Received) -> bool {
    record.member.session_expired(record.member.cluster.env.now())
}

/// For `busbar sub`, whose pipe keeps the records in order. The key's next record need not wait until this one is
/// done, so the caller must give that back too if it gives this one back. Has no effect in a queue.
pub fn pass_key(record: &Received) {
    if let Some((owned, delivery_id)) = record.in_window() {
        owned.with_window(|window| window.pass_key(delivery_id));
    }
}

/// For `busbar push` and `sub`, whose work a lease must not cut short. The future renews the lease without a
/// limit, and ends when a renewal fails.
pub fn renew_until_settled(record: &Received) -> impl Future<Output = LeaseEnd> + Send + use<> {
    let renewal = record.renewal();
    async move { renewal.renew_for(Duration::MAX).await }
}

pub fn settle(record: Received, settlement: Settlement) -> Result<(), SettleError> {
    record.settle(settlement)
}

pub fn set_unstarted(record: &Received, is_unstarted: bool) {
    record.set_unstarted(is_unstarted);
}

pub fn is_removed(record: &Received) -> bool {
    record.is_removed()
}

/// Whether a group's timer was replaced or cancelled since its delivery. A queue's timer then [`is_removed`].
pub async fn is_replaced_timer(record: &Received) -> bool {
    !find_replaced(&[record]).await.is_empty()
}
