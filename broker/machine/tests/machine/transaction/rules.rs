//! The coordinator's rules, one history each.

use busbar_machine::transaction::{
    COMMITS_KEPT, Change, EVICTABLE_AFTER_MS, IDS_MAX,
    Outcome::{Abort, Commit},
    PARTICIPANTS_MAX, Participant, Producer, Query, Reply, State, TEMPORARY_IDS_MAX, Totals, TransactionalId,
    UNFINISHED_MAX,
};
use busbar_proto::{GroupName, ProducerId};

use super::{SHARD, World, partition};
use crate::golden;

#[test]
fn a_late_end_does_not_end_the_next_transaction_of_its_epoch() {
    let mut world = World::new();
    let producer = world.init(None, 0).unwrap();
    let first = world.add(producer, 0).unwrap();
    assert_eq!(world.enlist(producer, vec![partition(0)], false), Ok(first));
    assert_eq!(world.enlist(producer, vec![partition(1)], false), Err("INVALID_TRANSACTION_STATE"));
    for (outcome, want) in [(Commit, Ok(producer)), (Commit, Ok(producer)), (Abort, Err("INVALID_TRANSACTION_STATE"))] {
        assert_eq!(world.end(producer, outcome, Some(first)), want);
    }
    assert_eq!(world.add(producer, 0), Err("CONCURRENT_TRANSACTIONS"));
    assert_eq!(world.apply(Change::Check(vec![first])), Ok(Reply::Finished(vec![])));
    assert_eq!(world.deliver().unwrap().epoch, producer.epoch);

    let second = world.add(producer, 0).unwrap();
    assert_eq!(world.end(producer, Commit, Some(first)), Err("late"));
    assert_eq!(world.apply(Change::Check(vec![first, second])), Ok(Reply::Finished(vec![first])));
    assert_eq!(world.end(producer, Abort, Some(second)), Ok(producer));
}

#[test]
fn a_producer_recovers_from_a_timeout_at_every_epoch_unless_it_is_fenced() {
    let mut world = World::new();
    let mut producer = world.init(None, 0).unwrap();
    for _ in 0..4 {
        let serial = world.add(producer, 0).unwrap();
        assert!(world.time_out(serial));
        assert!(!world.time_out(serial));
        let marker = world.deliver().unwrap();
        assert_eq!((marker.producer, marker.epoch.get()), (producer.id, producer.epoch.get() + 1));
        assert_eq!(world.add(producer, 1), Err("TRANSACTION_ABORTED"));
        assert_eq!(world.end(producer, Commit, None), Err("TRANSACTION_ABORTED"));
        assert_eq!(world.end(producer, Abort, Some(serial)), Err("TRANSACTION_ABORTED"));
        let next = world.init(Some(producer), 0).unwrap();
        assert_eq!(world.end(producer, Abort, None), Ok(next));
        producer = next;
    }
    assert_eq!(world.shard.transactions().totals(), Totals { committed: 0, aborted: 4, timed_out: 4 });
    world.init(None, 0).unwrap();
    assert_eq!(world.init(Some(producer), 0), Err("PRODUCER_FENCED"));
    assert_eq!(world.end(producer, Abort, None), Err("PRODUCER_FENCED"));
    assert_eq!(world.add(Producer { id: ProducerId::new(9), ..producer }, 0), Err("UNKNOWN_TRANSACTIONAL_ID"));
}

#[test]
fn a_delayed_init_fences_nobody() {
    let mut world = World::new();
    world.init(None, 1).unwrap();
    let producer = world.init(None, 2).unwrap();
    world.add(producer, 0).unwrap();
    assert_eq!((world.init(None, 2), world.init(None, 1)), (Ok(producer), Err("PRODUCER_FENCED")));
    assert_eq!(world.marker(), None);
}

#[test]
fn only_later_commits_and_expiry_make_an_outcome_unknown() {
    let mut world = World::new();
    let committed = world.init(None, 0).unwrap();
    let aborted = world.end(committed, Commit, None).unwrap();
    for _ in 0..20 {
        world.init(None, 0).unwrap();
    }
    let mut producer = world.init(None, 0).unwrap();
    for _ in 0..COMMITS_KEPT {
        assert_eq!(world.resolve(committed), Some(Commit));
        producer = world.end(producer, Commit, None).unwrap();
    }
    assert_eq!((world.resolve(committed), world.resolve(aborted)), (None, Some(Abort)));
    assert_eq!(world.apply(Change::RemoveIdle { is_temporary: false, before_ms: 2 }), Ok(Reply::Changed(true)));
    assert!(world.init(Some(producer), 0).unwrap() > producer);
    assert_eq!(world.resolve(aborted), None);
}

#[test]
fn a_shard_that_lost_its_log_repeats_no_serial_or_producer_id() {
    let [before, after] = [1_000, 1_001].map(|now_ms| {
        let mut world = World { now_ms, ..World::new() };
        let producer = world.init(None, 0).unwrap();
        (producer.id, world.add(producer, 0).unwrap())
    });
    assert!(before.0 < after.0);
    assert!(before.1 < after.1);
    assert_eq!(Producer::shard_of(after.0), Some(SHARD));
    for other in [i64::MIN, -1, 1, (1 << 61) - 1, 1 << 62] {
        assert_eq!(Producer::shard_of(ProducerId::new(other)), None);
    }
}

#[test]
fn a_full_coordinator_refuses_more_and_still_ends_transactions() {
    let mut world = World::new();
    let first = (world.id.clone(), world.init(None, 0).unwrap());
    for number in 1..IDS_MAX {
        world.id = number.to_string().parse().unwrap();
        let producer = world.init(None, 0).unwrap();
        if number < UNFINISHED_MAX {
            world.add(producer, 0).unwrap();
        }
    }
    world.id = first.0.clone();
    let long = |number| Participant::Group(GroupName::from_free_text(&format!("{number:512}")).unwrap());
    assert_eq!(world.enlist(first.1, (0..8_000_u32).map(long).collect(), true), Err("LIMIT_REACHED"));
    world.enlist(first.1, (1..).map(partition).take(PARTICIPANTS_MAX).collect(), true).unwrap();
    assert_eq!(world.add(first.1, 0), Err("LIMIT_REACHED"));

    for random in 0..=TEMPORARY_IDS_MAX as u64 {
        world.id = TransactionalId::temporary("owner", random);
        world.init(None, 0).unwrap();
    }
    world.id = "one more".parse().unwrap();
    assert_eq!(world.init(None, 0), Err("LIMIT_REACHED"));
    world.now_ms += EVICTABLE_AFTER_MS as i64 + 1;
    let producer = world.init(None, 0).unwrap();
    assert_eq!(world.add(producer, 0), Err("LIMIT_REACHED"));
    assert_eq!((world.shard.transactions().id_count(), world.shard.bytes()), (IDS_MAX + TEMPORARY_IDS_MAX, 0));

    world.id = first.0;
    let next = world.end(first.1, Commit, None).unwrap();
    world.deliver();
    world.add(next, 0).unwrap();
}

#[test]
fn the_stored_bytes_stay_the_same() {
    let mut world = World::new();
    let state = |world: &World| world.shard.transactions().describe(SHARD, &Query::All, &world.completed)[0].state;
    let first = world.init(None, 7).unwrap();
    assert_eq!(state(&world), State::Empty);
    let serial = world.add(first, 0).unwrap();
    assert_eq!(state(&world), State::Open);
    let second = world.end(first, Commit, None).unwrap();
    assert_eq!(state(&world), State::Ending(Commit));
    world.deliver();
    assert_eq!(state(&world), State::Ended(Commit));
    world.apply(Change::Check(vec![serial])).unwrap();
    let serial = world.enlist(second, vec![partition(1), Participant::Group("g".parse().unwrap())], true).unwrap();
    world.time_out(serial);
    world.resolve(second);
    assert_eq!(world.apply(Change::RemoveIdle { is_temporary: false, before_ms: 9 }), Ok(Reply::Changed(false)));
    golden::replay("transaction.txt", |what| {
        let bytes = if what == "log" { world.log.clone() } else { world.shard.encode().to_vec() };
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    });
}
