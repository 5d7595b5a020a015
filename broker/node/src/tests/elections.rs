//! Requests that arrive during the first elections of a topic or of the shards.

use super::{
    CONTEXT, TIMEOUT,
    settings::{apply, single_node},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_groups_waits_for_new_shards() {
    let node = single_node().await;
    let broker = node.broker();
    let list = async {
        broker.catalog().wait_until(TIMEOUT, |catalog| catalog.topics().groups_topic().is_some()).await;
        broker.group_admin.list(&CONTEXT, false).await.unwrap()
    };

    let create = async { broker.kafka_groups.find_coordinator(&CONTEXT, "g").await };
    let (_, listing) = tokio::join!(create, list);
    assert_eq!(listing.unanswered_shards, [0_u32; 0]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_was_just_created_can_be_chosen_for_dead_letters() {
    let node = single_node().await;
    let broker = node.broker();
    apply(&node, "topics: {jobs: {}, failed: {partitions: 4}}", "").await.unwrap();
    broker.relations.add_companion(&CONTEXT, "jobs", "failed").await.unwrap();

    let is_hidden =
        broker.catalog().read(|catalog| catalog.hides_from_patterns(catalog.topics().by_name("failed").unwrap()));
    assert!(is_hidden);
    node.shutdown().await;
}
