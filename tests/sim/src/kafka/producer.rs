//! An idempotent producer with one batch in flight.

use std::{collections::BTreeMap, time::UNIX_EPOCH};

use busbar_kafka::messages::{
    init_producer_id::InitProducerIdRequest,
    produce::{PartitionProduceData, ProduceRequest, TopicProduceData},
};
use busbar_proto::{
    ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};
use bytes::Bytes;

use super::{KafkaClient, REQUEST_TIMEOUT_MS, Route, only};

/// A producer id and its sequences.
pub struct KafkaProducer {
    id: ProducerId,
    epoch: ProducerEpoch,
    /// The next sequence, by topic and partition.
    sequences: BTreeMap<(String, i32), i32>,
}

impl KafkaProducer {
    /// Gets a new producer id.
    pub async fn init(client: &mut KafkaClient) -> anyhow::Result<Self> {
        let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        let response = client.call(Route::Any, 4, request).await?;
        client.check(response.error_code)?;
        let id = ProducerId::new(response.producer_id);
        let epoch = ProducerEpoch::new(response.producer_epoch);
        Ok(Self { id, epoch, sequences: BTreeMap::new() })
    }

    /// Builds the partition's next batch, with one record. Send it until it is stored, or drop the producer.
    pub fn batch(&mut self, topic: &str, partition: i32, value: &[u8]) -> anyhow::Result<Bytes> {
        let builder = one_record(value)?;
        let next = self.sequences.entry((topic.to_owned(), partition)).or_default();
        let sequence = Sequence::new(*next);
        *next += 1;
        Ok(builder.build(ProducerState { id: self.id, epoch: self.epoch, sequence }))
    }
}

pub(super) fn one_record(value: &[u8]) -> anyhow::Result<BatchBuilder> {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    let pushed = builder.push(UNIX_EPOCH.elapsed()?.as_millis() as i64, None, Some(value), NO_HEADERS);
    anyhow::ensure!(pushed.is_ok(), "the value is too large for a batch");
    Ok(builder)
}

impl KafkaClient {
    /// Sends a batch with `acks=all`, and returns its offset.
    pub async fn produce(&mut self, topic: &str, partition: i32, batch: Bytes) -> anyhow::Result<u64> {
        self.produce_as(None, 9, (topic, partition), batch).await
    }

    pub(super) async fn produce_as(
        &mut self,
        transactional_id: Option<String>,
        version: i16,
        (topic, partition): (&str, i32),
        batch: Bytes,
    ) -> anyhow::Result<u64> {
        let partition_data = vec![PartitionProduceData { index: partition, records: Some(batch.into()) }];
        let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data, ..Default::default() }];
        let request = ProduceRequest { transactional_id, acks: -1, timeout_ms: REQUEST_TIMEOUT_MS, topic_data };
        let response = self.call(Route::Leader(topic, partition), version, request).await?;
        let stored = only(only(response.responses)?.partition_responses)?;
        self.check(stored.error_code).map_err(|code| code.context(stored.error_message.unwrap_or_default()))?;
        Ok(u64::try_from(stored.base_offset)?)
    }
}
