//! Turns what a member or a commit says about a record into a state and a sentence. Pure.
//!
//! The input is a `RecordInspection`: the record's *stage* in a consumer group, and any *obstacle* that keeps the
//! record from being delivered. An inspection is *live* if a running member or a queue's leader gave it, and otherwise
//! comes from the group's last commit.

use std::time::Duration;

use busbar_delivery::queue_state::Removed;
use busbar_proto::{
    Offset,
    ops::{KafkaGroup, Obstacle, RecordInspection, RecordStage},
    policy::PolicyRef,
    v1::describe_group_response::Partition,
};

use super::report::{DeliveryState, GroupDelivery, RecordPresence};

const REMOVED: &str = "it was removed before the group finished it";
const MAYBE_REMOVED: &str = "retention removed unfinished records around it, and it may be one of them";

/// What the partition says about a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredRecord {
    pub(super) presence: RecordPresence,
    /// `None` if the record was not read.
    pub(super) timestamp_ms: Option<i64>,
    pub(super) due_ms: Option<i64>,
    /// The record is a timer, and no longer the last record of its key.
    pub(super) is_replaced: bool,
    /// The time by the brokers' clock.
    pub(super) now_ms: i64,
}

impl StoredRecord {
    pub(super) fn unread(presence: RecordPresence, now_ms: i64) -> Self {
        Self { presence, timestamp_ms: None, due_ms: None, is_replaced: false, now_ms }
    }

    fn due_in(&self) -> Option<Duration> {
        let left = u64::try_from(self.due_ms?.saturating_sub(self.now_ms)).ok()?;
        (left > 0).then_some(Duration::from_millis(left))
    }

    fn is_removed(&self) -> bool {
        matches!(self.presence, RecordPresence::RemovedByRetention | RecordPresence::RemovedByCompaction)
    }
}

/// Fills in `delivery`, whose `group`, `owner`, `is_queue` and `is_live` are set already.
pub(super) fn explain(delivery: &mut GroupDelivery, inspection: RecordInspection, record: &StoredRecord) {
    let Some(stage) = actual_stage(&inspection, record) else {
        "it is done, or delayed: only the record's delivery time tells".clone_into(&mut delivery.detail);
        return;
    };
    delivery.wait = (inspection.wait_ms > 0).then_some(Duration::from_millis(inspection.wait_ms));

    // A record that the group holds in memory no longer depends on the log. For any other unfinished record, the log's
    // facts come first: an open transaction, a removal, or a delay.
    let is_in_memory = delivery.is_live && stage != RecordStage::Unread;
    let is_stage_known = stage != RecordStage::Unspecified;
    let (state, detail) = if stage == RecordStage::Done && record.is_removed() && !delivery.is_queue {
        // A settled dead letter is erased with its original, so the search for one proves nothing.
        (DeliveryState::Done, "the group is past it, and no loss is recorded: it was acknowledged, skipped or given up")
    } else if stage == RecordStage::Done {
        describe(stage)
    } else if !is_in_memory && record.presence == RecordPresence::HeldBack {
        (DeliveryState::Waiting, "an open transaction holds it back")
    } else if !is_in_memory && record.is_removed() && is_stage_known {
        (DeliveryState::Removed, REMOVED)
    } else if delivery.is_queue && record.is_removed() && !is_stage_known {
        (DeliveryState::Unknown, MAYBE_REMOVED)
    } else if !is_in_memory && record.due_in().is_some() {
        delivery.wait = record.due_in();
        describe(RecordStage::NotDue)
    } else if inspection.obstacle() == Obstacle::Dependency {
        (DeliveryState::Waiting, "its handler has reported a dependency as unavailable, which uses up no delivery")
    } else if delivery.is_queue {
        let (state, _) = describe(stage);
        (state, describe_in_queue(stage, inspection.obstacle(), delivery.is_live))
    } else {
        describe_in_group(stage, inspection.obstacle(), delivery)
    };

    delivery.state = state;
    delivery.detail = detail.to_owned();
    if record.is_replaced && inspection.attempts == 0 {
        delivery.detail += "; a later record with its key cancels this timer, unless it was delivered before";
    }
    add_particulars(delivery, stage, inspection);
}

/// Corrects the state of a record that the group has passed only because it was gone.
pub(super) fn explain_loss(delivery: &mut GroupDelivery, partition: &Partition, offset: Offset) {
    let Some(loss) = partition.loss.as_ref().filter(|_| delivery.state == DeliveryState::Done) else { return };
    let removed = Removed::of_group(loss);
    if removed.exact.contains(offset) {
        delivery.state = DeliveryState::Removed;
        REMOVED.clone_into(&mut delivery.detail);
    } else if offset < removed.inexact_end {
        // The state stays, so that the record's dead letter is searched for.
        delivery.unknown.push(MAYBE_REMOVED.to_owned());
        "the group is past it".clone_into(&mut delivery.detail);
    }
}

/// The inspection's stage, corrected for delays. `None` if that needs the record, which could not be read.
///
/// A group can move past delayed records without listing each. Such a record looks done, but still waits if it is due
/// at or after `waits_if_due_from_ms`.
fn actual_stage(inspection: &RecordInspection, record: &StoredRecord) -> Option<RecordStage> {
    let stage = inspection.stage();
    if stage == RecordStage::Done
        && let Some(from_ms) = inspection.waits_if_due_from_ms
    {
        let was_read = record.timestamp_ms.is_some();
        if !was_read {
            return None;
        }
        if record.due_ms.is_some_and(|due_ms| due_ms >= from_ms) {
            return Some(RecordStage::Unread);
        }
    }
    Some(stage)
}

/// The state and sentence for an unfinished record in a group whose members own partitions, unlike a queue's workers.
fn describe_in_group(
    stage: RecordStage,
    obstacle: Obstacle,
    delivery: &GroupDelivery,
) -> (DeliveryState, &'static str) {
    let awaits_delivery = matches!(stage, RecordStage::Unread | RecordStage::Queued);
    if awaits_delivery && delivery.owner.is_none() {
        return (DeliveryState::Waiting, "no member reads its partition");
    }
    if awaits_delivery && !delivery.is_live {
        return (DeliveryState::Waiting, "the group had not reached it at its last commit");
    }

    if (awaits_delivery || stage == RecordStage::GivenUp)
        && let Some(detail) = describe_obstacle(obstacle)
    {
        return (DeliveryState::Waiting, detail);
    }
    if stage == RecordStage::InFlight && obstacle == Obstacle::Isolation {
        return (DeliveryState::InFlight, "a member is trying it alone, because it was in flight in repeated crashes");
    }
    describe(stage)
}

/// Appends to the sentence what blocks the record, and copies the delivery history of an unfinished record.
fn add_particulars(delivery: &mut GroupDelivery, stage: RecordStage, inspection: RecordInspection) {
    let state = delivery.state;
    if let Some(offset) = inspection.blocking_offset
        && state == DeliveryState::Waiting
        && stage != RecordStage::BreakerOpen
    {
        delivery.detail += &format!("; see offset {offset}");
    }

    if state == DeliveryState::Waiting && !inspection.push_failure.is_empty() {
        delivery.detail += &format!("; busbar push waits for its service: {}", inspection.push_failure);
    }
    if stage == RecordStage::GivenUp && !inspection.dead_letter_error.is_empty() {
        delivery.detail += &format!(": {}", inspection.dead_letter_error);
    }
    if stage != RecordStage::Done {
        delivery.attempts = Some(inspection.attempts);
        delivery.uncounted_attempts = inspection.uncounted_attempts;
        delivery.max_deliveries = Some(inspection.max_deliveries).filter(|&deliveries| deliveries > 0);
        delivery.last_reason = Some(inspection.last_reason).filter(|reason| !reason.is_empty());
        let policy = Some(inspection.policy).filter(|name| !name.is_empty());
        delivery.policy = policy.map(|name| PolicyRef::new(name, inspection.policy_version));
    }
}

/// Like [`explain`], for the record at `offset` in a Kafka group, whose members report only offsets, and ignore
/// delivery times.
pub(super) fn explain_kafka(
    delivery: &mut GroupDelivery,
    (group, partition): (&KafkaGroup, &Partition),
    offset: u64,
    record: &StoredRecord,
) {
    if let Some(owner) = &mut delivery.owner {
        let member = group.members.iter().find(|member| member.member_id == owner.member_id);
        owner.client = member.map(|it| format!("{} at {}", it.client_id, it.client_host.trim_start_matches('/')));
    }

    delivery.committed_offset = partition.committed.as_ref().map(|committed| committed.offset);
    delivery.committed_at_ms = partition.committed.as_ref().map(|it| it.record_time_ms).filter(|&ms| ms > 0);

    let (state, detail) = match delivery.committed_offset {
        Some(next) if offset < next => (DeliveryState::Done, "the group has committed a later offset"),
        _ if record.is_removed() => (DeliveryState::Removed, "it was removed before the group committed it"),
        _ if delivery.owner.is_none() => (DeliveryState::Waiting, "no member reads its partition"),
        Some(_) => (DeliveryState::Waiting, "the group has not committed it yet; the owner may have read it"),
        None => (DeliveryState::Waiting, "the group has no commit in its partition, and may start behind it"),
    };

    delivery.state = state;
    delivery.detail = detail.to_owned();
    delivery.unknown = vec!["Kafka clients report only offsets, not whether a record was processed".to_owned()];
}

fn describe(stage: RecordStage) -> (DeliveryState, &'static str) {
    use DeliveryState::{Delayed, Done, InFlight, Unknown, Waiting};
    match stage {
        RecordStage::Unread => (Waiting, "the member has not reached it yet"),
        RecordStage::Queued => (Waiting, "it is queued for the application"),
        RecordStage::BehindKey => (Waiting, "an earlier record with its key is not done"),
        RecordStage::BehindDuplicate => (Waiting, "an earlier record with its identity is not done"),
        RecordStage::Backoff => (Waiting, "its last delivery failed, and it will be delivered again"),
        RecordStage::BreakerOpen => (Waiting, "the member's breaker is open"),
        RecordStage::GivenUp => (Waiting, "it is given up, and its dead letter is not stored yet"),
        RecordStage::NotDue => (Delayed, "its delivery time has not come"),
        RecordStage::Fault => (Delayed, "an injected fault holds it back"),
        RecordStage::InFlight => (InFlight, "the application holds it"),
        RecordStage::Done => (Done, "the group has acknowledged or skipped it"),
        _ => (Unknown, "it was not done at the last commit, and may be waiting or in flight"),
    }
}

fn describe_in_queue(stage: RecordStage, obstacle: Obstacle, is_live: bool) -> &'static str {
    use RecordStage::{BreakerOpen, InFlight, Queued, Unread};
    match (stage, obstacle) {
        (Unread | Queued, _) if !is_live => "it was not done at the queue's last commit",
        (Unread | Queued, Obstacle::WindowFull) => "the queue's window is full of unfinished records",
        (Unread | Queued, Obstacle::Isolation) => "it may have crashed a worker, and waits for one that holds no other",
        (Queued, Obstacle::RetryBudget) => "the queue's retry budget is used up",
        (Unread | Queued, Obstacle::RateLimit) => "the queue's workers wait for a rate limit",
        (Unread, _) => "the queue has not reached it yet",
        (Queued, _) => "it waits for a worker",
        (BreakerOpen, _) => "the queue's breaker is open",
        (InFlight, _) => "a worker holds it",
        _ => describe(stage).1,
    }
}

fn describe_obstacle(obstacle: Obstacle) -> Option<&'static str> {
    Some(match obstacle {
        Obstacle::WindowFull => "the member's window is full of unfinished records",
        Obstacle::Isolation => "after repeated crashes, the records that were in flight are delivered one at a time",
        Obstacle::Coordinator => "the member waits for the group's coordinator to confirm a commit or a heartbeat",
        Obstacle::Rebalance => "its partition moves to another member once the records in flight are settled",
        Obstacle::StopCondition => "the member's stop condition leaves it to the next owner",
        Obstacle::UndecodableBatch => "a batch that can't be decoded has stopped its partition",
        Obstacle::Application => "the application is working on another record",
        Obstacle::Rescan => "the member is reading the records that have become due",
        Obstacle::RateLimit => "the member has not reached it yet, and reads under a rate limit",
        Obstacle::RetryBudget => "the member's retry budget is used up",
        Obstacle::Canary => "a canary has given it up, and a stable member will try it",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::why::RecordOwner;

    #[test]
    fn a_record_that_the_group_has_passed_is_removed_if_its_loss_is_recorded() {
        use busbar_proto::v1::describe_group_response::{Loss, Range};

        let loss = Loss { ranges: vec![Range { start: 10, end: 20 }], inexact_end: 5 };
        let partition = Partition { loss: Some(loss), ..Partition::default() };
        for (offset, want, doubts) in [
            (4, DeliveryState::Done, 1),
            (9, DeliveryState::Done, 0),
            (10, DeliveryState::Removed, 0),
            (20, DeliveryState::Done, 0),
        ] {
            let mut delivery = GroupDelivery { state: DeliveryState::Done, ..GroupDelivery::default() };
            explain_loss(&mut delivery, &partition, Offset::new(offset));
            assert_eq!((delivery.state, delivery.unknown.len()), (want, doubts), "{offset}");
        }
    }

    #[test]
    fn the_state_follows_from_the_stage_and_the_stored_record() {
        use {DeliveryState as State, RecordPresence::*, RecordStage as Stage};
        for (stage, waits_from, is_live, presence, due_ms, want) in [
            (Stage::InFlight, None, true, RemovedByRetention, None, State::InFlight),
            (Stage::Unread, None, true, RemovedByRetention, None, State::Removed),
            (Stage::Done, None, false, RemovedByRetention, None, State::Done),
            (Stage::Unspecified, None, false, HeldBack, None, State::Waiting),
            (Stage::Unspecified, None, false, Stored, None, State::Unknown),
            (Stage::Unspecified, None, false, Stored, Some(200), State::Delayed),
            (Stage::Unread, None, false, Stored, Some(50), State::Waiting),
            // Records that wait in a delayed range count as done in the member's sets.
            (Stage::Done, Some(150), true, Stored, Some(200), State::Delayed),
            (Stage::Done, Some(40), true, Stored, Some(50), State::Waiting),
            (Stage::Done, Some(150), true, Stored, Some(50), State::Done),
            (Stage::Done, Some(150), true, Stored, None, State::Done),
            (Stage::Done, Some(150), true, Unknown, None, State::Unknown),
        ] {
            let mut inspection = RecordInspection::default();
            inspection.set_stage(stage);
            inspection.waits_if_due_from_ms = waits_from;
            let owner = Some(RecordOwner { member_id: 1, member_name: None, client: None });
            let mut delivery = GroupDelivery { is_live, owner, ..GroupDelivery::default() };
            let timestamp_ms = (presence == Stored).then_some(1);
            let record = StoredRecord { presence, timestamp_ms, due_ms, is_replaced: false, now_ms: 100 };
            explain(&mut delivery, inspection, &record);
            assert_eq!(delivery.state, want, "{stage:?} {waits_from:?} {presence:?} {due_ms:?}");
        }
    }
}
