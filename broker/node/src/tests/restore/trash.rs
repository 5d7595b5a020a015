//! The trash: what comes back from it, and what it gives way to. Most of these clusters have no bucket.

use std::sync::Arc;

use busbar_broker::config::Millis;
use busbar_machine::{
    catalog::{BucketCommand, Catalog, Cleanup, Command, Deletion, FeatureLevel, TopicConfig, TrashCommand},
    transaction::Outcome,
};
use busbar_proto::{
    NodeId, Reason, TopicId,
    ops::{self, restored_topic::Status},
};

use super::{
    FIRST, Site,
    mishaps::{purge, restore_with, undelete},
    opted_out, remote,
};
use crate::tests::{
    CONTEXT, TIMEOUT, TOPIC, TestCluster, create_with, eventually, publish, remote::send, transactions::Writer, until,
};

async fn start() -> Site {
    Site::start(&Arc::default(), None, 1).await
}

async fn delete(site: &Site, name: &str) {
    site.node.broker().topics.delete(&CONTEXT, name.to_owned()).await.unwrap();
}

/// Creates topics with two records each.
async fn fill(site: &Site, names: &[&str]) {
    for name in names {
        site.create(name, 1, TopicConfig::default()).await;
        site.publish(name, 2).await;
    }
}

fn names(catalog: &Catalog) -> Vec<String> {
    let names = catalog.topics().iter().map(|topic| topic.name.to_string());
    names.filter(|name| name != "__groups").collect()
}

fn deletions(catalog: &Catalog) -> Vec<String> {
    catalog.topics().deletions().iter().map(|trashed| trashed.topic.name.to_string()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undelete_needs_no_bucket_and_brings_back_the_same_topic() {
    let site = start().await;
    fill(&site, &["orders", "orders.dlq"]).await;
    site.commit("reader", "orders", 1).await;
    let id = site.topic("orders").id;
    let records = site.records("orders").await;

    delete(&site, "orders").await;
    assert!(names(&site.catalog()).is_empty());
    until("the offsets are hidden", || site.offsets().is_empty()).await;
    fill(&site, &["orders"]).await;
    site.commit("reader", "orders", 2).await;
    let site = site.restart(|_| {}).await;
    assert_eq!(undelete(&site, "orders").await.unwrap_err().reason, Reason::TopicExists);

    let restore = restore_with(&site, |request| {
        request.deleted = true;
        request.topics = vec!["orders".to_owned()];
        request.new_name = "old".to_owned();
    });
    let report = restore.await.unwrap();
    let statuses: Vec<_> = report.topics.iter().map(|topic| (topic.name.as_str(), topic.status())).collect();
    assert_eq!(statuses, [("old", Status::Undeleted), ("old.dlq", Status::Undeleted)]);
    assert_eq!(site.topic("old").id, id);
    assert_eq!(site.records("old").await, records);
    until("the offsets are back", || site.offsets() == ["reader old 1 9 note", "reader orders 2 9 note"]).await;
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn at_its_expiry_a_topic_leaves_only_the_dead_letters_that_nobody_has_deleted() {
    let site = start().await;
    fill(&site, &["waiting", "waiting.dlq", "waiting.dlq.replays", "named", "named.dlq", "empty"]).await;
    site.create("empty.dlq", 1, TopicConfig::default()).await;
    site.commit("reader", "waiting", 1).await;
    let letters = site.records("waiting.dlq").await;
    for name in ["waiting", "named", "named.dlq", "empty"] {
        delete(&site, name).await;
    }
    let again = site.node.broker().topics.delete(&CONTEXT, "named.dlq".to_owned()).await;
    assert_eq!(again.unwrap_err().reason, Reason::UnknownTopic);

    let site = site.restart(|config| config.retention.erase_within_ms = Millis::new(1_000)).await;
    site.wait(|catalog| catalog.topics().trash().is_empty()).await;
    let left = names(&site.catalog());
    let suffixes: Vec<_> =
        left.iter().map(|name| Some(name.strip_prefix("__set-aside.")?.split_once('.')?.1)).collect();
    assert_eq!(suffixes, [Some("waiting.dlq"), Some("waiting.dlq.replays")]);
    assert_eq!(site.records(&left[0]).await, letters);

    let broker = site.node.broker();
    until("the replicas are removed", || broker.partitions().len() == 2).await;
    let has_forgotten = || broker.shards().first().is_some_and(|shard| shard.read().hidden_topics().is_empty());
    until("the shard drops the offsets", has_forgotten).await;
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_sets_dead_letters_aside_only_while_one_waits() {
    let site = start().await;
    for (name, replayed) in [("settled", "0-1"), ("waiting", "0")] {
        let letters = format!("{name}.dlq");
        let journal = format!("{letters}.replays");
        fill(&site, &[name, &letters]).await;
        site.create(&journal, 1, TopicConfig::default()).await;
        let replica = site.replicas(&journal).await.remove(0);
        for entry in [format!("{} 0 {replayed} {name}", site.topic(&letters).id), "end".to_owned()] {
            send(&replica, 1_000, "", Some(&entry)).await.await.unwrap().unwrap();
        }
        delete(&site, name).await;
    }

    // Unlike a request, an expiry waits for the leaders.
    let site = site.restart(|config| config.retention.erase_within_ms = Millis::new(1_000)).await;
    site.wait(|catalog| catalog.topics().trash().is_empty()).await;
    let left = names(&site.catalog());
    let suffixes: Vec<_> =
        left.iter().map(|name| Some(name.strip_prefix("__set-aside.")?.split_once('.')?.1)).collect();
    assert_eq!(suffixes, [Some("waiting.dlq"), Some("waiting.dlq.replays")]);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_trash_gives_way_to_a_creation_and_all_to_a_filling_disk() {
    let site = start().await.restart(|config| config.limits.replicas_max = 3).await;
    let topics = &site.node.broker().topics;
    for name in ["a", "b", "c"] {
        fill(&site, &[name]).await;
        delete(&site, name).await;
    }

    topics.create(&CONTEXT, "live".parse().unwrap(), 1, TopicConfig::default()).await.unwrap();
    site.wait(|catalog| deletions(catalog) == ["b", "c"]).await;

    // This is above the reserve, so publishes go on.
    site.disk.files.set_capacity(Some(400 << 20));
    site.wait(|catalog| catalog.topics().trash().is_empty()).await;
    site.publish("live", 1).await;
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trash_counts_in_no_quota_until_an_undelete() {
    let site = start().await;
    let set_quota = async |limits: &str| {
        let policy = format!("name: team\nstorage_quota: {{{limits}}}");
        site.node.broker().policies.apply(&CONTEXT, policy.as_bytes(), Default::default()).await.unwrap();
    };
    fill(&site, &["old"]).await;
    set_quota("topics: 1").await;
    delete(&site, "old").await;
    site.create("new", 1, TopicConfig::default()).await;

    for (limits, cause) in [("topics: 1", "allows 1 topics"), ("bytes: 100", "to which this would add")] {
        set_quota(limits).await;
        let refusal = undelete(&site, "old").await.unwrap_err();
        assert!(refusal.message.contains(cause), "{refusal}");
    }
    set_quota("topics: 2").await;
    undelete(&site, "old").await.unwrap();
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_purge_the_bucket_has_the_last_deletion_and_the_dead_letters_return() {
    let site = Site::start(&Arc::default(), Some(FIRST), 1).await;
    let site = site.restart(|config| config.remote.upload_within_ms = Millis::new(3_600_000)).await;
    for name in ["orders", "orders.dlq"] {
        site.create(name, 1, remote(Cleanup::Delete)).await;
        site.publish(name, 2).await;
    }
    site.commit("reader", "orders", 1).await;
    delete(&site, "orders").await;
    undelete(&site, "orders").await.unwrap();
    until("the offset is back", || site.offsets() == ["reader orders 1 9 note"]).await;

    site.publish("orders", 1).await;
    site.commit("reader", "orders", 3).await;
    let records = site.records("orders").await;
    let letters_id = site.topic("orders.dlq").id;
    purge(&site, "orders").await;

    let report = undelete(&site, "orders").await.unwrap();
    assert!(report.is_complete, "{report:?}");
    assert_eq!(report.topics[0].status(), Status::Started);
    assert_eq!(site.records("orders").await, records);
    assert_eq!(site.topic("orders.dlq").id, letters_id);
    assert_eq!(site.offsets(), ["reader orders 3 -1 note"]);
    site.node.shutdown().await;
}

const FAMILY: [&str; 3] = ["orders", "orders.dlq", "orders.dlq.replays"];

async fn fill_with_backups(site: &Site, names: &[&str]) {
    for name in names {
        site.create(name, 1, remote(Cleanup::Delete)).await;
        site.publish(name, 2).await;
    }
}

async fn undelete_as(site: &Site, topic: &str, name: &str) -> ops::StartRestoreResponse {
    let restore = restore_with(site, |request| {
        request.deleted = true;
        request.topics = vec![topic.to_owned()];
        request.new_name = name.to_owned();
    });
    restore.await.unwrap()
}

/// Leaves `orders` only in the bucket and its dead letters in the trash, as two deletions during an upgrade do.
async fn delete_around_an_upgrade() -> Site {
    let site = Site::start_at_level_14(&Arc::default(), FIRST).await;
    fill_with_backups(&site, &FAMILY).await;
    delete(&site, "orders").await;
    let site = site.restart(|config| config.cluster.feature_level_max = None).await;
    delete(&site, "orders.dlq").await;
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undelete_from_the_bucket_takes_the_dead_letters_from_the_trash() {
    for name in ["orders", "old"] {
        let site = delete_around_an_upgrade().await;
        let letters_id = site.catalog().topics().deletions()[0].topic.id;

        let report = undelete_as(&site, "orders", name).await;
        assert!(report.is_complete, "{report:?}");
        let statuses: Vec<_> = report.topics.iter().map(ops::RestoredTopic::status).collect();
        assert_eq!(statuses, [Status::Started, Status::Undeleted, Status::Undeleted]);
        assert_eq!(names(&site.catalog()), FAMILY.map(|it| it.replace("orders", name)));
        let letters = format!("{name}.dlq");
        assert_eq!(site.topic(&letters).id, letters_id);
        assert_eq!(site.records(&letters).await[0].1.len(), 2);
        assert!(site.catalog().topics().closed_leftovers().is_empty());
        site.node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_that_were_deleted_first_return_with_their_journal() {
    for is_purged in [false, true] {
        let site = Site::start(&Arc::default(), Some(FIRST), 1).await;
        fill_with_backups(&site, &FAMILY).await;
        if is_purged {
            purge(&site, "orders.dlq").await;
        } else {
            delete(&site, "orders.dlq").await;
        }
        purge(&site, "orders").await;

        let report = undelete(&site, "orders").await.unwrap();
        assert!(report.is_complete, "{report:?}");
        assert_eq!(names(&site.catalog()), FAMILY);
        site.node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_that_stay_in_the_trash_are_reported_and_can_follow() {
    let site = delete_around_an_upgrade().await;
    site.create("orders.dlq", 1, opted_out()).await;
    let report = undelete(&site, "orders").await.unwrap();
    assert!(!report.is_complete, "{report:?}");
    assert!(report.warnings[0].starts_with("topic orders.dlq is left in the trash"), "{report:?}");

    site.submit(Command::DeleteTopic { name: "orders.dlq".to_owned(), id: None }).await.unwrap();
    let letters_id = site.catalog().topics().deletions()[0].topic.id;
    undelete(&site, &letters_id.to_string()).await.unwrap();
    assert_eq!(names(&site.catalog()), FAMILY);
    assert!(site.catalog().topics().closed_leftovers().is_empty());
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undelete_from_the_bucket_leaves_a_later_owners_dead_letters_in_the_trash() {
    let site = Site::start(&Arc::default(), Some(FIRST), 1).await;
    fill_with_backups(&site, &["orders"]).await;
    purge(&site, "orders").await;
    fill_with_backups(&site, &FAMILY).await;
    delete(&site, "orders.dlq").await;

    let report = undelete_as(&site, "orders", "old").await;
    assert!(report.is_complete, "{report:?}");
    assert_eq!(names(&site.catalog()), ["old", "orders"]);
    assert_eq!(deletions(&site.catalog()), ["orders.dlq"]);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_early_purge_waits_for_the_last_upload() {
    let site = Site::start(&Arc::default(), Some(FIRST), 1).await;
    site.create("orders", 1, remote(Cleanup::Delete)).await;
    site.create("local", 1, opted_out()).await;
    site.publish("orders", 2).await;
    site.publish("local", 2).await;

    // The command alone uploads nothing, so the topic looks as it does during its upload.
    let id = site.topic("orders").id;
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let deletion =
        Deletion { name: "orders".into(), id, number: 1, principal: "ann".into(), now_ms, spared: Vec::new() };
    site.submit(Command::Trash(TrashCommand::Delete(deletion))).await.unwrap();
    delete(&site, "local").await;

    site.disk.files.set_capacity(Some(400 << 20));
    site.wait(|catalog| deletions(catalog) == ["orders"]).await;
    site.submit(Command::Bucket(BucketCommand::NoteUploaded(id))).await.unwrap();
    site.wait(|catalog| catalog.topics().trash().is_empty()).await;
    site.node.shutdown().await;
}

async fn start_three() -> TestCluster {
    let cluster = TestCluster::start_with_three_voters().await;
    for broker in cluster.brokers() {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V15).await);
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn trash_that_has_no_other_node_is_purged_for_a_drain() {
    let cluster = start_three().await;
    let broker = cluster.broker(0);
    broker.cluster_admin.drain_node(&CONTEXT, NodeId::new(3)).await.unwrap_err();

    broker.topics.delete(&CONTEXT, TOPIC.to_string()).await.unwrap();
    broker.cluster_admin.drain_node(&CONTEXT, NodeId::new(3)).await.unwrap();
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.topics().trash().is_empty()).await);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 15 s"]
async fn trash_without_a_leader_is_purged_for_a_transaction() {
    const LONELY: TopicId = TopicId::from_bytes([7; 16]);
    let mut cluster = start_three().await;
    create_with(cluster.broker(0), LONELY, TopicConfig { replicas: 1, ..TopicConfig::default() }).await;
    let brokers: Vec<_> = cluster.brokers().map(|broker| &**broker).collect();
    for broker in &brokers {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.topics().by_id(LONELY).is_some()).await);
    }
    publish(&brokers, LONELY, b"plain").await;
    let mut writer = Writer::init(&brokers, "a").await;
    writer.send(&brokers, LONELY, 0).await.unwrap();
    brokers[0].topics.delete(&CONTEXT, LONELY.to_string()).await.unwrap();

    let has_replica = |node: &usize| brokers[*node].partitions().iter().any(|it| it.set().topic() == LONELY);
    let holder = eventually("a node has the replica", async || (0..3).find(has_replica)).await;
    cluster.stop(holder).await;
    let brokers: Vec<_> = cluster.brokers().map(|broker| &**broker).collect();
    writer.end(&brokers, Outcome::Commit).await;
    assert!(brokers[0].catalog().wait_until(TIMEOUT, |catalog| catalog.topics().trash().is_empty()).await);
    writer.send(&brokers, TOPIC, 0).await.unwrap();
    cluster.shutdown().await;
}
