//! Offsets in transactions, from Kafka clients and from native members.

use busbar_machine::{
    group::{
        Command, CommitEntry, Committed, HeldClaim, Join, Outcome, PendingCommand, ResetEntry, Staging, TopicView,
        kafka::{Change, Committer, KafkaCommand, KafkaError, OffsetEntry, Reply},
    },
    transaction::{
        self,
        Outcome::{Abort, Commit},
        TransactionRef, TransactionSerial,
    },
};
use busbar_proto::{CommitNumber, MemberId, Offset, PartitionId, Reason};

use super::{NOW_MS, World, hex, id, key};
use crate::golden;

const MEMBER: MemberId = MemberId::new(1);
const STAGED: Outcome = Outcome::Kafka(Ok(Reply::Done));

fn staging(serial: u64) -> Staging {
    let transaction = TransactionRef { shard: PartitionId::new(2), serial: TransactionSerial::new(serial) };
    Staging { transaction, asked_at: 0 }
}

fn stage_as(world: &mut World, (member, generation): (&str, i32), serial: u64, offset: u64) -> Outcome {
    let entries = vec![OffsetEntry { key: key(0, 0), offset: Some(Offset::new(offset)), metadata: None }];
    let change = Change::Commit { committer: Committer { identity: id(member), generation, has_epoch: true }, entries };
    let command =
        KafkaCommand { group: world.name.clone(), now_ms: NOW_MS, topics: Some(world.topics.clone()), change };
    world.run(Command::Pending(Box::new(PendingCommand::StageKafka { staging: staging(serial), command })))
}

fn stage(world: &mut World, serial: u64, offset: u64) {
    assert_eq!(stage_as(world, ("", -1), serial, offset), STAGED);
}

/// Returns the committed offset afterwards.
fn mark(world: &mut World, serial: u64, outcome: transaction::Outcome) -> Option<u64> {
    let before = world.shard.bytes();
    let transaction = staging(serial).transaction;
    let mark = PendingCommand::Mark { group: world.name.clone(), transaction, outcome };
    assert_eq!(world.run(Command::Pending(Box::new(mark))), Outcome::PendingChanged);
    assert!(world.shard.bytes() <= before, "a marker needs no room");
    Some(world.group()?.partitions().get(&key(0, 0))?.committed.as_ref()?.offset.get())
}

fn join_native(world: &mut World, instance: &'static str) -> Option<HeldClaim> {
    let join = Join {
        group: world.name.clone(),
        member: None,
        name: "m".to_owned(),
        instance: instance.into(),
        topics: ["t0".parse().unwrap()].into(),
        session_timeout_ms: 1_000,
        seen: world.topics.clone(),
    };
    assert!(matches!(world.run(Command::Join(join)), Outcome::Joined { member: MEMBER, .. }));
    world.group()?.assignment(MEMBER).next().map(|(key, position)| HeldClaim { key, claim: position.claim })
}

/// The commit's number is its offset. Without a serial it is in no transaction.
fn commit_native(world: &mut World, held: HeldClaim, serial: Option<u64>, offset: u64) -> Result<(), Reason> {
    let committed = Committed { offset: Offset::new(offset), state: "s".into(), record_time_ms: 9 };
    let group = world.name.clone();
    let member = MEMBER;
    let number = CommitNumber::new(offset);
    let entries = vec![CommitEntry { held, committed }];
    let command = match serial.map(staging) {
        Some(staging) => Command::Pending(Box::new(PendingCommand::Stage { staging, group, member, number, entries })),
        None => Command::Commit { group, member, number, entries },
    };
    world.run(command).into_result().map(drop).map_err(|refusal| refusal.reason)
}

#[test]
fn the_commit_that_was_sent_last_wins() {
    let mut world = World::new([1, 1]);
    (1..=4).for_each(|serial| stage(&mut world, serial, serial * 10));
    for (serial, outcome, want) in [(3, Abort, None), (2, Commit, Some(20)), (1, Commit, Some(20))] {
        assert_eq!(mark(&mut world, serial, outcome), want);
    }
    world.commit(id(""), -1, &[key(0, 0)]).unwrap();
    assert_eq!(mark(&mut world, 4, Commit), Some(7));
    assert!(stage_as(&mut world, ("", -1), 2, 20).into_result().is_err(), "it comes after its marker");
    assert_eq!(mark(&mut world, 2, Commit), Some(7));
}

#[test]
fn a_generation_fences_a_transaction_that_names_its_member() {
    let mut world = World::new([1, 1]);
    world.join("a", &["range"], true).unwrap();
    let generation = world.classic().generation;
    for (committer, want) in [
        (("a", generation - 1), Outcome::Kafka(Err(KafkaError::IllegalGeneration))),
        (("b", generation), Outcome::Kafka(Err(KafkaError::UnknownMemberId))),
        (("a", generation), STAGED),
        (("", -1), STAGED),
    ] {
        assert_eq!(stage_as(&mut world, committer, 1, 5), want);
    }
}

#[test]
fn pending_offsets_outlast_expiry_but_not_a_reset_or_their_topic() {
    let mut world = World::new([1, 1]);
    stage(&mut world, 1, 10);
    world.apply(Change::DeleteIfUnused).unwrap();
    assert_eq!(world.run(Command::RemoveIdle { before_ms: i64::MAX }), Outcome::IdleRemoved(0));
    assert_eq!(mark(&mut world, 1, Commit), Some(10));

    stage(&mut world, 2, 20);
    let entries = vec![ResetEntry { key: key(0, 0), offset: Offset::new(3) }];
    let reset = Command::Reset { group: world.name.clone(), entries, force: false, topics: world.topics.clone() };
    assert_eq!(world.run(reset), Outcome::Reset);
    assert_eq!(mark(&mut world, 2, Commit), Some(3));

    stage(&mut world, 3, 30);
    let gone = TopicView { catalog_version: 2, known: vec![], gone: vec![key(0, 0).topic] };
    assert_eq!(world.run(Command::UpdateTopics(gone)), Outcome::TopicsUpdated);
    assert_eq!(mark(&mut world, 3, Commit), None);
}

#[test]
fn expiry_counts_from_the_commit() {
    let mut world = World::new([1, 1]);
    stage(&mut world, 1, 10);
    let now_ms = NOW_MS + 1_000;
    let commit = PendingCommand::Commit { group: world.name.clone(), transaction: staging(1).transaction, now_ms };
    let call = transaction::Call::Stage { shard: PartitionId::new(2), command: Box::new(commit.clone()) };
    assert!(hex(&call.encode()).ends_with("0402040762696c6c696e670201a01f"));
    assert_eq!(transaction::Call::decode(&call.encode()), Ok(call));
    assert_eq!(world.run(Command::Pending(Box::new(commit))), Outcome::PendingChanged);
    assert_eq!(world.log.last().unwrap(), "0111040762696c6c696e670201a01f");
    assert_eq!(world.run(Command::RemoveIdle { before_ms: now_ms - 1 }), Outcome::IdleRemoved(0));
    assert_eq!(mark(&mut world, 1, Abort), Some(10));
    assert_eq!(world.run(Command::RemoveIdle { before_ms: now_ms + 1 }), Outcome::IdleRemoved(1));
}

#[test]
fn a_new_holder_waits_for_the_transaction_of_the_last() {
    for (outcome, offset) in [(Commit, Some(5)), (Abort, None)] {
        let mut world = World::new([1, 1]);
        let held = join_native(&mut world, "one").unwrap();
        commit_native(&mut world, held, Some(1), 5).unwrap();
        assert_eq!((join_native(&mut world, "one"), join_native(&mut world, "two")), (Some(held), None));
        assert_eq!(commit_native(&mut world, held, Some(1), 6), Err(Reason::StaleClaim));
        let changes = world.shard.changes();
        assert_eq!(mark(&mut world, 1, outcome), offset);
        assert!(world.shard.changes() > changes);
        assert_eq!(world.group().unwrap().assignment(MEMBER).count(), 1);
    }
}

#[test]
fn numbers_order_native_commits_in_and_outside_transactions() {
    let mut world = World::new([1, 1]);
    let held = join_native(&mut world, "one").unwrap();
    for (serial, offset) in [(Some(1), 3), (Some(1), 2), (None, 1), (Some(2), 4)] {
        commit_native(&mut world, held, serial, offset).unwrap();
    }
    assert_eq!(mark(&mut world, 1, Commit), Some(3));
    commit_native(&mut world, held, None, 5).unwrap();
    assert_eq!(mark(&mut world, 2, Commit), Some(5));
    assert_eq!(commit_native(&mut world, held, Some(3), 4), Err(Reason::FailedPrecondition));
}

#[test]
fn the_stored_bytes_stay_the_same() {
    let mut world = World::new([1, 1]);
    stage(&mut world, 1, 10);
    assert_eq!(join_native(&mut world, "one"), None);
    let claim = world.group().unwrap().partitions()[&key(0, 0)].claim;
    commit_native(&mut world, HeldClaim { key: key(0, 0), claim }, Some(2), 20).unwrap();
    mark(&mut world, 3, Abort);
    golden::replay("group_pending.txt", |what| match what {
        "log" => world.log.join("\n"),
        _ => hex(&world.shard.encode()),
    });
}
