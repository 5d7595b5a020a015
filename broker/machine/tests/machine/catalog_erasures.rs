//! The catalog's table of erasures: stages, rounds, what it waits for, and its limits.

use std::{collections::BTreeMap, ops::Range};

use busbar_machine::{
    catalog::{
        BucketReport, Catalog, Command, Deletion, Erasure, ErasureCommand, ErasureId, ErasurePiece,
        ErasureStage::{self, Closed, Removing, Verifying},
        ErasureWait, FeatureLevel, NodeReport, REMAINDER_DETAIL_BYTES_MAX, REMAINDERS_MAX, Remainder, RemainderKind,
        RemoteConfig, Scan, TopicConfig, TrashCommand,
    },
    partition::erasure::{KeyTag, PartitionRule, Salt},
};
use busbar_proto::{GroupId, NodeId, Offset, PartitionId, Reason, TopicId, limits, topic_configs::HISTORY_TRUNCATED};

use crate::catalog_placement::Cluster;

/// Each has two partitions, in Raft groups of their own.
const LOCAL: TopicId = TopicId::from_bytes([1; 16]);
const UPLOADED: TopicId = TopicId::from_bytes([2; 16]);
const SHARDS: TopicId = TopicId::from_bytes([9; 16]);
const FIRST: PartitionId = PartitionId::new(0);
const NODES: [NodeId; 4] = [NodeId::new(1), NodeId::new(2), NodeId::new(3), NodeId::new(4)];
const CLOSED_MS: i64 = 5_000;

fn cluster() -> Cluster {
    let mut cluster = Cluster::new("----");
    cluster.ok(Command::RaiseFeatureLevel { level: FeatureLevel::V15, nodes: NODES.to_vec() });
    cluster.ok(Command::CreateGroupShards { id: SHARDS, shards: 1, unreachable: Vec::new() });
    for (name, id) in [("local", LOCAL), ("uploaded", UPLOADED)] {
        let remote = RemoteConfig { is_enabled: id == UPLOADED, ..RemoteConfig::default() };
        cluster.ok(Command::CreateTopic {
            name: name.to_owned(),
            id,
            partitions: 2,
            config: TopicConfig { remote, ..TopicConfig::default() },
            unreachable: Vec::new(),
            node_replicas_max: None,
            properties: Default::default(),
            assignments: Vec::new(),
            raft_groups: None,
        });
    }
    cluster
}

fn salt(number: u32) -> Salt {
    Salt(u128::from(number).to_be_bytes())
}

fn piece_of(topic: TopicId, rule: PartitionRule) -> ErasurePiece {
    ErasurePiece { targets: [(topic, [(FIRST, rule)].into())].into(), ..ErasurePiece::default() }
}

/// One range for each number, with gaps between them.
fn ranges(topic: TopicId, numbers: Range<u64>) -> ErasurePiece {
    let offsets = numbers.map(|number| (Offset::new(2 * number), Offset::new(2 * number + 1))).collect();
    piece_of(topic, PartitionRule { offsets, ..PartitionRule::default() })
}

fn keys(topic: TopicId, count: usize) -> ErasurePiece {
    let keys = (0..count as u128).map(|number| KeyTag::from_bytes(number.to_be_bytes())).collect();
    ErasurePiece { keys, ..piece_of(topic, PartitionRule { keys_below: Offset::new(9), ..PartitionRule::default() }) }
}

fn add_command(number: u32, topic: TopicId, is_quiet: bool, piece: ErasurePiece) -> ErasureCommand {
    ErasureCommand::Add { salt: salt(number), topic, is_quiet, now_ms: 1_000, piece }
}

fn scan(records: u64) -> Scan {
    Scan { at_ms: 2_000, partitions: 1, bytes: 100, records }
}

fn remainder(detail: &str) -> Remainder {
    Remainder { kind: RemainderKind::TornTail, topic: None, partition: None, offsets: None, detail: detail.to_owned() }
}

fn assert_survives_encoding(catalog: &Catalog) {
    assert_eq!(Catalog::decode(&catalog.encode()).as_ref(), Ok(catalog));
    assert_eq!(Catalog::decode(&catalog.encode_backup()).unwrap().erasures(), catalog.erasures());
}

impl Cluster {
    fn erase(&mut self, command: ErasureCommand) -> Result<(), Reason> {
        self.0.apply(Command::Erasure(command)).into_result().map(drop).map_err(|refusal| refusal.reason)
    }

    /// Also checks that a refusal changes nothing.
    fn refusal_of(&mut self, command: ErasureCommand) -> Reason {
        let before = self.0.clone();
        let reason = self.erase(command).unwrap_err();
        assert!(self.0 == before, "a refused command has changed the catalog");
        reason
    }

    fn add(&mut self, number: u32, topic: TopicId, is_quiet: bool, piece: ErasurePiece) -> ErasureId {
        self.erase(add_command(number, topic, is_quiet, piece)).unwrap();
        self.0.erasures().by_salt(salt(number)).unwrap().id
    }

    fn erasure(&self, id: ErasureId) -> &Erasure {
        self.0.erasures().get(id).unwrap()
    }

    fn waits(&self, id: ErasureId) -> Vec<ErasureWait> {
        self.0.erasure_waits(self.erasure(id))
    }

    fn group_of(&self, topic: TopicId) -> GroupId {
        self.0.set_of(topic, FIRST).unwrap().group
    }

    fn report(&mut self, id: ErasureId, node: NodeId, records: u64, remains: Vec<Remainder>) {
        let Erasure { topic, round, stage, .. } = *self.erasure(id);
        let report = NodeReport { scans: [(topic, scan(records))].into(), remains };
        self.erase(ErasureCommand::Report { id, round, stage, node, report }).unwrap();
    }

    fn report_all(&mut self, id: ErasureId) {
        for node in NODES {
            self.report(id, node, 0, Vec::new());
        }
    }

    fn report_bucket(&mut self, id: ErasureId, group: GroupId, records: u64, remains: Vec<Remainder>) {
        let Erasure { topic, round, .. } = *self.erasure(id);
        let report = BucketReport { topic, scan: scan(records), remains };
        self.erase(ErasureCommand::ReportBucket { id, round, group, report }).unwrap();
    }

    /// Returns the stage afterwards.
    fn advance(&mut self, id: ErasureId) -> ErasureStage {
        let Erasure { round, stage, .. } = *self.erasure(id);
        self.erase(ErasureCommand::Advance { id, round, from: stage, now_ms: CLOSED_MS }).unwrap();
        self.0.erasures().get(id).map_or(Closed, |erasure| erasure.stage)
    }

    /// Closes an erasure of a topic without a bucket.
    fn close(&mut self, id: ErasureId) {
        for _ in [Removing, Verifying] {
            self.report_all(id);
            if self.advance(id) == Closed {
                return;
            }
        }
        panic!("erasure {id} waits for {:?}", self.waits(id));
    }

    fn restart(&mut self, id: ErasureId) {
        self.erase(ErasureCommand::Restart { id, round: self.erasure(id).round }).unwrap();
    }

    /// Returns the deletion's version.
    fn move_to_trash(&mut self, name: &str, id: TopicId) -> u64 {
        let deletion =
            Deletion { name: name.to_owned(), id, number: 1, principal: "ann".into(), now_ms: 7, spared: Vec::new() };
        self.ok(Command::Trash(TrashCommand::Delete(deletion)));
        self.0.version()
    }
}

#[test]
fn an_erasure_closes_only_after_a_clean_second_scan_of_every_node() {
    let mut cluster = cluster();
    let id = cluster.add(1, LOCAL, false, keys(LOCAL, 2));
    assert!(cluster.0.topics().by_id(LOCAL).unwrap().config.may_have_gaps());
    assert!(!cluster.0.topics().by_id(UPLOADED).unwrap().config.may_have_gaps());
    assert_eq!(cluster.waits(id), NODES.map(ErasureWait::Node), "a node without a replica may have a former one");

    let version = cluster.0.erasures().version();
    cluster.report_all(id);
    cluster.report(id, NODES[0], 7, Vec::new());
    cluster.report(id, NODES[1], 5, vec![remainder("a file")]);
    assert_eq!(cluster.advance(id), Removing);
    assert_eq!(cluster.0.erasures().version(), version);
    assert_survives_encoding(&cluster.0);

    cluster.report(id, NODES[1], 5, Vec::new());
    assert_eq!(cluster.advance(id), Verifying);
    assert!(cluster.0.erasures().version() > version);
    assert_eq!(cluster.waits(id), NODES.map(ErasureWait::Node));

    cluster.report_all(id);
    cluster.report(id, NODES[2], 1, Vec::new());
    cluster.report(id, NODES[3], 0, vec![remainder("a file")]);
    assert_eq!(cluster.waits(id), [NODES[2], NODES[3]].map(ErasureWait::Node));
    assert_eq!(cluster.advance(id), Verifying);

    cluster.report_all(id);
    assert_eq!(cluster.advance(id), Closed);
    let receipt = cluster.erasure(id);
    assert_eq!((receipt.closed_ms, receipt.records, receipt.verified.len()), (Some(CLOSED_MS), 7, NODES.len()));
    assert!(receipt.rule(LOCAL, FIRST).is_some());
    assert!(receipt.rule(LOCAL, PartitionId::new(1)).is_none());
    assert_survives_encoding(&cluster.0);
}

#[test]
fn no_repeated_or_late_command_changes_anything() {
    let mut cluster = cluster();
    let id = 1;
    let stage_of = |round: u32, stage: ErasureStage| {
        let report = |node| ErasureCommand::Report { id, round, stage, node, report: NodeReport::default() };
        let advance = ErasureCommand::Advance { id, round, from: stage, now_ms: CLOSED_MS };
        NODES.map(report).into_iter().chain([advance])
    };
    let searched = [(LOCAL, [(FIRST, Offset::new(4))].into())].into();
    let mut commands = vec![add_command(1, LOCAL, false, ErasurePiece { searched, ..keys(LOCAL, 2) })];
    commands.extend(stage_of(1, Removing));
    commands.push(add_command(1, LOCAL, false, ranges(LOCAL, 3..5)));
    commands.extend(stage_of(2, Removing).chain(stage_of(2, Verifying)));
    commands.push(ErasureCommand::Restart { id, round: 2 });
    commands.extend(stage_of(3, Removing).chain(stage_of(3, Verifying)));

    for (number, command) in commands.iter().enumerate() {
        let version = cluster.0.version();
        cluster.ok(Command::decode(&Command::Erasure(command.clone()).encode()).unwrap());
        assert_eq!(cluster.0.version(), version + 1, "{command:?}");

        // A reopened erasure has forgotten its searches, so the first piece is late only until then.
        let is_reopened = cluster.erasure(id).round > 2;
        let before = cluster.0.clone();
        for late in &commands[usize::from(is_reopened)..=number] {
            cluster.erase(late.clone()).unwrap();
        }
        assert_eq!(cluster.0, before, "after {command:?}");
    }
    assert_eq!(cluster.erasure(id).stage, Closed);
}

#[test]
fn a_wider_rule_or_a_restart_discards_all_reports_and_a_search_does_not() {
    let mut cluster = cluster();
    let id = cluster.add(1, LOCAL, false, ranges(LOCAL, 0..2));
    cluster.report_all(id);
    cluster.report(id, NODES[0], 2, Vec::new());
    assert_eq!(cluster.advance(id), Verifying);
    cluster.report_all(id);

    let searched = [(UPLOADED, [(FIRST, Offset::new(4))].into())].into();
    cluster.add(1, LOCAL, false, ErasurePiece { searched, tombstones: 3, ..ranges(LOCAL, 1..2) });
    assert_eq!(cluster.waits(id), []);
    assert_eq!(cluster.erasure(id).searched[&UPLOADED][&FIRST], Offset::new(4));

    cluster.add(1, LOCAL, false, ranges(LOCAL, 5..6));
    assert_eq!((cluster.erasure(id).round, cluster.erasure(id).stage), (2, Removing));
    assert_eq!(cluster.waits(id).len(), NODES.len());
    cluster.close(id);

    cluster.restart(id);
    assert_eq!((cluster.erasure(id).round, cluster.erasure(id).closed_ms), (3, None));
    assert_eq!(cluster.waits(id).len(), NODES.len());
    cluster.report(id, NODES[3], 3, Vec::new());
    cluster.restart(id);
    assert_eq!((cluster.erasure(id).records, cluster.erasure(id).tombstones), (5, 3));
}

#[test]
fn the_bucket_is_scanned_last_and_summed_in_the_receipt() {
    let mut cluster = cluster();
    let mut piece = ranges(UPLOADED, 0..1);
    let second = PartitionId::new(1);
    let rule = piece.targets[&UPLOADED][&FIRST].clone();
    piece.targets.entry(UPLOADED).or_default().insert(second, rule);
    let id = cluster.add(1, UPLOADED, false, piece);
    let groups = [FIRST, second].map(|partition| cluster.0.set_of(UPLOADED, partition).unwrap().group);

    cluster.report_all(id);
    cluster.report_bucket(id, groups[0], 0, Vec::new());
    assert_eq!(cluster.advance(id), Verifying);
    cluster.report_all(id);
    assert_eq!(cluster.waits(id), groups.map(ErasureWait::Bucket), "a replica may have uploaded a copy since");

    cluster.report_bucket(id, groups[0], 1, Vec::new());
    cluster.report_bucket(id, groups[1], 0, vec![remainder("an object")]);
    cluster.report_bucket(id, cluster.group_of(LOCAL), 0, Vec::new());
    assert_eq!(cluster.waits(id), groups.map(ErasureWait::Bucket));
    assert_survives_encoding(&cluster.0);

    for group in groups {
        cluster.report_bucket(id, group, 0, Vec::new());
    }
    assert_eq!(cluster.advance(id), Closed);
    let scans: Vec<Scan> = cluster.erasure(id).buckets.values().map(|report| report.scan).collect();
    assert_eq!(scans, [Scan { partitions: 2, bytes: 200, ..scan(0) }]);
}

#[test]
fn a_move_and_a_new_node_hold_an_erasure_back() {
    let mut cluster = cluster();
    let id = cluster.add(1, LOCAL, false, ranges(LOCAL, 0..1));
    cluster.report_all(id);

    let mut to = cluster.0.set_of(LOCAL, FIRST).unwrap().replicas.clone();
    to[0] = NODES.into_iter().find(|node| !to.contains(node)).unwrap();
    cluster.ok(Command::MovePartition { topic: "local".into(), partition: FIRST, to });
    assert_eq!(cluster.waits(id), [ErasureWait::Move(cluster.group_of(LOCAL))]);
    assert_eq!(cluster.advance(id), Removing);

    cluster.finish_moves();
    cluster.join("-");
    assert_eq!(cluster.waits(id), [ErasureWait::Node(NodeId::new(5))]);
}

#[test]
fn a_deleted_topic_is_erased_in_the_trash_and_waited_for_in_the_bucket() {
    let mut cluster = cluster();
    let version = cluster.move_to_trash("uploaded", UPLOADED);
    let id = cluster.add(1, UPLOADED, false, ranges(UPLOADED, 0..1));
    assert!(cluster.0.topics().stored_by_id(UPLOADED).unwrap().config.may_have_gaps());
    assert!(cluster.0.deleted_topics().restorable()[&UPLOADED].description.config.may_have_gaps());

    cluster.report_all(id);
    assert_eq!(cluster.advance(id), Verifying);
    cluster.report_all(id);
    assert_eq!(cluster.waits(id), [ErasureWait::Bucket(cluster.group_of(UPLOADED))]);

    cluster.ok(Command::Trash(TrashCommand::Purge { id: UPLOADED, version, set_aside: Vec::new() }));
    assert_eq!(cluster.waits(id), [ErasureWait::Restorable(UPLOADED)]);
    assert_survives_encoding(&cluster.0);
    cluster.ok(Command::ForgetTopic(UPLOADED));
    assert_eq!(cluster.advance(id), Closed);
}

#[test]
fn a_wrong_target_or_another_requests_salt_is_refused() {
    let mut cluster = cluster();
    cluster.add(1, LOCAL, false, keys(LOCAL, 1));
    let beyond = [(LOCAL, [(PartitionId::new(2), PartitionRule::default())].into())].into();
    let cases = [
        (add_command(2, SHARDS, false, ranges(SHARDS, 0..1)), Reason::InvalidName),
        (add_command(2, LOCAL, false, ranges(SHARDS, 0..1)), Reason::InvalidName),
        (
            add_command(2, LOCAL, false, ErasurePiece { targets: beyond, ..Default::default() }),
            Reason::UnknownPartition,
        ),
        (add_command(1, UPLOADED, false, keys(UPLOADED, 2)), Reason::InvalidArgument),
        (add_command(1, LOCAL, true, ranges(LOCAL, 0..1)), Reason::InvalidArgument),
    ];
    for (command, reason) in cases {
        assert_eq!(cluster.refusal_of(command), reason);
    }
}

#[test]
fn a_topics_count_rises_only_when_it_loses_more_and_outlives_the_rule() {
    let mut cluster = cluster();
    let counts = |cluster: &Cluster| [LOCAL, UPLOADED].map(|topic| cluster.0.erasures().count(topic));
    let id = cluster.add(1, LOCAL, false, ranges(LOCAL, 0..1));
    cluster.add(1, LOCAL, false, ranges(LOCAL, 0..1));
    cluster.restart(id);
    assert_eq!(counts(&cluster), [1, 0]);

    cluster.add(1, LOCAL, false, ranges(LOCAL, 0..2));
    cluster.close(id);
    cluster.erase(ErasureCommand::Forget { now_ms: CLOSED_MS + limits::ERASURE_RULE_MS }).unwrap();
    assert_eq!(counts(&cluster), [2, 0]);

    cluster.add(2, LOCAL, false, ranges(LOCAL, 2..3));
    cluster.add(2, LOCAL, false, ranges(UPLOADED, 0..1));
    assert_eq!(counts(&cluster), [3, 1]);
    assert_survives_encoding(&cluster.0);
}

#[test]
fn a_rule_is_forgotten_only_when_it_is_closed_and_old() {
    let mut cluster = cluster();
    let open = cluster.add(1, LOCAL, false, keys(LOCAL, 2));
    let closed = cluster.add(2, LOCAL, false, keys(LOCAL, 2));
    let quiet = cluster.add(3, LOCAL, true, ranges(LOCAL, 0..1));
    cluster.close(closed);
    cluster.close(quiet);

    let now_ms = CLOSED_MS + limits::ERASURE_RULE_MS;
    let before = cluster.0.clone();
    cluster.erase(ErasureCommand::Forget { now_ms: now_ms - 1 }).unwrap();
    assert_eq!(cluster.0, before);

    cluster.erase(ErasureCommand::Forget { now_ms }).unwrap();
    assert_eq!(cluster.0.erasures().forgotten(), closed);
    assert_eq!(cluster.0.erasures().get(quiet), None);
    assert_eq!([open, closed].map(|id| cluster.erasure(id).keys.len()), [2, 0]);
    assert!(!cluster.0.erasures().iter().any(|erasure| erasure.is_expired(now_ms)));

    cluster.restart(closed);
    assert_eq!(cluster.erasure(closed).stage, Closed);
    assert_eq!(cluster.add(4, LOCAL, false, keys(LOCAL, 1)), quiet + 1);
}

#[test]
fn a_topic_has_one_open_and_one_closed_quiet_erasure() {
    let mut cluster = cluster();
    let first = cluster.add(1, LOCAL, true, ranges(LOCAL, 0..1_000));
    assert_eq!(cluster.refusal_of(add_command(2, LOCAL, true, ranges(LOCAL, 0..1))), Reason::LimitReached);
    cluster.report_all(first);
    assert_eq!(cluster.advance(first), Closed);

    let second = cluster.add(2, LOCAL, true, ranges(LOCAL, 1_000..1_100));
    cluster.restart(first);
    cluster.close(second);
    cluster.close(first);
    assert_eq!(cluster.0.erasures().iter().map(|erasure| erasure.id).collect::<Vec<_>>(), [second]);
    assert_eq!(cluster.erasure(second).targets, ranges(LOCAL, 76..1_100).targets);

    let uploaded = cluster.add(3, UPLOADED, true, ranges(UPLOADED, 0..1));
    let group = cluster.group_of(UPLOADED);
    cluster.report_all(uploaded);
    assert_eq!(cluster.waits(uploaded), [ErasureWait::Bucket(group)]);
    cluster.report_bucket(uploaded, group, 1, Vec::new());
    assert_eq!(cluster.advance(uploaded), Closed);
    assert!(cluster.erasure(uploaded).buckets.is_empty());
}

#[test]
fn a_request_beyond_a_limit_is_refused_beforehand_and_in_apply() {
    let mut cluster = cluster();
    let refuse = |cluster: &mut Cluster, piece: ErasurePiece| {
        assert_eq!(cluster.0.erasures().check_room(&piece).unwrap_err().reason, Reason::LimitReached);
        assert_eq!(cluster.refusal_of(add_command(99, LOCAL, false, piece)), Reason::LimitReached);
    };
    let ranges_max = limits::ERASE_RANGES_MAX as u64;
    refuse(&mut cluster, keys(LOCAL, limits::ERASE_KEYS_MAX + 1));
    refuse(&mut cluster, ranges(LOCAL, 0..ranges_max + 1));

    for number in 0..4 {
        cluster.add(number, LOCAL, false, keys(LOCAL, limits::ERASE_KEYS_MAX));
    }
    refuse(&mut cluster, keys(LOCAL, limits::ERASE_KEYS_MAX));

    // A late copy finds room in the reserve.
    cluster.add(4, LOCAL, false, ranges(LOCAL, 0..ranges_max));
    cluster.add(4, LOCAL, false, ranges(LOCAL, ranges_max..ranges_max + 1));

    for number in 5..limits::OPEN_ERASURES_MAX as u32 {
        assert_eq!(cluster.0.erasures().check_room(&keys(LOCAL, 1)).map_err(|refusal| refusal.reason), Ok(()));
        cluster.add(number, LOCAL, false, keys(LOCAL, 1));
    }
    refuse(&mut cluster, keys(LOCAL, 1));
    cluster.add(98, LOCAL, true, ranges(LOCAL, 0..1));
}

#[test]
fn the_oldest_closed_rule_makes_room_and_keeps_its_receipt() {
    let mut cluster = cluster();
    let open = cluster.add(0, LOCAL, false, keys(LOCAL, limits::ERASE_KEYS_MAX));
    for number in 1..5 {
        assert_eq!(cluster.0.erasures().forgotten(), 0);
        let id = cluster.add(number, LOCAL, false, keys(LOCAL, limits::ERASE_KEYS_MAX));
        cluster.close(id);
    }

    let have_keys: Vec<bool> = cluster.0.erasures().iter().map(|erasure| !erasure.keys.is_empty()).collect();
    assert_eq!(have_keys, [true, false, true, true, true]);
    assert_eq!(cluster.0.erasures().forgotten(), open + 1);
}

#[test]
fn the_oldest_closed_receipt_makes_room() {
    let mut cluster = cluster();
    let open = cluster.add(0, LOCAL, false, ranges(LOCAL, 0..1));
    for number in 1..=limits::ERASURE_RECEIPTS_MAX as u32 {
        let id = cluster.add(number, LOCAL, false, ErasurePiece::default());
        cluster.close(id);
    }

    let ids: Vec<ErasureId> = cluster.0.erasures().iter().map(|erasure| erasure.id).collect();
    assert_eq!(ids.len(), limits::ERASURE_RECEIPTS_MAX);
    assert_eq!(ids[..2], [open, open + 2]);
}

#[test]
fn a_report_is_cut_to_its_limits() {
    let mut cluster = cluster();
    let id = cluster.add(1, LOCAL, false, ranges(LOCAL, 0..1));
    cluster.report(id, NodeId::new(77), 0, Vec::new());
    cluster.report(id, NODES[0], 0, vec![remainder(&"€".repeat(100)); 20]);

    let removed = &cluster.erasure(id).removed;
    assert_eq!(removed.len(), 1);
    assert_eq!(
        removed[&NODES[0]].remains,
        vec![remainder(&"€".repeat(REMAINDER_DETAIL_BYTES_MAX / 3)); REMAINDERS_MAX]
    );
}

#[test]
fn too_many_broken_histories_mark_the_whole_topic() {
    let mut cluster = cluster();
    let add = |cluster: &mut Cluster, topic: TopicId, offsets: Range<u64>| {
        let broken_histories = [(topic, offsets.map(|offset| (FIRST, Offset::new(offset))).collect())].into();
        cluster.erase(add_command(1, topic, false, ErasurePiece { broken_histories, ..Default::default() })).unwrap();
        assert_survives_encoding(&cluster.0);
    };
    let property =
        |cluster: &Cluster| cluster.0.topics().by_id(LOCAL).unwrap().properties.get(HISTORY_TRUNCATED).cloned();
    let most = limits::BROKEN_HISTORIES_MAX as u64;

    add(&mut cluster, LOCAL, 0..most);
    assert_eq!(cluster.0.erasures().broken_histories(LOCAL).unwrap().len() as u64, most);
    assert_eq!(cluster.0.erasures().iter().count(), 0);
    assert_eq!(property(&cluster), None);

    add(&mut cluster, LOCAL, most..most + 1);
    assert_eq!(cluster.0.erasures().broken_histories(LOCAL), None);
    assert_eq!(property(&cluster).as_deref(), Some("true"));

    // A restore from the bucket needs the marks of a purged topic.
    add(&mut cluster, UPLOADED, 0..1);
    let version = cluster.move_to_trash("uploaded", UPLOADED);
    cluster.ok(Command::Trash(TrashCommand::Purge { id: UPLOADED, version, set_aside: Vec::new() }));
    assert!(cluster.0.erasures().broken_histories(UPLOADED).is_some());
    cluster.ok(Command::ForgetTopic(UPLOADED));
    assert_eq!(cluster.0.erasures().broken_histories(UPLOADED), None);
}

#[test]
fn the_pieces_of_a_large_request_fit_in_commands_and_add_up() {
    let high = |below_max: u64| Offset::new(u64::MAX - below_max);
    let last = PartitionId::new(u32::MAX);
    let mut whole = ErasurePiece { tombstones: u64::MAX, ..keys(LOCAL, 3_000) };
    // The most that an item can take: it is alone in its topic, and all its numbers are long.
    for number in 100..700_u128 {
        let topic = TopicId::from_bytes(number.to_be_bytes());
        let superseded = [(KeyTag::from_bytes([1; 16]), high(0))].into();
        let successors = [(high(2), high(1), KeyTag::from_bytes([2; 16]))].into();
        let rule = PartitionRule { offsets: vec![(high(2), high(1))], keys_below: high(0), superseded, successors };
        whole.targets.insert(topic, [(last, rule)].into());
        whole.searched.insert(topic, [(last, high(0))].into());
    }
    whole.targets.insert(UPLOADED, BTreeMap::new());
    whole.broken_histories.insert(LOCAL, (0..500).map(|number| (last, high(number))).collect());

    let mut at_once = cluster();
    at_once.add(1, LOCAL, false, whole.clone());
    let mut in_pieces = cluster();
    for piece in whole.split() {
        let command = Command::Erasure(add_command(1, LOCAL, false, piece));
        assert!(command.encode().len() < 48 << 10);
        in_pieces.ok(command);
    }

    assert!(Erasure { round: 1, ..in_pieces.erasure(1).clone() } == *at_once.erasure(1));
    assert_eq!(in_pieces.0.erasures().broken_histories(LOCAL), at_once.0.erasures().broken_histories(LOCAL));
    assert_eq!(ErasurePiece::default().split(), [ErasurePiece::default()]);
}

#[test]
fn a_recovery_gives_no_id_out_again() {
    let mut cluster = cluster();
    let mut survivor = cluster.clone();
    let lost = cluster.add(1, LOCAL, false, ranges(LOCAL, 0..1));

    survivor.ok(Command::Recover { survivor: NODES[0], seed: 1 });
    let id = survivor.add(2, LOCAL, false, ranges(LOCAL, 0..1));
    assert!(id > lost);
    assert_eq!(survivor.waits(id), [ErasureWait::Node(NODES[0])]);
}

#[test]
fn a_catalog_without_erasures_keeps_its_encoding() {
    assert!(!String::from_utf8_lossy(&cluster().0.encode()).contains("erasures"));
    assert_eq!(Command::Erasure(ErasureCommand::Forget { now_ms: 0 }).required_level(), FeatureLevel::V15);
}
