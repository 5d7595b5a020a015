//! Topics with more partitions than a producer has small batches under way: they take turns, and none is left waiting.

use std::time::Duration;

use busbar_client::{Delivery, Producer};

use crate::{
    fake::{Cluster, PublishFault, numbers, record},
    soon,
};

/// Small batches under way to each of the two nodes, before any is answered.
const PLACES: u32 = 32;

/// With a name, so that it has its id before the first record.
async fn wide(partitions: u32) -> (Cluster, Producer) {
    let (cluster, client) = Cluster::with_topic(partitions).await;
    (cluster, client.producer("t").name("wide").build().await.expect("a producer"))
}

/// Nothing else runs meanwhile.
fn send(producer: &Producer, partitions: impl Iterator<Item = u32>, number: usize) -> Vec<Delivery> {
    partitions.map(|partition| producer.try_send(record(number).partition(partition)).expect("room")).collect()
}

async fn stored(deliveries: Vec<Delivery>) {
    soon("deliveries", futures::future::try_join_all(deliveries)).await.expect("stored");
}

#[tokio::test]
async fn records_gather_while_their_partition_waits_for_its_turn() {
    let (cluster, producer) = wide(300).await;
    stored((0..10).flat_map(|number| send(&producer, 0..300, number)).collect()).await;
    // The first ones went with one record, and then with the other nine; without turns all of them would.
    assert_eq!(producer.stats().batches, u64::from(300 + 2 * PLACES));
    assert!((0..300).all(|partition| cluster.values(partition) == numbers(10)));
}

#[tokio::test]
async fn a_flush_does_not_pass_the_line() {
    let (cluster, producer) = wide(300).await;
    send(&producer, 0..300, 0);
    let mut flush = std::pin::pin!(producer.flush());
    assert!(futures::poll!(&mut flush).is_pending());
    // Whoever is still in line takes this one along.
    let later = send(&producer, 0..300, 1);
    soon("the flush", flush).await.expect("stored");
    stored(later).await;
    assert_eq!(producer.stats().batches, u64::from(300 + 2 * PLACES));
    assert!((0..300).all(|partition| cluster.values(partition) == numbers(2)));
}

#[tokio::test]
async fn partitions_that_get_no_answer_do_not_keep_the_others_in_line() {
    let (cluster, producer) = wide(200).await;
    let silent = 0..4 * PLACES;
    for partition in silent.clone() {
        cluster.edit(partition, |it| it.publish_faults.push_back(PublishFault::Late(Duration::from_secs(1000))));
    }
    let _unanswered = send(&producer, silent.clone(), 0);
    stored(send(&producer, silent.end..200, 0)).await;
    assert_eq!(producer.stats().retries, 0, "it was not the answer timeout that made room");
}

/// Else their records could take all of the buffer, and none would be left for the other node's.
#[tokio::test]
async fn partitions_in_line_for_a_frozen_node_are_soon_known_to_be_stuck() {
    // At 32 places of 250 ms its line would take longer than the test may.
    let (cluster, producer) = wide(8000).await;
    cluster.freeze(1, true);
    let deliveries = send(&producer, (0..8000).step_by(2), 0);
    soon("all are parked", async {
        let mut looks = tokio::time::interval(Duration::from_millis(50));
        while producer.stats().parked_bytes < producer.stats().buffered_bytes {
            looks.tick().await;
        }
    })
    .await;
    cluster.freeze(1, false);
    stored(deliveries).await;
}

#[tokio::test]
async fn who_is_in_line_for_a_node_that_leads_no_more_goes_to_the_next_leader() {
    let (mut cluster, producer) = wide(300).await;
    cluster.kill(1).await;
    let deliveries = send(&producer, 0..300, 0);
    (0..300).for_each(|partition| cluster.lead(partition, 2));
    stored(deliveries).await;
    assert!((0..300).all(|partition| cluster.values(partition) == numbers(1)));
}
