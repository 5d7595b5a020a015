//! Tests of the uploads that can't wait: before a deletion, on request and at a stop. No other upload is ever due.

use std::{sync::Arc, time::Duration};

use busbar_broker::{
    config::{ByteSize, Config, Millis},
    partition::{PublishResult, Replica, remote::RemoteJob},
    service::Broker,
};
use busbar_env::bucket::MemoryBuckets;
use busbar_machine::{
    catalog::{Cleanup, Command, Footprint, PolicyAction, PolicyCommand, PolicyDocument, TopicConfig},
    transaction::Outcome,
};
use busbar_proto::{Offset, Reason, Refusal, TopicId, ops};
use futures::future::join_all;

use super::{
    FIRST,
    site::{Site, remote},
};
use crate::tests::{CONTEXT, Node, TIMEOUT, TOPIC, TestCluster, eventually, remote::send, transactions::Writer, until};

fn upload_only_in_flushes(config: &mut Config) {
    config.remote.url = Some(FIRST.to_owned());
    config.remote.upload_within_ms = Millis::new(3_600_000);
    config.remote.object_bytes = ByteSize::mib(16);
    config.remote.stop_upload_ms = Millis::new(60_000);
}

/// One node, whose bucket lacks the three records of `orders` and the offset of `reader`.
async fn one_node(buckets: &Arc<MemoryBuckets>) -> Site {
    let site = Site::start(buckets, Some(FIRST), 1).await.restart(upload_only_in_flushes).await;
    site.create("orders", 1, remote(Cleanup::Delete)).await;
    site.commit("reader", "orders", 0).await;
    upload_all(site.node.broker()).await;

    site.publish("orders", 3).await;
    site.commit("reader", "orders", 2).await;
    site
}

/// Three nodes, whose bucket lacks the second of two records.
async fn three_nodes() -> TestCluster {
    three_nodes_with(upload_only_in_flushes).await
}

async fn three_nodes_with(configure: fn(&mut Config)) -> TestCluster {
    let cluster = TestCluster::start_with(remote(Cleanup::Delete), configure).await;
    let cluster = cluster.with_three_voters().await;
    for broker in cluster.brokers() {
        let knows_all = || cluster.brokers().all(|other| broker.node().is_in_contact(other.node().id()));
        until("the nodes are in contact", knows_all).await;
    }
    upload_all(cluster.broker(0)).await;

    cluster.publish(b"the second").await;
    cluster
}

async fn upload_all(broker: &Broker) -> ops::UploadAllResponse {
    let response = broker.uploads.upload_all(&CONTEXT, TIMEOUT).await.unwrap();
    assert!(response.is_current, "{response:?}");
    response
}

/// Repeats a short upload until a Raft group is reported with `cause`.
async fn wait_for_obstacle(broker: &Broker, cause: &str) -> ops::PendingUpload {
    let attempt = async || {
        let response = broker.uploads.upload_all(&CONTEXT, Duration::from_millis(200)).await.unwrap();
        assert!(!response.is_current, "{response:?}");
        response.pending.into_iter().find(|pending| pending.name.contains("orders") && pending.cause.contains(cause))
    };
    eventually(cause, attempt).await
}

async fn delete(broker: &Broker, topic: String) -> Result<(), Refusal> {
    broker.topics.purge(&CONTEXT, topic).await.map(drop)
}

async fn publish_once(replica: &Replica) -> PublishResult {
    send(replica, 1_000, "", Some("record")).await.await.unwrap()
}

async fn wait_until_closed(replica: &Replica) {
    let attempt = async || publish_once(replica).await.err().filter(|refusal| refusal.message.contains("closed"));
    let refusal = eventually("the partition closes", attempt).await;
    assert!(refusal.reason.is_retryable(), "{refusal}");
}

/// Publishes until the replica stops, and returns how many records the partition has acknowledged in all.
async fn publish_until_stopped(replica: &Replica) -> usize {
    let mut end = replica.bounds().1.get();
    while !replica.group().is_stopped() {
        if let Ok(stored) = publish_once(replica).await {
            end = stored.base_offset.get() + 1;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    end as usize
}

async fn is_noted_as_uploaded(broker: &Broker, topic: TopicId) -> bool {
    assert!(broker.catalog().catch_up().await);
    broker.catalog().read(|catalog| catalog.deleted_topics().restorable()[&topic].is_uploaded)
}

async fn restored_site(buckets: &Arc<MemoryBuckets>) -> Site {
    let site = Site::start(buckets, None, 1).await;
    let report = site.restore(FIRST, &[]).await;
    assert!(report.is_complete, "{report:?}");
    site
}

async fn count_records(site: &Site, topic: &str) -> usize {
    site.records(topic).await[0].1.len()
}

async fn assert_bucket_has_both_records(cluster: &TestCluster) {
    let restored = restored_site(&cluster.disks[0].buckets).await;
    assert_eq!(count_records(&restored, &TOPIC.to_string()).await, 2);
    restored.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_deleted_under_load_comes_back_with_every_acknowledged_record() {
    let site = one_node(&Arc::default()).await;
    let broker = site.node.broker();
    let replica = site.replicas("orders").await.remove(0);
    let deletion = delete(broker, "orders".to_owned());
    let (acknowledged, deleted) = tokio::join!(publish_until_stopped(&replica), deletion);
    deleted.unwrap();

    let mut request = ops::RestoreRequest::default();
    request.deleted = true;
    request.topics = vec!["orders".to_owned()];
    let report = broker.restores.start(&CONTEXT, request).await.unwrap();
    assert!(report.is_complete, "{report:?}");
    assert_eq!(count_records(&site, "orders").await, acknowledged);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_deletes_a_topic_under_load_while_a_node_is_down() {
    let mut cluster = three_nodes().await;
    let leader = cluster.preferred();
    let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    cluster.stop(followers[1]).await;

    let broker = cluster.broker(followers[0]);
    let replica = cluster.replica(leader).unwrap();
    let deletion = delete(broker, TOPIC.to_string());
    let (acknowledged, deleted) = tokio::join!(publish_until_stopped(&replica), deletion);
    deleted.unwrap();

    assert_eq!(replica.read_state(|state| state.upload_start()).get(), acknowledged as u64);
    assert!(is_noted_as_uploaded(broker, TOPIC).await);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_deletion_reopens_the_topic_at_once() {
    let site = one_node(&Arc::default()).await;
    let footprint = Footprint { targets: vec!["orders".to_owned()], ..Footprint::default() };
    let document =
        PolicyDocument { name: "copy".to_owned(), text: "text".to_owned(), json: "{}".to_owned(), footprint };
    let action = PolicyAction::Apply(vec![document]);
    let policy = PolicyCommand { number: 1, author: "ann".to_owned(), now_ms: 7, expected_version: None, action };
    site.submit(Command::Policies(policy)).await.unwrap();

    let refusal = delete(site.node.broker(), "orders".to_owned()).await.unwrap_err();
    assert_eq!(refusal.reason, Reason::FailedPrecondition);

    let stored = publish_once(&site.replicas("orders").await[0]).await.unwrap();
    assert_eq!(stored.base_offset.get(), 3);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_stays_closed_under_a_new_leader_and_reopens_when_the_deleting_node_is_lost() {
    // With a trash, the topic is deleted before it is closed.
    let at_level_14 = |config: &mut Config| {
        upload_only_in_flushes(config);
        config.cluster.feature_level_max = Some(14);
    };
    let cluster = three_nodes_with(at_level_14).await;
    let bucket = cluster.disks[0].buckets.bucket(FIRST);
    *bucket.is_down.lock() = true;
    let leader = cluster.preferred();
    let successor = (leader + 1) % 3;
    let deleter = (leader + 2) % 3;

    // The deletion is not polled after the closure, so it can't run into its timeout.
    let first_leader = cluster.replica(leader).unwrap();
    let mut deletion = Box::pin(delete(cluster.broker(deleter), TOPIC.to_string()));
    tokio::select! {
        biased;
        () = wait_until_closed(&first_leader) => {}
        result = &mut deletion => panic!("the deletion has ended without closing the topic: {result:?}"),
    }

    // Leadership returns to the preferred replica by itself, so the transfer is repeated.
    let next_leader = cluster.replica(successor).unwrap();
    let transfer = async || {
        let _ = first_leader.group().transfer_leader(cluster.broker(successor).node().id()).await;
        publish_once(&next_leader).await.err().filter(|refusal| refusal.message.contains("closed"))
    };
    eventually("the next leader refuses publishes", transfer).await;

    cluster.network.cut(&[(deleter, leader), (deleter, successor), (leader, deleter), (successor, deleter)]);
    let end = first_leader.bounds().1;
    assert!(cluster.publish(b"after the lease").await >= end);

    drop(deletion);
    cluster.network.cut(&[]);
    *bucket.is_down.lock() = false;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_an_outage_a_deletion_and_a_stop_end_and_claim_no_upload() {
    let buckets = Arc::default();
    let site = one_node(&buckets).await;
    let id = site.topic("orders").id;
    *buckets.bucket(FIRST).is_down.lock() = true;

    delete(site.node.broker(), "orders".to_owned()).await.unwrap();
    assert!(!is_noted_as_uploaded(site.node.broker(), id).await);

    tokio::time::timeout(TIMEOUT, site.node.shutdown()).await.expect("the node stops");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requested_upload_stores_records_offsets_log_starts_and_the_catalog() {
    let buckets = Arc::default();
    let first = one_node(&buckets).await;
    first.create("local", 1, TopicConfig::default()).await;
    let response = upload_all(first.node.broker()).await;
    assert_eq!(response.local_topic_count, 0);
    assert!(!first.objects(&format!("{}/0/manifests/", first.topic("local").id)).is_empty());
    assert!(!response.has_newer_records);

    first.replicas("orders").await[0].trim(Offset::new(1)).await.unwrap();
    first.node.broker().users.create(&CONTEXT, "ann").await.unwrap();
    upload_all(first.node.broker()).await;

    let second = restored_site(&buckets).await;
    assert_eq!(second.records("orders").await, first.records("orders").await);
    assert_eq!(second.offsets(), ["reader orders 2 -1 note"]);
    assert!(second.catalog().users().get("ann").is_some());

    let without_bucket = second.node.broker().uploads.upload_all(&CONTEXT, TIMEOUT).await.unwrap_err();
    assert_eq!(without_bucket.reason, Reason::FailedPrecondition);
    let without_time = first.node.broker().uploads.upload_all(&CONTEXT, Duration::ZERO).await.unwrap_err();
    assert_eq!(without_time.reason, Reason::InvalidArgument);
    join_all([first.node, second.node].map(Node::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requested_upload_has_a_damaged_manifest_replaced() {
    let buckets = Arc::default();
    let first = one_node(&buckets).await;
    upload_all(first.node.broker()).await;
    for (path, object) in buckets.bucket(FIRST).objects.lock().iter_mut() {
        if path.contains("/manifests/") {
            object.truncate(20);
        }
    }

    upload_all(first.node.broker()).await;

    let second = restored_site(&buckets).await;
    assert_eq!(count_records(&second, "orders").await, 3);
    join_all([first.node, second.node].map(Node::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requested_upload_ignores_an_outdated_doubt_about_the_shared_bucket() {
    let site = one_node(&Arc::default()).await;
    let replica = site.replicas("orders").await.remove(0);
    replica.set().remote().status.lock().failures.insert(RemoteJob::SharedBucket, "a node was slow".to_owned());

    upload_all(site.node.broker()).await;

    assert_eq!(replica.read_state(|state| state.upload_start()).get(), 3);
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requested_upload_names_an_outage_and_an_open_transaction() {
    let buckets = Arc::default();
    let site = one_node(&buckets).await;
    let broker = &**site.node.broker();
    *buckets.bucket(FIRST).is_down.lock() = true;
    assert_eq!(wait_for_obstacle(broker, "the bucket is down").await.offsets, Some(3));

    let mut writer = Writer::init(&[broker], "writer").await;
    writer.send(&[broker], site.topic("orders").id, 0).await.unwrap();
    *buckets.bucket(FIRST).is_down.lock() = false;
    wait_for_obstacle(broker, "an open transaction").await;

    writer.end(&[broker], Outcome::Commit).await;
    upload_all(broker).await;
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_that_stops_under_load_uploads_every_acknowledged_record_and_the_offsets() {
    let buckets = Arc::default();
    let first = one_node(&buckets).await;
    let replica = first.replicas("orders").await.remove(0);
    let (acknowledged, ()) = tokio::join!(publish_until_stopped(&replica), first.node.shutdown());

    let second = restored_site(&buckets).await;
    assert_eq!(count_records(&second, "orders").await, acknowledged);
    assert_eq!(second.offsets(), ["reader orders 2 -1 note"]);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_three_nodes_the_second_to_stop_flushes_although_it_does_not_lead() {
    let mut cluster = three_nodes().await;
    let leader = cluster.preferred();
    let followers: Vec<usize> = (0..3).filter(|node| *node != leader).collect();

    cluster.stop(followers[1]).await;
    let replica = cluster.replica(leader).unwrap();
    assert_eq!(replica.read_state(|state| state.upload_start()).get(), 1, "a rolling restart waits for no upload");

    cluster.stop(followers[0]).await;
    cluster.stop(leader).await;
    assert_bucket_has_both_records(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_that_stop_together_upload_everything() {
    let mut cluster = three_nodes().await;
    join_all(cluster.nodes.iter_mut().filter_map(Option::take).map(Node::shutdown)).await;
    assert_bucket_has_both_records(&cluster).await;
}
