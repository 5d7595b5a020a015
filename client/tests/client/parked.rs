//! Tests of parked records. A stuck partition leaves buffer space for the others, and its records are delivered in
//! order once it recovers.

use std::time::Duration;

use busbar_client::{Client, Delivery, DeliveryError, Producer, Reason, Record, SendError, TrySendError};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};

use crate::{fake::Cluster, soon, until};

const BUFFER: usize = 64 << 10;
/// The stuck partition's share of the buffer.
const SHARE: u64 = 32 << 10;

/// Returns a numbered record of one kilobyte.
fn large(number: usize, partition: u32) -> Record {
    Record::new(format!("{number:01000}")).partition(partition)
}

fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|number| format!("{number:01000}")).collect()
}

/// Sets up partition 0 without a leader and with record 0 waiting.
async fn stuck() -> (Cluster, Client, Producer, Delivery) {
    let (cluster, client) = Cluster::with_topic(2).await;
    let producer = client.producer("t").buffer_bytes(BUFFER).build().await.expect("a producer");
    let first = make_stuck(&cluster, &producer).await;
    (cluster, client, producer, first)
}

/// Kills the leader of partition 0, and returns the delivery of record 0.
async fn make_stuck(cluster: &Cluster, producer: &Producer) -> Delivery {
    for partition in 0..2 {
        let delivery = producer.send(Record::new("first").partition(partition)).await.expect("accepted");
        soon("healthy", delivery).await.expect("stored");
    }
    cluster.kill(1);
    let first = producer.send(large(0, 0)).await.expect("accepted");
    until("it is stuck", || producer.stats().parked_bytes > 0).await;
    first
}

/// Fills the stuck partition's share with records 1, 2 and so on.
fn fill(producer: &Producer) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    while let Ok(delivery) = producer.try_send(large(deliveries.len() + 1, 0)) {
        deliveries.push(delivery);
    }
    deliveries
}

#[tokio::test(start_paused = true)]
async fn a_stuck_partition_leaves_buffer_space_for_others_and_keeps_its_order() {
    let (cluster, _client, producer, first) = stuck().await;
    let stuck_sends = {
        let producer = producer.clone();
        tokio::spawn(async move {
            let mut deliveries = vec![first];
            for number in 1..200 {
                deliveries.push(producer.send(large(number, 0)).await.expect("accepted"));
            }
            deliveries
        })
    };
    until("its share is taken", || producer.try_send(Record::new(vec![b'?'; 900]).partition(0)).is_err()).await;
    // Meanwhile the healthy partition gets far more than the buffer holds, and some records may go to either.
    for number in 0..500 {
        let record = if number % 5 == 4 { Record::new("any") } else { large(number, 1) };
        soon("healthy", producer.send(record).await.expect("accepted")).await.expect("stored");
        let stats = producer.stats();
        assert!(stats.parked_bytes <= SHARE, "{stats:?}");
        assert!(stats.buffered_bytes <= BUFFER as u64, "{stats:?}");
    }
    let stats = producer.stats();
    assert!(stats.parked_bytes > SHARE * 3 / 4, "{stats:?}");
    assert!(!stuck_sends.is_finished(), "{stats:?}");
    assert_eq!(cluster.values(0), ["first"]);
    cluster.restart(1);
    for delivery in soon("all are taken", stuck_sends).await.expect("joined") {
        soon("recovery", delivery).await.expect("stored");
    }
    // Some of the records that only probed for space may have been accepted.
    let stored: Vec<_> = cluster.values(0).into_iter().filter(|value| value.len() == 1000).collect();
    assert_eq!(stored, numbers(0..200));
    until("nothing is parked", || producer.stats().parked_bytes == 0).await;
    assert!(producer.stats().waited > Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn sends_that_wait_for_a_stuck_partition_proceed_in_order() {
    let (cluster, _client, producer, first) = stuck().await;
    let mut deliveries = fill(&producer);
    let taken = deliveries.len() + 1;
    let mut waiting: Vec<_> = (taken..taken + 20).map(|number| Box::pin(producer.send(large(number, 0)))).collect();
    for send in &mut waiting {
        assert!(futures::poll!(send).is_pending());
    }
    // A dropped send is not delivered and does not block later ones.
    drop(waiting.remove(7));
    drop(waiting.remove(0));
    assert!(matches!(producer.try_send(large(0, 0)), Err(TrySendError::Full(_))));
    cluster.restart(1);
    for sent in soon("all are taken", join_all(waiting)).await {
        deliveries.push(sent.expect("accepted"));
    }
    for delivery in std::iter::once(first).chain(deliveries) {
        soon("recovery", delivery).await.expect("stored");
    }
    let mut want = numbers(0..taken + 20);
    want.remove(taken + 8 - 1);
    want.remove(taken);
    assert_eq!(cluster.values(0)[1..], want);
}

#[tokio::test(start_paused = true)]
async fn a_record_waits_for_buffer_space_only_until_its_own_deadline() {
    let (cluster, _client, producer, _first) = stuck().await;
    let _deliveries = fill(&producer);
    let record = large(99, 0).send_before(cluster.now() + Duration::from_millis(200));
    let delivery = soon("taken or not", producer.send(record)).await.expect("the delivery reports the error");
    let error = soon("the outcome", delivery).await.expect_err("the buffer is full");
    assert!(
        matches!(&error, DeliveryError::Rejected { refusal, .. } if refusal.reason == Reason::DeadlineExceeded),
        "{error}"
    );
    assert!(error.to_string().contains("no buffer space for the record before its deadline"), "{error}");
    assert_eq!(error.report().attempt_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn close_fails_the_sends_that_wait_for_a_stuck_partition() {
    let (_cluster, _client, producer, first) = stuck().await;
    let deliveries = fill(&producer);
    let mut waiting: FuturesUnordered<_> = (0..10).map(|number| producer.send(large(number, 0))).collect();
    assert!(futures::poll!(waiting.next()).is_pending());
    let closing = producer.clone();
    let close = tokio::spawn(async move { closing.close().await });
    while let Some(sent) = soon("the outcome", waiting.next()).await {
        assert!(matches!(sent, Err(SendError::Closed)), "{sent:?}");
    }
    close.abort();
    drop((first, deliveries));
}

#[tokio::test(start_paused = true)]
async fn a_parked_limit_of_the_whole_buffer_is_no_limit() {
    let (cluster, client) = Cluster::with_topic(2).await;
    let producer = client.producer("t").buffer_bytes(BUFFER).parked_bytes(BUFFER).build().await.expect("a producer");
    let first = make_stuck(&cluster, &producer).await;

    let deliveries = fill(&producer);
    let stats = producer.stats();
    // Less than one record is free, and that stops the healthy partition too.
    assert!(stats.parked_bytes > BUFFER as u64 - 2_000, "{stats:?}");
    assert!(stats.parked_bytes <= BUFFER as u64, "{stats:?}");
    assert!(matches!(producer.try_send(large(0, 1)), Err(TrySendError::Full(_))));

    let taken = deliveries.len() + 1;
    cluster.restart(1);
    for delivery in std::iter::once(first).chain(deliveries) {
        soon("recovery", delivery).await.expect("stored");
    }
    assert_eq!(cluster.values(0)[1..], numbers(0..taken));
}

#[tokio::test(start_paused = true)]
async fn a_parked_limit_is_validated() {
    let (_cluster, client) = Cluster::with_topic(2).await;
    for (bytes, ok) in [(BUFFER, true), (1 << 10, true), (BUFFER + 1, false), (0, false)] {
        let built = client.producer("t").buffer_bytes(BUFFER).parked_bytes(bytes).build().await;
        assert_eq!(built.is_ok(), ok, "{bytes}: {built:?}");
    }
}
