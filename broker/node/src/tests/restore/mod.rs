//! Tests of backups and restores between clusters of one node, with buckets in memory.

mod comparison;
mod default_backups;
mod erasures;
mod flush;
mod mishaps;
mod relations;
mod site;
mod trash;

use std::{collections::BTreeMap, sync::Arc};

use busbar_broker::{config::Millis, partition::Replica, service::groups::kafka::offsets};
use busbar_env::bucket::MemoryBuckets;
use busbar_machine::{
    catalog::{
        AclCommand, Catalog, Cleanup, Command, Effect, Footprint, Origin, Permission, PolicyAction, PolicyCommand,
        PolicyDocument, RemoteConfig, RestoreCommand, RestoredTopic, Right, Subject, TopicConfig,
    },
    group::SavedGroups,
    transaction::Outcome,
};
use busbar_proto::{Offset, PartitionId, ProducerId, Reason, TopicId, ops::restored_topic::Status};
use bytes::Bytes;

use self::site::{Site, objects, opted_out, remote};
use super::{CONTEXT, settings, transactions::Writer, until};

const FIRST: &str = "file:///first";
const SECOND: &str = "file:///second";
const THIRD: &str = "file:///third";

/// Overwrites the records in a bucket, until the result is called. Their sizes stay, so a restore begins.
fn hide_records(buckets: &MemoryBuckets, url: &str) -> impl FnOnce() + use<> {
    let hidden = objects(buckets, url, "/objects/");
    let bucket = buckets.bucket(url);
    bucket.objects.lock().extend(hidden.iter().map(|(path, bytes)| (path.clone(), vec![0; bytes.len()].into())));
    move || bucket.objects.lock().extend(hidden)
}

const TOPICS: [&str; 4] = ["grown", "plain", "state", "transactions"];

/// A source with every kind of topic, and with offsets. All is in its bucket.
async fn source(buckets: &Arc<MemoryBuckets>) -> Site {
    let site = Site::start(buckets, Some(FIRST), 1).await;
    site.create("grown", 3, remote(Cleanup::Delete)).await;
    site.create("local", 1, opted_out()).await;
    site.create("plain", 1, remote(Cleanup::Delete)).await;
    site.create("state", 2, remote(Cleanup::Compact)).await;
    site.create("transactions", 1, remote(Cleanup::Delete)).await;
    site.grow("grown", 5).await.unwrap();
    for name in ["grown", "local", "state"] {
        site.publish(name, 8).await;
    }
    // The manifest with the later records has the new start too.
    site.publish("plain", 4).await;
    site.replicas("plain").await[0].set().trim(&[(PartitionId::new(0), Offset::new(3))]).await.unwrap();
    site.publish("plain", 4).await;
    let brokers = [&**site.node.broker()];
    let id = site.topic("transactions").id;
    let mut writer = Writer::init(&brokers, "writer").await;
    for outcome in [Outcome::Commit, Outcome::Abort, Outcome::Commit, Outcome::Abort] {
        writer.send(&brokers, id, 0).await.unwrap();
        writer.end(&brokers, outcome).await;
    }
    let replica = site.replicas("transactions").await.remove(0);
    until("the last marker is stored", || replica.bounds().1.get() == 8).await;
    for (group, topic, offset) in [
        ("ahead", "grown", 99),
        ("behind", "plain", 1),
        ("reader", "plain", 5),
        ("reader", "local", 2),
        ("reader", "state", 8),
    ] {
        site.commit(group, topic, offset).await;
    }
    site.wait_for_backup().await;
    site
}

const RESTORED_OFFSETS: [&str; 4] =
    ["ahead grown 8 -1 note", "behind plain 3 -1 note", "reader plain 5 -1 note", "reader state 8 -1 note"];

async fn all_records(site: &Site) -> Vec<((Offset, Offset), Vec<(u64, String)>)> {
    let mut all = Vec::new();
    for name in TOPICS {
        all.extend(site.records(name).await);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_has_the_same_records_and_outlives_its_source() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let records = all_records(&first).await;
    let theirs = first.catalog();
    first.node.shutdown().await;
    let before = objects(&buckets, FIRST, "");

    let second = Site::start(&buckets, Some(SECOND), 3).await;
    let early_id = second.node.broker().producers.allocate(&CONTEXT).await.unwrap();
    let report = second.restore(FIRST, &[]).await;
    assert!(report.is_complete, "{report:?}");
    assert!(report.warnings.is_empty(), "{report:?}");
    assert!(report.skipped.is_empty(), "{report:?}");
    let clamped: Vec<_> = report.groups.iter().map(|it| (it.name.as_str(), it.clamped_partitions)).collect();
    assert_eq!(clamped, [("ahead", 1), ("behind", 1), ("reader", 0)]);
    assert_eq!((report.topics[1].name.as_str(), report.topics[1].status()), ("local", Status::Empty));
    assert_eq!(all_records(&second).await, records);
    assert_eq!(second.offsets(), RESTORED_OFFSETS);
    let grown = second.topic("grown");
    let was = theirs.topics().by_name("grown").unwrap();
    assert_eq!((&grown.earlier_counts, &grown.properties), (&was.earlier_counts, &was.properties));
    assert_ne!(grown.id, was.id);
    assert_eq!(grown.groups().count(), 3);
    assert!(grown.config.remote.expires_from_ms.is_some());
    let id = second.node.broker().producers.allocate(&CONTEXT).await.unwrap();
    let floor = second.catalog().restores().producer_floor().unwrap();
    assert!(early_id < floor, "{early_id}, {floor}, {id}");
    assert!(theirs.producers().next_id() < floor, "{early_id}, {floor}, {id}");
    assert!(floor <= id, "{early_id}, {floor}, {id}");

    second.publish("plain", 2).await;
    let is_copied = |replica: &Arc<Replica>| {
        let status = replica.set().remote().status.lock();
        !replica.set().config().remote.is_enabled
            || (status.bytes > 0 && !replica.set().remote().reads_source(&replica.config()))
    };
    until("nothing is read from the source", || second.node.broker().partitions().iter().all(is_copied)).await;
    assert_eq!(objects(&buckets, FIRST, ""), before);
    let again = second.restore(FIRST, &["plain"]).await;
    assert_eq!((again.topics[0].status(), again.groups.len()), (Status::AlreadyRestored, 0));
    let records = all_records(&second).await;
    buckets.bucket(FIRST).objects.lock().clear();
    let second = second.restart(|_| {}).await;
    assert_eq!(all_records(&second).await, records);
    assert_eq!(second.records("plain").await[0].0, (Offset::new(3), Offset::new(10)));
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_a_bucket_downloads_and_a_failure_shows_until_it_ends() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let records = all_records(&first).await;
    first.node.shutdown().await;
    let show_records = hide_records(&buckets, FIRST);

    let second = Site::start(&buckets, None, 1).await;
    second.start_restore(FIRST, &[]).await.unwrap();
    let has_failed = |it: &Catalog| it.restores().running().values().all(|progress| progress.failure.is_some());
    second.wait(has_failed).await;
    assert_eq!(second.node.broker().restores.list(&CONTEXT).await.unwrap().restores.len(), TOPICS.len());
    assert_eq!(second.grow("plain", 2).await.unwrap_err().reason, Reason::FailedPrecondition);
    second.submit(Command::DeleteTopic { name: "plain".to_owned(), id: None }).await.unwrap();
    let second = second.restart(|_| {}).await;
    let again = second.start_restore(FIRST, &["plain", "state"]).await.unwrap();
    assert_eq!(again.topics.iter().map(|it| it.status()).collect::<Vec<_>>(), [Status::Started, Status::Continued]);
    show_records();
    second.wait(|catalog| catalog.restores().running().is_empty()).await;
    buckets.bucket(FIRST).objects.lock().clear();
    assert_eq!(all_records(&second).await, records);
    assert_eq!(second.offsets(), RESTORED_OFFSETS);
    assert!(!second.topic("plain").config.remote.is_enabled);
    second.publish("transactions", 1).await;
    assert_eq!(second.records("transactions").await[0].1.iter().map(|it| it.0).collect::<Vec<_>>(), [0, 4, 8]);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_still_reads_its_source_can_be_restored() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let records = first.records("grown").await;
    first.node.shutdown().await;
    let show_records = hide_records(&buckets, FIRST);
    let second = Site::start(&buckets, Some(SECOND), 1).await;
    second.restore(FIRST, &["grown"]).await;
    second.wait_for_backup().await;
    second.node.shutdown().await;

    buckets.bucket(FIRST).objects.lock().retain(|path, _| !path.contains("/objects/"));
    let third = Site::start(&buckets, Some(THIRD), 1).await;
    let refusal = third.start_restore(SECOND, &["grown"]).await.unwrap_err();
    let report = third.restore(SECOND, &[]).await;
    assert!(refusal.message.contains(FIRST), "{refusal} {report:?}");
    assert!(report.skipped[0].reason.contains(FIRST), "{refusal} {report:?}");
    assert!(!report.is_complete);
    assert_eq!(third.catalog().topics().iter().count(), 0);
    show_records();
    third.restore(SECOND, &[]).await;
    assert_eq!(third.records("grown").await, records);
    assert_eq!(third.offsets(), RESTORED_OFFSETS[..1]);
    third.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_restore_adds_users_rules_and_policies_and_replaces_nothing() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let second = Site::start(&buckets, Some(FIRST), 1).await;
    let rule = |effect, principal: &str| {
        let permissions = vec![Permission { right: Right::Admin, name: None }];
        Command::Acl(AclCommand::Add { effect, subject: Subject::Principal(principal.parse().unwrap()), permissions })
    };
    for (site, name) in [(&first, "both"), (&first, "shop"), (&second, "both")] {
        site.node.broker().users.create(&CONTEXT, name).await.unwrap();
    }
    for (site, effect, principal) in [
        (&first, Effect::Allow, "shop"),
        (&first, Effect::Allow, "both"),
        (&first, Effect::Allow, "bo*"),
        (&first, Effect::Deny, "an*"),
        (&second, Effect::Allow, "anonymous"),
    ] {
        site.submit(rule(effect, principal)).await.unwrap();
    }
    let footprint = Footprint { targets: vec!["local".to_owned()], ..Footprint::default() };
    let document =
        PolicyDocument { name: "copy".to_owned(), text: "text".to_owned(), json: "{}".to_owned(), footprint };
    let action = PolicyAction::Apply(vec![document]);
    let policy = PolicyCommand { number: 1, author: "ann".to_owned(), now_ms: 7, expected_version: None, action };
    first.submit(Command::Policies(policy)).await.unwrap();
    second.create("plain", 1, TopicConfig::default()).await;
    second.commit("reader", "plain", 0).await;
    first.wait_for_backup().await;
    let own = second.catalog();

    assert_eq!(second.start_restore(FIRST, &["state", "plain"]).await.unwrap_err().reason, Reason::FailedPrecondition);
    assert!(second.catalog().topics().by_name("state").is_none());
    let report = second.restore(FIRST, &[]).await;
    let catalog = second.catalog();
    let skipped: Vec<_> = report.skipped.iter().map(|it| it.kind.as_str()).collect();
    assert_eq!((skipped, report.is_complete), (vec!["topic", "acl", "acl", "user"], false));
    assert_eq!(report.skipped[2].reason, "user both of this cluster is not the source's");
    assert!(report.warnings[0].ends_with("also gives rights to user both of this cluster"), "{report:?}");
    assert_eq!((report.users, report.acl_rules, report.policies), (1, 2, 1));
    assert_eq!(catalog.users().get("both"), own.users().get("both"));
    assert_eq!(catalog.users().get("shop").unwrap().token, first.catalog().users().get("shop").unwrap().token);
    assert_eq!(catalog.policies().in_force().map(|it| it.applied.at_ms).collect::<Vec<_>>(), [7]);
    assert_eq!(second.offsets(), [RESTORED_OFFSETS[0], "reader plain 0 9 note", RESTORED_OFFSETS[3]]);
    second.node.broker().users.delete(&CONTEXT, "shop").await.unwrap();
    assert_eq!(second.restore(FIRST, &[]).await.users, 0);
    assert!(second.catalog().users().get("shop").is_none(), "a revocation is undone");
    first.node.shutdown().await;
    second.node.shutdown().await;
}

/// A client that is told of no offset would start at the latest offset.
#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_client_is_not_told_of_no_offset_before_its_shard_is_restored() {
    let site = Site::start(&Arc::default(), None, 1).await;
    site.create("other", 1, TopicConfig::default()).await;
    site.commit("reader", "other", 0).await;
    let id = TopicId::from_bytes([5; 16]);
    let remote = RemoteConfig { is_restoring: true, ..RemoteConfig::default() };
    let wanted = RestoredTopic {
        name: "events".to_owned(),
        id,
        origin: Origin { url: FIRST.to_owned(), path: String::new(), cluster: "first".to_owned(), topic: id },
        config: TopicConfig { remote, ..TopicConfig::default() },
        properties: BTreeMap::new(),
        layout: vec![(1, 1)],
        offset_backups: 1,
        offset_pins: Vec::new(),
        findings: Vec::new(),
        producer_floor: ProducerId::new(1),
        unreachable: Vec::new(),
        node_replicas_max: 100,
    };
    site.submit(Command::Restore(RestoreCommand::Start(Box::new(wanted)))).await.unwrap();
    let fetch = async |topic: &str| {
        let topics = Some(vec![(topic.to_owned(), vec![(0, ())])]);
        offsets::fetch(&site.node.broker().kafka_groups, &CONTEXT, "reader", None, topics, false).await
    };
    assert!(fetch("events").await.unwrap_err().to_string().contains("being restored"));
    assert!(fetch("other").await.is_ok());
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_topic_and_old_backups_leave_the_bucket_and_nothing_else_does() {
    let buckets: Arc<MemoryBuckets> = Arc::default();
    let site = source(&buckets).await.restart(|config| config.retention.erase_within_ms = Millis::new(1_000)).await;
    let cluster = site.catalog().incarnation().unwrap().to_owned();
    let deleted = site.topic("grown").id;
    let unknown = format!("{cluster}/topics/{}/0/objects/1", TopicId::from_bytes([7; 16]));
    buckets.bucket(FIRST).objects.lock().insert(unknown.clone(), Bytes::new());
    site.submit(Command::DeleteTopic { name: "grown".to_owned(), id: None }).await.unwrap();
    site.wait(|catalog| catalog.deleted_topics().iter().count() == 0).await;
    assert_eq!((site.objects(&deleted.to_string()).len(), site.objects(&unknown).len()), (0, 1));
    site.wait_for_backup().await;
    until("one backup of each is left", || site.objects("/catalog/").len() + site.objects("/groups/").len() == 2).await;
    let saved = SavedGroups::decode(&site.newest_backup("/groups/").unwrap()).unwrap();
    assert_eq!(saved.0.iter().map(|group| group.name.as_str()).collect::<Vec<_>>(), ["behind", "reader"]);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_adds_the_defaults_that_the_cluster_lacks_and_can_use() {
    let buckets = Arc::default();
    let first = Site::start(&buckets, Some(FIRST), 1).await;
    first.create("plain", 1, remote(Cleanup::Delete)).await;
    first.publish("plain", 1).await;
    first.commit("reader", "plain", 1).await;
    let file = "defaults: {replicas: 3, retention: 1d, retention_bytes: 1GiB, remote: true}";
    settings::apply(&first.node, file, "").await.unwrap();
    first.wait_for_backup().await;
    first.node.shutdown().await;

    let second = Site::start(&buckets, None, 1).await;
    settings::apply(&second.node, "defaults: {retention_bytes: 2GiB}", "").await.unwrap();
    let report = second.restore(FIRST, &[]).await;
    let skipped: Vec<&str> = report.skipped.iter().map(|item| item.name.as_str()).collect();
    assert_eq!(skipped, ["default.replication.factor", "log.retention.bytes", "busbar.remote.storage.enable"]);
    let exported = settings::export(&second.node).await;
    assert!(exported.starts_with("defaults:\n  retention: 1d\n  retention_bytes: 2GiB\ntopics:"), "{exported}");
    assert_eq!(second.topic("plain").config.retention_ms, None);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_topic_keeps_its_key_index_and_has_another_incarnation() {
    let buckets = Arc::default();
    let first = Site::start(&buckets, Some(FIRST), 1).await;
    first.create("keyed", 1, TopicConfig { key_index: true, ..remote(Cleanup::Delete) }).await;
    first.publish("keyed", 8).await;
    first.wait_for_backup().await;
    let incarnation = first.catalog().incarnation_of(first.topic("keyed").id);
    first.node.shutdown().await;

    let second = Site::start(&buckets, Some(SECOND), 1).await;
    let report = second.restore(FIRST, &[]).await;
    assert!(!report.topics[0].reads_source, "the index needs all records on the node");
    assert_ne!(second.catalog().incarnation_of(second.topic("keyed").id), incarnation);
    assert!(second.topic("keyed").config.may_have_gaps());

    let replica = second.replicas("keyed").await.remove(0);
    let keys = [b"0", b"7", b"8"].map(|key| busbar_proto::compaction::KeyHash::of(key));
    let lookup = async {
        loop {
            if let Ok(found) = replica.key_index().unwrap().lookup(&keys).await {
                return found.versions;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    let versions = tokio::time::timeout(super::TIMEOUT, lookup).await.unwrap();
    assert_eq!(versions, [Some(Offset::new(0)), Some(Offset::new(7)), None]);
    second.node.shutdown().await;
}
