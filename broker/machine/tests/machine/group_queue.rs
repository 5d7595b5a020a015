//! The rules of queues in a shard, and their stored bytes.

use busbar_machine::group::{
    Command, Committed, GroupShard, HeldClaim, Join, Outcome, PartitionKey, ResetEntry, TopicInfo, TopicView,
    queue::{Change, Claimed, CommitResult, QueueCommand, QueueCommit, QueueUpdate, Reply, Totals, Worker},
};
use busbar_proto::{ClaimId, CommitNumber, GroupName, Offset, PartitionId, Reason, TopicId};
use bytes::Bytes;

use crate::{golden, shared_group::hex};

const TOPIC: TopicId = TopicId::from_bytes([1; 16]);

fn key(partition: u32) -> PartitionKey {
    PartitionKey { topic: TOPIC, partition: PartitionId::new(partition) }
}

fn group() -> GroupName {
    "q".parse().unwrap()
}

fn topics() -> TopicView {
    let known = vec![TopicInfo { id: TOPIC, name: "t".parse().unwrap(), partitions: 200 }];
    TopicView { catalog_version: 1, known, gone: Vec::new() }
}

#[derive(Default)]
struct World {
    shard: GroupShard,
    log: Vec<Bytes>,
}

impl World {
    /// Also checks that the command and the state survive their encodings.
    fn apply(&mut self, command: &Command) -> Result<Outcome, Reason> {
        self.log.push(command.encode());
        let outcome = self.shard.apply(Command::decode(&command.encode()).unwrap());
        if self.shard.bytes() < 1 << 20 {
            assert_eq!(GroupShard::decode(&self.shard.encode()).as_ref(), Ok(&self.shard));
            assert!(self.shard.encode().len() <= self.shard.bytes() + 64);
        }
        outcome.into_result().map_err(|refusal| refusal.reason)
    }

    fn change(&mut self, change: Change) -> Result<Reply, Reason> {
        self.change_at(5, change)
    }

    fn change_at(&mut self, now_ms: i64, change: Change) -> Result<Reply, Reason> {
        let command = QueueCommand { now_ms, topics: Some(topics()), change };
        let Outcome::Queue(reply) = self.apply(&Command::Queue(Box::new(command)))? else { panic!("another outcome") };
        Ok(reply)
    }

    fn claim(&mut self, partition: u32) -> Result<Claimed, Reason> {
        let reply = self.change(Change::Claim { group: group(), key: key(partition), start: Offset::new(7) })?;
        let Reply::Claimed(claimed) = reply else { panic!("{reply:?}") };
        Ok(claimed)
    }

    fn commit_with(&mut self, held: HeldClaim, number: u64, offset: u64, state: Bytes) -> CommitResult {
        let committed = Some(Committed { offset: Offset::new(offset), state, record_time_ms: 0 });
        let totals = Totals { dead_letters: number, dropped: 0 };
        let number = CommitNumber::new(number);
        let reply = self.change(Change::Commit(vec![QueueCommit { group: group(), held, number, committed, totals }]));
        let Ok(Reply::Committed(mut results)) = reply else { panic!("{reply:?}") };
        results.remove(0)
    }

    fn commit(&mut self, claim: ClaimId, number: u64, offset: u64) -> bool {
        self.commit_with(HeldClaim { key: key(0), claim }, number, offset, Bytes::new()) != CommitResult::Stale
    }

    fn update(&mut self, claim: ClaimId, number: u64, appends_to: Option<u64>, state: &[u8]) -> bool {
        let committed = Committed { offset: Offset::new(8), state: Bytes::copy_from_slice(state), record_time_ms: 0 };
        let commit = QueueCommit {
            group: group(),
            held: HeldClaim { key: key(0), claim },
            number: CommitNumber::new(number),
            committed: Some(committed),
            totals: Totals::default(),
        };
        let update = QueueUpdate { commit, appends_to: appends_to.map(CommitNumber::new), is_used: false };
        self.change_at(9, Change::Update(vec![update])) != Ok(Reply::Committed(vec![CommitResult::Stale]))
    }

    fn state(&self) -> Bytes {
        self.shard.group(&group()).unwrap().partitions()[&key(0)].committed.clone().unwrap().state
    }

    fn join(&mut self, id: &str) -> Result<Reply, Reason> {
        let worker = Worker { topics: ["t".parse().unwrap()].into(), session_timeout_ms: 1000, ..Worker::default() };
        self.change(Change::Join { group: group(), id: id.to_owned(), worker })
    }

    fn leave(&mut self, id: &str, epoch: i32) {
        self.change(Change::Leave { group: group(), workers: vec![(id.to_owned(), epoch)] }).unwrap();
    }

    fn join_as_member(&mut self) -> Result<Outcome, Reason> {
        let name = String::new();
        let instance = Bytes::from("i");
        let seen = topics();
        let topics = ["t".parse().unwrap()].into();
        self.apply(&Command::Join(Join {
            group: group(),
            member: None,
            name,
            instance,
            topics,
            session_timeout_ms: 1000,
            seen,
        }))
    }
}

#[test]
fn a_commit_needs_the_latest_claim_and_a_delayed_one_is_ignored() {
    let mut world = World::default();
    let first = world.claim(0).unwrap();
    assert_eq!(first.committed.offset.get(), 7);
    assert!(world.commit(first.claim, 2, 20));
    assert!(world.commit(first.claim, 1, 10));
    let second = world.claim(0).unwrap();
    assert_eq!((second.committed.offset.get(), second.totals.dead_letters), (20, 2));
    assert!(!world.commit(first.claim, 3, 30));
    assert!(world.commit(second.claim, 1, 21));
}

#[test]
fn a_reset_a_deletion_and_a_member_of_another_kind_end_the_claim() {
    let entries = vec![ResetEntry { key: key(0), offset: Offset::new(3) }];
    let reset = Command::Reset { group: group(), entries, force: false, topics: topics() };
    for (command, offset) in [(reset, 3), (Command::Delete { group: group() }, 7)] {
        let mut world = World::default();
        let claim = world.claim(0).unwrap().claim;
        assert!(world.commit(claim, 1, 20));
        let _ = world.apply(&command).unwrap();
        assert!(!world.commit(claim, 2, 30));
        assert_eq!(world.claim(0).unwrap().committed.offset.get(), offset);
        assert!(!world.commit(claim, 3, 30));
    }
    let mut world = World::default();
    let claim = world.claim(0).unwrap().claim;
    let _ = world.join_as_member().unwrap();
    assert!(!world.commit(claim, 1, 20));
    assert_eq!((world.claim(0).err(), world.join("w").err()), (Some(Reason::GroupActive), Some(Reason::GroupActive)));
}

#[test]
fn workers_keep_the_group_a_queue_and_a_late_expiry_spares_one_that_joined_again() {
    let mut world = World::default();
    world.join("w").unwrap();
    world.join("w").unwrap();
    world.leave("w", 1);
    assert_eq!(world.join_as_member().err(), Some(Reason::GroupActive));
    assert_eq!(world.apply(&Command::Delete { group: group() }).err(), Some(Reason::GroupActive));
    world.leave("w", 2);
    assert!(world.join_as_member().is_ok());
}

#[test]
fn a_full_shard_says_so_and_refuses_no_commit() {
    let mut world = World::default();
    let held: Vec<_> = (0..199).map(|at| HeldClaim { key: key(at), claim: world.claim(at).unwrap().claim }).collect();
    let state = Bytes::from(vec![0; 64 << 10]);
    let results: Vec<_> = held.into_iter().map(|held| world.commit_with(held, 1, 8, state.clone())).collect();
    assert_eq!(
        [&results[0], &results[198]],
        [&false, &true].map(|&is_full| CommitResult::Accepted { is_full, canary: None }).each_ref()
    );
    assert!(world.shard.bytes() > world.shard.limits().bytes);
    assert_eq!((world.claim(199).err(), world.claim(0).err()), (Some(Reason::LimitReached), None));
}

#[test]
fn the_stored_bytes_stay_the_same() {
    let mut world = World::default();
    world.change(Change::Create(group())).unwrap();
    world.change(Change::DeleteOffsets { group: group(), topics: vec![TOPIC] }).unwrap();
    world.join("a").and(world.join("b")).unwrap();
    world.leave("a", 1);
    let claim = world.claim(0).unwrap().claim;
    assert!(world.commit(claim, 1, 9));
    golden::replay("group_queue.txt", |what| match what {
        "log" => world.log.iter().map(|command| hex(command) + "\n").collect(),
        _ => hex(&world.shard.encode()),
    });
}

#[test]
fn a_commit_appends_only_to_the_state_that_its_leader_knows() {
    let mut world = World::default();
    let claim = world.claim(0).unwrap().claim;
    assert!(world.update(claim, 1, None, b"a"));
    assert!(world.update(claim, 3, Some(1), b"b"));
    assert!(world.update(claim, 3, Some(1), b"b"), "a copy is ignored");
    assert!(!world.update(claim, 5, Some(4), b"c"));
    assert_eq!(world.state(), "ab");

    assert!(world.update(claim, 6, Some(3), &[0; 100_000]));
    assert_eq!(world.state().len(), 100_002);
    let _ = world.join_as_member().unwrap();
    assert_eq!(world.state(), "", "no member could commit that much");
}

#[test]
fn a_leader_without_workers_neither_creates_a_queue_nor_keeps_it_from_expiring() {
    let mut world = World::default();
    let resume = || Change::Resume { group: group(), key: key(0) };
    assert_eq!(world.change_at(9, resume()), Err(Reason::UnknownGroup));
    world.claim(0).unwrap();
    let Ok(Reply::Claimed(claimed)) = world.change_at(9, resume()) else { panic!("no claim") };
    assert!(world.update(claimed.claim, 1, None, b"a"));
    assert!(world.update(claimed.claim, 2, Some(1), b"b"));
    assert_eq!(world.shard.group(&group()).unwrap().idle_since_ms(), 5);
    golden::replay("group_queue_updates.txt", |what| match what {
        "log" => world.log.iter().map(|command| hex(command) + "\n").collect(),
        _ => hex(&world.shard.encode()),
    });
    let _ = world.join_as_member().unwrap();
    assert_eq!(world.change_at(9, resume()), Err(Reason::UnknownGroup));
}

#[test]
fn a_queue_with_patterns_drops_the_workers_that_list_a_freed_name() {
    let topic = |id, name: &str| TopicInfo { id, name: name.parse().unwrap(), partitions: 200 };
    let deleted = TopicView { catalog_version: 2, known: Vec::new(), gone: vec![TOPIC] };
    let renamed = TopicView { catalog_version: 2, known: vec![topic(TOPIC, "u")], gone: Vec::new() };
    for view in [deleted, renamed] {
        for (patterns, workers) in [(vec!["t*".to_owned()], 0), (Vec::new(), 1)] {
            let mut world = World::default();
            let _ = world.apply(&Command::RaiseToLevel14).unwrap();
            let _ = world.apply(&Command::RaiseToLevel15).unwrap();
            world.join("w").unwrap();
            world.change(Change::SetPatterns { group: group(), patterns: patterns.clone() }).unwrap();
            let _ = world.apply(&Command::UpdateTopics(view.clone())).unwrap();

            let queue = world.shard.group(&group()).unwrap();
            assert_eq!((queue.patterns(), queue.member_count()), (&patterns[..], workers));
        }
    }
}
