//! A node's service `Keys`. A request for conditional publishes meets the partition's next publish fault as a whole.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    time::Duration,
};

use busbar_delivery::{key_expiry::EXPIRED_HEADER, times::key_expiry_ms};
use busbar_proto::{
    ErrorCode, NodeId, Reason, Refusal,
    batch::{self, BatchBuilder, BatchHeader, BatchOptions, ProducerState, RecordView},
    keys::Version,
    limits,
    once::{Match, Once, derived_id},
    partition_of_key,
    v1::{self, write_outcome::Outcome},
};
use bytes::{Bytes, BytesMut};
use tonic::{Request, Response, Status};

use super::{Log, Partition, PublishFault, State, publish::next_fault, service::Service, state::Topic};

/// The records of each key, oldest first. Each call first adds the batches that are new.
#[derive(Default)]
pub(crate) struct KeyIndex {
    batches: usize,
    records: BTreeMap<Bytes, Vec<RecordView>>,
    /// The time, the offset and the key of each value that expires, until that time.
    expiries: BTreeSet<(i64, u64, Bytes)>,
}

impl KeyIndex {
    fn catch_up(&mut self, log: &Log) {
        for (_, batch) in log.batches.iter().skip(self.batches) {
            for record in batch::records(batch.clone()).into_iter().flatten().map_while(Result::ok) {
                let Some(key) = record.key.clone() else { continue };
                self.expiries.extend(key_expiry_ms(&record).map(|at_ms| (at_ms, record.offset.get(), key.clone())));
                self.records.entry(key).or_default().push(record);
            }
        }
        self.batches = log.batches.len();
    }
}

impl Partition {
    fn retained(&self, key: &[u8]) -> &[RecordView] {
        let records = self.keys.records.get(key).map_or(&[][..], Vec::as_slice);
        &records[records.partition_point(|record| record.offset.get() < self.log.start)..]
    }

    /// `None` if the key is absent.
    fn last_record(&self, key: &[u8]) -> Option<&RecordView> {
        self.retained(key).last().filter(|record| record.value.is_some())
    }

    fn expire_keys(&mut self, now_ms: i64) {
        self.keys.catch_up(&self.log);
        while self.keys.expiries.first().is_some_and(|(at_ms, ..)| *at_ms <= now_ms) {
            let Some((_, version, key)) = self.keys.expiries.pop_first() else { break };
            if self.last_record(&key).is_none_or(|last| last.offset.get() != version) {
                continue;
            }
            let mut builder = BatchBuilder::new(BatchOptions::default());
            if builder.push(now_ms, Some(&key[..]), None, &[(EXPIRED_HEADER, version.to_string())]).is_ok() {
                self.log.push_built(&builder.build(ProducerState::NONE));
            }
        }
        self.keys.catch_up(&self.log);
    }

    fn version(&self, key: &[u8], incarnation: u64) -> Option<Version> {
        self.last_record(key).map(|record| Version::new(record.offset.get(), incarnation))
    }
}

impl Topic {
    /// Ids are never used twice.
    fn incarnation(&self) -> u64 {
        self.id.last_chunk().copied().map_or(0, u64::from_be_bytes)
    }

    fn check_key(&self, key: &[u8], partition: u32) -> Result<(), Refusal> {
        let right = partition_of_key(key, self.partitions.len() as u32).get();
        if right == partition {
            return Ok(());
        }
        Err(invalid(format!("a key belongs to partition {right}, not {partition}")))
    }
}

impl State {
    /// The partitions in which keys expire.
    fn stores(&mut self) -> impl Iterator<Item = &mut Partition> {
        let stores = self.topics.values_mut().filter(|topic| topic.key_index && topic.compacted);
        stores.flat_map(|topic| &mut topic.partitions)
    }

    /// Stores the tombstones of all keys that have expired.
    pub(super) fn expire_keys(&mut self) {
        let now_ms = self.time_ms();
        self.stores().for_each(|partition| partition.expire_keys(now_ms));
    }

    pub(super) fn time_until_key_expiry(&mut self) -> Option<Duration> {
        let now_ms = self.time_ms();
        let next_of = |partition: &mut Partition| {
            partition.keys.catch_up(&partition.log);
            partition.keys.expiries.first().map(|(at_ms, ..)| *at_ms)
        };
        let next_ms = self.stores().filter_map(next_of).min()?;
        Some(Duration::from_millis(next_ms.saturating_sub(now_ms).try_into().unwrap_or(0)))
    }

    fn topic_by_id(&self, id: &[u8]) -> Result<&Topic, Refusal> {
        let topic = self.topics.values().find(|topic| topic.id == id);
        topic.ok_or_else(|| Refusal::new(Reason::UnknownTopic, "no topic of that id"))
    }

    /// The checks of a whole request with this many keys or writes. Brings the partition's index up to date.
    fn begin_key_call(&mut self, node: u64, id: &[u8], number: u32, count: usize) -> Result<(), Refusal> {
        if !self.topic_by_id(id)?.key_index {
            let message = "the topic has no key index: create a topic with one, and copy the records there";
            return Err(Refusal::new(Reason::NoKeyIndex, message));
        }
        if count > limits::KEYS_PER_REQUEST_MAX {
            return Err(invalid(format!("a request has at most {} keys or writes", limits::KEYS_PER_REQUEST_MAX)));
        }

        let partition = self.by_id(id, number)?;
        if partition.leader != node {
            let leader = (partition.leader > 0).then(|| NodeId::new(partition.leader));
            return Err(Refusal::new(Reason::NotLeader, "not here").led_by(leader));
        }
        partition.keys.catch_up(&partition.log);
        self.expire_keys();
        Ok(())
    }

    fn begin_key_read(&mut self, node: u64, id: &[u8], number: u32, keys: &[Bytes]) -> Result<&Topic, Refusal> {
        self.begin_key_call(node, id, number, keys.len())?;
        if let Some(reason) = self.by_id(id, number)?.key_read_faults.pop_front() {
            return Err(Refusal::new(reason, "scripted"));
        }

        self.key_reads += 1;
        let topic = self.topic_by_id(id)?;
        keys.iter().try_for_each(|key| topic.check_key(key, number))?;
        Ok(topic)
    }

    fn publish_if(&mut self, node: u64, request: &v1::PublishIfRequest) -> Result<v1::PublishIfResponse, Refusal> {
        self.begin_key_call(node, &request.topic_id, request.partition, request.writes.len())?;
        let incarnation = self.topic_by_id(&request.topic_id)?.incarnation();
        let outcomes = request.writes.iter().map(|write| {
            let outcome = self.write_if(request, write, incarnation);
            v1::WriteOutcome { outcome: Some(outcome.unwrap_or_else(|refusal| Outcome::Error(refusal.to_wire()))) }
        });
        Ok(v1::PublishIfResponse { incarnation, outcomes: outcomes.collect() })
    }

    fn write_if(
        &mut self,
        request: &v1::PublishIfRequest,
        write: &v1::ConditionalWrite,
        incarnation: u64,
    ) -> Result<Outcome, Refusal> {
        let topic = self.topic_by_id(&request.topic_id)?;
        let header = batch::verify_transactional(&write.batch, topic.max_batch_bytes as usize)?;
        check_batch(self, &request.topic_id, request.partition, &header, &write.batch)?;
        if write.conditions.len() > limits::KEY_CONDITIONS_MAX {
            return Err(invalid(format!("a write has at most {} conditions", limits::KEY_CONDITIONS_MAX)));
        }
        write.conditions.iter().try_for_each(|condition| topic.check_key(&condition.key, request.partition))?;
        if request.deadline_unix_ms > 0 && request.deadline_unix_ms < self.time_ms().unsigned_abs() {
            return Err(Refusal::new(Reason::DeadlineExceeded, "too late"));
        }

        let once = write.once.as_ref().map(|once| Once::new(once, &header, derived_id)).transpose()?;
        let partition = self.by_id(&request.topic_id, request.partition)?;
        let is_first_retry = write.doubt_ms > 0 && once.is_none() && header.base_sequence.get() == 0;
        if is_first_retry && partition.log.may_evict_producers {
            return Err(Refusal::new(Reason::SequenceTooOld, "the producer may be evicted"));
        }

        let is_duplicate = match &once {
            Some(once) => partition.log.find_once(once).is_some(),
            None => partition.log.holds(&header),
        };
        for (index, condition) in (0..).zip(&write.conditions) {
            let current = partition.version(&condition.key, incarnation);
            if !is_duplicate && current != condition.version.map(Version::from) {
                return Ok(Outcome::Mismatch(v1::KeyMismatch { condition: index, current: current.map(Into::into) }));
            }
        }

        let acknowledged = match &once {
            Some(once) => partition.log.append_once(once, 0, &header, &write.batch)?,
            None => {
                let (base_offset, duplicate) = partition.log.append(&header, &write.batch)?;
                Match::Equal.acknowledge(base_offset, duplicate)
            }
        };
        partition.keys.catch_up(&partition.log);
        Ok(Outcome::Acknowledged(acknowledged))
    }
}

/// Refuses a batch that a topic with a key index can't take.
pub(super) fn check_batch(
    state: &State,
    topic_id: &[u8],
    partition: u32,
    header: &BatchHeader,
    batch: &Bytes,
) -> Result<(), Refusal> {
    let topic = state.topic_by_id(topic_id)?;
    if !topic.key_index {
        return Ok(());
    }
    if header.attributes.is_transactional() {
        return Err(invalid("a topic with a key index takes no transactions"));
    }

    for record in batch::records(batch.clone())? {
        let key = record?.key.ok_or_else(|| invalid("the topic has a key index, so each record needs a key"))?;
        topic.check_key(&key, partition)?;
    }
    Ok(())
}

fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message)
}

/// A batch with only this record, at its offset.
fn batch_of(record: &RecordView) -> Result<Bytes, Refusal> {
    single_batch(record, ProducerState::NONE)
}

pub(super) fn single_batch(record: &RecordView, producer: ProducerState) -> Result<Bytes, Refusal> {
    let options = BatchOptions { max_bytes: limits::LARGE_BATCH_BYTES_MAX as usize, ..BatchOptions::default() };
    let mut builder = BatchBuilder::large(options, 0);
    let headers: Vec<_> = record.shared_headers().map(|(name, value)| (name, value.map(|it| &it[..]))).collect();
    builder
        .push_nullable(record.timestamp_ms, record.key.as_deref(), record.value.as_deref(), headers.iter().copied())
        .map_err(|_| Refusal::new(Reason::BatchTooLarge, "the record does not fit into a batch"))?;

    let mut batch = BytesMut::from(&builder.build(producer)[..]);
    batch::stamp(&mut batch, record.offset, 1);
    Ok(batch.freeze())
}

impl Service {
    fn store_writes(&self, request: &v1::PublishIfRequest) -> Result<v1::PublishIfResponse, Status> {
        Ok(self.shared.edit(|state| state.publish_if(self.node, request))?)
    }

    fn move_leader(&self, request: &v1::PublishIfRequest) -> Result<NodeId, Refusal> {
        self.shared.edit(|state| {
            let other = state.other_node(self.node);
            let partition = state.by_id(&request.topic_id, request.partition)?;
            partition.leader = other;
            partition.epoch += 1;
            Ok(NodeId::new(other))
        })
    }
}

#[tonic::async_trait]
impl v1::keys_server::Keys for Service {
    async fn publish_if(
        &self,
        request: Request<v1::PublishIfRequest>,
    ) -> Result<Response<v1::PublishIfResponse>, Status> {
        let request = request.into_inner();
        self.shared.until(|state| (!state.held).then_some(())).await;
        let fault = next_fault(&self.shared, &request.topic_id, request.partition);
        if let PublishFault::Unknown { stored: true }
        | PublishFault::Drop { stored: true }
        | PublishFault::Disconnect { stored: true }
        | PublishFault::Hang { stored: true } = fault
        {
            self.store_writes(&request)?;
        }

        let response = match fault {
            PublishFault::None => self.store_writes(&request),
            PublishFault::Slow(time) | PublishFault::Late(time) => {
                // On a task, so that the request is executed even if the client has given it up.
                let service = self.clone();
                let late = tokio::spawn(async move {
                    tokio::time::sleep(time).await;
                    service.store_writes(&request)
                });
                late.await.map_err(|_| Status::unavailable("the node has stopped"))?
            }
            PublishFault::Refuse(reason) => Err(Refusal::new(reason, "scripted").into()),
            PublishFault::Deny => Err(ErrorCode::PermissionDenied.refusal("scripted").into()),
            PublishFault::NotLeader | PublishFault::NotLeaderNoHint => {
                let leader = self.move_leader(&request)?;
                let hint = (fault == PublishFault::NotLeader).then_some(leader);
                Err(Refusal::new(Reason::NotLeader, "scripted").led_by(hint).into())
            }
            PublishFault::Unknown { .. } => Err(Refusal::new(Reason::OutcomeUnknown, "scripted").into()),
            PublishFault::Drop { .. } | PublishFault::HalfClose => Err(Status::unavailable("scripted")),
            PublishFault::Disconnect { .. } => {
                self.shared.disconnect.send_modify(|times| *times += 1);
                pending().await
            }
            PublishFault::Hang { .. } => pending().await,
        };
        response.map(Response::new)
    }

    async fn get_keys(&self, request: Request<v1::GetKeysRequest>) -> Result<Response<v1::GetKeysResponse>, Status> {
        let request = request.into_inner();
        let mut state = self.shared.state.lock();
        let topic = state.begin_key_read(self.node, &request.topic_id, request.partition, &request.keys)?;
        let partition = &topic.partitions[request.partition as usize];

        let mut records = Vec::new();
        let mut bytes = 0;
        for key in &request.keys {
            let last = partition.last_record(key);
            let batch = last.filter(|_| !request.versions_only).map(batch_of).transpose()?.unwrap_or_default();
            bytes += batch.len();
            records.push(v1::LastRecord { offset: last.map(|record| record.offset.get()), batch });
            if bytes >= limits::KEY_RESPONSE_BYTES_TARGET {
                break;
            }
        }
        let log_start = partition.log.start;
        Ok(Response::new(v1::GetKeysResponse { incarnation: topic.incarnation(), records, log_start }))
    }

    async fn key_history(
        &self,
        request: Request<v1::KeyHistoryRequest>,
    ) -> Result<Response<v1::KeyHistoryResponse>, Status> {
        let request = request.into_inner();
        let mut state = self.shared.state.lock();
        let keys = std::slice::from_ref(&request.key);
        let topic = state.begin_key_read(self.node, &request.topic_id, request.partition, keys)?;
        let partition = &topic.partitions[request.partition as usize];

        let mut records: Vec<&RecordView> = if topic.compacted {
            partition.last_record(&request.key).into_iter().collect()
        } else {
            partition.retained(&request.key).iter().collect()
        };
        let offsets = request.from_offset..request.before_offset.unwrap_or(u64::MAX);
        let is_erased = |record: &RecordView| partition.erased.contains(&record.offset.get());
        let after_gaps = records.windows(2).filter(|pair| is_erased(pair[0]) && pair[1].value.is_some());
        let after_gaps: BTreeSet<u64> = after_gaps.map(|pair| pair[1].offset.get()).collect();
        records.retain(|record| offsets.contains(&record.offset.get()) && !is_erased(record));
        if request.newest_first {
            records.reverse();
        }

        let limit = match request.max_records as usize {
            0 => limits::HISTORY_PAGE_RECORDS_MAX,
            records => records.min(limits::HISTORY_PAGE_RECORDS_MAX),
        };
        let mut batches = Vec::new();
        let mut bytes = 0;
        for record in records.iter().take(limit) {
            let batch = batch_of(record)?;
            bytes += batch.len();
            batches.push(batch);
            if bytes >= limits::KEY_RESPONSE_BYTES_TARGET {
                break;
            }
        }

        let returned = records[..batches.len()].iter().map(|record| record.offset.get());
        let log_start = returned.filter(|offset| after_gaps.contains(offset)).fold(partition.log.start, u64::max);
        let incarnation = topic.incarnation();
        Ok(Response::new(v1::KeyHistoryResponse {
            incarnation,
            has_more: batches.len() < records.len(),
            batches,
            log_start,
            current: partition.version(&request.key, incarnation).map(Into::into),
            is_compacted: topic.compacted,
            erasure_count: partition.log.erasure_count,
        }))
    }
}
