//! The only member of a classic group, which assigns itself one partition. It sends no heartbeats, so it must not
//! outlive its session.

use busbar_kafka::{
    Embedded as _, ErrorCode,
    messages::{
        consumer_protocol::{ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicPartition},
        join_group::{JoinGroupRequest, JoinGroupRequestProtocol},
        offset_commit::{OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        sync_group::{SyncGroupRequest, SyncGroupRequestAssignment},
    },
};

use super::{GROUP_KEY, KafkaClient, Route, only};

const SESSION_MS: i32 = 45_000;

/// A group membership.
pub struct KafkaMember {
    group: String,
    topic: String,
    partition: i32,
    id: String,
    /// `None` while it must join.
    generation: Option<i32>,
}

impl KafkaMember {
    /// Creates a member, which joins at its first commit.
    pub fn new(group: &str, topic: &str, partition: i32) -> Self {
        Self { group: group.to_owned(), topic: topic.to_owned(), partition, id: String::new(), generation: None }
    }

    /// Commits an offset, and joins first if it must.
    pub async fn commit(&mut self, client: &mut KafkaClient, committed_offset: i64) -> anyhow::Result<()> {
        let generation = match self.generation {
            Some(generation) => generation,
            None => self.join(client).await?,
        };
        let offset =
            OffsetCommitRequestPartition { partition_index: self.partition, committed_offset, ..Default::default() };
        let request = OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: generation,
            member_id: self.id.clone(),
            topics: vec![OffsetCommitRequestTopic { name: self.topic.clone(), partitions: vec![offset] }],
            ..Default::default()
        };
        let response = client.call(self.coordinator(), 8, request).await?;
        self.check(client, only(only(response.topics)?.partitions)?.error_code)
    }

    async fn join(&mut self, client: &mut KafkaClient) -> anyhow::Result<i32> {
        let subscription = ConsumerProtocolSubscription { topics: vec![self.topic.clone()], ..Default::default() };
        let request = JoinGroupRequest {
            group_id: self.group.clone(),
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: SESSION_MS,
            member_id: self.id.clone(),
            protocol_type: "consumer".to_owned(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".to_owned(), metadata: subscription.encode(0) }],
            ..Default::default()
        };
        let joined = client.call(self.coordinator(), 6, request).await?;
        if !joined.member_id.is_empty() {
            self.id = joined.member_id;
        }
        self.check(client, joined.error_code)?;

        let assigned_partitions = vec![TopicPartition { topic: self.topic.clone(), partitions: vec![self.partition] }];
        let assignment = ConsumerProtocolAssignment { assigned_partitions, user_data: None }.encode(0);
        let request = SyncGroupRequest {
            group_id: self.group.clone(),
            generation_id: joined.generation_id,
            member_id: self.id.clone(),
            assignments: vec![SyncGroupRequestAssignment { member_id: self.id.clone(), assignment }],
            ..Default::default()
        };
        let synced = client.call(self.coordinator(), 4, request).await?;
        self.check(client, synced.error_code)?;
        Ok(*self.generation.insert(joined.generation_id))
    }

    fn coordinator(&self) -> Route<'_> {
        Route::Coordinator(GROUP_KEY, &self.group)
    }

    fn check(&mut self, client: &mut KafkaClient, code: ErrorCode) -> anyhow::Result<()> {
        match code {
            ErrorCode::UNKNOWN_MEMBER_ID => {
                self.id = String::new();
                self.generation = None;
            }
            ErrorCode::ILLEGAL_GENERATION | ErrorCode::REBALANCE_IN_PROGRESS => self.generation = None,
            _ => {}
        }
        client.check(code)
    }
}
