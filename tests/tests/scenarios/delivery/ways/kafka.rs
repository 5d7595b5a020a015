//! Kafka's share consumer with explicit acknowledgements. Each unit of concurrency is a member of the share group.

use std::{pin::pin, time::Duration};

use anyhow::ensure;
use busbar_kafka::{
    Uuid,
    messages::{
        ShareGroupHeartbeatRequest,
        share_fetch::{
            AcknowledgementBatch, FetchPartition, FetchTopic, PartitionData, ShareFetchRequest, ShareFetchResponse,
        },
        share_group_heartbeat::TopicPartitions,
    },
};
use busbar_proto::batch;
use busbar_tests::kafka::KafkaClient;
use bytes::Bytes;
use futures::future::try_join_all;

use super::{Adapter, Options};
use crate::delivery::{app::Outcome, fixture::poll};

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;
const FINAL_EPOCH: i32 = -1;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn consume(adapter: &Adapter) -> anyhow::Result<()> {
    try_join_all((0..adapter.options.concurrency).map(|_| run_member(adapter))).await?;
    Ok(())
}

async fn run_member(adapter: &Adapter) -> anyhow::Result<()> {
    let id = format!("member-{:x}", rand::random::<u64>());
    let mut membership = Connection::open(&adapter.options, &id).await?;
    let mut session = Connection::open(&adapter.options, &id).await?;

    let assignment = poll("an assignment", async || membership.heartbeat().await).await?;
    let heartbeats = async {
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            membership.heartbeat().await?;
        }
    };
    tokio::select! {
        failed = heartbeats => return failed,
        worked = work(adapter, &mut session, &assignment) => worked?,
    }

    session.epoch = FINAL_EPOCH;
    session.fetch(ShareFetchRequest::default()).await?;
    Ok(())
}

async fn work(adapter: &Adapter, session: &mut Connection<'_>, assignment: &TopicPartitions) -> anyhow::Result<()> {
    let topic_id = assignment.topic_id;
    let partitions =
        assignment.partitions.iter().map(|&partition_index| FetchPartition { partition_index, ..Default::default() });
    let request = ShareFetchRequest {
        max_wait_ms: 20_000,
        max_records: adapter.options.poll_records,
        topics: vec![FetchTopic { topic_id, partitions: partitions.collect() }],
        ..Default::default()
    };

    while !adapter.is_stopping() {
        let response = session.fetch(request.clone()).await?;
        let lease = Duration::from_millis(response.acquisition_lock_timeout_ms.try_into()?);
        for partition in response.responses.into_iter().flat_map(|topic| topic.partitions) {
            for record in acquired(topic_id, partition)?.iter().take_while(|_| !adapter.is_stopping()) {
                handle(adapter, session, record, lease).await?;
            }
        }
    }
    Ok(())
}

async fn handle(
    adapter: &Adapter,
    session: &mut Connection<'_>,
    record: &Acquired,
    lease: Duration,
) -> anyhow::Result<()> {
    let mut handling = pin!(adapter.app.handle(&record.value));
    let outcome = loop {
        if let Ok(outcome) = tokio::time::timeout(lease / 3, &mut handling).await {
            break outcome;
        }
        session.acknowledge(record, RENEW).await?;
    };

    let kind = match outcome {
        Outcome::Done => ACCEPT,
        Outcome::Failed | Outcome::Overloaded | Outcome::Unavailable | Outcome::Panicked => RELEASE,
        Outcome::Rejected => REJECT,
    };
    session.acknowledge(record, kind).await
}

struct Acquired {
    topic_id: Uuid,
    partition_index: i32,
    offset: i64,
    value: Bytes,
}

/// A response has whole batches, of which the member holds only the acquired ranges.
fn acquired(topic_id: Uuid, partition: PartitionData) -> anyhow::Result<Vec<Acquired>> {
    let PartitionData { partition_index, records, acquired_records, .. } = partition;
    let mut held = Vec::new();
    for stored in batch::split(records.into_bytes()) {
        let (_header, bytes) = stored?;
        for record in batch::records(bytes)? {
            let record = record?;
            let offset = record.offset.get().cast_signed();
            if acquired_records.iter().any(|range| (range.first_offset..=range.last_offset).contains(&offset)) {
                held.push(Acquired { topic_id, partition_index, offset, value: record.value.unwrap_or_default() });
            }
        }
    }
    Ok(held)
}

/// A member has one connection for its heartbeats, and one for its share session.
struct Connection<'a> {
    client: KafkaClient,
    options: &'a Options,
    member_id: &'a str,
    /// The epoch of the member or of the session.
    epoch: i32,
}

impl<'a> Connection<'a> {
    async fn open(options: &'a Options, member_id: &'a str) -> anyhow::Result<Self> {
        let mut client = KafkaClient::connect(&options.kafka_address).await?;
        if let Some(version) = options.version {
            client.client_id = format!("app@{version}");
        }
        Ok(Self { client, options, member_id, epoch: 0 })
    }

    /// Returns the assignment. A refusal has none, and has the epoch 0, with which the next heartbeat joins again.
    async fn heartbeat(&mut self) -> anyhow::Result<Option<TopicPartitions>> {
        let request = ShareGroupHeartbeatRequest {
            group_id: self.options.group.clone(),
            member_id: self.member_id.to_owned(),
            member_epoch: self.epoch,
            rack_id: None,
            subscribed_topic_names: Some(vec![self.options.topic.clone()]),
        };
        let response = self.client.call(1, request).await?;

        self.epoch = response.member_epoch;
        Ok(response.assignment.and_then(|mut assignment| assignment.topic_partitions.pop()))
    }

    async fn fetch(&mut self, mut request: ShareFetchRequest) -> anyhow::Result<ShareFetchResponse> {
        request.group_id = Some(self.options.group.clone());
        request.member_id = Some(self.member_id.to_owned());
        request.share_session_epoch = self.epoch;
        self.epoch += 1;

        let response = self.client.call(2, request).await?;
        ensure!(response.error_code.is_ok(), "{response:?}");
        Ok(response)
    }

    /// A refused acknowledgement is routine: the record is delivered again.
    async fn acknowledge(&mut self, record: &Acquired, kind: i8) -> anyhow::Result<()> {
        let Acquired { topic_id, partition_index, offset, .. } = *record;
        let batch = AcknowledgementBatch { first_offset: offset, last_offset: offset, acknowledge_types: vec![kind] };
        let partitions = vec![FetchPartition { partition_index, acknowledgement_batches: vec![batch] }];
        let topics = vec![FetchTopic { topic_id, partitions }];

        self.fetch(ShareFetchRequest { topics, max_bytes: 0, is_renew_ack: kind == RENEW, ..Default::default() })
            .await?;
        Ok(())
    }
}
