//! Tests of the window, one rule at a time.

mod dedup_model;
mod model;
mod operator;
mod postponed;
mod recovery;
mod spill;
mod timers;
mod timing;
mod vanished;

use super::*;

const LEASE: Duration = Duration::from_secs(30);

fn policy() -> Policy {
    let backoff = BackoffPolicy { base: Duration::from_millis(100), cap: Duration::from_secs(1) };
    Policy {
        lease: LEASE,
        backoff,
        deliveries_max: 3,
        records_max: 100,
        bytes_max: 1 << 20,
        by_key: false,
        ids_max: 0,
        expired: Expired::Drop,
    }
}

/// A window with a manual clock.
struct Fixture {
    window: Window<u64>,
    clock: Clock,
}

impl Fixture {
    fn new(policy: Policy, from: u64, state: State) -> Self {
        let clock = Clock { now: Instant::now(), unix_ms: 1000, shared_ms: 1000, random: 0 };
        Self { window: Window::new(policy, Offset::new(from), state, 0), clock }
    }

    fn fresh(policy: Policy) -> Self {
        let mut fixture = Self::new(policy, 0, State::fresh(Offset::ZERO));
        fixture.commit();
        fixture
    }

    fn take(&mut self, offsets: std::ops::Range<u64>) {
        for offset in offsets {
            self.take_of_key(offset, None);
        }
    }

    fn take_of_key(&mut self, offset: u64, key: Option<u64>) -> bool {
        self.take_at(offset, key, Times::default())
    }

    fn take_at(&mut self, offset: u64, key: Option<u64>, times: Times) -> bool {
        let bytes = 10;
        let timestamp_ms = offset as i64;
        let new_record =
            NewRecord { offset: Offset::new(offset), timestamp_ms, bytes, key, id: None, times, record: offset };
        self.window.insert(new_record, &self.clock)
    }

    fn take_with_id(&mut self, offset: u64, id: u64) -> bool {
        let bytes = 10;
        let timestamp_ms = offset as i64;
        let times = Times::default();
        let id = Some(id);
        let key = None;
        let new_record = NewRecord { offset: Offset::new(offset), timestamp_ms, bytes, key, id, times, record: offset };
        self.window.insert(new_record, &self.clock)
    }

    fn deliver(&mut self) -> Option<(u64, u32)> {
        let clock = self.clock;
        self.window.tick(&clock);
        self.window
            .deliver(&clock, self.window.slot_use())
            .map(|delivery_id| (delivery_id.offset.get(), delivery_id.delivery))
    }

    fn ack(&mut self, offset: u64, delivery: u32) -> Result<(), Stale> {
        self.window.ack(Offset::new(offset), delivery)
    }

    fn nack(&mut self, offset: u64, delivery: u32) -> Result<FailureOutcome, Stale> {
        let clock = self.clock;
        self.window.nack(Offset::new(offset), delivery, None, "why".into(), &clock)
    }

    fn postpone(&mut self, offset: u64, delivery: u32, delay: Duration) {
        self.window.nack(Offset::new(offset), delivery, Some(delay), "later".into(), &self.clock).expect("leased");
    }

    fn commit(&mut self) -> Snapshot {
        let snapshot = self.window.snapshot(self.clock.now);
        self.window.committed(&snapshot);
        snapshot
    }

    fn advance(&mut self, time: Duration) {
        self.clock.now += time;
        self.clock.unix_ms += time.as_millis() as i64;
        self.clock.shared_ms += time.as_millis() as i64;
    }

    /// Returns the window of the partition's next owner, which resumes from `snapshot`.
    fn next_owner(&self, snapshot: &Snapshot) -> Self {
        self.next_owner_with(snapshot, policy())
    }

    /// Returns the commit of a next owner that crashes in its first batch of suspects.
    fn crash_in_batch(&self, snapshot: &Snapshot, offsets: std::ops::Range<u64>) -> Snapshot {
        let mut owner = self.next_owner(snapshot);
        owner.take(offsets);
        assert_eq!(owner.deliver(), None, "the batch is not committed");
        owner.commit()
    }

    fn next_owner_with(&self, snapshot: &Snapshot, policy: Policy) -> Self {
        let state = State::decode(snapshot.offset, &snapshot.state).expect("the state decodes");
        let window = Window::new(policy, snapshot.offset, state, snapshot.record_time_ms);
        Self { window, clock: self.clock }
    }
}

#[test]
fn records_are_delivered_in_order_and_the_offset_follows_the_acks() {
    let mut fixture = Fixture::fresh(policy());
    fixture.take(0..5);
    let delivered: Vec<_> = std::iter::from_fn(|| fixture.deliver()).collect();
    assert_eq!(delivered, [(0, 1), (1, 1), (2, 1), (3, 1), (4, 1)]);
    for (offset, done_up_to) in [(1, 0), (3, 0), (0, 2), (4, 2), (2, 5)] {
        assert_eq!(fixture.ack(offset, 1), Ok(()));
        assert_eq!(fixture.window.done_up_to(), Offset::new(done_up_to), "after {offset}");
    }
    assert_eq!(fixture.ack(2, 1), Err(Stale), "the record is already done");
    let snapshot = fixture.commit();
    assert_eq!((snapshot.offset, snapshot.record_time_ms), (Offset::new(5), 4));
    assert!(!fixture.window.is_dirty());
}

#[test]
fn a_failed_record_is_redelivered_after_backoff_and_commit_then_dead_lettered() {
    let mut fixture = Fixture::fresh(policy());
    fixture.take(0..2);
    assert_eq!((fixture.deliver(), fixture.deliver()), (Some((0, 1)), Some((1, 1))));
    let until = fixture.clock.now + Duration::from_millis(50);
    assert_eq!(fixture.nack(0, 1), Ok(FailureOutcome::Redeliver { until }), "half of the ceiling, without jitter");
    assert_eq!(fixture.nack(0, 1), Err(Stale), "that delivery has ended");
    fixture.commit();
    assert_eq!((fixture.deliver(), fixture.window.wake_at(&fixture.clock)), (None, Some(until)));
    fixture.advance(Duration::from_millis(50));
    assert_eq!(fixture.deliver(), Some((0, 2)));
    assert!(fixture.nack(0, 2).is_ok());
    fixture.advance(Duration::from_secs(1));
    assert_eq!(fixture.deliver(), None, "its failure is not committed");
    fixture.commit();
    assert_eq!(fixture.deliver(), Some((0, 3)));
    assert_eq!(fixture.nack(0, 3), Ok(FailureOutcome::PendingDlq));
    assert_eq!(fixture.window.take_pending_dlq(9), [Offset::ZERO]);
    let dlq_entry = fixture.window.dlq_entry(Offset::ZERO).expect("a pending dead letter");
    assert_eq!(
        (dlq_entry.deliveries, &*dlq_entry.reason, dlq_entry.first_ms, dlq_entry.last_ms),
        (3, "why", 1000, 2050)
    );
    assert_eq!(fixture.window.done_up_to(), Offset::ZERO, "not before the dead letter is stored");
    fixture.window.dead_lettered(Offset::ZERO, &fixture.clock);
    assert_eq!(fixture.window.done_up_to(), Offset::new(1));
}

#[test]
fn key_order_also_applies_to_records_inserted_earlier() {
    let mut fixture = Fixture::fresh(policy());
    fixture.take(0..4);
    assert_eq!(fixture.deliver(), Some((0, 1)));
    fixture.window.enable_key_order(|record| Some(record % 2));
    assert_eq!((fixture.deliver(), fixture.deliver()), (Some((1, 1)), None), "2 waits for 0, and 3 for 1");
    assert_eq!(fixture.ack(1, 1), Ok(()));
    assert_eq!((fixture.deliver(), fixture.deliver()), (Some((3, 1)), None));
    assert_eq!(fixture.ack(0, 1), Ok(()));
    assert_eq!(fixture.deliver(), Some((2, 1)));
    assert!(!fixture.take_of_key(3, Some(1)));
    assert!(fixture.take_of_key(4, Some(0)));
    assert_eq!(fixture.deliver(), None, "and 4 for 2");
}

#[test]
fn a_lease_expires_unless_extended_and_a_late_ack_counts_until_redelivery() {
    let mut fixture = Fixture::fresh(policy());
    fixture.take(0..3);
    (0..3).for_each(|offset| assert_eq!(fixture.deliver(), Some((offset, 1))));
    let now = fixture.clock.now;
    assert_eq!(fixture.window.extend(Offset::new(2), 1, LEASE * 2, now), Ok(()));
    fixture.advance(LEASE);
    assert_eq!(fixture.deliver(), None);
    assert_eq!(fixture.ack(0, 1), Ok(()), "late, but not yet redelivered");
    fixture.commit();
    fixture.advance(Duration::from_secs(1));
    assert_eq!(fixture.deliver(), Some((1, 2)));
    assert_eq!(fixture.ack(1, 1), Err(Stale));
    assert_eq!(fixture.window.extend(Offset::new(1), 1, LEASE, fixture.clock.now), Err(Stale));
    assert_eq!((fixture.ack(1, 2), fixture.ack(2, 1)), (Ok(()), Ok(())));
    assert_eq!(fixture.window.done_up_to(), Offset::new(3));
}

#[test]
fn nothing_is_delivered_beyond_the_committed_bound() {
    let mut fixture = Fixture::new(Policy { records_max: 10_000, ..policy() }, 0, State::fresh(Offset::ZERO));
    fixture.take(0..300);
    assert!(fixture.deliver().is_none());
    assert!(fixture.window.is_urgent());
    fixture.commit();
    let first = std::iter::from_fn(|| fixture.deliver()).count() as u64;
    assert_eq!(first, LOOKAHEAD_MIN);
    assert!(fixture.window.is_urgent());
    fixture.commit();
    assert_eq!(
        std::iter::from_fn(|| fixture.deliver()).count() as u64,
        300 - first,
        "the lookahead has adapted to the rate"
    );
}

#[test]
fn an_offset_gap_beyond_the_committed_bound_does_not_stall_delivery() {
    let mut fixture = Fixture::fresh(policy());
    fixture.take(100_000..100_001);
    assert!(fixture.deliver().is_none());
    assert!(fixture.window.is_urgent());
    assert_eq!(fixture.commit().offset, Offset::new(100_000), "the gap holds no records");
    assert_eq!(fixture.deliver(), Some((100_000, 1)));
}

#[test]
fn after_two_crashes_poison_candidates_are_committed_and_delivered_one_by_one() {
    let mut fixture = Fixture::fresh(policy());
    fixture.take(0..4);
    (0..4).for_each(|offset| assert_eq!(fixture.deliver(), Some((offset, 1))));
    assert_eq!(fixture.ack(1, 1), Ok(()));
    let snapshot = fixture.commit();
    let snapshot = fixture.crash_in_batch(&snapshot, 0..4);

    let mut next_owner = fixture.next_owner(&snapshot);
    next_owner.take(0..4);
    next_owner.take(70..71);
    assert_eq!(next_owner.deliver(), None, "not committed yet");
    assert!(next_owner.window.is_urgent());
    let snapshot = next_owner.commit();
    assert_eq!((next_owner.deliver(), next_owner.deliver()), (Some((0, 1)), None), "one at a time");

    // The record crashes this consumer too. No other record is blamed.
    let mut next = next_owner.next_owner(&snapshot);
    next.take(0..4);
    next.deliver();
    next.commit();
    assert_eq!(next.deliver(), Some((0, 2)));
    assert!(next.nack(0, 2).is_ok());
    next.deliver();
    next.commit();
    assert_eq!(next.deliver(), Some((2, 1)));
    assert_eq!(next.ack(2, 1), Ok(()));
    next.advance(Duration::from_secs(1));
    assert_eq!(next.deliver(), Some((0, 3)), "it failed without a crash: no more solo deliveries");
    let snapshot = next.commit();

    // The third delivery was not solo, so the crash does not count against the record, and it is delivered once
    // more.
    let mut last = next.next_owner(&snapshot);
    last.take(0..4);
    last.deliver();
    let snapshot = last.commit();
    assert_eq!(last.deliver(), Some((0, 3)));
    let mut end = last.next_owner(&snapshot);
    end.take(0..4);
    assert_eq!(end.deliver(), None, "the dead letter takes the solo turn");
    assert_eq!(end.window.take_pending_dlq(9), [Offset::ZERO], "three deliveries, the last one never settled");
    let dlq_entry = end.window.dlq_entry(Offset::ZERO).expect("a pending dead letter");
    assert_eq!(dlq_entry.deliveries, 3);
    assert!(dlq_entry.reason.contains("vanished"));
    assert_eq!(dlq_entry.first_ms, 1000);
}

#[test]
fn an_orderly_release_leaves_no_poison_candidates_and_keeps_attempts_and_delays() {
    let mut fixture = Fixture::fresh(policy());
    fixture.take(0..4);
    (0..3).for_each(|offset| assert_eq!(fixture.deliver(), Some((offset, 1))));
    assert_eq!((fixture.ack(0, 1), fixture.ack(2, 1)), (Ok(()), Ok(())));
    assert!(fixture.nack(1, 1).is_ok());
    assert_eq!(fixture.window.unsettled(), 0);
    let snapshot = fixture.window.last_snapshot(fixture.clock.now);

    let mut next_owner = fixture.next_owner(&snapshot);
    next_owner.take(0..4);
    next_owner.commit();
    assert_eq!((next_owner.deliver(), next_owner.deliver()), (Some((3, 1)), None));
    next_owner.advance(Duration::from_millis(50));
    assert_eq!(next_owner.deliver(), Some((1, 2)));
}

#[test]
fn a_blocked_key_does_not_block_other_keys() {
    let mut fixture = Fixture::fresh(Policy { by_key: true, ..policy() });
    for (offset, key) in [(0, 7), (1, 7), (2, 8), (3, 7), (4, 9)] {
        fixture.take_of_key(offset, Some(key));
    }
    fixture.take_of_key(5, None);
    let delivered: Vec<_> = std::iter::from_fn(|| fixture.deliver()).map(|(offset, _)| offset).collect();
    assert_eq!(delivered, [0, 2, 4, 5]);
    assert!(fixture.nack(0, 1).is_ok());
    assert_eq!(fixture.ack(2, 1), Ok(()));
    fixture.commit();
    assert_eq!(fixture.deliver(), None, "the key waits with its record");
    fixture.advance(Duration::from_secs(1));
    assert_eq!(fixture.deliver(), Some((0, 2)));
    assert_eq!(fixture.ack(0, 2), Ok(()));
    assert_eq!((fixture.deliver(), fixture.deliver()), (Some((1, 1)), None));
    let clock = fixture.clock;
    assert_eq!(fixture.window.reject(Offset::new(1), 1, "no".into(), &clock), Ok(()));
    assert_eq!(fixture.deliver(), None);
    fixture.window.dead_lettered(Offset::new(1), &fixture.clock);
    assert_eq!(fixture.deliver(), Some((3, 1)));
}

#[test]
fn the_window_is_bounded_in_records_bytes_and_state() {
    let mut fixture = Fixture::fresh(Policy { records_max: 3, ..policy() });
    fixture.take(0..3);
    assert!(!fixture.window.has_capacity());
    fixture.deliver();
    assert_eq!(fixture.ack(0, 1), Ok(()));
    assert!(fixture.window.has_capacity());
    let mut fixture = Fixture::fresh(Policy { bytes_max: 15, ..policy() });
    fixture.take(0..2);
    assert!(!fixture.window.has_capacity());
    // Every second record fails, which maximizes the ranges and histories in the state.
    let mut fixture = Fixture::fresh(Policy { records_max: usize::MAX, deliveries_max: u32::MAX, ..policy() });
    let mut offset = 0;
    while fixture.window.has_capacity() {
        fixture.take(offset..offset + 2);
        fixture.commit();
        assert_eq!((fixture.deliver(), fixture.deliver()), (Some((offset, 1)), Some((offset + 1, 1))));
        assert!(fixture.ack(offset, 1).is_ok());
        let clock = fixture.clock;
        assert!(fixture.window.nack(Offset::new(offset + 1), 1, Some(WAIT_MAX), "".into(), &clock).is_ok());
        offset += 2;
    }
    assert!(offset > 2000, "only {offset} records fit");
    assert!(fixture.commit().state.len() <= STATE_BYTES_MAX);
}

#[test]
fn a_new_owner_with_a_full_state_makes_progress() {
    let mut fixture = Fixture::fresh(Policy { records_max: usize::MAX, ..policy() });
    let mut offset = 0;
    while fixture.window.has_capacity() {
        fixture.take(offset..offset + 2);
        fixture.commit();
        fixture.deliver();
        fixture.deliver();
        assert!(fixture.ack(offset + 1, 1).is_ok());
        offset += 2;
    }
    let snapshot = fixture.commit();
    let mut next_owner = fixture.next_owner(&snapshot);
    let mut done = 0;
    for offset in 0..offset {
        assert!(next_owner.window.has_capacity(), "stuck at {offset}");
        next_owner.take(offset..offset + 1);
        let within_batch = next_owner.deliver();
        next_owner.commit();
        if let Some((offset, delivery)) = within_batch.or_else(|| next_owner.deliver()) {
            assert!(next_owner.ack(offset, delivery).is_ok());
            done += 1;
        }
    }
    assert_eq!((next_owner.window.done_up_to(), done), (Offset::new(offset), offset / 2));
}

#[test]
fn a_canary_makes_no_dead_letters_and_uses_up_no_deliveries() {
    let once = Policy { deliveries_max: 1, ..policy() };
    let mut canary = Fixture::fresh(once);
    canary.window.set_canary(true);
    canary.take(0..2);
    assert_eq!([canary.deliver(), canary.deliver()], [Some((0, 1)), Some((1, 1))]);
    assert!(canary.nack(0, 1).is_ok());
    assert!(canary.window.reject(Offset::new(1), 1, "no".into(), &canary.clock).is_ok());
    assert!(canary.window.has_withheld());
    assert!(!canary.window.has_pending_dlq());
    assert_eq!(canary.window.unsettled(), 0);

    // Each owner crashes during a solo delivery.
    let mut snapshot = canary.commit();
    snapshot = canary.crash_in_batch(&snapshot, 0..2);
    for is_canary in [true, true, false] {
        let mut owner = canary.next_owner_with(&snapshot, once);
        owner.window.set_canary(is_canary);
        owner.take(0..2);
        assert_eq!(owner.deliver(), None);
        snapshot = owner.commit();
        assert_eq!((owner.deliver(), owner.window.has_pending_dlq()), (Some((0, 1)), false));
    }
}

#[test]
fn a_former_canary_gives_each_record_all_its_deliveries() {
    let mut member = Fixture::fresh(Policy { deliveries_max: 2, ..policy() });
    let deliver_all = |member: &mut Fixture, delivery: u32| {
        member.advance(LEASE);
        member.commit();
        let delivered: BTreeSet<_> = std::iter::from_fn(|| member.deliver()).collect();
        assert!(delivered.into_iter().eq((0..4).map(|offset| (offset, delivery))), "delivery {delivery}");
    };
    member.window.set_canary(true);
    member.take(0..4);
    deliver_all(&mut member, 1);
    assert!((0..4).all(|offset| member.nack(offset, 1).is_ok()));
    deliver_all(&mut member, 2);
    // Two deliveries fail before the change, and two after it.
    for offset in [0, 2] {
        assert!(member.nack(offset, 2).is_ok());
        assert!(member.window.reject(Offset::new(offset + 1), 2, "no".into(), &member.clock).is_ok());
        member.window.set_canary(false);
    }
    for delivery in [3, 4] {
        assert!(!member.window.has_pending_dlq());
        deliver_all(&mut member, delivery);
        assert!((0..4).all(|offset| member.nack(offset, delivery).is_ok()));
    }
    assert_eq!(member.window.take_pending_dlq(9).len(), 4);
}

#[test]
fn a_snapshot_for_a_transaction_equals_one_after_its_acknowledgements_and_changes_nothing() {
    let leased = || {
        let mut fixture = Fixture::fresh(Policy { ids_max: 10, ..policy() });
        for offset in 0..5 {
            fixture.take_with_id(offset, 100 + offset);
            assert_eq!(fixture.deliver(), Some((offset, 1)));
        }
        fixture.ack(4, 1).expect("leased");
        fixture.nack(0, 1).expect("leased");
        fixture.commit();
        fixture.clock.now += Duration::from_secs(1);
        assert_eq!(fixture.deliver(), Some((0, 2)));
        fixture
    };
    for subset in 0..16_u64 {
        let acked: Vec<_> = (0..4).filter(|offset| subset & (1 << offset) != 0).map(Offset::new).collect();
        let mut pending = leased();
        let mut plain = leased();
        let snapshot = pending.window.snapshot_as_if_acked(&acked, pending.clock.now);
        assert_eq!(pending.commit(), plain.commit(), "{acked:?}");
        for offset in &acked {
            plain.ack(offset.get(), if offset.get() == 0 { 2 } else { 1 }).expect("leased");
        }
        let want = plain.commit();
        assert_eq!((snapshot.offset, snapshot.state), (want.offset, want.state), "{acked:?}");
    }
}
