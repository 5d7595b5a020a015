//! Deleted topics, dead letters, and offsets that are ahead of the bucket. The simulator's drills have the forks.

use std::{sync::Arc, time::Duration};

use busbar_broker::config::Millis;
use busbar_machine::{
    catalog::{Cleanup, Command, TopicConfig},
    remote::ObjectId,
    transaction::Outcome,
};
use busbar_proto::{Refusal, ops};

use super::{FIRST, SECOND, Site, objects, remote, source};
use crate::tests::{CONTEXT, transactions::Writer, until};

pub(super) async fn restore_with(
    site: &Site,
    change: impl FnOnce(&mut ops::RestoreRequest),
) -> Result<ops::StartRestoreResponse, Refusal> {
    let mut request = ops::RestoreRequest::default();
    change(&mut request);
    let report = site.node.broker().restores.start(&CONTEXT, request).await?;
    site.wait(|catalog| catalog.restores().running().is_empty()).await;
    Ok(report)
}

pub(super) async fn undelete(site: &Site, name: &str) -> Result<ops::StartRestoreResponse, Refusal> {
    restore_with(site, |request| {
        request.deleted = true;
        request.topics = vec![name.to_owned()];
    })
    .await
}

/// Deletes a topic so that only the bucket has it.
pub(super) async fn purge(site: &Site, name: &str) {
    site.node.broker().topics.purge(&CONTEXT, name.to_owned()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_uploads_the_last_records_and_a_restore_tells_if_it_has_not() {
    let site = Site::start(&Arc::default(), Some(FIRST), 1).await;
    let site = site.restart(|config| config.remote.upload_within_ms = Millis::new(3_600_000)).await;
    let mut records = Vec::new();
    for name in ["orders", "orders.dlq"] {
        site.create(name, 1, remote(Cleanup::Delete)).await;
        until("it has a manifest", || site.objects("/manifests/").len() > records.len()).await;
        site.publish(name, 3).await;
        records.push(site.records(name).await);
    }
    purge(&site, "orders.dlq").await;
    purge(&site, "orders").await;
    assert!(undelete(&site, "orders").await.unwrap().is_complete);
    assert_eq!([site.records("orders").await, site.records("orders.dlq").await], records[..]);

    site.submit(Command::DeleteTopic { name: "orders".to_owned(), id: None }).await.unwrap();
    let catalog = site.catalog();
    let (id, _) = catalog.deleted_topics().iter().max_by_key(|(_, version)| *version).unwrap();
    let report = undelete(&site, &id.to_string()).await.unwrap();
    assert!(!report.is_complete, "{report:?}");
    assert!(report.warnings[0].contains("deleted before its last records"), "{report:?}");
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_are_newer_than_the_catalogs_backup_make_a_restore_incomplete() {
    let buckets = Arc::default();
    let first = Site::start(&buckets, Some(FIRST), 1).await;
    first.create("orders", 1, remote(Cleanup::Delete)).await;
    first.wait_for_backup().await;
    let older = first.objects("/catalog/");
    first.grow("orders", 2).await.unwrap();
    let id = first.topic("orders").id;
    until("the new partition has a manifest", || !first.objects(&format!("{id}/1/manifests/")).is_empty()).await;
    first.node.shutdown().await;
    buckets.bucket(FIRST).objects.lock().retain(|path, _| !path.contains("/catalog/") || older.contains_key(path));

    let second = Site::start(&buckets, None, 1).await;
    let report = second.restore(FIRST, &[]).await;
    assert!(!report.is_complete, "{report:?}");
    assert!(report.warnings.iter().any(|it| it.contains("newer than the catalog")), "{report:?}");
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_topic_is_restored_with_its_offsets_until_its_time_is_over() {
    let buckets = Arc::default();
    let site = source(&buckets).await.restart(|config| config.remote.delete_delay_ms = Millis::new(100)).await;
    let records = site.records("plain").await;
    let first_id = site.topic("plain").id.to_string();
    purge(&site, "plain").await;
    // An application creates it again, and the backups with its offsets become old.
    site.create("plain", 1, remote(Cleanup::Delete)).await;
    for offset in 1..4 {
        site.commit("reader", "state", offset).await;
        site.wait_for_backup().await;
    }
    assert!(undelete(&site, "plain").await.unwrap_err().message.contains("another topic of that name"));
    purge(&site, "plain").await;
    assert!(undelete(&site, "plain").await.unwrap_err().message.contains(&first_id));
    assert!(undelete(&site, &first_id).await.unwrap().is_complete);
    assert_eq!(site.records("plain").await, records);
    until("the old offsets are dropped", || site.offsets().contains(&"reader plain 5 -1 note".to_owned())).await;

    let site = site.restart(|config| config.retention.erase_within_ms = Millis::new(1_000)).await;
    site.wait(|catalog| catalog.deleted_topics().iter().count() == 0).await;
    assert!(site.objects(&first_id).is_empty());
    assert!(undelete(&site, "plain").await.unwrap_err().message.contains("no deleted topic 'plain'"));
    let site = site.restart(|_| {}).await;
    assert_eq!(site.records("plain").await, records);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_uploaded_and_restored_with_their_topic() {
    let buckets = Arc::default();
    let first = Site::start_at_level_14(&buckets, FIRST).await;
    for name in ["local.dlq", "local", "orders.dlq"] {
        first.create(name, 1, TopicConfig::default()).await;
    }
    first.publish("orders.dlq", 2).await;
    first.create("orders", 1, remote(Cleanup::Delete)).await;
    first.create("orders.dlq.replays", 1, TopicConfig::default()).await;
    let is_remote = |name| first.topic(name).config.remote.is_enabled;
    until("they have remote storage", || is_remote("orders.dlq") && is_remote("orders.dlq.replays")).await;
    assert!(!is_remote("local.dlq"));
    for name in ["orders", "orders.dlq", "orders.dlq.replays"] {
        let manifests = format!("{}/0/manifests/", first.topic(name).id);
        until("it is uploaded", || !first.objects(&manifests).is_empty()).await;
    }
    first.wait_for_backup().await;

    let second = Site::start(&buckets, None, 1).await;
    assert_eq!(second.restore(FIRST, &["orders"]).await.topics.len(), 3);
    assert_eq!(second.records("orders.dlq").await, first.records("orders.dlq").await);
    first.node.shutdown().await;
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offset_is_not_restored_before_the_records_that_wait_behind_a_transaction() {
    let buckets = Arc::default();
    let first = source(&buckets).await.restart(|config| config.remote.delete_delay_ms = Millis::new(100)).await;
    let brokers = [&**first.node.broker()];
    let results = first.replicas("transactions").await.remove(0);
    let mut open = Writer::init(&brokers, "open").await;
    open.send(&brokers, results.topic(), 0).await.unwrap();
    first.publish("transactions", 1).await;
    for offset in 6..9 {
        first.commit("reader", "plain", offset).await;
        until("the offset is in the bucket", || first.has_offsets_backed_up()).await;
        // The sweep has time to delete what no restore would use.
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    until("the records wait", || results.set().remote().status.lock().held_since_ms.is_some()).await;

    for (newest_offsets, offset, lagging) in [(false, 5, vec!["transactions/0"]), (true, 8, vec![])] {
        let second = Site::start(&buckets, Some(SECOND), 1).await;
        let report = restore_with(&second, |request| {
            request.url = FIRST.to_owned();
            request.newest_offsets = newest_offsets;
        });
        assert_eq!(report.await.unwrap().lagging_partitions, lagging);
        assert!(second.offsets().contains(&format!("reader plain {offset} -1 note")), "{:?}", second.offsets());
        second.node.shutdown().await;
    }
    open.end(&brokers, Outcome::Commit).await;
    until("nothing waits", || results.set().remote().status.lock().held_since_ms.is_none()).await;
    first.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_restore_names_what_the_first_one_lacked_until_the_topic_is_deleted() {
    let buckets = Arc::default();
    let first = Site::start(&buckets, Some(FIRST), 1).await;
    first.create("orders", 1, remote(Cleanup::Delete)).await;
    first.publish("orders", 3).await;
    first.commit("reader", "orders", 2).await;
    first.wait_for_backup().await;
    first.node.shutdown().await;
    let whole = objects(&buckets, FIRST, "");
    let (manifest, _) = objects(&buckets, FIRST, "/manifests/").pop_last().unwrap();
    let (dir, name) = manifest.rsplit_once('/').unwrap();
    let mut damaged: ObjectId = name.parse().unwrap();
    damaged.number += 1;
    let bucket = buckets.bucket(FIRST);
    bucket.objects.lock().insert(format!("{dir}/{damaged}"), vec![0_u8; 64].into());
    bucket.objects.lock().retain(|path, _| !path.contains("/groups/"));

    let second = Site::start(&buckets, None, 1).await;
    let before = second.restore(FIRST, &[]).await;
    *bucket.objects.lock() = whole;
    let after = second.restore(FIRST, &[]).await;
    for report in [before, after] {
        assert!(!report.is_complete, "{report:?}");
        for finding in ["groups/0 has no readable backup", "an older manifest is used"] {
            assert!(report.warnings.iter().any(|warning| warning.contains(finding)), "{report:?}");
        }
    }
    assert!(second.offsets().is_empty());

    purge(&second, "orders").await;
    for _ in 0..2 {
        assert!(second.restore(FIRST, &[]).await.is_complete);
    }
    assert_eq!(second.offsets(), ["reader orders 2 -1 note"]);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_does_not_fit_into_a_storage_quota_creates_nothing() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let second = Site::start(&buckets, Some(SECOND), 1).await;
    let set_quota = async |limits: &str| {
        let policy = format!("name: team\nstorage_quota: {{{limits}}}");
        second.node.broker().policies.apply(&CONTEXT, policy.as_bytes(), Default::default()).await.unwrap();
    };

    for (limits, cause) in [("bytes: 100", "to which this would add"), ("topics: 2", "allows 2 topics")] {
        set_quota(limits).await;
        let refusal = restore_with(&second, |request| request.url = FIRST.to_owned()).await.unwrap_err();
        assert!(refusal.message.contains(cause), "{refusal}");
        assert!(refusal.reason.is_retryable(), "{refusal}");
        assert_eq!(second.catalog().topics().iter().count(), 0);
    }

    set_quota("bytes: 1GiB").await;
    restore_with(&second, |request| request.url = FIRST.to_owned()).await.unwrap();
    assert_eq!(second.records("state").await, first.records("state").await);
}
