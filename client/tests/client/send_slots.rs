//! Tests of topics with more partitions than a producer has send slots for small batches. Partitions share the slots,
//! and none starves.

use std::time::Duration;

use busbar_client::{Delivery, Producer};

use crate::{
    fake::{Cluster, PublishFault, numbers, record},
    soon,
};

/// The small batches in flight to each of the two nodes before the first response.
const SEND_SLOTS: u32 = 32;

/// Uses a named producer, so that it has its id before the first record.
async fn wide(partitions: u32) -> (Cluster, Producer) {
    let (cluster, client) = Cluster::with_topic(partitions).await;
    (cluster, client.producer("t").name("wide").build().await.expect("a producer"))
}

/// Enqueues the records without yielding to other tasks.
fn send(producer: &Producer, partitions: impl Iterator<Item = u32>, number: usize) -> Vec<Delivery> {
    partitions.map(|partition| producer.try_send(record(number).partition(partition)).expect("room")).collect()
}

async fn stored(deliveries: Vec<Delivery>) {
    soon("deliveries", futures::future::try_join_all(deliveries)).await.expect("stored");
}

#[tokio::test(start_paused = true)]
async fn records_accumulate_while_their_partition_waits_for_a_send_slot() {
    let (cluster, producer) = wide(300).await;
    stored((0..10).flat_map(|number| send(&producer, 0..300, number)).collect()).await;
    // The first partitions sent one record, then the other nine. Without send slots, all partitions would do so.
    assert_eq!(producer.stats().batches, u64::from(300 + 2 * SEND_SLOTS));
    assert!((0..300).all(|partition| cluster.values(partition) == numbers(10)));
}

#[tokio::test(start_paused = true)]
async fn the_waiting_batches_of_a_raft_group_are_sent_together() {
    let (cluster, client) = Cluster::with_topic(600).await;
    // The groups also list partitions that the producer does not know yet.
    cluster.edit_all(|state| state.partition_sets = (0..6).map(|first| (first..606).step_by(6).collect()).collect());
    let producer = client.producer("t").name("wide").build().await.expect("a producer");
    tokio::time::sleep(Duration::from_secs(1)).await;
    stored(send(&producer, (0..600).step_by(2), 0)).await;
    let mut groups: Vec<u32> = cluster.edit_all(|state| state.published_to.iter().map(|it| it % 6).collect());
    assert_eq!(groups.len(), 300);
    // The first batches found free slots.
    groups.drain(..100);
    groups.dedup();
    assert_eq!(groups.len(), 3, "{groups:?}");
    assert!((0..600).step_by(2).all(|partition| cluster.values(partition) == numbers(1)));
}

#[tokio::test(start_paused = true)]
async fn a_flush_does_not_bypass_the_send_slots() {
    let (cluster, producer) = wide(300).await;
    send(&producer, 0..300, 0);
    let mut flush = std::pin::pin!(producer.flush());
    assert!(futures::poll!(&mut flush).is_pending());
    // A partition that still waits for a slot adds this record to its batch.
    let later = send(&producer, 0..300, 1);
    soon("the flush", flush).await.expect("stored");
    stored(later).await;
    assert_eq!(producer.stats().batches, u64::from(300 + 2 * SEND_SLOTS));
    assert!((0..300).all(|partition| cluster.values(partition) == numbers(2)));
}

#[tokio::test(start_paused = true)]
async fn partitions_without_responses_do_not_block_the_send_slots() {
    let (cluster, producer) = wide(200).await;
    let silent = 0..4 * SEND_SLOTS;
    for partition in silent.clone() {
        cluster.edit(partition, |it| it.publish_faults.push_back(PublishFault::Late(Duration::from_secs(1000))));
    }
    let _unanswered = send(&producer, silent.clone(), 0);
    stored(send(&producer, silent.end..200, 0)).await;
    assert_eq!(producer.stats().retries, 0, "no slot was freed by a timeout");
}

/// Otherwise their records could fill the buffer and leave no space for the other node's partitions.
#[tokio::test(start_paused = true)]
async fn partitions_queued_for_a_frozen_node_soon_count_as_stuck() {
    // With 32 slots of 250 ms each, draining the queue would exceed the test's time limit.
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

#[tokio::test(start_paused = true)]
async fn partitions_queued_for_a_former_leader_move_to_the_new_one() {
    let (cluster, producer) = wide(300).await;
    cluster.kill(1);
    let deliveries = send(&producer, 0..300, 0);
    (0..300).for_each(|partition| cluster.lead(partition, 2));
    stored(deliveries).await;
    assert!((0..300).all(|partition| cluster.values(partition) == numbers(1)));
}
