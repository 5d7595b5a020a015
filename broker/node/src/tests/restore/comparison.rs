//! A restore's verdict and time come from a comparison with the source's ends.

use std::sync::Arc;

use busbar_env::{Clock as _, SystemClock, bucket::MemoryBuckets};
use busbar_machine::{
    catalog::{Cleanup, Command, Reconfiguration, TopicConfig},
    group::PartitionKey,
    remote::{Backup, RecordEnds},
};
use busbar_proto::{Offset, PartitionId, ops};

use super::{FIRST, Site, objects, remote};
use crate::tests::{transactions::Writer, until};

/// The restored end and the source's end of each partition of a topic.
fn ends(report: &ops::StartRestoreResponse, name: &str) -> Vec<(u64, Option<u64>)> {
    let topic = report.topics.iter().find(|topic| topic.name == name).unwrap();
    topic.partitions.iter().map(|entry| (entry.end_offset, entry.source_end_offset)).collect()
}

fn first_partition(site: &Site, name: &str) -> PartitionKey {
    PartitionKey { topic: site.topic(name).id, partition: PartitionId::new(0) }
}

/// Waits until the newest backup in `dir` has this end for a topic's first partition.
async fn wait_for_recorded_end(site: &Site, dir: &str, name: &str, end: u64) {
    let key = first_partition(site, name);
    let recorded = || site.newest_envelope(dir)?.end_of(key);
    until("the end is recorded", || recorded() == Some(Offset::new(end))).await;
}

fn rewrite_backups(buckets: &MemoryBuckets, dir: &str, change: impl Fn(&mut Backup)) {
    for (path, bytes) in objects(buckets, FIRST, dir) {
        let mut backup = Backup::decode(&bytes).unwrap();
        change(&mut backup);
        buckets.bucket(FIRST).objects.lock().insert(path, backup.encode());
    }
}

/// A source with three orders in its bucket.
async fn source_with_orders(buckets: &Arc<MemoryBuckets>) -> Site {
    let site = Site::start(buckets, Some(FIRST), 1).await;
    site.create("orders", 1, remote(Cleanup::Delete)).await;
    site.publish("orders", 3).await;
    site.wait_for_backup().await;
    site
}

/// Publishes two records that can't be uploaded, because the first belongs to an open transaction.
async fn publish_without_upload(site: &Site, name: &str) {
    let brokers = [&**site.node.broker()];
    let writer = Writer::init(&brokers, "open").await;
    writer.send(&brokers, site.topic(name).id, 0).await.unwrap();
    site.publish(name, 1).await;
}

async fn enable_remote_storage(site: &Site, name: &str) {
    let topic = site.topic(name);
    let wanted = Reconfiguration {
        name: name.to_owned(),
        id: topic.id,
        number: 1,
        after_changes: topic.changes.count(),
        config: TopicConfig { remote: remote(Cleanup::Delete).remote, ..topic.config },
        properties: topic.properties,
    };
    site.submit(Command::ReconfigureTopic(wanted)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_restore_compares_what_was_restored_with_what_the_source_has_now() {
    let buckets = Arc::default();
    let first = source_with_orders(&buckets).await;
    let second = Site::start(&buckets, None, 1).await;
    let drill = second.restore(FIRST, &[]).await;
    assert!(drill.is_complete, "{drill:?}");
    assert!(second.restore(FIRST, &[]).await.is_complete);

    // The drill's own records must not pass for the source's.
    second.publish("orders", 9).await;
    first.grow("orders", 2).await.unwrap();
    first.publish("orders", 2).await;
    first.wait_for_backup().await;
    first.node.shutdown().await;

    let second = second.restart(|_| {}).await;
    let repeated = second.restore(FIRST, &[]).await;
    assert!(!repeated.is_complete, "{repeated:?}");
    assert_eq!(ends(&repeated, "orders"), [(3, Some(5)), (0, Some(2))]);
    assert!(repeated.warnings[0].contains("delete the topic"), "{repeated:?}");
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_partition_holds_the_time_back_and_an_idle_one_does_not() {
    let buckets = Arc::default();
    let first = source_with_orders(&buckets).await;
    first.create("payments", 1, remote(Cleanup::Delete)).await;
    first.wait_for_backup().await;
    let before_upload_ms = SystemClock.unix_ms();
    first.publish("payments", 1).await;
    first.wait_for_backup().await;
    publish_without_upload(&first, "payments").await;
    let after_lost_record_ms = SystemClock.unix_ms();
    wait_for_recorded_end(&first, "/catalog/", "payments", 3).await;

    let second = Site::start(&buckets, None, 1).await;
    until("the shard has a backup", || first.has_offsets_backed_up()).await;
    let report = second.restore(FIRST, &[]).await;
    assert!(!report.is_complete, "{report:?}");
    assert_eq!(ends(&report, "orders"), [(3, Some(3))]);
    assert_eq!(ends(&report, "payments"), [(1, Some(3))]);
    // A node's clock may round differently.
    assert!(report.complete_until_ms >= before_upload_ms - 1, "{report:?}");
    assert!(report.complete_until_ms <= after_lost_record_ms + 1, "{report:?}");
    first.node.shutdown().await;
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_end_makes_a_restore_incomplete() {
    let buckets = Arc::default();
    let first = source_with_orders(&buckets).await;
    let key = first_partition(&first, "orders");
    first.node.shutdown().await;
    rewrite_backups(&buckets, "/catalog/", |backup| backup.needs.raise(key, RecordEnds::UNKNOWN));

    let second = Site::start(&buckets, None, 1).await;
    let report = second.restore(FIRST, &[]).await;
    assert!(!report.is_complete, "{report:?}");
    assert_eq!(ends(&report, "orders"), [(3, None)]);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_repeats_the_work_whose_results_missed_a_topics_first_upload() {
    let buckets = Arc::default();
    let first = source_with_orders(&buckets).await;
    first.create("payments", 1, super::opted_out()).await;
    first.publish("payments", 1).await;
    publish_without_upload(&first, "payments").await;
    first.commit("billing", "orders", 3).await;
    first.wait_for_backup().await;

    enable_remote_storage(&first, "payments").await;
    let payments = first.replicas("payments").await.remove(0);
    until("one payment is uploaded", || payments.read_state(|state| state.upload_start()).get() == 1).await;
    wait_for_recorded_end(&first, "/catalog/", "payments", 3).await;
    wait_for_recorded_end(&first, "/groups/", "payments", 3).await;
    first.node.shutdown().await;

    for format in ["level 12", "level 9"] {
        let second = Site::start(&buckets, None, 1).await;
        let report = second.restore(FIRST, &[]).await;
        assert!(!report.is_complete, "{format}: {report:?}");
        assert_eq!(report.lagging_partitions, ["payments/0"], "{format}");
        assert_eq!(second.offsets(), ["billing orders 0 -1 "], "{format}");
        second.node.shutdown().await;

        rewrite_backups(&buckets, "/groups/", |backup| backup.untracked = None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_group_keeps_its_offsets_once_a_first_upload_has_finished() {
    let buckets = Arc::default();
    let first = source_with_orders(&buckets).await;
    first.create("payments", 1, super::opted_out()).await;
    first.publish("payments", 3).await;
    first.commit("billing", "orders", 3).await;
    first.wait_for_backup().await;
    enable_remote_storage(&first, "payments").await;
    first.wait_for_backup().await;
    first.node.shutdown().await;

    let second = Site::start(&buckets, None, 1).await;
    let report = second.restore(FIRST, &[]).await;
    assert!(report.is_complete, "{report:?}");
    assert_eq!(second.offsets(), ["billing orders 3 -1 note"]);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_are_checked_against_a_topic_that_was_restored_earlier() {
    let buckets = Arc::default();
    let first = source_with_orders(&buckets).await;
    first.create("payments", 1, remote(Cleanup::Delete)).await;
    first.publish("payments", 1).await;
    first.commit("billing", "orders", 1).await;
    first.wait_for_backup().await;
    let second = Site::start(&buckets, None, 1).await;
    second.restore(FIRST, &["payments"]).await;

    first.publish("payments", 2).await;
    first.commit("billing", "orders", 3).await;
    first.wait_for_backup().await;
    first.node.shutdown().await;

    let report = second.restore(FIRST, &["orders"]).await;
    assert_eq!(report.lagging_partitions, ["payments/0"]);
    assert_eq!(second.offsets(), ["billing orders 1 -1 note"]);
    second.node.shutdown().await;
}
