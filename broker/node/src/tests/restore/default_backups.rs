//! With a bucket, each topic that has not opted out is backed up, whenever it was created.

use std::{sync::Arc, time::Duration};

use busbar_broker::{config::Config, remote::Operation};
use busbar_machine::catalog::{Cleanup, Command, Reconfiguration, TopicConfig};

use super::{FIRST, SECOND, Site, opted_out};
use crate::tests::{CONTEXT, TIMEOUT, eventually, until};

/// Records of this age count as a backlog.
const BACKLOG_AGE: Duration = Duration::from_millis(2_100);

fn add_bucket(config: &mut Config) {
    config.remote.url = Some(FIRST.to_owned());
}

fn backed_up(site: &Site) -> Vec<String> {
    let catalog = site.catalog();
    let topics = catalog.topics().iter().filter(|topic| topic.config.remote.is_enabled);
    topics.map(|topic| topic.name.to_string()).collect()
}

async fn upload_all(site: &Site) -> Vec<String> {
    let response = site.node.broker().uploads.upload_all(&CONTEXT, TIMEOUT).await.unwrap();
    assert!(response.is_current, "{response:?}");
    response.local_topics
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_bucket_gets_all_but_the_opt_outs_and_what_follows_them() {
    let wanted = ["gone.dlq", "orders", "orders.dlq", "orders.dlq.replays", "orders.for-group.g.replay", "table"];
    let unwanted = ["erased.dlq", "secret", "secret.dlq", "secret.dlq.replays", "secret.for-group.g.replay"];
    let buckets = Arc::default();
    let first = Site::start(&buckets, None, 1).await;
    first.create("gone", 1, TopicConfig::default()).await;
    first.create("erased", 1, opted_out()).await;
    for name in wanted.into_iter().chain(unwanted) {
        let config = match name {
            "secret" => opted_out(),
            "table" => TopicConfig { cleanup: Cleanup::Compact, ..TopicConfig::default() },
            _ => TopicConfig::default(),
        };
        first.create(name, 2, config).await;
        first.publish(name, 2).await;
    }
    for name in ["gone", "erased"] {
        first.submit(Command::DeleteTopic { name: name.to_owned(), id: None }).await.unwrap();
    }
    first.commit("reader", "orders", 1).await;

    let first = first.restart(add_bucket).await;
    assert_eq!(upload_all(&first).await, [""; 0]);
    assert_eq!(backed_up(&first), wanted);
    for name in unwanted {
        assert!(first.objects(&first.topic(name).id.to_string()).is_empty(), "{name}");
    }

    // A cluster without a bucket restores the records, and backs them up when it gets one.
    let second = Site::start(&buckets, None, 1).await;
    let report = second.restore(FIRST, &[]).await;
    assert!(report.is_complete, "{report:?}");
    let second = second.restart(|config| config.remote.url = Some(SECOND.to_owned())).await;
    assert_eq!(upload_all(&second).await, [""; 0]);
    assert!(!backed_up(&second).iter().any(|name| name.starts_with("secret")));

    let third = Site::start(&buckets, None, 1).await;
    third.restore(SECOND, &[]).await;
    for name in wanted {
        assert_eq!(third.records(name).await, first.records(name).await, "{name}");
    }
    assert_eq!(third.offsets(), ["reader orders 1 -1 note"]);
    for site in [first, second, third] {
        site.node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn older_topics_wait_for_level_15_and_then_get_their_stored_time_for_uploads() {
    let site = Site::start_at_level_14(&Arc::default(), FIRST).await;
    site.create("orders", 1, TopicConfig::default()).await;
    let topic = site.topic("orders");
    let wanted = Reconfiguration {
        name: "orders".to_owned(),
        id: topic.id,
        number: 1,
        after_changes: topic.changes.count(),
        config: topic.config,
        properties: [("busbar.upload.within.ms".to_owned(), "500".to_owned())].into(),
    };
    site.submit(Command::ReconfigureTopic(wanted)).await.unwrap();
    assert_eq!(upload_all(&site).await, ["orders"]);

    let site = site.restart(|config| config.cluster.feature_level_max = None).await;
    until("the backup begins", || backed_up(&site) == ["orders"]).await;
    assert_eq!(site.topic("orders").config.remote.upload_within_ms, Some(500));
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_has_never_worked_changes_no_topic() {
    let buckets = Arc::default();
    let site = Site::start(&buckets, None, 1).await;
    site.create("orders", 1, TopicConfig::default()).await;
    *buckets.bucket(FIRST).is_down.lock() = true;

    let site = site.restart(add_bucket).await;
    let failures = &site.node.broker().node().remote.counts(Operation::List).failures;
    until("it has tried for a while", || failures.load(std::sync::atomic::Ordering::Relaxed) > 20).await;
    let status = eventually("the status has the cause", async || {
        let status = site.node.broker().uploads.describe(&CONTEXT).await.unwrap();
        status.metadata_failure.is_some().then_some(status)
    })
    .await;
    assert_eq!(status.local_topics, ["orders"]);

    *buckets.bucket(FIRST).is_down.lock() = false;
    until("the backup begins", || backed_up(&site) == ["orders"]).await;
    site.node.shutdown().await;
}

/// A paced upload commits each object by itself, unless the log is compacted. At full speed, a commit has 16.
#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_uploaded_one_object_at_a_time() {
    let buckets = Arc::default();
    let first = Site::start(&buckets, None, 1).await;
    for (name, cleanup) in [("orders", Cleanup::Delete), ("table", Cleanup::Compact)] {
        first.create(name, 2, TopicConfig { cleanup, ..TopicConfig::default() }).await;
        first.publish(name, 40).await;
    }
    tokio::time::sleep(BACKLOG_AGE).await;

    let first = first.restart(add_bucket).await;
    until("the backups begin", || backed_up(&first).len() == 2).await;
    first.publish("orders", 2).await;
    first.replicas("table").await;
    first.wait_for_backup().await;
    let manifests = |name: &str| first.objects(&format!("{}/0/manifests/", first.topic(name).id)).len();
    assert!(manifests("orders") > 10, "{}", manifests("orders"));
    assert_eq!(manifests("table"), 1);

    let second = Site::start(&buckets, None, 1).await;
    second.restore(FIRST, &[]).await;
    for name in ["orders", "table"] {
        assert_eq!(second.records(name).await, first.records(name).await, "{name}");
    }
    first.node.shutdown().await;
    second.node.shutdown().await;
}
