//! A transactional producer, in either version of the protocol (KIP-890).

use std::collections::{BTreeMap, BTreeSet};

use busbar_kafka::messages::{
    add_offsets_to_txn::AddOffsetsToTxnRequest,
    add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic},
    end_txn::EndTxnRequest,
    init_producer_id::InitProducerIdRequest,
    txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
};
use busbar_proto::{ProducerEpoch, ProducerId, Sequence, batch::ProducerState};

use super::{GROUP_KEY, KafkaClient, Route, TRANSACTION_KEY, only, producer::one_record};

/// A topic and a partition's number.
type Partition = (&'static str, i32);

/// What a producer can ask for. Repeat a step until it succeeds, or go on with [`Step::Init`].
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Gets a new epoch, and aborts the open transaction.
    Init,
    /// Sends a value.
    Produce(Partition, u64),
    /// Adds a group's offset, without a membership.
    Offset(&'static str, Partition, u64),
    /// Commits.
    Commit,
    /// Aborts.
    Abort,
}

/// One instance of a transactional id.
pub struct KafkaTransactions {
    id: String,
    is_v2: bool,
    timeout_ms: i32,
    producer: (i64, i16),
    sequences: BTreeMap<Partition, i32>,
    /// The partitions that version 1 has added to the open transaction.
    added: BTreeSet<Partition>,
}

impl KafkaTransactions {
    /// Creates an instance, whose first step must be [`Step::Init`].
    pub fn new(id: String, is_v2: bool, timeout_ms: i32) -> Self {
        Self { id, is_v2, timeout_ms, producer: (-1, -1), sequences: BTreeMap::new(), added: BTreeSet::new() }
    }

    /// Another instance of the same id.
    pub fn successor(&self) -> Self {
        Self::new(self.id.clone(), self.is_v2, self.timeout_ms)
    }

    /// The transactional id, the producer id and the epoch.
    pub fn describe(&self) -> String {
        format!("{} {:?}", self.id, self.producer)
    }

    /// Makes one attempt. Returns the offset of a sent value.
    pub async fn attempt(&mut self, client: &mut KafkaClient, step: Step) -> anyhow::Result<Option<u64>> {
        match step {
            Step::Init => self.init(client).await?,
            Step::Produce(partition, value) => return self.produce(client, partition, value).await.map(Some),
            Step::Offset(group, partition, offset) => self.add_offset(client, group, partition, offset).await?,
            Step::Commit => self.end(client, true).await?,
            Step::Abort => self.end(client, false).await?,
        }
        Ok(None)
    }

    async fn init(&mut self, client: &mut KafkaClient) -> anyhow::Result<()> {
        let request = InitProducerIdRequest {
            transactional_id: Some(self.id.clone()),
            transaction_timeout_ms: self.timeout_ms,
            producer_id: self.producer.0,
            producer_epoch: self.producer.1,
        };
        let response = client.call(self.coordinator(), 4, request).await?;
        client.check(response.error_code)?;
        *self = Self { producer: (response.producer_id, response.producer_epoch), ..self.successor() };
        Ok(())
    }

    async fn produce(&mut self, client: &mut KafkaClient, to: Partition, value: u64) -> anyhow::Result<u64> {
        if !self.is_v2 && !self.added.contains(&to) {
            let request = AddPartitionsToTxnRequest {
                v3_and_below_transactional_id: self.id.clone(),
                v3_and_below_producer_id: self.producer.0,
                v3_and_below_producer_epoch: self.producer.1,
                v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: to.0.to_owned(), partitions: vec![to.1] }],
            };
            let results = client.call(self.coordinator(), 3, request).await?.results_by_topic_v3_and_below;
            client.check(only(only(results)?.results_by_partition)?.partition_error_code)?;
            self.added.insert(to);
        }
        let next = self.sequences.entry(to).or_default();
        let id = ProducerId::new(self.producer.0);
        let epoch = ProducerEpoch::new(self.producer.1);
        let state = ProducerState { id, epoch, sequence: Sequence::new(*next) };
        let batch = one_record(value.to_string().as_bytes())?.build_transactional(state);
        let offset = client.produce_as(Some(self.id.clone()), if self.is_v2 { 12 } else { 9 }, to, batch).await?;
        *next += 1;
        Ok(offset)
    }

    async fn add_offset(
        &self,
        client: &mut KafkaClient,
        group: &str,
        of: Partition,
        offset: u64,
    ) -> anyhow::Result<()> {
        let (producer_id, producer_epoch) = self.producer;
        if !self.is_v2 {
            let transactional_id = self.id.clone();
            let group_id = group.to_owned();
            let request = AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id };
            let response = client.call(self.coordinator(), 3, request).await?;
            client.check(response.error_code)?;
        }
        let committed_offset = i64::try_from(offset)?;
        let offset = TxnOffsetCommitRequestPartition { partition_index: of.1, committed_offset, ..Default::default() };
        let request = TxnOffsetCommitRequest {
            transactional_id: self.id.clone(),
            group_id: group.to_owned(),
            producer_id,
            producer_epoch,
            topics: vec![TxnOffsetCommitRequestTopic { name: of.0.to_owned(), partitions: vec![offset] }],
            ..Default::default()
        };
        let response = client.call(Route::Coordinator(GROUP_KEY, group), self.version(), request).await?;
        client.check(only(only(response.topics)?.partitions)?.error_code)
    }

    async fn end(&mut self, client: &mut KafkaClient, committed: bool) -> anyhow::Result<()> {
        let (producer_id, producer_epoch) = self.producer;
        let request = EndTxnRequest { transactional_id: self.id.clone(), producer_id, producer_epoch, committed };
        let response = client.call(self.coordinator(), self.version(), request).await?;
        client.check(response.error_code)?;
        self.added.clear();
        if self.is_v2 {
            self.producer = (response.producer_id, response.producer_epoch);
            self.sequences.clear();
        }
        Ok(())
    }

    /// Of EndTxn and TxnOffsetCommit.
    fn version(&self) -> i16 {
        if self.is_v2 { 5 } else { 3 }
    }

    fn coordinator(&self) -> Route<'_> {
        Route::Coordinator(TRANSACTION_KEY, &self.id)
    }
}
