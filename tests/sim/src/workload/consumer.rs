//! A plain consumer that reads the whole topic from the start, and is periodically replaced by a new one.

use std::time::Duration;

use busbar_checker::{Kind, Op};
use busbar_client::{Consumer, ReadFrom, StartAt};
use tokio::time::Instant;

use super::{TOPIC, Workload, sends::value_of};
use crate::rng::SimRng;

/// The least time between the starts of two consumers. Once the topic has more records than a consumer reads, no
/// consumer waits at the log's end. Each would then read megabytes in a few simulated milliseconds, and a simulated
/// second would take many real ones.
const REPLACEMENT_INTERVAL_MIN: Duration = Duration::from_millis(500);

pub(super) async fn run(workload: Workload) {
    let mut rng = workload.rng();
    let client = workload.client().await;
    while !workload.stop.is_cancelled() {
        let started = Instant::now();
        let read_from = if rng.percent(30) { ReadFrom::Any } else { ReadFrom::Leader };
        match client.consumer(TOPIC).from(StartAt::Earliest).read_from(read_from).build().await {
            Ok(consumer) => live(&workload, &mut rng, consumer).await,
            Err(_) => tokio::time::sleep(rng.ms(50..500)).await,
        }

        tokio::time::sleep_until(started + REPLACEMENT_INTERVAL_MIN).await;
        // Blocks in a node's cache take no simulated time to read, but much real time.
        if workload.bucket.is_some() {
            tokio::time::sleep(rng.ms(500..2_000)).await;
        }
    }
}

async fn live(workload: &Workload, rng: &mut SimRng, mut consumer: Consumer) {
    let process = workload.next_process();
    let keys = (0..workload.load.partitions).map(|partition| (Workload::key(partition), 0)).collect();
    workload.history.note(process, Kind::Ok, Op::Assign { keys, group: None });
    for _ in 0..rng.within(workload.load.consumer_records.0..workload.load.consumer_records.1) {
        match workload.stop.run_until_cancelled(consumer.next()).await {
            None | Some(Ok(None)) => return,
            Some(Ok(Some(record))) => {
                workload.history.note_poll(process, record.partition(), record.offset(), value_of(&record));
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "a consumer failed");
                return tokio::time::sleep(rng.ms(50..500)).await;
            }
        }
    }
}
