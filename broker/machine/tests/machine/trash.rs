//! The trash in the catalog, and the offsets that a shard hides meanwhile.

use busbar_machine::{
    catalog::{Catalog, Command, Deletion, FeatureLevel, Outcome, Rename, TopicConfig, TrashCommand},
    group::{
        self, Committed, GroupShard, HeldClaim, PartitionKey, PendingCommand, Staging, TopicInfo, TopicView,
        kafka::{Change, Committer, Identity, KafkaCommand, OffsetEntry},
        queue::{self, QueueCommand, QueueCommit, Totals},
    },
    transaction::{self, TransactionRef, TransactionSerial},
};
use busbar_proto::{CommitNumber, GroupName, NodeId, Offset, PartitionId, Reason, TopicId};

const NODE: NodeId = NodeId::new(1);
const KEY: PartitionKey = PartitionKey { topic: id(1), partition: PartitionId::new(0) };

const fn id(number: u8) -> TopicId {
    TopicId::from_bytes([number; 16])
}

/// Also checks that the command and the state survive their encodings.
fn run(catalog: &mut Catalog, command: Command) -> Result<(), Reason> {
    let outcome = catalog.apply(Command::decode(&command.encode()).unwrap());
    assert_eq!(Catalog::decode(&catalog.encode()).as_ref(), Ok(&*catalog));
    outcome.into_result().map(drop).map_err(|refusal| refusal.reason)
}

fn raise(catalog: &mut Catalog, level: FeatureLevel) {
    run(catalog, Command::RaiseFeatureLevel { level, nodes: vec![NODE] }).unwrap();
}

/// One node, with topics whose ids count from 1.
fn cluster(level: FeatureLevel, names: &[&str]) -> Catalog {
    let mut catalog = Catalog::new();
    let register = Command::RegisterNode { node: Some(NODE), address: "a:1".into(), peer_address: "a:2".into() };
    run(&mut catalog, register).unwrap();
    raise(&mut catalog, level);
    for (number, name) in (1..).zip(names) {
        create(&mut catalog, name, number, 99).unwrap();
    }
    catalog
}

fn create(catalog: &mut Catalog, name: &str, number: u8, replicas_max: u32) -> Result<(), Reason> {
    let create = Command::CreateTopic {
        name: name.to_owned(),
        id: id(number),
        partitions: 1,
        config: TopicConfig::default(),
        unreachable: Vec::new(),
        node_replicas_max: Some(replicas_max),
        properties: Default::default(),
        assignments: Vec::new(),
        raft_groups: None,
    };
    run(catalog, create)
}

fn deletion(name: &str, topic: u8, number: u64) -> Deletion {
    Deletion { name: name.to_owned(), id: id(topic), number, principal: "ann".into(), now_ms: 7, spared: Vec::new() }
}

/// Returns the deletion's version.
fn delete(catalog: &mut Catalog, deletion: Deletion) -> u64 {
    run(catalog, Command::Trash(TrashCommand::Delete(deletion))).unwrap();
    catalog.version()
}

fn undelete(catalog: &mut Catalog, version: u64, name: &str) -> Result<(), Reason> {
    run(
        catalog,
        Command::Trash(TrashCommand::Undelete {
            id: id(1),
            version,
            name: name.to_owned(),
            unreachable: Vec::new(),
            node_replicas_max: 99,
        }),
    )
}

fn purge(catalog: &mut Catalog, version: u64, set_aside: &[TopicId]) -> Result<(), Reason> {
    run(catalog, Command::Trash(TrashCommand::Purge { id: id(1), version, set_aside: set_aside.to_vec() }))
}

fn names(catalog: &Catalog) -> Vec<&str> {
    catalog.topics().iter().map(|topic| topic.name.as_str()).collect()
}

#[test]
fn a_topic_leaves_and_returns_with_what_it_owns_and_keeps_its_replicas() {
    let mut catalog = cluster(FeatureLevel::V15, &["t", "t.dlq", "t.dlq.replays", "t.replies", "t.other"]);
    let placement = catalog.placement().clone();
    let version = delete(&mut catalog, Deletion { spared: vec![id(4)], ..deletion("t", 1, 1) });
    assert_eq!(names(&catalog), ["t.other", "t.replies"]);
    assert_eq!(catalog.topics().by_id(id(2)), None);
    assert_eq!(catalog.placement(), &placement);
    assert_eq!(create(&mut catalog, "t", 1, 99), Err(Reason::UnknownTopic), "a late retry of its creation");

    create(&mut catalog, "t", 9, 99).unwrap();
    assert!(!catalog.topics().moving_with(id(9)).contains(&id(2)), "the new topic has the old dead letters");
    assert_eq!(undelete(&mut catalog, version, "t"), Err(Reason::TopicExists));
    undelete(&mut catalog, version, "old").unwrap();
    assert_eq!(names(&catalog), ["old", "old.dlq", "old.dlq.replays", "t", "t.other", "t.replies"]);
    assert_eq!(catalog.topics().moving_with(id(1)), [id(2), id(3)]);
}

#[test]
fn late_commands_undo_no_later_one() {
    let mut catalog = cluster(FeatureLevel::V15, &["t"]);
    let first = delete(&mut catalog, deletion("t", 1, 1));
    undelete(&mut catalog, first, "t").unwrap();
    delete(&mut catalog, deletion("t", 1, 1));
    assert_eq!(purge(&mut catalog, first, &[]), Err(Reason::FailedPrecondition));
    assert_eq!(names(&catalog), ["t"]);

    let second = delete(&mut catalog, deletion("t", 1, 2));
    assert_eq!(undelete(&mut catalog, first, "t"), Err(Reason::UnknownTopic));
    assert_eq!(purge(&mut catalog, first, &[]), Err(Reason::FailedPrecondition));
    for _ in 0..2 {
        purge(&mut catalog, second, &[]).unwrap();
    }
    assert_eq!(catalog.placement().sets().len(), 0);
}

#[test]
fn of_the_nodes_that_purge_a_topic_only_the_first_is_told_that_it_did() {
    let mut catalog = cluster(FeatureLevel::V15, &["t"]);
    let version = delete(&mut catalog, deletion("t", 1, 1));
    for want in [Outcome::TopicDeleted { id: id(1) }, Outcome::AlreadyPurged] {
        let outcome = catalog.apply(Command::Trash(TrashCommand::Purge { id: id(1), version, set_aside: Vec::new() }));
        assert_eq!(Outcome::decode(&outcome.encode()).unwrap(), want);
    }
}

#[test]
fn the_trash_blocks_no_creation_and_the_oldest_is_beyond_the_limit() {
    let mut catalog = cluster(FeatureLevel::V15, &["t-1", "t-2"]);
    assert_eq!(create(&mut catalog, "t-3", 3, 2), Err(Reason::LimitReached));
    delete(&mut catalog, deletion("t-2", 2, 1));
    delete(&mut catalog, deletion("t-1", 1, 1));
    assert_eq!(catalog.trash_beyond_limits(2), []);

    create(&mut catalog, "t-3", 3, 2).unwrap();
    assert_eq!(catalog.trash_beyond_limits(2), [id(2)]);
    create(&mut catalog, "t-4", 4, 2).unwrap();
    assert_eq!(catalog.trash_beyond_limits(2), [id(2), id(1)]);
}

#[test]
fn neither_a_purge_nor_level_14_leaves_dead_letters_to_the_next_topic_of_the_name() {
    let mut purged = cluster(FeatureLevel::V15, &["t", "t.dlq"]);
    let version = delete(&mut purged, deletion("t", 1, 1));
    purge(&mut purged, version, &[id(2)]).unwrap();

    let mut upgraded = cluster(FeatureLevel::V14, &["t", "t.dlq"]);
    run(&mut upgraded, Command::DeleteTopic { name: "t".to_owned(), id: None }).unwrap();
    raise(&mut upgraded, FeatureLevel::V15);
    assert!(upgraded.topics().closed_leftovers().contains("t.dlq"));

    for mut catalog in [purged, upgraded] {
        create(&mut catalog, "t", 9, 99).unwrap();
        let letters = catalog.topics().by_id(id(2)).unwrap();
        assert!(letters.name.as_str().starts_with("__set-aside."), "{letters:?}");
        assert!(catalog.hides_from_patterns(letters));
        assert_eq!(catalog.topics().moving_with(id(9)), []);
    }
}

#[test]
fn a_deletion_by_name_reaches_no_dead_letters_of_the_names_earlier_topic() {
    let meant = |catalog: &Catalog| {
        catalog.topics().deleted_only_with_owner(|topic| topic.name.as_str() == "t.dlq").map(|topic| topic.id)
    };
    let mut catalog = cluster(FeatureLevel::V15, &["t", "t.dlq"]);
    delete(&mut catalog, deletion("t", 1, 1));
    assert_eq!(meant(&catalog), Some(id(2)));

    create(&mut catalog, "t", 9, 99).unwrap();
    assert_eq!(meant(&catalog), None);

    let mut renamed = catalog.clone();
    let rename = Rename { id: id(9), from: "t".into(), to: "u".into(), number: 3, log_starts: Vec::new() };
    run(&mut renamed, Command::RenameTopic(rename)).unwrap();
    assert_eq!(meant(&renamed), None);

    let version = delete(&mut catalog, deletion("t", 9, 2));
    assert_eq!(meant(&catalog), None);
    run(&mut catalog, Command::Trash(TrashCommand::Purge { id: id(9), version, set_aside: Vec::new() })).unwrap();
    assert_eq!(meant(&catalog), None);
}

#[test]
fn dead_letters_that_are_undeleted_alone_go_to_no_other_topic_of_their_owners_name() {
    let mut catalog = cluster(FeatureLevel::V15, &["t.dlq", "t"]);
    let of_letters = delete(&mut catalog, deletion("t.dlq", 1, 1));
    let of_owner = delete(&mut catalog, deletion("t", 2, 2));

    let mut reused = catalog.clone();
    create(&mut reused, "t", 9, 99).unwrap();
    assert_eq!(undelete(&mut reused, of_letters, "t.dlq"), Err(Reason::TopicExists));
    undelete(&mut reused, of_letters, "letters").unwrap();
    assert_eq!(reused.topics().moving_with(id(9)), []);

    undelete(&mut catalog, of_letters, "t.dlq").unwrap();
    let mut reused = catalog.clone();
    create(&mut reused, "t", 9, 99).unwrap();
    assert_eq!(reused.topics().by_name("t.dlq"), None);

    let owner = TrashCommand::Undelete {
        id: id(2),
        version: of_owner,
        name: "t".to_owned(),
        unreachable: Vec::new(),
        node_replicas_max: 99,
    };
    run(&mut catalog, Command::Trash(owner)).unwrap();
    assert_eq!(names(&catalog), ["t", "t.dlq"]);
    assert_eq!(catalog.topics().moving_with(id(2)), [id(1)]);
}

#[test]
fn caches_by_id_notice_an_undelete_under_another_name() {
    let mut catalog = cluster(FeatureLevel::V15, &["t"]);
    let before = catalog.topics().renamed();
    let version = delete(&mut catalog, deletion("t", 1, 1));
    undelete(&mut catalog, version, "old").unwrap();
    assert_ne!(catalog.topics().renamed(), before);
    assert_eq!(catalog.topics().renamed_from("t"), None);
}

fn apply(shard: &mut GroupShard, command: group::Command) -> group::Outcome {
    let outcome = shard.apply(group::Command::decode(&command.encode()).unwrap());
    assert_eq!(GroupShard::decode(&shard.encode()).as_ref(), Ok(&*shard));
    outcome.into_result().unwrap()
}

fn view(catalog_version: u64, topic: u8, name: &str) -> TopicView {
    let known = vec![TopicInfo { id: id(topic), name: name.parse().unwrap(), partitions: 1 }];
    TopicView { catalog_version, known, gone: Vec::new() }
}

fn without_topic(catalog_version: u64) -> group::Command {
    group::Command::UpdateTopics(TopicView { catalog_version, known: Vec::new(), gone: vec![KEY.topic] })
}

fn reader() -> GroupName {
    "g".parse().unwrap()
}

#[test]
fn a_queue_gets_its_state_and_its_totals_back_until_the_topic_is_purged() {
    let mut shard = GroupShard::new();
    let _ = apply(&mut shard, group::Command::RaiseToLevel15);
    let _ = apply(&mut shard, group::Command::RaiseToLevel14);
    let change =
        |change| group::Command::Queue(Box::new(QueueCommand { now_ms: 5, topics: Some(view(1, 1, "t")), change }));
    let claimed = apply(&mut shard, change(queue::Change::Claim { group: reader(), key: KEY, start: Offset::new(0) }));
    let group::Outcome::Queue(queue::Reply::Claimed(claimed)) = claimed else { panic!("{claimed:?}") };
    let commit = QueueCommit {
        group: reader(),
        held: HeldClaim { key: KEY, claim: claimed.claim },
        number: CommitNumber::new(1),
        committed: Some(Committed { offset: Offset::new(4), state: "state".into(), record_time_ms: 9 }),
        totals: Totals { dead_letters: 2, dropped: 1 },
    };
    let _ = apply(&mut shard, change(queue::Change::Commit(vec![commit])));
    let before = shard.group(&reader()).unwrap().clone();

    // A new topic of the name replaces the old one, which no view has called gone.
    let _ = apply(&mut shard, group::Command::UpdateTopics(view(2, 2, "t")));
    assert!(shard.group(&reader()).unwrap().partitions().is_empty());
    assert_eq!(shard.empty_before(i64::MAX).count(), 0, "the group would expire");

    let _ = apply(&mut shard, group::Command::UpdateTopics(view(3, 1, "old")));
    let after = shard.group(&reader()).unwrap();
    assert_eq!(after.partitions(), before.partitions());
    assert_eq!(after.queue(), before.queue());
    assert_eq!(shard.final_offsets().topics().count(), 0, "a backup would have outdated offsets");

    let _ = apply(&mut shard, without_topic(4));
    let _ = apply(&mut shard, group::Command::ForgetTopics(vec![KEY.topic]));
    assert_eq!(shard.empty_before(i64::MAX).count(), 1);
}

#[test]
fn an_overwrite_reaches_the_commit_and_the_passes_also_while_they_are_hidden() {
    for is_hidden in [false, true] {
        let mut shard = GroupShard::new();
        let _ = apply(&mut shard, group::Command::RaiseToLevel15);
        let _ = apply(&mut shard, group::Command::RaiseToLevel14);
        let change = |topics, change| group::Command::Queue(Box::new(QueueCommand { now_ms: 5, topics, change }));
        // Each reset ends a pass at the last commit. The last state has more appended than the proposer has seen.
        for state in ["", "other!", "secret", "secret+"] {
            let entries = vec![group::ResetEntry { key: KEY, offset: Offset::ZERO }];
            let reset = group::Command::Reset { group: reader(), entries, force: false, topics: view(1, 1, "t") };
            if !state.is_empty() {
                let _ = apply(&mut shard, reset);
            }
            let claim = queue::Change::Claim { group: reader(), key: KEY, start: Offset::ZERO };
            let claimed = apply(&mut shard, change(Some(view(1, 1, "t")), claim));
            let group::Outcome::Queue(queue::Reply::Claimed(claimed)) = claimed else { panic!("{claimed:?}") };
            let commit = QueueCommit {
                group: reader(),
                held: HeldClaim { key: KEY, claim: claimed.claim },
                number: CommitNumber::new(1),
                committed: Some(Committed { offset: Offset::ZERO, state: state.into(), record_time_ms: 9 }),
                totals: Totals::default(),
            };
            let _ = apply(&mut shard, change(None, queue::Change::Commit(vec![commit])));
        }
        if is_hidden {
            let _ = apply(&mut shard, without_topic(2));
        }

        let overwrite = group::StateOverwrite::new(reader(), KEY, b"secret", "******".into());
        let _ = apply(&mut shard, change(None, queue::Change::Overwrite(overwrite)));
        let states =
            shard.group(&reader()).unwrap().stored_states().map(|(_, _, state)| String::from_utf8_lossy(state));
        let states: Vec<_> = states.filter(|state| !state.is_empty()).collect();
        assert_eq!(states, ["other!", "******", "******+"]);
    }
}

#[test]
fn from_level_15_a_group_remembers_in_which_topic_its_offsets_were_deleted() {
    for has_level_15 in [false, true] {
        let mut shard = GroupShard::new();
        let _ = apply(&mut shard, group::Command::RaiseToLevel14);
        if has_level_15 {
            let _ = apply(&mut shard, group::Command::RaiseToLevel15);
        }
        let change =
            |change| group::Command::Queue(Box::new(QueueCommand { now_ms: 5, topics: Some(view(1, 1, "t")), change }));
        let claimed =
            apply(&mut shard, change(queue::Change::Claim { group: reader(), key: KEY, start: Offset::new(0) }));
        let group::Outcome::Queue(queue::Reply::Claimed(claimed)) = claimed else { panic!("{claimed:?}") };
        let _ = apply(&mut shard, change(queue::Change::DeleteOffsets { group: reader(), topics: vec![KEY.topic] }));

        let queue = shard.group(&reader()).unwrap();
        assert_eq!(queue.claim_at_start(KEY.topic) >= claimed.claim, has_level_15);
        assert_eq!(queue.claim_at_start(id(2)).get(), 0, "the dead letters of other topics are not in doubt");
    }
}

#[test]
fn a_transaction_that_ends_during_the_deletion_reaches_the_hidden_offsets() {
    for (outcome, want) in [(transaction::Outcome::Commit, Some(4)), (transaction::Outcome::Abort, None)] {
        let mut shard = GroupShard::new();
        let _ = apply(&mut shard, group::Command::RaiseToLevel15);
        let transaction = TransactionRef { shard: PartitionId::new(0), serial: TransactionSerial::new(1) };
        let committer = Committer { identity: Identity::default(), generation: -1, has_epoch: false };
        let entries = vec![OffsetEntry { key: KEY, offset: Some(Offset::new(4)), metadata: None }];
        let change = Change::Commit { committer, entries };
        let command = KafkaCommand { group: reader(), now_ms: 5, topics: Some(view(1, 1, "t")), change };
        let stage = PendingCommand::StageKafka { staging: Staging { transaction, asked_at: 0 }, command };
        let _ = apply(&mut shard, group::Command::Pending(Box::new(stage)));

        let _ = apply(&mut shard, without_topic(2));
        let mark = PendingCommand::Mark { group: reader(), transaction, outcome };
        let _ = apply(&mut shard, group::Command::Pending(Box::new(mark)));
        assert!(shard.group(&reader()).unwrap().partitions().is_empty());

        let _ = apply(&mut shard, group::Command::UpdateTopics(view(3, 1, "t")));
        let group = shard.group(&reader()).unwrap();
        let committed = group.partitions().get(&KEY).and_then(|position| position.committed.as_ref());
        assert_eq!(committed.map(|committed| committed.offset.get()), want);
        assert_eq!(group.pending().count(), 0);
    }
}
