//! A restore from a bucket whose cluster was lost in the middle of an erasure.

use std::sync::Arc;

use busbar_broker::{
    config::Millis,
    offline::{Scanned, Selection, remote_groups},
    remote::{ClusterChoice, SourceCluster},
};
use busbar_env::{BucketError, bucket::MemoryBuckets};
use busbar_machine::{
    catalog::{Catalog, Cleanup, RemainderKind},
    partition::erasure::{PartitionRule, Salt},
};
use busbar_proto::{Offset, batch};

use super::{FIRST, SECOND, Site, objects, remote};
use crate::tests::{
    remote::erasure::{erase, is_closed, keys_below, wait_for},
    until,
};

/// The starts of two erased values, and of one that stays.
const ERASED: [&str; 2] = ["0/1 x", "0/2 x"];
const KEPT: &str = "0/3 x";

/// Leaves a bucket with the first four of eight records, and with an open erasure that reaches beyond them.
async fn lose_cluster(buckets: &Arc<MemoryBuckets>) -> Salt {
    let site = Site::start(buckets, Some(FIRST), 1).await;
    site.create("orders", 1, remote(Cleanup::Delete)).await;
    site.publish("orders", 4).await;
    site.wait_for_backup().await;
    let uploaded = objects(buckets, FIRST, "/topics/");

    // The erasure must reach the catalog's backup without this delay.
    let site = site.restart(|config| config.remote.upload_within_ms = Millis::new(3_600_000)).await;
    site.publish("orders", 4).await;
    let offsets = [(2, 3), (6, 7)].map(|(start, end)| (Offset::new(start), Offset::new(end))).into();
    let rule = PartitionRule { offsets, ..keys_below(8) };
    let salt = erase(site.node.broker(), site.topic("orders").id, &["1"], rule).await;
    let has_erasure = |backup: bytes::Bytes| Catalog::decode(&backup).unwrap().erasures().by_salt(salt).is_some();
    until("the backup has the erasure", || site.newest_backup("/catalog/").is_some_and(has_erasure)).await;
    site.node.shutdown().await;

    let bucket = buckets.bucket(FIRST);
    bucket.objects.lock().retain(|path, _| !path.contains("/topics/"));
    bucket.objects.lock().extend(uploaded);
    assert!(ERASED.iter().all(|text| has_in_bucket(buckets, FIRST, text)));
    salt
}

fn has_in_bucket(buckets: &MemoryBuckets, url: &str, text: &str) -> bool {
    objects(buckets, url, "").values().any(|object| String::from_utf8_lossy(object).contains(text))
}

fn has_on_disk(site: &Site, text: &str) -> bool {
    let files = &site.disk.files;
    let mut contents = files.paths().into_iter().filter_map(|path| files.content(&path));
    contents.any(|content| String::from_utf8_lossy(&content).contains(text))
}

async fn offsets(site: &Site) -> Vec<u64> {
    site.records("orders").await.remove(0).1.into_iter().map(|(offset, _)| offset).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_downloads_no_erased_record_and_erases_no_new_one() {
    let buckets = Arc::default();
    lose_cluster(&buckets).await;
    let site = Site::start(&buckets, None, 1).await;
    site.restore(FIRST, &["orders"]).await;

    assert_eq!(offsets(&site).await, [0, 3]);
    assert!(has_on_disk(&site, KEPT));
    assert_eq!(ERASED.map(|text| has_on_disk(&site, text)), [false; 2]);
    site.publish("orders", 4).await;
    assert_eq!(offsets(&site).await, [0, 3, 4, 5, 6, 7]);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_copies_no_erased_record_and_its_erasure_names_the_source() {
    let buckets = Arc::default();
    let salt = lose_cluster(&buckets).await;
    let site = Site::start(&buckets, Some(SECOND), 1).await;
    let site = site.restart(|config| config.remote.delete_delay_ms = Millis::new(100)).await;
    // The restored topic keeps no record on the disk, so it reads the source's objects until it has copied them.
    site.restore(FIRST, &["orders"]).await;
    assert_eq!(offsets(&site).await, [0, 3]);

    let broker = site.node.broker();
    wait_for(broker, salt, |erasure| {
        let mut remains = erasure.buckets.values().flat_map(|report| &report.remains);
        remains.any(|remainder| remainder.kind == RemainderKind::RestoreSource)
    })
    .await;
    assert!(has_in_bucket(&buckets, SECOND, KEPT));
    assert_eq!(ERASED.map(|text| has_in_bucket(&buckets, SECOND, text)), [false; 2]);

    buckets.bucket(FIRST).objects.lock().clear();
    wait_for(broker, salt, is_closed).await;
    assert_eq!(offsets(&site).await, [0, 3]);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_from_the_bucket_leaves_out_the_records_of_an_open_erasure() {
    let buckets = Arc::default();
    lose_cluster(&buckets).await;
    let site = Site::start(&buckets, None, 1).await;
    let root = site.node.broker().node().remote.root(FIRST);
    let source = SourceCluster::find(&root, ClusterChoice::default()).await.unwrap();

    let mut offsets = Vec::new();
    let each = |scanned| {
        let Scanned::Batch { batch, .. } = scanned else { panic!("the bucket is damaged") };
        offsets.extend(batch::records(batch).unwrap().map(|record| record.unwrap().offset.get()));
        Ok::<_, BucketError>(())
    };
    remote_groups(&source, Some("orders")).await.unwrap()[0].scan(Selection::default(), each).await.unwrap();
    assert_eq!(offsets, [0, 3]);
    site.node.shutdown().await;
}
