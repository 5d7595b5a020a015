//! Table and scenario tests for the consumer group rules that the random model does not check.

use busbar_machine::group::{
    Command, CommitEntry, Committed, Edit, GroupShard, HeldClaim, Join, Outcome, PartitionKey, ReplaceCommit,
    ResetEntry, Subscribe, TopicInfo, TopicView,
};
use busbar_proto::{ClaimId, CommitNumber, GroupName, MemberId, Offset, PartitionId, Reason, Refusal, TopicId};
use bytes::Bytes;

const ORDERS: TopicId = TopicId::from_bytes([7; 16]);

fn billing() -> GroupName {
    "billing".parse().unwrap()
}

fn orders(catalog_version: u64, partitions: u32) -> TopicView {
    let known = vec![TopicInfo { id: ORDERS, name: "orders".parse().unwrap(), partitions }];
    TopicView { catalog_version, known, gone: vec![] }
}

fn join(name: &str, instance: &str) -> Join {
    Join {
        group: billing(),
        member: None,
        name: name.to_owned(),
        instance: Bytes::copy_from_slice(instance.as_bytes()),
        topics: ["orders".parse().unwrap()].into(),
        session_timeout_ms: 1_000,
        seen: orders(5, 4),
    }
}

fn joined(shard: &mut GroupShard, join: Join) -> (MemberId, u64) {
    match shard.apply(Command::Join(join)) {
        Outcome::Joined { member, joins } => (member, joins),
        other => panic!("{other:?}"),
    }
}

fn refused(outcome: Outcome) -> Refusal {
    outcome.into_result().unwrap_err()
}

fn held(shard: &GroupShard, member: MemberId) -> Vec<HeldClaim> {
    let held = shard.group(&billing()).unwrap().assignment(member);
    held.map(|(key, position)| HeldClaim { key, claim: position.claim }).collect()
}

fn commit(shard: &mut GroupShard, member: MemberId, held: HeldClaim, offset: u64) -> Option<Reason> {
    commit_numbered(shard, member, held, (0, offset, "s"))
}

/// Commits a number, an offset and a state.
fn commit_numbered(
    shard: &mut GroupShard,
    member: MemberId,
    held: HeldClaim,
    (number, offset, state): (u64, u64, &'static str),
) -> Option<Reason> {
    let committed =
        Committed { offset: Offset::new(offset), state: Bytes::from_static(state.as_bytes()), record_time_ms: 9 };
    let entries = vec![CommitEntry { held, committed }];
    match shard.apply(Command::Commit { group: billing(), member, number: CommitNumber::new(number), entries }) {
        Outcome::Committed(results) => results.into_iter().next().unwrap().err().map(|refusal| refusal.reason),
        other => Some(refused(other).reason),
    }
}

#[test]
fn the_newest_instance_of_a_named_member_fences_older_ones() {
    let mut shard = GroupShard::new();
    let (first, 1) = joined(&mut shard, join("m", "one")) else { panic!("the first join") };
    let before = held(&shard, first);
    assert_eq!(joined(&mut shard, join("m", "one")), (first, 2), "the same instance again");
    assert_eq!(held(&shard, first), before, "keeps its claims");
    assert_eq!(joined(&mut shard, join("m", "two")), (first, 3), "another instance replaces it");
    let after = held(&shard, first);
    assert!(before.iter().zip(&after).all(|(old, new)| old.key == new.key && old.claim < new.claim), "{after:?}");
    assert_eq!(commit(&mut shard, first, before[0], 1), Some(Reason::StaleClaim));
    assert_eq!(commit(&mut shard, first, after[0], 1), None);
    let back = Join { member: Some(first), ..join("m", "one") };
    assert_eq!(refused(shard.apply(Command::Join(back))).reason, Reason::FencedMember);
    let back = Join { member: Some(first), ..join("other", "two") };
    assert_eq!(refused(shard.apply(Command::Join(back))).reason, Reason::InvalidArgument);
    // Removing an older membership does not affect the newer one.
    let late = Command::Remove { group: billing(), member: first, joins: 2, now_ms: 1 };
    assert_eq!(shard.apply(late), Outcome::Removed);
    assert_eq!(held(&shard, first), after);
    let now = Command::Remove { group: billing(), member: first, joins: 3, now_ms: 1 };
    assert_eq!(shard.apply(now), Outcome::Removed);
    assert_eq!(commit(&mut shard, first, after[0], 2), Some(Reason::UnknownMember));
    let back = Join { member: Some(first), ..join("m", "two") };
    assert_eq!(refused(shard.apply(Command::Join(back))).reason, Reason::UnknownMember);
    assert_eq!(joined(&mut shard, join("", "x")).0, MemberId::new(first.get() + 1), "an id is not given twice");
    // An instance whose session expired can't take its name back from the current holder.
    let _ = joined(&mut shard, join("m", "three"));
    let back = Join { member: Some(first), ..join("m", "two") };
    assert_eq!(refused(shard.apply(Command::Join(back))).reason, Reason::FencedMember);
    let back = Join { member: Some(first), ..join("m", "three") };
    assert_eq!(refused(shard.apply(Command::Join(back))).reason, Reason::UnknownMember, "it has another id");
}

#[test]
fn offsets_go_forward_under_a_claim_and_anywhere_by_a_reset() {
    let mut shard = GroupShard::new();
    let (member, joins) = joined(&mut shard, join("", "one"));
    let at = held(&shard, member)[0];
    for (offset, want) in [
        (10, None),
        (10, None),
        (9, Some(Reason::OffsetOutOfRange)),
        (i64::MAX as u64, None),
        (u64::MAX, Some(Reason::OffsetOutOfRange)),
    ] {
        assert_eq!(commit(&mut shard, member, at, offset), want, "{offset}");
    }
    let entries = [ResetEntry { key: at.key, offset: Offset::new(3) }];
    let reset = |force, partition| {
        let key = PartitionKey { topic: ORDERS, partition: PartitionId::new(partition) };
        let more = ResetEntry { key, offset: Offset::new(3) };
        let entries = [&entries[..], &[more]].concat();
        Command::Reset { group: billing(), entries, force, topics: orders(5, 4) }
    };
    assert_eq!(refused(shard.apply(reset(false, 1))).reason, Reason::GroupActive);
    assert_eq!(refused(shard.apply(reset(true, 4))).reason, Reason::UnknownPartition);
    assert_eq!(shard.apply(reset(true, 1)), Outcome::Reset);
    assert_eq!(commit(&mut shard, member, at, 20), Some(Reason::StaleClaim), "its claim is gone");
    let now = held(&shard, member);
    assert_eq!(now.len(), 4, "it holds the partition under a new claim");
    assert!(now[0].claim > at.claim);
    assert_eq!(commit(&mut shard, member, now[0], 4), None);
    // A group without members keeps its offsets until it has been idle for long.
    let delete = || Command::Delete { group: billing() };
    assert_eq!(refused(shard.apply(delete())).reason, Reason::GroupActive);
    let _ = shard.apply(Command::Remove { group: billing(), member, joins, now_ms: 100 });
    assert_eq!(shard.idle_before(100), None);
    assert_eq!(shard.apply(Command::RemoveIdle { before_ms: 100 }), Outcome::IdleRemoved(0));
    let position = shard.group(&billing()).unwrap().partitions()[&at.key].clone();
    assert_eq!((position.holder, position.committed.unwrap().offset), (None, Offset::new(4)));
    assert!(shard.idle_before(101).is_some());
    assert_eq!(shard.apply(Command::RemoveIdle { before_ms: 101 }), Outcome::IdleRemoved(1));
    assert_eq!(refused(shard.apply(delete())).reason, Reason::UnknownGroup);
    // A store that remembers the old claims must not see those of a new group with that name as older.
    let last = now.iter().map(|held| held.claim).max();
    let mut shard = GroupShard::decode(&shard.encode()).unwrap();
    let (again, _) = joined(&mut shard, join("", "three"));
    let first = held(&shard, again).iter().map(|held| held.claim).min();
    assert!(first > last, "{first:?} after {last:?}");
}

/// A commit that timed out may arrive after the member has continued on another connection. Its stale state would make
/// the next holder redeliver some records beyond the offset.
#[test]
fn a_delayed_commit_is_ignored() {
    let mut shard = GroupShard::new();
    let (member, _) = joined(&mut shard, join("m", "one"));
    let at = held(&shard, member)[0];
    let state_of = |shard: &GroupShard| {
        let position = &shard.group(&billing()).unwrap().partitions()[&at.key];
        position.committed.as_ref().map(|committed| (committed.offset.get(), committed.state.clone()))
    };
    for (sent, want) in [
        ((2, 5, "new"), (5, "new")),
        ((1, 5, "old"), (5, "new")),
        ((1, 4, "older still"), (5, "new")),
        ((2, 5, "the same again"), (5, "new")),
        ((7, 5, "newer"), (5, "newer")),
        // From a client version that does not number its commits.
        ((0, 5, "whatever"), (5, "whatever")),
        ((8, 6, "newest"), (6, "newest")),
    ] {
        assert_eq!(commit_numbered(&mut shard, member, at, sent), None, "{sent:?} is reported as successful");
        assert_eq!(state_of(&shard), Some((want.0, Bytes::from_static(want.1.as_bytes()))), "after {sent:?}");
        assert_eq!(GroupShard::decode(&shard.encode()).as_ref(), Ok(&shard));
    }
    // A new instance restarts the numbering.
    let _ = joined(&mut shard, join("m", "two"));
    let renewed = held(&shard, member)[0];
    assert_eq!(commit_numbered(&mut shard, member, renewed, (1, 3, "another")), None);
    assert_eq!(state_of(&shard), Some((3, Bytes::from_static(b"another"))));
}

#[test]
fn an_older_catalog_view_deletes_no_topic() {
    let mut shard = GroupShard::new();
    let (member, _) = joined(&mut shard, join("", "one"));
    let at = held(&shard, member)[0];
    assert_eq!(commit(&mut shard, member, at, 10), None);
    let gone =
        |catalog_version| Command::UpdateTopics(TopicView { catalog_version, known: vec![], gone: vec![ORDERS] });
    assert_eq!(refused(shard.apply(gone(4))).reason, Reason::NoLeader);
    assert_eq!(commit(&mut shard, member, at, 11), None);
    // A later topic with the same name is a different topic and inherits nothing.
    let renewed = TopicInfo { id: TopicId::from_bytes([8; 16]), name: "orders".parse().unwrap(), partitions: 2 };
    let seen = TopicView { catalog_version: 6, known: vec![renewed], gone: vec![] };
    assert_eq!(shard.apply(Command::UpdateTopics(seen)), Outcome::TopicsUpdated);
    assert_eq!(commit(&mut shard, member, at, 12), Some(Reason::StaleClaim));
    assert_eq!(held(&shard, member).len(), 2);
    assert!(shard.group(&billing()).unwrap().partitions().values().all(|position| position.committed.is_none()));
    assert_eq!(
        shard.apply(Command::UpdateTopics(TopicView { catalog_version: 7, ..orders(7, 4) })),
        Outcome::TopicsUpdated
    );
    assert_eq!(held(&shard, member).len(), 4, "and back again");
}

/// Pins the version 1 bytes of a checkpoint and a command, which must stay readable.
#[test]
fn stored_bytes_stay_readable() {
    let mut shard = GroupShard::new();
    let (member, _) = joined(&mut shard, Join { seen: orders(5, 1), ..join("m", "one") });
    let held =
        HeldClaim { key: PartitionKey { topic: ORDERS, partition: PartitionId::new(0) }, claim: ClaimId::new(1) };
    let committed = Committed { offset: Offset::new(300), state: Bytes::from_static(b"s"), record_time_ms: 9 };
    let number = CommitNumber::new(0);
    let entries = vec![CommitEntry { held, committed }];
    let command = Command::Commit { group: billing(), member, number, entries };
    let _ = shard.apply(command.clone());
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let id = "07".repeat(16);
    let command_want = format!("010407{}0101{id}0001ac02017312", hex(b"billing"));
    assert_eq!(hex(&command.encode()), command_want);
    let shard_want = format!(
        "0105020201{id}06{orders}010107{billing}020100010101{m}03{one}0106{orders}e8070101{id}0001010101ac0201731201",
        orders = hex(b"orders"),
        billing = hex(b"billing"),
        m = "6d",
        one = hex(b"one"),
    );
    assert_eq!(hex(&shard.encode()), shard_want);
}

#[test]
fn the_first_member_of_a_topic_is_assigned_at_once_even_in_a_large_group() {
    let mut shard = GroupShard::new();
    assert_eq!(shard.apply(Command::RaiseLimits), Outcome::LimitsRaised);
    for number in 0..40 {
        joined(&mut shard, Join { topics: ["other".parse().unwrap()].into(), ..join("", &number.to_string()) });
    }
    assert!(shard.group(&billing()).unwrap().is_assignment_due());
    let (member, _) = joined(&mut shard, join("", "first"));
    assert_eq!(held(&shard, member).len(), 4);
}

#[test]
fn the_state_of_one_group_fits_into_an_assignment_even_in_a_large_shard() {
    let mut shard = GroupShard::new();
    assert_eq!(shard.apply(Command::RaiseLimits), Outcome::LimitsRaised);
    let (member, _) = joined(&mut shard, Join { seen: orders(5, 300), ..join("", "a") });
    let state: &'static str = "s".repeat(64 << 10).leak();
    let results: Vec<_> =
        held(&shard, member).into_iter().map(|held| commit_numbered(&mut shard, member, held, (0, 1, state))).collect();
    assert_eq!(results[190..192], [None, Some(Reason::LimitReached)]);
}

#[test]
fn an_edit_never_overwrites_a_newer_commit_and_fences_the_member() {
    let mut shard = GroupShard::new();
    let (member, _) = joined(&mut shard, join("m", "one"));
    let first = held(&shard, member)[0];
    let stored =
        |shard: &GroupShard| shard.group(&billing()).unwrap().partitions()[&first.key].committed.clone().unwrap();
    let advance = |from: Committed| {
        let expected = from.digest();
        let committed = Committed { offset: from.offset.advance(1), ..from };
        let replacement = ReplaceCommit { group: billing(), key: first.key, expected, committed, force: false };
        Command::Edit(Box::new(Edit::Replace(replacement)))
    };

    assert_eq!(commit_numbered(&mut shard, member, first, (1, 5, "old")), None);
    let overtaken = advance(stored(&shard));
    assert_eq!(commit_numbered(&mut shard, member, first, (2, 5, "new")), None);
    assert_eq!(shard.apply(overtaken), Outcome::EditOutdated);
    assert_eq!(stored(&shard).state, "new");
    assert_eq!(commit(&mut shard, member, first, 5), Some(Reason::StaleClaim));

    let second = held(&shard, member)[0];
    let edit = advance(stored(&shard));
    assert_eq!(shard.apply(edit), Outcome::Edited);
    assert_eq!(commit(&mut shard, member, second, 5), Some(Reason::StaleClaim));
    assert_eq!(stored(&shard).offset, Offset::new(6));

    let create = Edit::Create { group: "empty".parse().unwrap(), now_ms: 7 };
    assert_eq!(shard.apply(Command::Edit(Box::new(create))), Outcome::Edited);
    assert_eq!(shard.names_idle_before(7).count(), 0);
    assert_eq!(GroupShard::decode(&shard.encode()).unwrap().names_idle_before(8).count(), 1);
}

#[test]
fn the_bytes_of_edits_are_pinned() {
    let committed = Committed { offset: Offset::new(5), state: Bytes::from_static(b"s"), record_time_ms: 0 };
    let expected = committed.digest();
    assert_eq!(expected[..4], [195, 174, 140, 168]);

    let replace = [&b"\x01\x16\x02\x07billing"[..], &[7; 16], &[3, 32], &expected[..], b"\x05\x01s\x00\x01"].concat();
    let key = PartitionKey { topic: ORDERS, partition: PartitionId::new(3) };
    let rewind = Edit::Rewind {
        group: billing(),
        entries: vec![ResetEntry { key, offset: Offset::new(9) }],
        kept: [(key, committed.clone())].into(),
        force: true,
        topics: TopicView::default(),
    };
    let rewind_bytes =
        [&b"\x01\x16\x04\x07billing\x01"[..], &[7; 16], &[3, 9, 1], &[7; 16], b"\x03\x05\x01s\x00\x01\x00\x00\x00"]
            .concat();
    for (edit, bytes) in [
        (rewind, rewind_bytes),
        (Edit::Create { group: billing(), now_ms: 0 }, b"\x01\x16\x01\x07billing\x00".to_vec()),
        (Edit::PostponeExpiry { group: billing(), now_ms: 0 }, b"\x01\x16\x03\x07billing\x00".to_vec()),
        (Edit::Replace(ReplaceCommit { group: billing(), key, expected, committed, force: true }), replace),
    ] {
        let command = Command::Edit(Box::new(edit));
        assert_eq!(command.encode(), bytes);
        assert_eq!(Command::decode(&bytes), Ok(command));
    }
}

fn subscribe(join: Join, joins: Option<u64>, started: &[TopicId]) -> Command {
    Command::Subscribe(Box::new(Subscribe {
        patterns: Vec::new(),
        join,
        version: "v2".into(),
        filter: None,
        joins,
        started: started.iter().copied().collect(),
        starts: [].into(),
    }))
}

#[test]
fn a_running_member_gets_a_matched_topic_with_its_start_offsets() {
    let mut shard = GroupShard::new();
    let without_topics = Join { topics: [].into(), seen: TopicView::default(), ..join("", "a") };
    assert_eq!(refused(shard.apply(Command::Join(without_topics.clone()))).reason, Reason::InvalidArgument);
    let member = MemberId::new(1);
    assert_eq!(shard.apply(subscribe(without_topics, None, &[])), Outcome::Joined { member, joins: 1 });
    assert_eq!(GroupShard::decode(&shard.encode()).as_ref(), Ok(&shard));

    let with_orders = Join { member: Some(member), ..join("", "a") };
    let from_another_stream = subscribe(with_orders.clone(), Some(2), &[ORDERS]);
    assert_eq!(refused(shard.apply(from_another_stream)).reason, Reason::FailedPrecondition);

    let change = subscribe(with_orders, Some(1), &[ORDERS]);
    assert_eq!(shard.apply(change.clone()), Outcome::Joined { member, joins: 1 });
    let claims = held(&shard, member);
    assert_eq!(commit(&mut shard, member, claims[0], 9), None);

    // Another member's change may name the topic again.
    assert_eq!(shard.apply(change), Outcome::Joined { member, joins: 1 });
    assert_eq!(held(&shard, member), claims);
    let positions = shard.group(&billing()).unwrap().partitions().values();
    let offsets: Vec<_> = positions.map(|position| position.committed.as_ref().map(|it| it.offset.get())).collect();
    assert_eq!(offsets, [9, 0, 0, 0].map(Some));
}

#[test]
fn a_matched_topic_starts_at_the_offsets_of_its_command() {
    let Command::Subscribe(mut subscription) = subscribe(join("", "a"), None, &[ORDERS]) else { panic!() };
    subscription.starts.insert(PartitionKey { topic: ORDERS, partition: PartitionId::new(1) }, Offset::new(7));
    let command = Command::Subscribe(subscription);
    assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));

    let mut shard = GroupShard::new();
    assert!(matches!(shard.apply(command), Outcome::Joined { .. }));
    let positions = shard.group(&billing()).unwrap().partitions().values();
    let offsets: Vec<_> = positions.map(|position| position.committed.as_ref().map(|it| it.offset.get())).collect();
    assert_eq!(offsets, [0, 7, 0, 0].map(Some));
}

#[test]
fn the_bytes_of_a_subscription_are_pinned() {
    let command = subscribe(Join { member: Some(MemberId::new(3)), ..join("m", "i") }, Some(2), &[ORDERS]);
    let id: &[u8] = ORDERS.as_bytes();
    let join: &[u8] = b"\x01\x17\x07billing\x03\x01m\x01i\x01\x06orders\xe8\x07\x05\x01";
    let stored = [join, id, b"\x06orders\x04\x00", b"\x02v2\x01\x02\x01", id].concat();
    assert_eq!(command.encode(), stored);
    assert_eq!(Command::decode(&stored), Ok(command));
}

#[test]
fn a_shard_remembers_the_final_offsets_of_a_deleted_topic_until_it_is_read_from_a_checkpoint() {
    let mut shard = GroupShard::new();
    let (member, _) = joined(&mut shard, join("", "one"));
    let at = held(&shard, member)[0];
    assert_eq!(commit(&mut shard, member, at, 10), None);
    let before = shard.save(|_| true);

    let _ = shard.apply(Command::UpdateTopics(TopicView { catalog_version: 6, known: vec![], gone: vec![ORDERS] }));
    assert_eq!(shard.save(|_| true).0, []);
    assert_eq!(shard.final_offsets().add_to(shard.save(|_| true), |_| true), before);
    assert!(shard.final_offsets().covers(6));

    let restarted = GroupShard::decode(&shard.encode()).unwrap();
    assert!(!restarted.final_offsets().covers(6));
    assert!(restarted.final_offsets().covers(7));
}
