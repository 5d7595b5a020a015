//! Tests of one partition of a queue and its settings, one rule at a time, and under random steps.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_delivery::{
    breaker::BreakerSettings,
    state::STATE_BYTES_MAX,
    times::Times,
    window::{BackoffPolicy, Clock, Expired, NewRecord},
};
use busbar_machine::group::{Canary, CanaryRollback, CanaryRule, Committed};
use busbar_proto::{
    Offset,
    policy::{Percent, PolicyRef},
};
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    Action, QueuePartition, Settled, Settlement, Want, WorkerKind,
    partition::{Chunk, Record},
    settings::{self, DeadLetterTarget, Key, PartitionSettings, Rules},
    workers::Workers,
};
use crate::{env::clock::deadline_after, partition::reader::Isolation};

const LEASE: Duration = Duration::from_secs(30);

/// A partition's log, its leader and its last commit. A worker's number is also the id of its leases.
struct Fixture {
    log: Vec<(Option<u64>, Times)>,
    settings: PartitionSettings,
    rules: Rules,
    kind: WorkerKind,
    committed: Committed,
    partition: QueuePartition,
    workers: Workers,
    clock: Clock,
}

impl Fixture {
    fn new(keys: impl IntoIterator<Item = Option<u64>>, by_key: bool) -> Self {
        let dead_letters = Some(DeadLetterTarget { topic: "t.dlq".into(), principal: "p".into() });
        let (isolation, expired) = (Isolation::Committed, Expired::Drop);
        let settings =
            PartitionSettings { by_key, records_max: 10_000, isolation, expired, dead_letters, copies_record: true };
        let backoff = BackoffPolicy { base: Duration::ZERO, cap: LEASE };
        let rules = Rules { lease: LEASE, deliveries_max: 5, deliveries_policy: None, backoff, breaker: None };
        let committed = Committed { offset: Offset::ZERO, state: Bytes::new(), record_time_ms: 0 };
        let clock = Clock { now: deadline_after(Duration::ZERO), unix_ms: 1000, shared_ms: 1000, random: 0 };
        let partition = QueuePartition::new(&committed, settings.clone(), Arc::new(rules.clone()), clock.now);
        let log = keys.into_iter().map(|key| (key, Times::default())).collect();
        Self {
            log,
            settings,
            rules,
            kind: WorkerKind::Native,
            committed,
            partition,
            workers: Workers::default(),
            clock,
        }
    }

    fn plain(records: usize) -> Self {
        Self::new(vec![None; records], false)
    }

    /// Fires the timers, and reads as far as the window allows.
    fn read(&mut self) {
        let end = Offset::new(self.log.len() as u64);
        self.partition.follow(&Arc::new(self.rules.clone()));
        self.partition.tick(&mut self.workers, &self.clock);
        while let Some(from) = self.partition.next_read(end, &self.clock).filter(|from| *from < end) {
            let offsets = from..end.min(from.advance(100));
            let records = (offsets.start.get()..offsets.end.get()).map(|at| {
                let ((key, times), offset, record) = (self.log[at as usize], Offset::new(at), Record::default());
                (NewRecord { offset, timestamp_ms: 0, bytes: 10, key, id: None, times, record }, None)
            });
            self.partition.insert(Chunk { offsets, records: records.collect() }, end, &self.clock);
        }
    }

    fn commit(&mut self) {
        let snapshot = self.partition.window.snapshot(self.clock.now);
        assert!(snapshot.state.len() <= STATE_BYTES_MAX);
        self.partition.window.committed(&snapshot);
        self.committed = Committed { offset: snapshot.offset, state: snapshot.state, record_time_ms: 0 };
    }

    fn elect(&mut self) {
        let rules = Arc::new(self.rules.clone());
        self.partition = QueuePartition::new(&self.committed, self.settings.clone(), rules, self.clock.now);
        self.workers = Workers::default();
    }

    fn advance(&mut self, time: Duration) {
        self.clock.now += time;
        self.clock.shared_ms += time.as_millis() as i64;
    }

    fn lease_as(&mut self, worker: u64, version: &str, records_max: usize) -> Vec<u64> {
        self.read();
        let (kind, partitions, version) = (self.kind, BTreeMap::new(), Arc::from(version));
        self.workers.note_version(&version, self.clock.now, self.clock.now + LEASE);
        let want = Want { worker, kind, lease_id: worker, version, partitions, records_max, bytes_max: usize::MAX };
        let grant = self.partition.lease(&want, (records_max, usize::MAX), true, &mut self.workers, &self.clock);
        self.commit();
        grant.iter().flat_map(|grant| &grant.records).map(|record| record.offset.get()).collect()
    }

    fn lease(&mut self, worker: u64, records_max: usize) -> Vec<u64> {
        self.lease_as(worker, "", records_max)
    }

    fn settle_all(&mut self, worker: u64, offsets: &[u64], action: &Action) -> Vec<Settled> {
        self.read();
        let settlement = |&at: &u64| Settlement {
            offsets: Offset::new(at)..Offset::new(at + 1),
            lease_id: None,
            action: action.clone(),
        };
        let settlements: Vec<_> = offsets.iter().map(settlement).collect();
        let results = self.partition.settle(&settlements, (worker, self.kind), &mut self.workers, &self.clock);
        self.commit();
        results
    }

    fn settle(&mut self, worker: u64, offset: u64, action: &Action) -> Settled {
        self.settle_all(worker, &[offset], action)[0]
    }

    fn given_up(&mut self) -> Vec<(u64, String)> {
        self.read();
        self.partition.given_up(usize::MAX).iter().map(|it| (it.offset.get(), it.reason.to_string())).collect()
    }
}

fn nack() -> Action {
    Action::Nack { after: None, reason: "failed".into(), counts: true }
}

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
    queue.partition.window.finish_given_up(&[Offset::ZERO].into(), &queue.clock);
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
fn kafka_leases_outlast_their_session_only_under_key_order() {
    for by_key in [false, true] {
        for is_election in [false, true] {
            let mut queue = Fixture { kind: WorkerKind::Kafka, ..Fixture::new([Some(1)], by_key) };
            assert_eq!(queue.lease(1, 1), [0]);
            match is_election {
                true => queue.elect(),
                false => queue.partition.end_session(1, false, &mut queue.workers, &queue.clock),
            }
            assert_eq!(queue.lease(2, 1).is_empty(), by_key);
        }
    }
}

#[test]
fn kafka_settles_all_or_nothing_and_never_late() {
    let mut queue = Fixture { kind: WorkerKind::Kafka, ..Fixture::plain(3) };
    assert_eq!(queue.lease(1, 2), [0, 1]);
    assert_eq!(queue.settle_all(1, &[0, 2], &Action::Ack), [Settled::NotHeld; 2]);
    assert_eq!(queue.settle(1, 0, &Action::Ack), Settled::Applied);
    queue.advance(LEASE);
    assert_eq!(queue.settle(1, 1, &Action::Ack), Settled::NotHeld);
}

#[test]
fn a_record_that_became_due_does_not_overtake_an_inherited_lease_of_its_key() {
    let mut queue = Fixture::new([Some(1), Some(1)], true);
    queue.log[0].1.due_ms = Some(2000);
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
    queue.partition.canary = Some(Canary { rule: rule.clone(), rollback: None });
    assert_eq!(queue.lease(1, 90).len(), 90);
    let leased = queue.lease_as(2, "v2", 100);
    assert_eq!(leased.len(), 10);
    queue.settle_all(2, &leased, &Action::Reject { reason: "bug".into() });
    assert_eq!((queue.given_up().len(), queue.partition.outcomes.failures), (0, 10));
    assert_eq!(queue.lease(1, 10), leased);
    let rollback = Some(CanaryRollback { at_ms: 0, deliveries: 10, failures: 10, limit: percent });
    queue.partition.canary = Some(Canary { rule, rollback });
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

#[test]
fn a_busy_key_blocks_others_only_after_thousands_of_its_records_and_the_state_fits() {
    let mut queue = Fixture::new((0..30_000).map(|at| Some(if at % 2 == 0 { 0 } else { at })), true);
    assert_eq!(queue.lease(1, 1), [0]);
    let mut done = 0;
    while let leased @ [_, ..] = &queue.lease(2, 5000)[..] {
        queue.settle_all(2, leased, &nack());
        let again = queue.lease(2, leased.len());
        done += queue.settle_all(2, &again, &Action::Ack).len();
    }
    assert!((8_000..=10_000).contains(&done), "{done}");
}

#[test]
fn under_random_steps_and_elections_no_key_has_two_leases_and_no_record_returns_or_is_lost() {
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut queue = Fixture::new((0..60).map(|at| Some(at % 7)), true);
        for (_, times) in queue.log.iter_mut().step_by(5) {
            times.due_ms = Some(random.random_range(0..200_000));
        }
        (queue.settings.records_max, queue.rules.deliveries_max) = (20, 3);
        queue.elect();
        let (mut live, mut ended) = (Vec::new(), [false; 60]);
        for worker in 0..3000 {
            live.retain(|(_, _, until)| *until > queue.clock.now);
            match random.random_range(0..20) {
                0 => queue.elect(),
                1 | 2 => queue.advance(Duration::from_secs(random.random_range(0..20))),
                3..10 => {
                    for offset in queue.lease(worker, random.random_range(1..4)) {
                        assert!(!ended[offset as usize], "seed {seed}: {offset} returns");
                        assert!(!queue.log[offset as usize].1.is_early(queue.clock.shared_ms), "seed {seed}");
                        assert!(live.iter().all(|(other, ..)| other % 7 != offset % 7), "seed {seed}: {offset}");
                        live.push((offset, worker, queue.clock.now + LEASE));
                    }
                }
                10 => {
                    let offsets = queue.given_up().into_iter().map(|(offset, _)| Offset::new(offset)).collect();
                    queue.partition.window.finish_given_up(&offsets, &queue.clock);
                    queue.commit();
                    offsets.iter().for_each(|offset| ended[offset.get() as usize] = true);
                }
                step if !live.is_empty() => {
                    let (offset, holder, _) = live.swap_remove(random.random_range(0..live.len()));
                    let action = if step < 16 { Action::Ack } else { nack() };
                    assert_eq!(queue.settle(holder, offset, &action), Settled::Applied, "seed {seed}: {offset}");
                    ended[offset as usize] = step < 16;
                }
                _ => {}
            }
        }
        assert_eq!((ended, queue.committed.offset.get()), ([true; 60], 60), "seed {seed}");
    }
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
