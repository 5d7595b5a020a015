//! A broker fails every request for ten seconds under load from several producers of one client. Attempts stay within
//! the budget, the breaker opens, and parked records are delivered in order after the recovery.
//!
//! `cargo nextest run -p busbar-client --test client broker_outage --no-capture` prints the figures.

use std::time::Duration;

use busbar_client::{BreakerState, Delivery, Producer, ProducerStats, Reason, Record};
use tokio::time::Instant;

use crate::{fake::Cluster, soon};

const PRODUCERS: usize = 3;
/// Batches that may have been sent before the outage and counted during it.
const IN_FLIGHT: u64 = PRODUCERS as u64 * 5;
const PARTITIONS: u32 = 4;
const OUTAGE: Duration = Duration::from_secs(10);
/// Each producer sends one record per tick, before, during and after the outage.
const TICK: Duration = Duration::from_millis(5);
const HEALTHY_TICKS: usize = 200;

/// Sends one record per tick until `until`. Returns the deliveries without awaiting them.
async fn publish(number: usize, producer: Producer, until: Instant) -> Vec<Delivery> {
    let mut ticks = tokio::time::interval(TICK);
    let mut deliveries = Vec::new();
    while Instant::now() < until {
        ticks.tick().await;
        let record = Record::new(format!("{number}:{}", deliveries.len()));
        let partition = deliveries.len() as u32 % PARTITIONS;
        deliveries.push(producer.send(record.partition(partition)).await.expect("accepted"));
    }
    deliveries
}

fn sum(producers: &[Producer], of: impl Fn(&ProducerStats) -> u64) -> u64 {
    producers.iter().map(|producer| of(&producer.stats())).sum()
}

/// The observations during the outage.
#[derive(Debug, Default)]
struct Seen {
    attempts_each_second: Vec<usize>,
    opened_after: Option<Duration>,
    time_open: Duration,
}

/// Samples the broker and the breaker every few milliseconds.
async fn watch(cluster: &Cluster, producer: &Producer) -> Seen {
    let started = Instant::now();
    let mut seen = Seen::default();
    let mut counted = 0;
    let mut looked = started;
    while started.elapsed() < OUTAGE {
        tokio::time::sleep(Duration::from_millis(5)).await;
        if producer.brokers()[0].breaker != BreakerState::Closed {
            seen.opened_after.get_or_insert_with(|| started.elapsed());
            seen.time_open += looked.elapsed();
        }
        looked = Instant::now();
        if started.elapsed().as_secs() as usize > seen.attempts_each_second.len() {
            let attempts = cluster.edit_all(|state| state.publishes);
            seen.attempts_each_second.push(attempts - counted);
            counted = attempts;
        }
    }
    seen
}

/// `opens` says whether this error opens the breaker, even after many successful responses.
async fn ten_seconds_of(reason: Reason, opens: bool) {
    let cluster = Cluster::start(1);
    cluster.create("t", PARTITIONS);
    let client = cluster.client().await;
    let mut producers = Vec::new();
    for _ in 0..PRODUCERS {
        producers.push(client.producer("t").build().await.expect("a producer"));
    }
    let before = TICK * HEALTHY_TICKS as u32;
    let until = Instant::now() + before + OUTAGE + before;
    let publishing: Vec<_> = (producers.iter().cloned().enumerate())
        .map(|(number, producer)| tokio::spawn(publish(number, producer, until)))
        .collect();
    tokio::time::sleep(before).await;
    let first_before = sum(&producers, |stats| stats.batches);
    let again_before = sum(&producers, |stats| stats.retries);
    cluster.edit_all(|state| (state.refuse_with, state.publishes) = (Some(reason), 0));
    let seen = watch(&cluster, &producers[0]).await;
    let attempts = cluster.edit_all(|state| state.publishes);
    let first = sum(&producers, |stats| stats.batches);
    let again = sum(&producers, |stats| stats.retries);
    let parked = sum(&producers, |stats| stats.records - stats.acknowledged);
    let opened = sum(&producers, |stats| stats.breakers_opened);
    let healed = Instant::now();
    cluster.edit_all(|state| state.refuse_with = None);
    while sum(&producers, |stats| stats.records - stats.acknowledged) > parked / 10 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let caught_up = healed.elapsed();
    let mut delivered = 0;
    for deliveries in publishing {
        for delivery in deliveries.await.expect("joined") {
            soon("after recovery", delivery).await.expect("stored");
            delivered += 1;
        }
    }
    // The budget is 10 retries a second for 10 s, plus a fifth of the batches sent before and during the outage.
    let allowed = 100 + first / 5;
    println!(
        "{reason:?} for {OUTAGE:?}, {PRODUCERS} producers, {} records/s: {attempts} attempts, each second {:?}; {} of them \
         retries, {allowed} allowed by the budget of all; breaker opened {opened} times, first after {:?}, for {:?} in all; {parked} \
         records parked, caught up {caught_up:?} after healing, {delivered} delivered",
        PRODUCERS as u128 * 1000 / TICK.as_millis(),
        seen.attempts_each_second,
        again - again_before,
        seen.opened_after,
        seen.time_open
    );
    // Nine seconds is less than the budget's window, after which the first retries no longer count.
    let attempts_in_nine: usize = seen.attempts_each_second.iter().take(9).sum();
    assert!(
        attempts_in_nine as u64 <= allowed + first - first_before + IN_FLIGHT,
        "{attempts_in_nine} attempts, {allowed} allowed"
    );
    if opens {
        assert!(seen.opened_after.is_some_and(|after| after < Duration::from_secs(5)), "{seen:?}");
        assert!(opened > 0, "{seen:?}");
        assert!(attempts < 60, "{attempts} attempts in {OUTAGE:?}");
    }
    assert!(parked > 3000, "{parked}");
    check_order(&cluster, delivered);
}

/// Checks that each producer's records are stored in send order within each partition.
fn check_order(cluster: &Cluster, delivered: usize) {
    for partition in 0..PARTITIONS {
        let values = cluster.values(partition);
        for number in 0..PRODUCERS {
            let of_producer = values.iter().filter_map(|value| value.strip_prefix(&format!("{number}:")));
            let read: Vec<usize> = of_producer.map(|value| value.parse().expect("a number")).collect();
            let want: Vec<_> = (0..read.len()).map(|at| at * PARTITIONS as usize + partition as usize).collect();
            assert_eq!(read, want, "partition {partition}, producer {number}: each once, in order");
        }
    }
    let stored: usize = (0..PARTITIONS).map(|partition| cluster.values(partition).len()).sum();
    assert_eq!(stored, delivered);
}

#[tokio::test(start_paused = true)]
async fn ten_seconds_of_a_full_disk() {
    ten_seconds_of(Reason::DiskFull, true).await;
}

#[tokio::test(start_paused = true)]
async fn ten_seconds_of_overload() {
    // Overload counts only towards the failure ratio, which still includes the previous second's successes. So only the
    // budget protects the broker.
    ten_seconds_of(Reason::Overloaded, false).await;
}
