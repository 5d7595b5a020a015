//! Companions with any name, ancestors, and the objects that an undeleted topic still reads.

use std::sync::Arc;

use busbar_broker::config::Millis;
use busbar_machine::catalog::{
    BucketCommand, Cleanup, Command, CompanionUpload, Entity, EntityChange, RelationCommand, TopicConfig,
};
use busbar_proto::TopicId;

use super::{
    FIRST, SECOND, Site, hide_records,
    mishaps::{purge, restore_with, undelete},
    remote,
};
use crate::tests::{CONTEXT, until};

async fn add_companion(site: &Site, topic: &str, companion: &str) {
    site.node.broker().relations.add_companion(&CONTEXT, topic, companion).await.unwrap();
}

async fn wait_for_upload(site: &Site, name: &str) {
    let manifests = format!("{}/0/manifests/", site.topic(name).id);
    until("the topic has a manifest", || !site.objects(&manifests).is_empty()).await;
    site.wait_for_backup().await;
}

async fn ancestors(site: &Site, name: &str) -> Vec<(TopicId, Vec<u64>)> {
    let listed = site.node.broker().relations.ancestors(&CONTEXT, site.topic(name).id).await.unwrap();
    listed
        .into_iter()
        .map(|ancestor| (TopicId::from_slice(&ancestor.topic_id).unwrap(), ancestor.shared_ends))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn companions_and_earlier_ids_follow_a_topic_through_a_restore_and_an_undeletion() {
    let names = ["failed", "failed.replays", "jobs"];
    let buckets = Arc::default();
    let first = Site::start(&buckets, Some(FIRST), 1).await;
    first.create("jobs", 1, remote(Cleanup::Delete)).await;
    for name in ["failed", "failed.replays", "unrelated"] {
        first.create(name, 2, TopicConfig::default()).await;
    }
    first.publish("failed", 2).await;
    add_companion(&first, "jobs", "failed").await;
    for name in names {
        wait_for_upload(&first, name).await;
    }
    let first_id = first.topic("failed").id;
    first.node.shutdown().await;

    let second = Site::start(&buckets, Some(SECOND), 1).await;
    let report = second.restore(FIRST, &["jobs"]).await;
    assert_eq!(report.topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), names);

    second.publish("failed", 1).await;
    second.wait_for_backup().await;
    let second_id = second.topic("failed").id;
    let letters = second.records("failed").await;
    for name in ["failed.replays", "failed", "jobs"] {
        purge(&second, name).await;
    }

    assert_eq!(undelete(&second, "jobs").await.unwrap().topics.len(), 3);
    assert_eq!(second.records("failed").await, letters);
    assert_eq!(ancestors(&second, "failed").await, [(second_id, vec![3, 3]), (first_id, vec![2, 2])]);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_companion_that_was_never_uploaded_makes_a_restore_incomplete() {
    let buckets = Arc::default();
    let first = Site::start_at_level_14(&buckets, FIRST).await;
    first.create("jobs", 1, remote(Cleanup::Delete)).await;
    for name in ["recorded", "approved"] {
        first.create(name, 1, TopicConfig::default()).await;
    }

    let topic = first.topic("jobs").id;
    let companion = "recorded".parse().unwrap();
    let record = RelationCommand::AddCompanion { topic, companion, upload: CompanionUpload::Manual };
    first.submit(Command::Relation(record)).await.unwrap();

    // Release 0.4.0 stores only this setting.
    let texts = [("busbar.dead.letter.approved.jobs".to_owned(), Some("approved".to_owned()))].into();
    let approve = EntityChange { entity: Entity::Group("q".to_owned()), number: 1, values: [].into(), texts };
    first.submit(Command::ConfigureEntity(approve)).await.unwrap();
    wait_for_upload(&first, "jobs").await;
    first.node.shutdown().await;

    let second = Site::start(&buckets, None, 1).await;
    let report = second.restore(FIRST, &["jobs"]).await;
    assert!(!report.is_complete, "{report:?}");
    for name in ["recorded", "approved"] {
        let expected = format!("topic {name} had no backup");
        assert!(report.warnings.iter().any(|warning| warning.starts_with(&expected)), "{report:?}");
    }
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_stay_while_a_topic_that_was_deleted_again_needs_them() {
    let buckets = Arc::default();
    let site = Site::start(&buckets, Some(FIRST), 1).await;
    site.create("orders", 1, remote(Cleanup::Delete)).await;
    site.create("control", 1, remote(Cleanup::Delete)).await;
    site.publish("orders", 8).await;
    wait_for_upload(&site, "orders").await;
    let records = site.records("orders").await;
    let first_id = site.topic("orders").id;
    let control_id = site.topic("control").id;
    purge(&site, "orders").await;
    purge(&site, "control").await;

    // The undeleted topic can't copy the hidden objects, so its manifest keeps naming the first directory.
    let show_records = hide_records(&buckets, FIRST);
    undelete(&site, "orders").await.unwrap();
    let second_id = site.topic("orders").id;
    site.wait(|catalog| catalog.deleted_topics().restorable().values().all(|topic| topic.deleted_ms.is_some())).await;

    // A node without a bucket dates no deletion, so the second deletion can get a time that never expires.
    let site = site.restart(|config| config.remote.url = None).await;
    site.submit(Command::DeleteTopic { name: "orders".to_owned(), id: None }).await.unwrap();
    site.submit(Command::Bucket(BucketCommand::DateDeletions { now_ms: i64::MAX / 2 })).await.unwrap();
    show_records();

    let restarted = site.restart(|config| {
        config.remote.url = Some(FIRST.to_owned());
        config.retention.erase_within_ms = Millis::new(1_000);
    });
    let site = restarted.await;
    site.wait(|catalog| catalog.deleted_topics().version_of(control_id).is_none()).await;

    undelete(&site, &second_id.to_string()).await.unwrap();
    assert_eq!(site.records("orders").await, records);
    assert!(site.catalog().deleted_topics().version_of(first_id).is_some());
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_topic_is_undeleted_with_its_origin() {
    let names = ["jobs", "jobs.for-group.resize.replay"];
    let site = Site::start(&Arc::default(), Some(FIRST), 1).await;
    for name in names {
        site.create(name, 1, remote(Cleanup::Delete)).await;
        site.publish(name, 2).await;
    }
    purge(&site, "jobs").await;

    let report = undelete(&site, "jobs").await.unwrap();
    assert_eq!(report.topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), names);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_topic_is_uploaded_and_restored_with_its_origin() {
    let names = ["jobs", "jobs.for-group.resize.replay"];
    let buckets = Arc::default();
    let first = Site::start(&buckets, Some(FIRST), 1).await;
    first.create(names[0], 1, remote(Cleanup::Delete)).await;
    first.create(names[1], 1, TopicConfig::default()).await;
    first.publish(names[1], 2).await;
    for name in names {
        wait_for_upload(&first, name).await;
    }
    first.node.shutdown().await;

    let second = Site::start(&buckets, Some(SECOND), 1).await;
    let report = second.restore(FIRST, &["jobs"]).await;
    assert_eq!(report.topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), names);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undelete_brings_back_what_was_set_aside_and_takes_no_dead_letters_of_a_later_owner() {
    for later_deletions in [["jobs", "jobs.dlq"], ["jobs.dlq", "jobs"]] {
        let site = Site::start_at_level_14(&Arc::default(), FIRST).await;
        let create_both = async || {
            for name in ["jobs", "jobs.dlq"] {
                site.create(name, 1, remote(Cleanup::Delete)).await;
                site.publish(name, 2).await;
            }
        };
        create_both().await;
        let first_id = site.topic("jobs").id;
        let letters_id = site.topic("jobs.dlq").id;
        purge(&site, "jobs").await;
        create_both().await;
        for name in later_deletions {
            purge(&site, name).await;
        }

        let report = undelete(&site, &first_id.to_string()).await.unwrap();
        assert_eq!(report.topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), ["jobs"]);
        assert!(report.is_complete, "{report:?}");
        assert_eq!(site.topic("jobs.dlq").id, letters_id);
        site.node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undelete_under_another_name_brings_the_dead_letters_and_replays() {
    let site = Site::start_at_level_14(&Arc::default(), FIRST).await;
    for name in ["jobs", "jobs.dlq", "jobs.for-group.g.replay"] {
        site.create(name, 1, remote(Cleanup::Delete)).await;
        site.publish(name, 2).await;
    }
    let replays_id = site.topic("jobs.for-group.g.replay").id;
    purge(&site, "jobs").await;
    purge(&site, "jobs.dlq").await;
    site.create("jobs", 1, remote(Cleanup::Delete)).await;

    let restore = restore_with(&site, |request| {
        request.deleted = true;
        request.topics = vec!["jobs".to_owned()];
        request.new_name = "old".to_owned();
    });
    let report = restore.await.unwrap();
    assert_eq!(report.topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), ["old", "old.dlq"]);
    assert!(report.is_complete, "{report:?}");
    assert_eq!(site.topic("old.for-group.g.replay").id, replays_id);
    site.node.shutdown().await;
}
