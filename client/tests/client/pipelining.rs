//! When a partial batch waits for the previous response. The tests count round trips on paused time.

use std::time::Duration;

use busbar_client::{ProducerBuilder, Record};
use tokio::time::{Instant, sleep};

use crate::fake::{Cluster, PublishFault};

const RECORDS: usize = 1000;
const SMALL: usize = 10;
/// What the fake cluster adds to the latency of each request.
const LINK_ROUND_TRIP_MS: u64 = 2;

struct Run {
    /// Measured over the second half of the records.
    p90_ms: u128,
    batches: u64,
}

/// Publishes records at a constant rate to one partition, whose responses take each of `latencies_ms` in turn.
async fn publish(
    latencies_ms: &[u64],
    interval_ms: u64,
    record_bytes: usize,
    configure: fn(ProducerBuilder) -> ProducerBuilder,
) -> Run {
    let (cluster, client) = Cluster::with_topic(1).await;
    let delays = latencies_ms.iter().map(|ms| PublishFault::Late(Duration::from_millis(ms - LINK_ROUND_TRIP_MS)));
    cluster.edit(0, |partition| partition.publish_faults.extend(delays.cycle().take(RECORDS)));
    let producer = configure(client.producer("t")).build().await.expect("a producer");

    let mut waits = Vec::new();
    for _ in 0..RECORDS {
        let start = Instant::now();
        let delivery = producer.try_send(Record::new(vec![b'x'; record_bytes])).expect("room");
        waits.push(tokio::spawn(async move {
            delivery.await.expect("stored");
            start.elapsed()
        }));
        sleep(Duration::from_millis(interval_ms)).await;
    }

    let mut waits = futures::future::try_join_all(waits).await.expect("no panic").split_off(RECORDS / 2);
    waits.sort();
    Run { p90_ms: waits[waits.len() * 9 / 10].as_millis(), batches: producer.stats().batches }
}

#[tokio::test(start_paused = true)]
async fn a_steady_producer_on_a_long_path_waits_about_one_round_trip() {
    for interval_ms in [3, 13, 34, 70] {
        let Run { p90_ms, .. } = publish(&[100], interval_ms, SMALL, |builder| builder).await;
        assert!(p90_ms <= 120, "{p90_ms} ms with a record every {interval_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn explicit_batching_options_hold_on_a_long_path() {
    let Run { p90_ms, .. } = publish(&[100], 7, SMALL, |builder| builder.eager_batches(1)).await;
    assert!(p90_ms >= 180, "{p90_ms} ms");

    let Run { batches, .. } = publish(&[100], 7, SMALL, |builder| builder.linger(Duration::from_millis(70))).await;
    assert!(batches <= 100, "{batches} batches");
}

#[tokio::test(start_paused = true)]
async fn load_or_a_short_path_adds_no_batches() {
    let cases: [(&str, &[u64], usize); 3] =
        [("a short path", &[2], SMALL), ("queueing", &[30, 10, 25], SMALL), ("high throughput", &[20], 4 << 10)];
    for (case, latencies_ms, record_bytes) in cases {
        let adaptive = publish(latencies_ms, 1, record_bytes, |builder| builder).await;
        let waiting = publish(latencies_ms, 1, record_bytes, |builder| builder.eager_batches(1)).await;
        assert_eq!(adaptive.batches, waiting.batches, "{case}");
    }
}
