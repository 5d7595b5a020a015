//! The producer of one topic.

use std::{ops::Range, time::Duration};

use busbar_client::{Client, Compression, Record};
use tokio::time::sleep;

use super::{Operations, RETRY_DELAY, model::Place};
use crate::rng::SimRng;

const BURST_RECORDS: Range<u64> = 1..5;
const PAUSE_MS: Range<u64> = 200..1_500;
pub(super) const KEYS: u64 = 16;
const PADDING_BYTES: usize = 50;
pub(super) const LARGE_RECORD_BYTES: usize = 32 << 10;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) async fn run(operations: Operations, number: usize) {
    let mut rng = operations.workload.rng();
    let client = operations.workload.client().await;
    loop {
        if let Err(error) = produce(&operations, &client, number, &mut rng).await {
            tracing::debug!(%error, number, "a producer has failed");
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Publishes until an error, or until the topic is replaced or renamed.
async fn produce(operations: &Operations, client: &Client, number: usize, rng: &mut SimRng) -> anyhow::Result<()> {
    let topic = operations.topic(number);
    let builder = client.producer(topic.name.as_str()).compression(Compression::None);
    let producer = builder.delivery_timeout(DELIVERY_TIMEOUT).build().await?;
    loop {
        sleep(rng.ms(PAUSE_MS)).await;
        let _running = operations.producers[number].lock().await;
        let current = operations.topic(number);
        // Otherwise it is unknown which log the producer has found under the name.
        if current.is_changing || current.log != topic.log || current.name != topic.name {
            return Ok(());
        }

        let is_large = current.large_records > 0;
        let padding = ".".repeat(if is_large { LARGE_RECORD_BYTES } else { PADDING_BYTES });
        let mut deliveries = Vec::new();
        for _ in 0..if is_large { BURST_RECORDS.end } else { rng.within(BURST_RECORDS) } {
            let id = operations.shared.lock().model.send();
            let record = Record::new(format!("{id} {padding}")).key(rng.within(0..KEYS).to_string());
            deliveries.push((id, producer.send(record).await));
        }
        let mut result = Ok(());
        for (id, delivery) in deliveries {
            let delivered = async { anyhow::Ok(delivery?.await?) };
            match delivered.await {
                Ok(delivered) => {
                    let place = Place { log: topic.log, partition: delivered.partition, offset: delivered.offset };
                    let mut shared = operations.shared.lock();
                    shared.model.acknowledge(id, place);
                    let topic = &mut shared.topics[number];
                    topic.acknowledged += 1;
                    topic.large_records = topic.large_records.saturating_sub(is_large.into());
                }
                Err(error) => result = Err(error),
            }
        }
        result?;
    }
}
