//! An erasure reaches the records that a running member or a queue's worker has in memory.

use std::time::Duration;

use busbar_client::{DeadLetterPolicy, GroupConsumer, ReadFrom, Record};
use tokio::time::{sleep, timeout};

use crate::{
    fake::Cluster,
    group_times::publish,
    groups::{committed, joined, member, next, until, work},
    soon,
};

const SECOND: Duration = Duration::from_secs(1);

/// Erases batches of one record each, and gives the members the second that they have to learn of it.
async fn erase(cluster: &Cluster, offsets: &[u64]) {
    cluster.edit(0, |partition| {
        partition.log.compacted.extend(offsets);
        partition.log.erasure_count += 1;
    });
    sleep(SECOND).await;
}

/// Acknowledges the records that come until none has for `patience`, and returns their offsets and attempts.
async fn drain(consumer: &mut GroupConsumer, patience: Duration) -> Vec<(u64, u32)> {
    let mut deliveries = Vec::new();
    while let Ok(record) = timeout(patience, consumer.next()).await {
        let record = record.expect("no error").expect("not closed");
        deliveries.push((record.offset(), record.attempt()));
        record.ack().expect("the delivery is current");
    }
    deliveries
}

fn searches(cluster: &Cluster) -> usize {
    cluster.edit_all(|state| state.access.calls.get("FindErased").copied().unwrap_or_default())
}

#[tokio::test(start_paused = true)]
async fn a_member_delivers_all_that_it_has_read_ahead_but_the_erased_records() {
    for read_from in [ReadFrom::Leader, ReadFrom::Any] {
        let (cluster, client) = Cluster::with_topic(1).await;
        cluster.fill(0, 6, 1);
        cluster.edit(0, |partition| partition.followers_end = Some(6));
        let mut consumer = joined(member(&client).read_from(read_from)).await;
        work(&mut consumer, 1).await;
        sleep(SECOND).await;

        erase(&cluster, &[1, 3, 5]).await;

        assert_eq!(drain(&mut consumer, SECOND).await, [(2, 1), (4, 1)], "{read_from:?}");
        until("commit", &cluster, |cluster| committed(cluster, 0) == Some(6)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn erased_records_stop_waiting_and_the_others_keep_their_delivery_counts() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let keyed = |key: &'static str| Record::new("value").key(key);
    let scheduled = |key: &'static str| keyed(key).deliver_after(40 * SECOND);
    for record in [keyed("a"), keyed("a"), keyed("b"), scheduled("c"), scheduled("d"), keyed("a")] {
        publish(&client, [record]).await;
    }
    let mut consumer = joined(member(&client).key_order()).await;
    for offset in [0, 2] {
        let record = next(&mut consumer).await;
        assert_eq!(record.offset(), offset);
        record.nack(20 * SECOND).expect("the delivery is current");
    }
    assert_eq!(drain(&mut consumer, SECOND).await, []);
    assert_eq!(searches(&cluster), 0);

    erase(&cluster, &[0, 1, 3]).await;

    assert_eq!(drain(&mut consumer, 30 * SECOND).await, [(5, 1), (2, 2), (4, 1)]);
    assert_eq!(committed(&cluster, 0), Some(6));
}

#[tokio::test(start_paused = true)]
async fn a_retry_waits_for_the_leader_that_follows_an_erasure() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.fill(0, 2, 1);
    let mut consumer = joined(member(&client)).await;
    for record in [next(&mut consumer).await, next(&mut consumer).await] {
        record.nack(SECOND).expect("the delivery is current");
    }

    cluster.edit(0, |partition| partition.lags_behind_erasures = true);
    erase(&cluster, &[0]).await;
    assert_eq!(drain(&mut consumer, 3 * SECOND).await, []);

    cluster.lead(0, 2);
    cluster.edit(0, |partition| partition.lags_behind_erasures = false);
    assert_eq!(drain(&mut consumer, 20 * SECOND).await, [(1, 2)]);
}

#[tokio::test(start_paused = true)]
async fn an_erased_record_in_flight_may_succeed_but_gets_no_retry_and_no_dead_letter() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.fill(0, 4, 1);
    let mut consumer = joined(member(&client).dead_letter(DeadLetterPolicy::Default)).await;
    let good = next(&mut consumer).await;
    let rejected = next(&mut consumer).await;
    let kept = next(&mut consumer).await;
    let failing = next(&mut consumer).await;

    erase(&cluster, &[0, 1, 3]).await;

    good.ack().expect("the delivery is current");
    rejected.reject("no").expect("the delivery is current");
    kept.reject("no").expect("the delivery is current");
    // The application asks for no record meanwhile.
    until("commit", &cluster, |cluster| committed(cluster, 0) == Some(3)).await;
    failing.nack(Duration::ZERO).expect("the delivery is current");
    assert_eq!(drain(&mut consumer, SECOND).await, []);
    assert_eq!(committed(&cluster, 0), Some(4));
    assert_eq!(cluster.values_by_partition("t.dlq").concat(), ["2"]);
}

#[tokio::test(start_paused = true)]
async fn an_erased_record_is_no_loss_when_retention_passes_its_offset() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.fill(0, 3, 1);
    let mut consumer = joined(member(&client)).await;
    let running = next(&mut consumer).await;
    for record in [next(&mut consumer).await, next(&mut consumer).await] {
        record.nack(60 * SECOND).expect("the delivery is current");
    }
    erase(&cluster, &[0, 1]).await;
    assert_eq!(drain(&mut consumer, SECOND).await, []);

    cluster.edit(0, |partition| partition.log.start = 3);
    sleep(SECOND).await;
    running.nack(Duration::ZERO).expect("the delivery is current");

    assert_eq!(drain(&mut consumer, SECOND).await, []);
    assert_eq!(consumer.stats().skipped, 1);
}

#[tokio::test(start_paused = true)]
async fn a_batch_leaves_out_the_records_that_are_erased_during_its_wait() {
    for is_queue in [false, true] {
        let (cluster, client) = Cluster::with_topic(1).await;
        cluster.fill(0, 3, 1);
        let builder = client.group("g").topics(["t"]).revoke_timeout(10 * SECOND);
        let mut consumer =
            if is_queue { builder.queue().build().await.expect("a worker") } else { joined(builder).await };
        let erase_later = async {
            sleep(SECOND).await;
            erase(&cluster, &[1]).await;
        };

        let (batch, ()) = tokio::join!(soon("a batch", consumer.next_batch(10, 3 * SECOND)), erase_later);

        let mut deliveries: Vec<_> = batch.expect("no error").iter().map(|it| (it.offset(), it.attempt())).collect();
        deliveries.sort_unstable();
        assert_eq!(deliveries, [(0, 1), (2, 1)], "queue: {is_queue}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_does_not_start_an_erased_job_from_its_buffer() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let mut worker = client.group("g").topics(["t"]).queue().build().await.expect("a worker");
    // The worker leases the job for a call that has given up.
    timeout(SECOND, worker.next()).await.expect_err("the topic is empty");
    cluster.fill(0, 1, 1);
    sleep(SECOND).await;

    erase(&cluster, &[0]).await;

    cluster.fill(0, 1, 1);
    assert_eq!(drain(&mut worker, 2 * SECOND).await, [(1, 1)]);
}
