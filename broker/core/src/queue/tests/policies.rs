//! Canaries, and policies that change while leases and delays run.

use busbar_machine::group::{Canary, CanaryRollback, CanaryRule};
use busbar_proto::{
    TopicId,
    policy::{Percent, PolicySet},
};
use serde_json::json;

use super::{leases::fault, *};
use crate::{
    groups::canary::StableReaders,
    queue::{Lessee, adopt_rules, end_lapsed_faults, identify_holder, policies::watch_leases},
};

const STALL: Duration = Duration::from_secs(20);

fn set_canary(queue: &mut Fixture, percent: f64) {
    let percent = Percent::try_from(percent).unwrap();
    let rule = CanaryRule { policy: "p".into(), policy_version: 1, version: "v2".into(), percent };
    queue.partition.gate.canary = Some(Canary { rule, rollback: None });
}

fn has_stalled(queue: &mut Fixture) -> bool {
    queue.read();
    let section = json!({"group": "q", "version": "v2", "percent": 10, "rollback_after_stall": "20s"});
    watch_leases(&mut queue.partition, &serde_json::from_value(section).unwrap(), &mut queue.workers, &queue.clock)
}

#[test]
fn a_canary_is_limited_only_while_a_stable_worker_reads_its_topic() {
    let mut queue = Fixture::plain(100);
    set_canary(&mut queue, 10.0);
    queue.workers.presence.note(TopicId::from_bytes([9; 16]), 1, &"v1".into(), queue.clock.now);
    let leased = queue.lease_as(2, "v2", 10);
    assert_eq!(leased.len(), 10);
    queue.settle_all(2, &leased, &Action::Ack);

    assert_eq!(queue.lease(1, 1), [10]);
    queue.advance(STALL);
    assert!(!has_stalled(&mut queue));
    assert!(queue.lease_as(2, "v2", 10).is_empty(), "the stable worker is busy");

    queue.settle(1, 10, &Action::Ack);
    queue.advance(STALL);
    queue.workers.presence.note_stable_in_cluster([queue.partition.gate.topic].into(), queue.clock.now);
    assert!(queue.lease_as(2, "v2", 10).is_empty(), "the stable worker is at another node");

    queue.advance(STALL);
    assert_eq!(queue.lease_as(2, "v2", 10).len(), 10);
}

#[test]
fn a_lone_canary_makes_dead_letters_only_if_promoted_or_in_a_topic_of_its_own() {
    for (percent, stable_readers, letters) in
        [(10.0, StableReaders::Nowhere, 0), (100.0, StableReaders::Nowhere, 1), (10.0, StableReaders::InOtherTopics, 1)]
    {
        for action in [nack(), Action::Reject { reason: "bug".into() }] {
            let mut queue = Fixture::plain(1);
            queue.rules.deliveries_max = 1;
            set_canary(&mut queue, percent);
            queue.partition.gate.stable_readers = stable_readers;

            assert_eq!(queue.lease_as(2, "v2", 1), [0]);
            queue.settle(2, 0, &action);
            assert_eq!(queue.given_up().len(), letters);
            assert!(queue.lease_as(2, "v2", 1).is_empty());

            queue.advance(LEASE);
            assert_eq!(queue.lease(1, 1).len(), 1 - letters);
        }
    }
}

#[test]
fn a_canary_that_hangs_through_an_election_loses_its_lease_at_the_rollback() {
    let mut queue = Fixture::plain(1);
    assert_eq!(queue.lease_as(2, "v2", 1), [0]);
    queue.elect();
    set_canary(&mut queue, 10.0);

    let extend = Action::Extend { by: None };
    let settlement = Settlement { offsets: Offset::ZERO..Offset::new(1), lease_id: Some(2), action: extend.clone() };
    let lessee = Lessee { worker: 2, version: "v2".into(), rules: queue.rules.clone().into(), since: queue.clock.now };
    identify_holder(&mut queue.partition, &[settlement], &lessee);
    assert!(!has_stalled(&mut queue));

    queue.advance(STALL);
    assert_eq!(queue.settle(2, 0, &extend), Settled::Applied);
    assert!(has_stalled(&mut queue));
    assert!(queue.lease(1, 1).is_empty(), "only the coordinator decides on a rollback");

    let rollback = CanaryRollback { at_ms: 0, deliveries: 1, failures: 1, limit: Percent::ALL };
    queue.partition.gate.canary.as_mut().unwrap().rollback = Some(rollback);
    assert!(has_stalled(&mut queue));
    assert_eq!(queue.settle(2, 0, &Action::Reject { reason: "late".into() }), Settled::NotHeld);
    assert_eq!(queue.lease(1, 1), [0]);
    assert_eq!(queue.inspect(0).attempts, 1);
}

#[test]
fn a_stall_counts_even_if_its_lease_expires_between_two_surveys() {
    let mut queue = Fixture::plain(1);
    set_canary(&mut queue, 10.0);
    assert_eq!(queue.lease_as(2, "v2", 1), [0]);

    queue.advance(LEASE);
    assert!(has_stalled(&mut queue));
    assert!(!has_stalled(&mut queue));
    assert_eq!(queue.settle(2, 0, &Action::Reject { reason: "late".into() }), Settled::NotHeld);
}

#[test]
fn injected_delays_end_with_their_policy_and_backoffs_do_not() {
    let mut queue = Fixture::plain(3);
    assert_eq!(queue.lease(1, 1), [0]);
    queue.settle(1, 0, &nack_after(LEASE));
    queue.rules.fault = fault(r#""delay": "10m""#);
    assert!(queue.lease(1, 10).is_empty());

    let policies = PolicySet::new(1, queue.rules.fault.take().into_iter().collect());
    end_lapsed_faults(&mut queue.partition, &policies, queue.clock.now);
    assert!(queue.lease(1, 10).is_empty(), "the policy is in force, though not for this worker");

    end_lapsed_faults(&mut queue.partition, &PolicySet::default(), queue.clock.now);
    assert_eq!(queue.lease(1, 10), [1, 2]);
}

#[test]
fn a_raised_limit_saves_a_job_in_its_last_lease() {
    let mut queue = Fixture::plain(1);
    queue.rules.deliveries_max = 1;
    assert_eq!(queue.lease(1, 1), [0]);
    queue.advance(LEASE);
    assert_eq!(queue.lease(2, 1), [0]);

    queue.rules.deliveries_max = 5;
    adopt_rules(&mut queue.partition, |_| queue.rules.clone());
    queue.commit();
    queue.elect();
    queue.advance(2 * LEASE);
    assert_eq!(queue.lease(3, 1), [0]);
}
