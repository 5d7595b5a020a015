//! Admission, eviction and waiting, tested with a manual clock.

use std::sync::atomic::Ordering::Relaxed;

use super::{slots::IDLE_SCAN_DELAY_MS, *};

struct ManualClock(Mutex<Instant>);

impl ManualClock {
    fn advance(&self, ms: u64) {
        *self.0.lock() += Duration::from_millis(ms);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Instant {
        *self.0.lock()
    }

    fn unix_ms(&self) -> i64 {
        0
    }
}

fn tracker(slots: usize) -> (Arc<ConnectionTracker>, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock(Mutex::new(Instant::now())));
    let limits = ConnectionLimits::new(slots, 1_000, 1_000);
    (ConnectionTracker::new(limits, clock.clone()), clock)
}

fn admit(tracker: &Arc<ConnectionTracker>) -> ConnectionPermit {
    tracker.try_admit("a client".to_owned()).expect("a slot")
}

fn is_evicted(permit: &ConnectionPermit) -> bool {
    permit.tracked().eviction.is_cancelled()
}

#[test]
fn idle_connections_are_evicted_and_active_ones_are_not() {
    let (tracker, clock) = tracker(32);
    let active = admit(&tracker);
    let _request = active.tracked().try_start_request().expect("a request");
    active.tracked().record_activity();
    let used = admit(&tracker);
    used.tracked().record_activity();
    clock.advance(10);
    let mut silent: Vec<ConnectionPermit> = (0..28).map(|_| admit(&tracker)).collect();
    assert!(silent.iter().all(|permit| !is_evicted(permit)), "slots are left");
    clock.advance(10);
    silent.push(admit(&tracker));
    assert_eq!(silent.iter().filter(|permit| is_evicted(permit)).count(), 2, "two slots are kept free");
    assert!(is_evicted(&silent[0]), "the longest silent go first");
    assert!(is_evicted(&silent[1]), "the longest silent go first");
    // A connection flood: each new connection is admitted as soon as an evicted one has closed.
    for _ in 0..1_000 {
        silent.retain(|permit| !is_evicted(permit));
        silent.push(admit(&tracker));
    }
    assert!(!is_evicted(&active));
    assert!(!is_evicted(&used));
    assert!(tracker.table.lock().open.len() <= 32);
}

#[test]
fn there_are_never_more_connections_than_slots() {
    let (tracker, clock) = tracker(3);
    let permits: Vec<ConnectionPermit> = (0..3).map(|_| admit(&tracker)).collect();
    let requests: Vec<_> = permits.iter().map(|permit| permit.tracked().try_start_request()).collect();
    permits.iter().for_each(|permit| permit.tracked().record_activity());
    clock.advance(IDLE_SCAN_DELAY_MS);
    assert!(tracker.try_admit("late".to_owned()).is_err());
    assert!(!permits.iter().any(is_evicted));
    drop(requests);
    clock.advance(IDLE_SCAN_DELAY_MS);
    assert!(tracker.try_admit("late".to_owned()).is_err(), "the slot is not free yet");
    let (gone, stay): (Vec<_>, Vec<_>) = permits.into_iter().partition(is_evicted);
    assert_eq!((gone.len(), stay.len()), (1, 2));
    drop(gone);
    admit(&tracker);
}

#[tokio::test]
async fn a_new_connection_waits_for_evicted_ones_to_close() {
    let (tracker, clock) = tracker(3);
    let mut permits: Vec<ConnectionPermit> = (0..3).map(|_| admit(&tracker)).collect();
    clock.advance(IDLE_SCAN_DELAY_MS);
    let late = tracker.admit("late");
    tokio::pin!(late);
    assert!(futures::poll!(&mut late).is_pending());
    permits.retain(|permit| !is_evicted(permit));
    assert_eq!(permits.len(), 2);
    assert!(late.await.is_some());
}

#[test]
fn the_largest_and_longest_stalls_are_evicted_first() {
    let candidate = |id, bytes, stalled_ms| Candidate { id, bytes, stalled_ms };
    let candidates =
        vec![candidate(1, 100, 9_000), candidate(2, 1_000, 5_000), candidate(3, 5_000, 100), candidate(4, 0, 9_000)];
    for (timeout_ms, excess, want) in
        [(2_000, 1, vec![2]), (2_000, 1_001, vec![2, 1]), (2_000, 9_999, vec![2, 1]), (0, 9_999, vec![2, 1, 3])]
    {
        assert_eq!(slowest(candidates.clone(), timeout_ms, excess), want, "{timeout_ms} ms, {excess} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn memory_is_freed_by_evicting_clients_that_do_not_read() {
    let (tracker, clock) = tracker(9);
    let evictor = tokio::spawn(tracker.clone().run_eviction());
    let stalled = admit(&tracker);
    let busy = admit(&tracker);
    let kept = stalled.tracked().reserve(PoolKind::Untaken, 900);
    clock.advance(1_000);
    let taken = busy.tracked().reserve(PoolKind::Untaken, 200);
    let waiting = tokio::time::timeout(Duration::from_millis(500), busy.tracked().wait_for_memory()).await;
    assert!(waiting.is_err(), "the pool is over its limit");
    assert!(is_evicted(&stalled));
    assert!(!is_evicted(&busy));
    drop(kept);
    busy.tracked().wait_for_memory().await;
    drop(taken);
    assert_eq!(tracker.untaken.bytes.load(Relaxed), 0);
    evictor.abort();
}

#[test]
fn reading_a_little_does_not_count_as_progress() {
    let (tracker, clock) = tracker(9);
    let stalled = admit(&tracker);
    let slow = admit(&tracker);
    let _left = stalled.tracked().reserve(PoolKind::Untaken, 600);
    let mut waiting: Vec<_> = (0..30).map(|_| slow.tracked().reserve(PoolKind::Untaken, 10)).collect();
    let timeout_ms = tracker.untaken.stall_timeout_ms();
    for _ in 0..30 {
        clock.advance(timeout_ms / 10);
        drop(stalled.tracked().reserve(PoolKind::Untaken, 2));
        waiting.pop();
        waiting.push(slow.tracked().reserve(PoolKind::Untaken, 10));
    }
    tracker.evict_stalled(PoolKind::Untaken);
    assert!(is_evicted(&stalled));
    assert!(!is_evicted(&slow));
}

fn tracker_with_logins(slots: usize) -> Arc<ConnectionTracker> {
    let limits = ConnectionLimits { requires_authentication: true, ..ConnectionLimits::new(slots, 1_000, 1_000) };
    ConnectionTracker::new(limits, Arc::new(ManualClock(Mutex::new(Instant::now()))))
}

/// Opens 1,000 connections from one host. Each has a request in flight and never authenticates.
fn flood(tracker: &Arc<ConnectionTracker>, others: &mut Vec<ConnectionPermit>) {
    let mut flood: Vec<(ConnectionPermit, _)> = Vec::new();
    for port in 0..1_000 {
        let admit = || tracker.try_admit(format!("flood:{port}"));
        let permit = admit().unwrap_or_else(|_| {
            flood.retain(|(permit, _)| !is_evicted(permit));
            others.retain(|permit| !is_evicted(permit));
            admit().expect("the evicted connections have closed")
        });
        permit.tracked().record_activity();
        let request = permit.tracked().try_start_request();
        flood.push((permit, request));
    }
    assert_eq!(tracker.stats().requests, 0, "its requests do not count");
}

#[test]
fn a_flood_evicts_neither_idle_authenticated_connections_nor_the_logins_of_other_hosts() {
    let tracker = tracker_with_logins(64);
    let mut others: Vec<ConnectionPermit> = (0..51).map(|_| admit(&tracker)).collect();
    others[..50].iter().for_each(|permit| permit.tracked().mark_authenticated());
    flood(&tracker, &mut others);
    assert_eq!(others.len(), 51);
}

#[test]
fn idle_authenticated_connections_give_up_only_the_slots_for_logins() {
    let tracker = tracker_with_logins(64);
    let mut others: Vec<ConnectionPermit> = (0..64).map(|_| admit(&tracker)).collect();
    others.iter().for_each(|permit| permit.tracked().mark_authenticated());
    flood(&tracker, &mut others);
    assert_eq!(others.len(), 60);
}
