//! Tests of restores and deleted remote topics in the catalog, and of restored groups in a shard.

use busbar_machine::{
    catalog::{
        Ancestor, BucketCommand, Catalog, Command, CompanionUpload, ConfigChange, FeatureLevel, Origin, Outcome, Pin,
        RelationCommand, RemoteConfig, RestoreCommand, RestoredTopic, TopicConfig, TopicDescription,
    },
    group::{
        self, Canary, CanaryRollback, CanaryRule, Committed, GroupKind, GroupShard, Join, PartitionKey, Pass,
        RestoreGroup, SavedGroup, SavedGroups, SavedOffset, TopicInfo, TopicView,
    },
    remote::{Announcement, Backup, ObjectId, OffsetRange},
};
use busbar_proto::{ClaimId, Offset, PartitionId, ProducerId, Reason, TopicId, policy::Percent};
use bytes::Bytes;

use crate::{catalog_placement::Cluster, shared_group::hex};

const TOPIC: TopicId = TopicId::from_bytes([1; 16]);
const OTHER: TopicId = TopicId::from_bytes([2; 16]);

/// Also checks that the command and the state survive their encodings, and that a refusal changes nothing.
fn apply(catalog: &mut Catalog, command: &Command) -> Result<Outcome, Reason> {
    let before = catalog.clone();
    let outcome = catalog.apply(Command::decode(&command.encode()).unwrap()).into_result();
    assert_eq!(Catalog::decode(&catalog.encode()).as_ref(), Ok(&*catalog));
    assert!(outcome.is_ok() || *catalog == before);
    outcome.map_err(|refusal| refusal.reason)
}

fn cluster() -> Catalog {
    let mut cluster = Cluster::new("---");
    cluster.ok(Command::RaiseFeatureLevel { level: FeatureLevel::V8, nodes: cluster.0.nodes().ids().collect() });
    cluster.ok(Command::CreateGroupShards { id: TopicId::from_bytes([9; 16]), shards: 2, unreachable: Vec::new() });
    cluster.0
}

/// Partitions 0 and 2 share a group, 1 has its own, and 3 and 4 were added in one.
fn start(change: impl FnOnce(&mut RestoredTopic)) -> Command {
    let remote = RemoteConfig { is_enabled: true, is_restoring: true, ..RemoteConfig::default() };
    let mut wanted = RestoredTopic {
        name: "events".to_owned(),
        id: TOPIC,
        origin: Origin { url: "s3://b".to_owned(), path: "c".to_owned(), cluster: "c".to_owned(), topic: OTHER },
        config: TopicConfig { remote, ..TopicConfig::default() },
        properties: Default::default(),
        layout: vec![(3, 2), (5, 1)],
        offset_backups: 8,
        offset_pins: Vec::new(),
        findings: Vec::new(),
        producer_floor: ProducerId::new(500),
        unreachable: Vec::new(),
        node_replicas_max: 100,
    };
    change(&mut wanted);
    Command::Restore(RestoreCommand::Start(Box::new(wanted)))
}

fn pin(first: u32, partitions: usize, number: u64) -> Command {
    let offsets = std::iter::repeat_n(OffsetRange { start: Offset::new(1), end: Offset::new(4) }, partitions);
    let pins = [(PartitionId::new(first), Pin::new(Some(ObjectId { epoch: 7, number }), offsets))].into();
    Command::Restore(RestoreCommand::Pin { topic: TOPIC, pins })
}

fn finish_set(first: u32) -> Command {
    Command::Restore(RestoreCommand::FinishSet { topic: TOPIC, first: PartitionId::new(first) })
}

fn finish_shard(shard: u32) -> Command {
    Command::Restore(RestoreCommand::FinishShard { shard: PartitionId::new(shard), topics: vec![OTHER, TOPIC] })
}

#[test]
fn a_topic_is_restoring_until_its_last_step_and_no_late_copy_changes_it() {
    let mut catalog = cluster();
    let mut history = Vec::new();
    let pins = [start(|_| {}), pin(0, 2, 1), pin(1, 1, 1), pin(3, 2, 1)];
    for command in
        pins.into_iter().chain([finish_set(0), finish_shard(1), finish_set(1), finish_set(3), finish_shard(0)])
    {
        assert!(catalog.topics().by_id(TOPIC).is_none_or(|topic| topic.config.remote.is_restoring));
        let _ = apply(&mut catalog, &command).unwrap();
        history.push(command);
        let before = catalog.clone();
        history.iter().for_each(|late| drop(apply(&mut catalog, late).unwrap()));
        assert_eq!(catalog, before);
    }
    let topic = catalog.topics().by_id(TOPIC).unwrap();
    assert!(!topic.config.remote.is_restoring);
    assert!(catalog.restores().running().is_empty());
    assert_eq!((TopicDescription::of(topic).layout, &topic.earlier_counts), (vec![(3, 2), (5, 1)], &vec![3]));
    assert_eq!(catalog.producers().next_id(), ProducerId::new(500));
    let again = start(|wanted| wanted.id = OTHER);
    assert_eq!(apply(&mut catalog, &again), Ok(Outcome::TopicCreated { id: TOPIC }));
}

#[test]
fn findings_have_stable_bytes_and_last_as_long_as_their_topic() {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut catalog = cluster();
    let raise = Command::RaiseFeatureLevel { level: FeatureLevel::V11, nodes: catalog.nodes().ids().collect() };
    let incomplete = start(|wanted| wanted.findings = vec!["no backup".to_owned()]);
    assert!(text(&incomplete.encode()).contains(r#""findings":["no backup"]"#));
    assert!(!text(&start(|_| {}).encode()).contains("findings"));
    for command in [raise, incomplete, start(|_| {})] {
        let _ = apply(&mut catalog, &command).unwrap();
    }
    assert_eq!(catalog.restores().findings(TOPIC), ["no backup"]);
    assert!(text(&catalog.encode()).contains(&format!(r#""findings":{{"{TOPIC}":["no backup"]}}"#)));
    let _ = apply(&mut catalog, &Command::DeleteTopic { name: "events".to_owned(), id: None }).unwrap();
    assert!(!text(&catalog.encode()).contains("findings"));
}

#[test]
fn pins_outlast_their_restore_from_level_12_and_have_stable_bytes() {
    let mut dated = Pin::new(None, std::iter::once(OffsetRange::default()));
    dated.complete_until_ms = Some(9);
    let dated = Command::Restore(RestoreCommand::Pin { topic: TOPIC, pins: [(PartitionId::new(0), dated)].into() });

    let restored_at = |level, pin| {
        let mut catalog = cluster();
        let raise = Command::RaiseFeatureLevel { level, nodes: catalog.nodes().ids().collect() };
        let start = start(|wanted| wanted.layout = vec![(1, 1)]);
        for command in [raise, start, pin, finish_set(0), finish_shard(0), finish_shard(1)] {
            let _ = apply(&mut catalog, &command).unwrap();
        }
        catalog
    };
    assert_eq!(restored_at(FeatureLevel::V11, pin(0, 1, 1)).restores().pins(TOPIC), None);

    let mut catalog = restored_at(FeatureLevel::V12, dated);
    let stored = String::from_utf8_lossy(&catalog.encode()).into_owned();
    let pins = r#"{"0":{"manifest":null,"offsets":[[0,0]],"complete_until_ms":9}}"#;
    assert!(stored.contains(&format!(r#""finished_pins":{{"{TOPIC}":{pins}}}"#)), "{stored}");

    let _ = apply(&mut catalog, &Command::DeleteTopic { name: "events".to_owned(), id: None }).unwrap();
    assert_eq!(catalog.restores().pins(TOPIC), None);
}

#[test]
fn level_12_does_not_trust_the_last_upload_of_an_earlier_deletion() {
    let mut catalog = cluster();
    let nodes: Vec<_> = catalog.nodes().ids().collect();
    let raise = |level| Command::RaiseFeatureLevel { level, nodes: nodes.clone() };
    let create = start(|wanted| wanted.config.remote.is_restoring = false);
    let delete = Command::DeleteTopic { name: "events".to_owned(), id: None };
    let note = Command::Bucket(BucketCommand::NoteUploaded(TOPIC));
    for command in [raise(FeatureLevel::V9), create, delete, note, raise(FeatureLevel::V11)] {
        let _ = apply(&mut catalog, &command).unwrap();
    }
    assert!(catalog.deleted_topics().restorable()[&TOPIC].is_uploaded);

    let _ = apply(&mut catalog, &raise(FeatureLevel::V12)).unwrap();
    assert!(!catalog.deleted_topics().restorable()[&TOPIC].is_uploaded);
}

#[test]
fn a_backup_of_level_12_tells_an_unknown_end_from_an_empty_partition_and_has_stable_bytes() {
    let key = |topic| PartitionKey { topic, partition: PartitionId::new(0) };
    let backup = Backup { written_ms: 9, untracked: Some([OTHER].into()), ..Backup::default() };
    assert_eq!(backup.end_of(key(TOPIC)), Some(Offset::ZERO));
    assert_eq!(backup.end_of(key(OTHER)), None);
    assert_eq!(Backup::default().end_of(key(TOPIC)), None);

    let bytes = backup.encode();
    assert_eq!(hex(&bytes), "03120000010202020202020202020202020202020230f39007");
    assert_eq!(Backup::decode(&bytes), Ok(backup));
}

#[test]
fn a_restore_refuses_what_would_change_its_topic_or_another() {
    let mut catalog = cluster();
    for layout in [vec![], vec![(3, 4)], vec![(3, 1), (3, 1)], vec![(300, 1)]] {
        assert_eq!(apply(&mut catalog, &start(|wanted| wanted.layout = layout)), Err(Reason::InvalidArgument));
    }
    let _ = apply(&mut catalog, &start(|_| {})).unwrap();
    let name = || "events".to_owned();
    let change = ConfigChange { retention_ms: Some(5), ..ConfigChange::default() };
    let unreachable = Vec::new();
    let assignments = Vec::new();
    let raft_groups = None;
    let grow = Command::GrowTopic {
        name: name(),
        id: None,
        partitions: 6,
        unreachable,
        node_replicas_max: 99,
        assignments,
        raft_groups,
    };
    for (command, reason) in [
        (start(|wanted| (wanted.id, wanted.origin.topic) = (OTHER, TOPIC)), Reason::TopicExists),
        (Command::AlterTopic { name: name(), id: None, number: 1, change }, Reason::FailedPrecondition),
        (grow, Reason::FailedPrecondition),
        (pin(0, 1, 1), Reason::InvalidArgument),
        (pin(2, 2, 1), Reason::InvalidArgument),
    ] {
        assert_eq!(apply(&mut catalog, &command), Err(reason));
    }
    let fail = Command::Restore(RestoreCommand::Fail { topic: TOPIC, cause: "é".repeat(1_000) });
    for command in [pin(0, 2, 1), pin(0, 2, 2), finish_set(1), fail] {
        let _ = apply(&mut catalog, &command).unwrap();
    }
    let progress = &catalog.restores().running()[&TOPIC];
    assert_eq!(progress.pins[&PartitionId::new(0)].manifest(), Some(ObjectId { epoch: 7, number: 1 }));
    assert_eq!((progress.sets_left.len(), progress.failure.as_ref().map(String::len)), (3, Some(1_024)));
}

#[test]
fn deleting_cancels_a_restore_and_is_remembered_until_the_bucket_is_empty() {
    let mut catalog = cluster();
    for command in [start(|_| {}), Command::DeleteTopic { name: "events".to_owned(), id: None }, pin(0, 2, 1)] {
        let _ = apply(&mut catalog, &command).unwrap();
    }
    assert!(catalog.restores().running().is_empty());
    assert!(catalog.restores().origin(TOPIC).is_none());
    assert_eq!(catalog.deleted_topics().iter().collect::<Vec<_>>(), [(TOPIC, catalog.version())]);
    assert_eq!(apply(&mut catalog, &start(|_| {})), Err(Reason::UnknownTopic));
    let _ = apply(&mut catalog, &Command::ForgetTopic(TOPIC)).unwrap();
    assert_eq!(catalog.deleted_topics().iter().count(), 0);
}

pub(crate) fn cluster_at_level(level: FeatureLevel) -> Catalog {
    let mut catalog = cluster();
    let raise = Command::RaiseFeatureLevel { level, nodes: catalog.nodes().ids().collect() };
    apply_all(&mut catalog, [raise]);
    catalog
}

fn apply_all(catalog: &mut Catalog, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        let _ = apply(catalog, &command).unwrap();
    }
}

fn finish_restore(catalog: &mut Catalog) {
    apply_all(catalog, [pin(0, 2, 1), pin(1, 1, 1), pin(3, 2, 1)]);
    apply_all(catalog, [finish_set(0), finish_set(1), finish_set(3), finish_shard(0), finish_shard(1)]);
}

fn delete(name: &str) -> Command {
    Command::DeleteTopic { name: name.to_owned(), id: None }
}

#[track_caller]
fn assert_stores(bytes: &[u8], expected: &str) {
    let stored = String::from_utf8_lossy(bytes);
    assert!(stored.contains(expected), "{stored}");
}

#[test]
fn a_lineage_has_stable_bytes_and_shares_no_more_than_was_restored() {
    let oldest = TopicId::from_bytes([3; 16]);
    let inherit = |partition, end| {
        let ancestor = Ancestor { id: oldest, ends: [(PartitionId::new(partition), Offset::new(end))].into() };
        Command::Relation(RelationCommand::AddAncestor { topic: TOPIC, generation: 1, ancestor })
    };
    let fields = format!(r#""topic":"{TOPIC}","generation":1,"ancestor":{{"id":"{oldest}","ends":{{"0":2}}}}"#);
    assert_stores(&inherit(0, 2).encode(), &format!(r#""relation":{{"add_ancestor":{{{fields}}}}}"#));

    let mut catalog = cluster_at_level(FeatureLevel::V12);
    apply_all(&mut catalog, [start(|_| {}), inherit(0, 2), inherit(1, 9)]);
    finish_restore(&mut catalog);
    apply_all(&mut catalog, [inherit(2, 1), delete("events")]);

    let nearest = format!(r#""0":{{"id":"{OTHER}","ends":{{"0":4,"1":4,"2":4,"3":4,"4":4}}}}"#);
    let older = format!(r#""1":{{"id":"{oldest}","ends":{{"0":2,"1":4}}}}"#);
    assert_stores(&catalog.encode(), &format!(r#""lineages":{{"{TOPIC}":{{{nearest},{older}}}}}"#));

    apply_all(&mut catalog, [Command::ForgetTopic(TOPIC)]);
    assert_eq!(catalog.ancestors(TOPIC).count(), 0);
}

#[test]
fn a_restore_below_level_12_stores_no_lineage() {
    let mut catalog = cluster_at_level(FeatureLevel::V11);
    apply_all(&mut catalog, [start(|_| {})]);
    finish_restore(&mut catalog);

    assert!(catalog.restores().running().is_empty());
    assert!(!String::from_utf8_lossy(&catalog.encode()).contains("lineages"));
}

#[test]
fn only_an_automatic_companion_follows_its_owner_and_a_deletion_ends_the_relation() {
    let local = |name: &str, id| {
        start(|wanted| {
            wanted.name = name.to_owned();
            wanted.id = id;
            wanted.config = TopicConfig::default();
        })
    };
    let add = |topic, name: &str, upload| {
        Command::Relation(RelationCommand::AddCompanion { topic, companion: name.parse().unwrap(), upload })
    };
    let should_be_remote =
        |catalog: &Catalog, name| catalog.topics().should_be_remote(catalog.topics().by_name(name).unwrap());
    let retries = TopicId::from_bytes([3; 16]);
    let mut catalog = cluster_at_level(FeatureLevel::V12);
    apply_all(&mut catalog, [start(|_| {}), local("failed", OTHER), local("retries", retries)]);

    let cycle = [add(OTHER, "retries", CompanionUpload::Automatic), add(retries, "failed", CompanionUpload::Automatic)];
    let manual = add(TOPIC, "failed", CompanionUpload::Manual);
    assert_stores(
        &manual.encode(),
        &format!(r#""add_companion":{{"topic":"{TOPIC}","companion":"failed","upload":"manual"}}"#),
    );
    apply_all(&mut catalog, cycle);
    apply_all(&mut catalog, [manual.clone()]);
    assert!(!should_be_remote(&catalog, "failed"));

    apply_all(&mut catalog, [add(TOPIC, "failed", CompanionUpload::Automatic), manual]);
    assert!(should_be_remote(&catalog, "retries"));
    assert_stores(&catalog.encode(), &format!(r#""companions":{{"{TOPIC}":{{"failed":"automatic"}}"#));

    apply_all(&mut catalog, [delete("failed")]);
    assert!(!String::from_utf8_lossy(&catalog.encode()).contains("companions"));
}

#[test]
fn level_13_excludes_the_companions_from_patterns_with_stable_bytes() {
    let failed = start(|wanted| {
        wanted.name = "failed".to_owned();
        wanted.id = OTHER;
        wanted.config = TopicConfig::default();
    });
    let companion = "failed".parse().unwrap();
    let add = RelationCommand::AddCompanion { topic: TOPIC, companion, upload: CompanionUpload::Manual };
    let mut catalog = cluster_at_level(FeatureLevel::V12);
    apply_all(&mut catalog, [start(|_| {}), failed, Command::Relation(add)]);
    assert_eq!(catalog.topics().by_id(OTHER).unwrap().matches_patterns(), None);

    let raise = Command::RaiseFeatureLevel { level: FeatureLevel::V13, nodes: catalog.nodes().ids().collect() };
    apply_all(&mut catalog, [raise]);
    assert_eq!(catalog.topics().by_id(OTHER).unwrap().matches_patterns(), Some(false));
    assert_eq!(catalog.topics().by_id(TOPIC).unwrap().matches_patterns(), None);
    assert_stores(&catalog.encode(), r#""properties":{"busbar.match.patterns":"false"}"#);
}

#[test]
fn only_a_stopped_cluster_is_taken_over_and_no_late_command_undoes_that() {
    let mut catalog = cluster();
    let stop = |take_overs| BucketCommand::Stop { evidence: "s3://b/c".to_owned(), take_overs };
    let take_over = |take_overs| BucketCommand::TakeOver { take_overs };
    // (command, whether the cluster is stopped, its take-overs)
    for (command, is_stopped, take_overs) in [
        (take_over(0), false, 0),
        (stop(0), true, 0),
        (take_over(0), false, 1),
        (stop(0), false, 1),
        (stop(1), true, 1),
        (take_over(0), true, 1),
    ] {
        let _ = apply(&mut catalog, &Command::Bucket(command)).unwrap();
        assert_eq!((catalog.bucket().other_history.is_some(), catalog.bucket().take_overs), (is_stopped, take_overs));
    }
    let before = catalog.encode_backup();
    let announce = BucketCommand::AnnounceBackup(Announcement { epoch: 5, number: 1, take_overs: 1 });
    let _ = apply(&mut catalog, &Command::Bucket(announce)).unwrap();
    assert_eq!((catalog.encode_backup(), catalog.bucket().backups.epoch()), (before, 5));
}

fn view() -> TopicView {
    let known = vec![TopicInfo { id: TOPIC, name: "t".parse().unwrap(), partitions: 1 }];
    TopicView { catalog_version: 1, known, gone: Vec::new() }
}

fn saved(name: &str, kind: GroupKind, offset: u64) -> SavedGroup {
    let committed = Committed { offset: Offset::new(offset), state: Bytes::from_static(b"s"), record_time_ms: 3 };
    let key = PartitionKey { topic: TOPIC, partition: PartitionId::new(0) };
    let offsets = [(key, SavedOffset { committed, text: "m".to_owned(), passes: Vec::new() })].into();
    SavedGroup {
        name: name.parse().unwrap(),
        kind,
        filter: None,
        failed_canary: None,
        last_claim: ClaimId::new(6),
        offsets,
    }
}

fn restore(shard: &mut GroupShard, group: SavedGroup) {
    let command = group::Command::Restore(Box::new(RestoreGroup { group, topics: view(), now_ms: 5 }));
    let _ = shard.apply(group::Command::decode(&command.encode()).unwrap()).into_result().unwrap();
    assert_eq!(GroupShard::decode(&shard.encode()).as_ref(), Ok(&*shard));
}

#[test]
fn a_group_keeps_its_kind_and_only_lacking_offsets_are_restored() {
    let mut shard = GroupShard::new();
    let groups = [saved("a", GroupKind::Native, 4), saved("b", GroupKind::Kafka, 4), saved("c", GroupKind::Queue, 4)];
    for group in &groups {
        restore(&mut shard, group.clone());
        restore(&mut shard, saved(group.name.as_str(), GroupKind::Native, 2));
    }
    let with_gap = groups.map(|group| SavedGroup { last_claim: ClaimId::new(6 + (1 << 30)), ..group });
    assert_eq!(shard.save(|_| true), SavedGroups(with_gap.to_vec()));
    assert_eq!(shard.save(|_| false), SavedGroups::default());
}

#[test]
fn a_canarys_rollback_is_restored_unless_the_group_has_worked_here() {
    let rule =
        CanaryRule { policy: "p".to_owned(), policy_version: 3, version: "v2".to_owned(), percent: Percent::ALL };
    let rollback = CanaryRollback { at_ms: 7, deliveries: 0, failures: 0, limit: Percent::default() };
    let canary = Canary { rule, rollback: Some(rollback) };
    let failed = SavedGroup { failed_canary: Some(canary.clone()), ..saved("a", GroupKind::Native, 4) };
    let mut shard = GroupShard::new();
    restore(&mut shard, failed.clone());
    assert_eq!(shard.group(&failed.name).unwrap().canary(), Some(&canary));

    let mut backup = shard.save(|_| true);
    assert_eq!(backup.0[0].failed_canary, None, "release 0.7.0 reads it");
    backup.add_level_15_state(&shard);
    assert_eq!(SavedGroups::decode(&backup.encode()).unwrap().0[0].failed_canary, Some(canary));

    // An operator lifts the rollback, and then restores another topic of the group.
    let lift = group::Command::SetCanary { group: failed.name.clone(), revision: 1, rule: None };
    let _ = shard.apply(lift).into_result().unwrap();
    let key = PartitionKey { topic: OTHER, partition: PartitionId::new(0) };
    let offsets = failed.offsets.values().map(|offset| (key, offset.clone())).collect();
    let mut topics = view();
    topics.known.push(TopicInfo { id: OTHER, name: "u".parse().unwrap(), partitions: 1 });
    let command = RestoreGroup { group: SavedGroup { offsets, ..failed.clone() }, topics, now_ms: 6 };
    let _ = shard.apply(group::Command::Restore(Box::new(command))).into_result().unwrap();
    let group = shard.group(&failed.name).unwrap();
    assert_eq!((group.partitions().len(), group.canary()), (2, None));
}

#[test]
fn a_groups_passes_are_restored_from_level_15() {
    let mut group = saved("a", GroupKind::Native, 4);
    let pass = Pass { claim: ClaimId::new(2), start: (Offset::new(1), Bytes::new()), end: None };
    group.offsets.values_mut().for_each(|offset| offset.passes = vec![pass.clone()]);
    let backed_up = |shard: &GroupShard| {
        let mut backup = shard.save(|_| true);
        backup.add_level_15_state(shard);
        SavedGroups::decode(&backup.encode()).unwrap().0.remove(0).offsets
    };

    let mut old = GroupShard::new();
    restore(&mut old, group.clone());
    assert_eq!(backed_up(&old), saved("a", GroupKind::Native, 4).offsets);

    let mut shard = GroupShard::new();
    for raise in [group::Command::RaiseToLevel14, group::Command::RaiseToLevel15] {
        let _ = shard.apply(raise).into_result().unwrap();
    }
    restore(&mut shard, group.clone());
    assert_eq!(backed_up(&shard), group.offsets);
}

#[test]
fn a_member_that_has_joined_early_gets_its_partition_again() {
    let mut shard = GroupShard::new();
    let name = "a".parse().unwrap();
    let group = "a".parse().unwrap();
    let topics = ["t".parse().unwrap()].into();
    let instance = Bytes::from_static(b"i");
    let join =
        Join { group, member: None, name: String::new(), instance, topics, session_timeout_ms: 900, seen: view() };
    let _ = shard.apply(group::Command::Join(join)).into_result().unwrap();
    restore(&mut shard, saved("a", GroupKind::Queue, 4));
    let group = shard.group(&name).unwrap();
    let position = group.partitions().values().next().unwrap();
    assert!(group.queue().is_none());
    assert!(position.holder.is_some());
    assert!(position.claim.get() > 1 << 30);
}

#[test]
fn a_backup_has_stable_bytes_and_detects_any_damage() {
    let groups = SavedGroups(vec![saved("a", GroupKind::Kafka, 4)]);
    assert_eq!(hex(&groups.encode()), "010161010601010101010101010101010101010101010004017306016d");
    let mut backup = Backup { written_ms: 9, content: groups.encode(), ..Backup::default() };
    assert_eq!(backup.encode()[0], 1, "release 0.3.0 reads it");
    backup.needs.raise(PartitionKey { topic: OTHER, partition: PartitionId::new(3) }, Offset::new(7));
    let bytes = backup.encode();
    assert_eq!(Backup::decode(&bytes), Ok(backup));
    assert_eq!(SavedGroups::decode(&Backup::decode(&bytes).unwrap().content), Ok(groups));
    for at in 0..bytes.len() {
        let mut damaged = bytes.to_vec();
        damaged[at] ^= 1;
        assert!(Backup::decode(&damaged).is_err());
        assert!(Backup::decode(&bytes[..at]).is_err());
    }
}

fn create_named(name: &str, id: TopicId) -> Command {
    Command::CreateTopic {
        name: name.to_owned(),
        id,
        partitions: 1,
        config: TopicConfig::default(),
        unreachable: Vec::new(),
        node_replicas_max: None,
        properties: Default::default(),
        assignments: Vec::new(),
        raft_groups: None,
    }
}

/// `events`, with the id `OTHER`, is deleted. Returns the ids of its dead letters, journal and replay topic.
fn leave_behind(catalog: &mut Catalog) -> [TopicId; 3] {
    let ids = [3, 4, 5].map(|byte| TopicId::from_bytes([byte; 16]));
    let [letters, journal, replays] = ids;
    // Dead letters that are created before their topic are no leftovers.
    apply_all(catalog, [create_named("events.dlq", letters), create_named("events", OTHER)]);
    apply_all(catalog, [create_named("events.for-group.g.replay", replays), delete("events")]);
    apply_all(catalog, [create_named("events.dlq.replays", journal)]);
    ids
}

fn names_of(catalog: &Catalog, ids: [TopicId; 3]) -> [String; 3] {
    ids.map(|id| catalog.topics().by_id(id).unwrap().name.to_string())
}

const IN_PLACE: [&str; 3] = ["events.dlq", "events.dlq.replays", "events.for-group.g.replay"];

#[test]
fn a_reuse_of_a_name_sets_the_leftovers_aside_from_level_14() {
    let stranger = start(|wanted| wanted.origin.topic = TopicId::from_bytes([7; 16]));
    for (deleted_at, reuse) in [
        (FeatureLevel::V14, create_named("events", TOPIC)),
        (FeatureLevel::V14, stranger),
        (FeatureLevel::V13, create_named("events", TOPIC)),
    ] {
        let mut catalog = cluster_at_level(deleted_at);
        let ids = leave_behind(&mut catalog);
        let raise = Command::RaiseFeatureLevel { level: FeatureLevel::V14, nodes: catalog.nodes().ids().collect() };
        apply_all(&mut catalog, [raise, reuse]);

        let names = names_of(&catalog, ids);
        let prefix = names[0].strip_suffix("events.dlq").unwrap();
        assert!(prefix.starts_with("__set-aside."), "{names:?}");
        assert_eq!(names, IN_PLACE.map(|name| format!("{prefix}{name}")));
    }

    let mut catalog = cluster_at_level(FeatureLevel::V13);
    let ids = leave_behind(&mut catalog);
    apply_all(&mut catalog, [create_named("events", TOPIC)]);
    assert_eq!(names_of(&catalog, ids), IN_PLACE);
}

#[test]
fn an_undelete_keeps_the_leftovers_in_place() {
    let mut catalog = cluster_at_level(FeatureLevel::V14);
    let ids = leave_behind(&mut catalog);
    apply_all(&mut catalog, [start(|_| {})]);
    assert_eq!(names_of(&catalog, ids), IN_PLACE);
    assert!(catalog.topics().leftovers_of("events").is_empty());
}

#[test]
fn an_opt_out_holds_for_the_leftovers_until_another_topic_takes_them_over() {
    let letters = TopicId::from_bytes([3; 16]);
    let lacks_backup = |catalog: &Catalog| catalog.topics().lacks_backup(catalog.topics().by_id(letters).unwrap());
    let mut opted_out = create_named("events", OTHER);
    let Command::CreateTopic { config, .. } = &mut opted_out else { unreachable!() };
    config.remote.backup = busbar_machine::catalog::Backup::Off;

    let mut catalog = cluster_at_level(FeatureLevel::V14);
    apply_all(&mut catalog, [opted_out, create_named("events.dlq", letters), delete("events")]);
    assert!(!lacks_backup(&catalog));

    let mut set_aside = catalog.clone();
    apply_all(&mut set_aside, [create_named("events", TOPIC)]);
    assert!(!lacks_backup(&set_aside));

    let keep = Command::Relation(RelationCommand::KeepLeftover { topic: letters });
    apply_all(&mut catalog, [keep, create_named("events", TOPIC)]);
    assert!(lacks_backup(&catalog));
}

#[test]
fn an_opt_out_outlasts_the_origin_of_replies_and_of_a_journal() {
    let [letters, journal, replies] = [3, 4, 5].map(|byte| TopicId::from_bytes([byte; 16]));
    let lacks_backup = |catalog: &Catalog, id| catalog.topics().lacks_backup(catalog.topics().by_id(id).unwrap());
    let mut opted_out = create_named("events", OTHER);
    let Command::CreateTopic { config, .. } = &mut opted_out else { unreachable!() };
    config.remote.backup = busbar_machine::catalog::Backup::Off;

    let mut catalog = cluster_at_level(FeatureLevel::V14);
    apply_all(&mut catalog, [opted_out, create_named("events.replies", replies), create_named("events.dlq", letters)]);
    apply_all(&mut catalog, [create_named("events.dlq.replays", journal), delete("events.dlq")]);
    assert!(!lacks_backup(&catalog, journal));
    apply_all(&mut catalog, [delete("events")]);
    assert!(!lacks_backup(&catalog, replies));

    apply_all(&mut catalog, [create_named("events", TOPIC)]);
    assert!(lacks_backup(&catalog, replies));
}
