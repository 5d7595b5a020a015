//! Reads committed records from a partition's leader, without a fetch session.

use anyhow::Context as _;
use busbar_kafka::messages::{
    fetch::{FetchPartition, FetchRequest, FetchTopic},
    list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
    offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic},
};
use busbar_proto::batch::{self, BatchError, RecordView};
use bytes::Bytes;

use super::{GROUP_KEY, KafkaClient, Route, only};

/// The timestamp that asks for the log start.
const EARLIEST: i64 = -2;
const READ_COMMITTED: i8 = 1;
const FETCH_WAIT_MS: i32 = 500;
const FETCH_BYTES: i32 = 1 << 20;

impl KafkaClient {
    /// A partition's first offset.
    pub async fn log_start(&mut self, topic: &str, partition: i32) -> anyhow::Result<u64> {
        self.offset_at(topic, partition, EARLIEST).await?.context("the partition has no log start")
    }

    /// The offset of the first record at or after `timestamp`.
    pub async fn offset_at(&mut self, topic: &str, partition: i32, timestamp: i64) -> anyhow::Result<Option<u64>> {
        let wanted = ListOffsetsPartition { partition_index: partition, timestamp, ..Default::default() };
        let topics = vec![ListOffsetsTopic { name: topic.to_owned(), partitions: vec![wanted] }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        let response = self.call(Route::Leader(topic, partition), 7, request).await?;
        let found = only(only(response.topics)?.partitions)?;
        self.check(found.error_code)?;
        Ok(u64::try_from(found.offset).ok())
    }

    /// A group's committed offset. Fails while a transaction has a newer one.
    pub async fn stable_offset(&mut self, group: &str, topic: &str, partition: i32) -> anyhow::Result<Option<u64>> {
        let topics = Some(vec![OffsetFetchRequestTopic { name: topic.to_owned(), partition_indexes: vec![partition] }]);
        let request =
            OffsetFetchRequest { group_id: group.to_owned(), topics, require_stable: true, ..Default::default() };
        let response = self.call(Route::Coordinator(GROUP_KEY, group), 7, request).await?;
        self.check(response.error_code)?;
        let found = only(only(response.topics)?.partitions)?;
        self.check(found.error_code)?;
        Ok(u64::try_from(found.committed_offset).ok())
    }

    /// The records from `offset` on, or none after a short wait, and the next offset. Panics at a damaged batch.
    pub async fn fetch(&mut self, topic: &str, partition: i32, offset: u64) -> anyhow::Result<(Vec<RecordView>, u64)> {
        let fetch_offset = i64::try_from(offset)?;
        let wanted = FetchPartition { partition, fetch_offset, partition_max_bytes: FETCH_BYTES, ..Default::default() };
        let topics = vec![FetchTopic { topic: topic.to_owned(), partitions: vec![wanted], ..Default::default() }];
        let request = FetchRequest {
            max_wait_ms: FETCH_WAIT_MS,
            min_bytes: 1,
            isolation_level: READ_COMMITTED,
            topics,
            ..Default::default()
        };
        let response = self.call(Route::Leader(topic, partition), 12, request).await?;
        self.check(response.error_code)?;
        let found = only(only(response.responses)?.partitions)?;
        self.check(found.error_code)?;
        let (mut records, next) = decode(found.records.unwrap_or_default().into_bytes())
            .unwrap_or_else(|error| panic!("a fetch of {topic}/{partition} at {offset} is damaged: {error}"));
        records.retain(|record| record.offset.get() >= offset);
        Ok((records, next.max(offset)))
    }
}

fn decode(batches: Bytes) -> Result<(Vec<RecordView>, u64), BatchError> {
    let mut records = Vec::new();
    let mut next = 0;
    for stored in batch::split(batches) {
        let (_, bytes) = stored?;
        let header = batch::verify_stored(&bytes)?;
        next = header.next_offset().get();
        if header.attributes.is_control() {
            continue;
        }
        for record in batch::records(bytes)? {
            records.push(record?);
        }
    }
    Ok((records, next))
}
