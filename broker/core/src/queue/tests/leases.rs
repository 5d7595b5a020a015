//! The rules of leases and settlements, one at a time, and the settings.

use busbar_delivery::breaker::BreakerSettings;
use busbar_machine::group::{Canary, CanaryRollback, CanaryRule};
use busbar_proto::{
    ops::Obstacle,
    policy::{ActivePolicy, Percent, PolicyRef},
};

use super::*;
use crate::queue::settings::{self, Key};

#[test]
fn a_key_waits_through_retries_and_for_its_dead_letter() {
    let mut queue = Fixture::new([1, 1, 2, 2].map(Some), true);
    queue.rules.deliveries_max = 2;
    assert_eq!(queue.lease(1, 10), [0, 2]);
    assert_eq!(queue.settle(2, 0, &Action::Ack), Settled::NotHeld);
    queue.settle(1, 0, &nack());
    queue.settle(1, 2, &Action::Ack);
    assert_eq!(queue.lease(2, 10), [0, 3]);
    queue.settle(2, 0, &nack());
    assert_eq!((queue.lease(3, 10), queue.given_up()), (vec![], vec![(0, "failed".to_owned())]));
    queue.store_letters();
    assert_eq!(queue.lease(3, 10), [1]);
}

#[test]
fn the_next_leader_honours_leases_and_rejections_and_leases_the_rest_at_once() {
    let mut queue = Fixture::plain(100);
    assert_eq!(queue.lease(1, 4), [0, 1, 2, 3]);
    queue.settle(1, 1, &Action::Reject { reason: "bad".into() });
    queue.settle(1, 2, &Action::Extend { by: Some(3 * LEASE) });
    queue.elect();
    assert_eq!(queue.lease(2, 1000), (4..100).collect::<Vec<_>>());
    assert_eq!(queue.settle(1, 0, &Action::Ack), Settled::Applied);
    assert_eq!(queue.settle(1, 0, &Action::Ack), Settled::AlreadyDone);
    assert_eq!(queue.settle(1, 1, &Action::Reject { reason: "again".into() }), Settled::AlreadyDone);
    assert_eq!(queue.given_up(), [(1, "bad".to_owned())]);
    queue.settle_all(2, &(4..100).collect::<Vec<_>>(), &Action::Ack);
    queue.advance(2 * LEASE);
    assert_eq!(queue.lease(3, 10), [3], "only the extended lease still runs");
}

#[test]
fn an_extension_leaves_the_other_records_of_its_lease_alone() {
    let mut queue = Fixture::plain(3);
    assert_eq!(queue.lease(1, 3), [0, 1, 2]);
    queue.settle(1, 1, &Action::Extend { by: Some(3 * LEASE) });
    queue.advance(2 * LEASE);
    assert_eq!(queue.lease(2, 3), [0, 2]);
}

#[test]
fn a_range_is_settled_only_if_all_of_it_is_held_but_a_gap_takes_what_is() {
    let mut queue = Fixture::plain(3).with_kafka_workers();
    assert_eq!(queue.lease(1, 3), [0, 1, 2]);
    queue.settle(1, 1, &Action::Ack);

    for (action, want, leases) in [(Action::Ack, Settled::NotHeld, 2), (Action::Gap, Settled::Applied, 0)] {
        let all = Settlement { offsets: Offset::ZERO..Offset::new(u64::MAX), lease_id: None, action };
        assert_eq!(queue.partition.settle(&[all], (1, WorkerKind::Kafka), &mut queue.workers, &queue.clock), [want]);
        assert_eq!(queue.partition.lease_count(), leases);
    }
}

#[test]
fn only_many_failures_shorten_their_reasons() {
    let mut queue = Fixture::plain(3_000);
    let leased: Vec<u64> = (0..6).flat_map(|_| queue.lease(1, 500)).collect();
    let reason = "x".repeat(100).into();
    queue.settle_all(1, &leased, &Action::Release { after: LEASE, reason: Some(reason) });

    assert_eq!(queue.inspect(0).last_reason.len(), 100);
    assert_eq!(queue.inspect(2_999).last_reason.len(), 64);
}

#[test]
fn kafka_leases_outlast_their_session_only_under_key_order() {
    for by_key in [false, true] {
        for is_election in [false, true] {
            let mut queue = Fixture::new([Some(1)], by_key).with_kafka_workers();
            assert_eq!(queue.lease(1, 1), [0]);
            if is_election {
                queue.elect();
            } else {
                queue.partition.end_session(1, false, &mut queue.workers, &queue.clock);
            }
            assert_eq!(queue.lease(2, 1).is_empty(), by_key);
        }
    }
}

#[test]
fn kafka_settles_all_or_nothing_and_never_late() {
    let mut queue = Fixture::plain(3).with_kafka_workers();
    assert_eq!(queue.lease(1, 2), [0, 1]);
    assert_eq!(queue.settle_all(1, &[0, 2], &Action::Ack), [Settled::NotHeld; 2]);
    assert_eq!(queue.settle(1, 0, &Action::Ack), Settled::Applied);
    queue.advance(LEASE);
    assert_eq!(queue.settle(1, 1, &Action::Ack), Settled::NotHeld);
}

#[test]
fn a_record_that_became_due_does_not_overtake_an_inherited_lease_of_its_key() {
    let mut queue = Fixture::new([Some(1), Some(1)], true);
    queue.log[0].due_ms = Some(START_MS + 1000);
    assert_eq!(queue.lease(1, 10), [1]);
    queue.advance(Duration::from_secs(5));
    queue.elect();
    assert!(queue.lease(2, 10).is_empty());
    queue.settle(1, 1, &Action::Ack);
    assert_eq!(queue.lease(2, 10), [0]);
}

#[test]
fn a_record_that_crashes_its_workers_takes_no_neighbour_along() {
    for deliveries_max in 1..=5 {
        let mut queue = Fixture::plain(10);
        queue.rules.deliveries_max = deliveries_max;
        let mut acked = Vec::new();
        for worker in 1..50 {
            match queue.lease(worker, 10) {
                leased if leased.contains(&4) => queue.advance(LEASE),
                leased => {
                    queue.settle_all(worker, &leased, &Action::Ack);
                    acked.extend(leased);
                }
            }
        }
        assert_eq!(acked, [0, 1, 2, 3, 5, 6, 7, 8, 9]);
        assert_eq!(queue.given_up(), [(4, "its lease ran out".to_owned())]);
    }
}

#[test]
fn an_open_breaker_probes_with_one_record_and_makes_no_dead_letters() {
    let mut queue = Fixture::plain(20);
    let open_for = Duration::from_secs(1);
    queue.rules.breaker = Some((BreakerSettings { failures: 2, open_for }, PolicyRef::new("p", 1)));
    let leased = queue.lease(1, 4);
    queue.settle_all(1, &leased, &nack());
    for _ in 0..100 {
        assert!(queue.lease(1, 10).is_empty());
        queue.advance(open_for);
        let probe = queue.lease(1, 10);
        assert_eq!((probe.len(), queue.lease(2, 10).len()), (1, 0));
        queue.settle(1, probe[0], &nack());
    }
    queue.advance(open_for);
    let probe = queue.lease(1, 10);
    queue.settle(1, probe[0], &Action::Ack);
    assert_eq!((queue.lease(2, 100).len(), queue.given_up().len()), (19, 0));
}

#[test]
fn a_canary_gets_its_share_and_leaves_its_failures_to_stable_workers() {
    let mut queue = Fixture::plain(200);
    let percent = Percent::try_from(10.0).unwrap();
    let rule = CanaryRule { policy: "p".into(), policy_version: 1, version: "v2".into(), percent };
    queue.partition.gate.canary = Some(Canary { rule: rule.clone(), rollback: None });
    assert_eq!(queue.lease(1, 90).len(), 90);
    let leased = queue.lease_as(2, "v2", 100);
    assert_eq!(leased.len(), 10);
    queue.settle_all(2, &leased, &Action::Reject { reason: "bug".into() });
    assert_eq!((queue.given_up().len(), queue.partition.gate.outcomes.failures), (0, 10));
    assert_eq!(queue.lease(1, 10), leased);
    let rollback = Some(CanaryRollback { at_ms: 0, deliveries: 10, failures: 10, limit: percent });
    queue.partition.gate.canary = Some(Canary { rule, rollback });
    queue.advance(2 * LEASE);
    assert!(queue.lease_as(2, "v2", 100).is_empty());
}

#[test]
fn a_full_shard_slows_leases_and_takes_every_acknowledgement() {
    let mut queue = Fixture::plain(200);
    let first = queue.lease(1, 100);
    queue.partition.is_shard_full = true;
    assert!(queue.lease(2, 100).is_empty());
    assert_eq!(queue.settle_all(1, &first, &Action::Ack), [Settled::Applied; 100]);
    assert_eq!(queue.lease(2, 100).len(), 16);
}

pub(super) fn fault(section: &str) -> Option<Arc<ActivePolicy>> {
    let policy = format!(r#"{{"name": "f", "groups": ["q"], "fault": {{{section}, "expires_after": "1h"}}}}"#);
    Some(Arc::new(ActivePolicy::new(serde_json::from_str(&policy).unwrap(), 1, START_MS)))
}

#[test]
fn injected_faults_delay_hold_back_and_repeat_records_without_using_up_deliveries() {
    let mut queue = Fixture::new([1, 1, 2].map(Some), true);
    queue.rules.fault = fault(r#""delay": "5s""#);
    assert!(queue.lease(1, 10).is_empty());
    queue.advance(Duration::from_secs(5));
    assert_eq!(queue.lease(1, 10), [0, 2]);

    queue.rules.fault = fault(r#""duplicate_percent": 100"#);
    queue.settle(1, 0, &Action::Ack);
    assert_eq!(queue.lease(2, 10), [0], "the duplicate comes before the next record of its key");
    assert_eq!(queue.settle(2, 0, &Action::Reject { reason: "again".into() }), Settled::Applied);
    assert!(queue.given_up().is_empty());

    queue.rules.fault = fault(r#""abort_percent": 100"#);
    for _ in 0..20 {
        assert!(queue.lease(2, 10).is_empty());
        queue.advance(Duration::from_secs(1));
    }
    queue.rules.fault = None;
    assert_eq!(queue.lease(2, 10), [1]);
    assert_eq!(queue.inspect(1).attempts, 1);
    assert_eq!(queue.partition.gate.injected.len(), 2 + 1 + 20);
}

#[test]
fn a_retry_budget_holds_back_redeliveries_that_fail_and_no_new_record() {
    let mut queue = Fixture::plain(1000);
    queue.rules.retry_budget = Some((Percent::try_from(10.0).unwrap(), PolicyRef::new("p", 1)));
    let mut deliveries = 0;
    while let leased @ [_, ..] = &queue.lease(1, 100)[..] {
        deliveries += leased.len();
        queue.settle_all(1, leased, &nack());
    }
    assert_eq!(deliveries, 1000 + 100 + 100, "each record once, a tenth of that, and ten a second");
    assert_eq!(queue.inspect(999).obstacle(), Obstacle::RetryBudget);
    queue.advance(Duration::from_secs(10));
    assert_eq!(queue.lease(1, 1000).len(), 100);
}

#[test]
fn settings_are_checked_and_their_defaults_are_valid() {
    let check = |name, text| Key::find(name).unwrap().check(text).ok();
    assert!(settings::KEYS.iter().all(|key| key.check(key.default).is_ok()));
    assert_eq!(check(settings::KEY_ORDER, " True ").as_deref(), Some("true"));
    for valid in ["EARLIEST", "by_duration:PT1H", "by_duration:P2DT3M0.5S"] {
        assert_eq!(check(settings::START, valid).as_deref(), Some(valid));
    }
    for (name, invalid) in [
        (settings::START, "by_duration:P"),
        (settings::START, "by_duration:PT-1H"),
        (settings::START, "by_duration:PT1S1H"),
        (settings::START, "by_duration:Pinfd"),
        (settings::LEASE, "9"),
        (settings::DEAD_LETTER_TOPIC, "{topic}"),
        (settings::DEAD_LETTER_TOPIC, "a b"),
    ] {
        assert_eq!(check(name, invalid), None, "{invalid}");
    }
}

#[test]
fn an_evicted_workers_records_go_to_others_and_use_up_no_delivery() {
    let mut queue = Fixture::plain(2);
    queue.rules.deliveries_max = 1;
    assert_eq!(queue.lease(1, 1), [0]);
    assert_eq!(queue.lease(2, 1), [1]);

    assert!(queue.partition.evict(&[1], &mut queue.workers, &queue.clock));
    assert_eq!(queue.settle(1, 0, &nack()), Settled::NotHeld);
    assert_eq!(queue.lease(3, 9), [0]);
    assert_eq!(queue.partition.backlog.jobs.get(Offset::new(0)).unwrap().attempts, 1);
}

#[test]
fn under_key_order_an_evicted_workers_lease_runs_to_its_end() {
    let mut queue = Fixture::new([Some(7), Some(7)], true);
    assert_eq!(queue.lease(1, 9), [0]);

    assert!(queue.partition.evict(&[1], &mut queue.workers, &queue.clock));
    assert_eq!(queue.settle(1, 0, &Action::Extend { by: None }), Settled::NotHeld);
    assert!(queue.lease(2, 9).is_empty());

    queue.advance(queue.rules.lease);
    assert_eq!(queue.lease(2, 9), [0]);
    assert_eq!(queue.partition.backlog.jobs.get(Offset::new(0)).unwrap().attempts, 1);
}

#[test]
fn no_delay_outlasts_the_age_limit() {
    let hour = Duration::from_secs(3600);
    let long_nack = Action::Nack { after: Some(hour), reason: "later".into(), counts: true, blames_record: false };
    let long_release = Action::Release { after: hour, reason: None };
    for (kind, action) in
        [(WorkerKind::Native, long_nack), (WorkerKind::Native, long_release), (WorkerKind::Kafka, nack())]
    {
        let mut queue = Fixture::plain(1);
        queue.rules.kind = kind;
        queue.rules.backoff = BackoffPolicy { base: hour, cap: hour };
        queue.partition.age_limit = busbar_delivery::age_limit::AgeLimit(Some(Duration::from_secs(100)));
        assert_eq!(queue.lease(1, 1), [0]);
        queue.settle(1, 0, &action);

        queue.advance(Duration::from_secs(89));
        assert!(queue.lease(1, 1).is_empty(), "{action:?}");
        queue.advance(Duration::from_secs(2));
        assert_eq!(queue.lease(1, 1), [0], "{action:?}");
    }
}
