//! One conditional publish, from its checks to a definite outcome.
//!
//! A retry is the same batch with the same sequence, and the leader detects a duplicate before it checks a condition.
//! But after an attempt without a response, a refusal proves nothing: the lost attempt may arrive later.
//!
//! Invariant: a mismatch or a failure is reported only if no attempt was stored, and none can be.

use std::sync::Arc;

use busbar_proto::{
    ProducerEpoch, Reason, Refusal, Sequence,
    batch::{BatchOptions, Compression, ProducerState},
    limits::{ENTRY_BYTES_TARGET, KEY_CONDITIONS_MAX, REQUEST_ELEMENTS_MAX},
    v1::{self, write_outcome::Outcome},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{
    Condition, Keys, Version,
    gather::{Failure, Gathered},
    leader::Leader,
    producers::PooledProducer,
    retry::Retry,
    topics::{Partition, Topic},
};
use crate::{
    context::{metrics, spans::SendSpan},
    error::{ClientError, KeyError},
    producer::{WholeBatch, conditional_ids, selected_by_split, with_producer},
    record::Record,
    time,
};

/// What a write, a condition or an id counts for in a request's size, so that a full request is also within the limit
/// on its elements.
const ELEMENT_BYTES: usize = 4 * ENTRY_BYTES_TARGET / REQUEST_ELEMENTS_MAX;

/// One write of a request.
pub(super) struct Attempt {
    write: v1::ConditionalWrite,
    /// The leader should refuse the write from this time on.
    send_before: Option<Instant>,
}

impl Gathered for Attempt {
    /// With the topic's incarnation.
    type Outcome = (u64, Outcome);

    // Each request also costs an entry and a sync on each replica.
    const LANES: usize = 2;
    const CALLS_PER_LANE: usize = 128;

    fn bytes(&self) -> usize {
        let v1::ConditionalWrite { batch, envelope, conditions, once, .. } = &self.write;
        let envelope = envelope.as_ref().map_or(0, |envelope| envelope.digest.len() + envelope.keys.len());
        let keys: usize = conditions.iter().map(|condition| condition.key.len()).sum();
        let elements = 1 + conditions.len() + once.as_ref().map_or(0, |once| once.ids.len());
        batch.len() + envelope + keys + elements * ELEMENT_BYTES
    }

    async fn send(leader: &Leader, calls: &[&Self]) -> Result<Vec<(u64, Outcome)>, ClientError> {
        let cluster = &leader.cluster;
        let latest = calls.iter().try_fold(cluster.env.now(), |latest, call| Some(latest.max(call.send_before?)));
        let request = v1::PublishIfRequest {
            topic_id: leader.topic_id(),
            partition: leader.partition.get(),
            writes: calls.iter().map(|call| call.write.clone()).collect(),
            deadline_unix_ms: latest.map_or(0, |at| cluster.deadline_ms(at)),
        };

        let v1::PublishIfResponse { incarnation, outcomes } = leader.send(&request).await?;
        let outcomes: Vec<_> = outcomes.into_iter().filter_map(|it| Some((incarnation, it.outcome?))).collect();
        if outcomes.len() != calls.len() {
            return Err(ClientError::Protocol("a broker did not return an outcome for each write".to_owned()));
        }
        Ok(outcomes)
    }
}

/// What makes a conditional publish the repetition of an earlier one, beside its records.
#[derive(Clone, Copy, Debug)]
pub struct Idempotency<'a> {
    /// The idempotency key.
    pub key: &'a [u8],
    /// What the caller has derived the conditions from. It is compared in their place, because a repetition may derive
    /// other conditions once the first publish has changed the key.
    pub conditions: Option<&'a [u8]>,
}

impl<'a> From<&'a str> for Idempotency<'a> {
    fn from(key: &'a str) -> Self {
        Self { key: key.as_bytes(), conditions: None }
    }
}

/// Where a write is stored.
#[derive(Clone, Copy)]
pub(super) struct Stored {
    pub(super) partition: u32,
    /// The version of the last record.
    pub(super) version: Version,
    /// An earlier call has used the idempotency key for other content. `version` is that of its first record.
    pub(super) differs: bool,
}

impl Keys {
    /// Returns the version, and whether the idempotency key was used for other content.
    pub(crate) fn write<'a>(
        &'a self,
        mut records: Vec<Record>,
        conditions: Vec<Condition>,
        idempotency: Option<Idempotency<'a>>,
    ) -> BoxFuture<'a, Result<(Version, bool), KeyError>> {
        Box::pin(async move {
            let spans = self.begin_spans(&mut records);
            let result = self.send_records(&records, conditions, idempotency).await;
            end_spans(spans, &result);
            result.map(|stored| (stored.version, stored.differs))
        })
    }

    /// Adds the headers that depend on the caller's time and trace. Returns each record's span.
    pub(super) fn begin_spans(&self, records: &mut [Record]) -> Vec<SendSpan> {
        let cluster = &self.topics.cluster;
        let begin = |record: &mut Record| {
            record.write_schedule_headers(|| cluster.time_ms_unless_wrong());
            SendSpan::begin(&cluster.server, &self.topic, record)
        };
        records.iter_mut().map(begin).collect()
    }

    /// Publishes records whose spans have begun.
    pub(super) async fn send_records(
        &self,
        records: &[Record],
        conditions: Vec<Condition>,
        idempotency: Option<Idempotency<'_>>,
    ) -> Result<Stored, KeyError> {
        let cluster = &self.topics.cluster;
        let begun = cluster.env.now();
        let retry = Retry::new(self, "publish conditionally");
        let mut write = Write { records, conditions, idempotency, retry, is_in_doubt: false };
        let result = write.run().await;

        let refusal = result.as_ref().err().map(KeyError::to_refusal);
        let took = cluster.env.now().saturating_duration_since(begun);
        metrics::sent(&cluster.server, &self.topic, records.len() as u32, took, refusal.as_ref().map(Refusal::label));
        result
    }
}

/// Ends the spans of consecutive records. `result` has the version of the last.
pub(super) fn end_spans(spans: Vec<SendSpan>, result: &Result<Stored, KeyError>) {
    let refusal = result.as_ref().err().map(KeyError::to_refusal);
    for (records_after, span) in (0..).zip(spans.into_iter().rev()) {
        if let Ok(stored) = result {
            span.end(Ok((stored.partition, stored.version.offset().saturating_sub(records_after))));
        } else if let Some(refusal) = &refusal {
            span.end(Err(refusal));
        }
    }
}

struct Write<'a> {
    records: &'a [Record],
    conditions: Vec<Condition>,
    idempotency: Option<Idempotency<'a>>,
    retry: Retry<'a>,
    /// An attempt may be stored, now or later.
    is_in_doubt: bool,
}

/// Why attempts with one sequence have ended without an acknowledgement.
enum Stop {
    /// The leader has checked the write, and would refuse it again.
    Refused {
        incarnation: u64,
        error: KeyError,
    },
    /// The partition does not expect the sequence, as when it has forgotten an idle producer.
    OutOfStep {
        incarnation: u64,
        error: ClientError,
    },
    /// The topic is deleted.
    Gone,
    Failed(ClientError),
}

impl Write<'_> {
    async fn run(&mut self) -> Result<Stored, KeyError> {
        let key = self.check().map_err(|refusal| KeyError::Failed(refusal.into()))?;
        loop {
            let stop = match self.prepare(&key).await {
                Ok((topic, write)) if self.idempotency.is_some() => self.store_once(&topic, &key, write).await,
                Ok((topic, write)) => self.store(&topic, &key, write).await,
                Err(error) => Err(Stop::Failed(error)),
            };

            let error = match stop {
                Ok(stored) => return Ok(stored),
                Err(Stop::Gone) if !self.is_in_doubt => continue,
                Err(Stop::Gone) => {
                    KeyError::Failed(Refusal::new(Reason::UnknownTopic, "the topic was deleted or renamed").into())
                }
                Err(Stop::Refused { error, .. }) => error,
                Err(Stop::OutOfStep { error, .. } | Stop::Failed(error)) => KeyError::Failed(error),
            };
            return Err(if self.is_in_doubt { unknown(&error) } else { error });
        }
    }

    /// The checks that need no metadata. Returns the first record's key.
    fn check(&self) -> Result<Bytes, Refusal> {
        let Some(first) = self.records.first() else {
            return Err(invalid("a conditional publish needs at least one record"));
        };
        let Some(key) = first.key.clone().filter(|_| self.records.iter().all(|record| record.key.is_some())) else {
            return Err(invalid("each record of a conditional publish needs a key"));
        };
        if self.conditions.len() > KEY_CONDITIONS_MAX {
            let count = self.conditions.len();
            return Err(invalid(format!("a publish has {count} conditions, at most {KEY_CONDITIONS_MAX} are allowed")));
        }
        if self.idempotency.is_some_and(|idempotency| idempotency.key.is_empty()) {
            return Err(invalid("the idempotency key is empty"));
        }
        Ok(key)
    }

    /// Opens the topic, checks the records against it, and builds their batch.
    async fn prepare(&mut self, key: &Bytes) -> Result<(Arc<Topic>, v1::ConditionalWrite), ClientError> {
        let topic = self.retry.topic().await?;
        let env = &topic.cluster.env;
        if let Some(deadline_ms) = self.records.iter().filter_map(|record| record.send_before_ms).min() {
            self.retry.send_before = self.retry.send_before.min(env.at_unix_ms(deadline_ms));
        }

        let partition = self.check_partition(&topic, key)?;
        for record in self.records {
            topic.time_checks().confirm(record).await.map_err(|error| invalid(error.to_string()))?;
            topic.time_checks().warn(record);
        }

        let mut producer = ProducerState::NONE;
        let mut once = None;
        if let Some(idempotency) = self.idempotency {
            let conditions = self.conditions.iter().map(|condition| (&condition.key[..], condition.version));
            let (id, ids) = match idempotency.conditions {
                Some(source) => conditional_ids(idempotency.key, self.records, [(source, None)].into_iter()),
                None => conditional_ids(idempotency.key, self.records, conditions),
            };
            producer = ProducerState { id, epoch: ProducerEpoch::new(0), sequence: Sequence::new(0) };
            once = Some(ids);
        }

        let unsplit_records = selected_by_split(&topic.cluster, &topic.watch.name, self.records);
        let whole = {
            let view = topic.watch.view();
            let options = BatchOptions { max_bytes: view.batch_bytes_max, compression: Compression::None };
            WholeBatch {
                partition,
                options,
                digest: topic.digest.clone(),
                is_compacted: view.compacted,
                unsplit_records,
            }
        };
        let (batch, envelope) = whole.build(self.records.iter(), producer, env.unix_ms())?;
        let to_wire = |it: &Condition| v1::KeyCondition { key: it.key.clone(), version: it.version.map(Into::into) };
        let conditions = self.conditions.iter().map(to_wire).collect();
        Ok((topic, v1::ConditionalWrite { batch, envelope: Some(envelope), conditions, once, doubt_ms: 0 }))
    }

    /// The partition of `first`, if all other keys are there too.
    fn check_partition(&self, topic: &Topic, first: &Bytes) -> Result<u32, Refusal> {
        let partition = topic.partition_id(first);
        let text = |key: &Bytes| format!("{:?}", String::from_utf8_lossy(key));
        let record_keys = self.records.iter().filter_map(|record| record.key.as_ref());
        let mut keys = record_keys.chain(self.conditions.iter().map(|condition| &condition.key));
        if let Some(other) = keys.find(|key| *key != first && topic.partition_id(key) != partition) {
            return Err(invalid(format!(
                "key {} is in partition {partition} and key {} in partition {}, but a conditional publish is atomic \
                 only within one: use one key, or a topic with one partition",
                text(first),
                text(other),
                topic.partition_id(other),
            )));
        }

        match self.records.iter().filter_map(|record| record.partition).find(|named| *named != partition.get()) {
            Some(named) => Err(invalid(format!("a record names partition {named}, but its key is in {partition}"))),
            None => Ok(partition.get()),
        }
    }

    /// Stores the write under a producer from the pool.
    async fn store(&mut self, topic: &Topic, key: &Bytes, mut write: v1::ConditionalWrite) -> Result<Stored, Stop> {
        let partition = topic.partition(key);
        let records = self.records.len() as u32;
        loop {
            let producer = self.borrow_producer(topic, partition).await.map_err(Stop::Failed)?;
            write.batch = with_producer(&write.batch, producer.state);
            let stop = match self.send(partition, &write).await {
                Ok(stored) => {
                    producer.advance(records);
                    return Ok(stored);
                }
                Err(stop) => stop,
            };

            match &stop {
                Stop::Refused { incarnation, .. } | Stop::OutOfStep { incarnation, .. } if self.is_in_doubt => {
                    let found = Box::pin(self.settle(&producer, &partition.leader)).await;
                    if let Some(offset) = found.map_err(Stop::Failed)? {
                        let version = Version::new(offset, *incarnation);
                        return Ok(Stored { partition: partition.leader.partition.get(), version, differs: false });
                    }
                    // The leader can't rule out an eviction, so a missing producer proves nothing.
                    if matches!(&stop, Stop::OutOfStep { error, .. } if error.reason() == Some(Reason::SequenceTooOld))
                    {
                        self.is_in_doubt = true;
                        return Err(stop);
                    }
                    drop(producer);
                }
                Stop::Refused { .. } | Stop::Failed(_) if !self.is_in_doubt => producer.advance(0),
                _ => drop(producer),
            }

            let Stop::OutOfStep { error, .. } = stop else { return Err(stop) };
            self.retry.wait(error, std::future::pending()).await.map_err(Stop::Failed)?;
        }
    }

    async fn borrow_producer<'t>(
        &mut self,
        topic: &Topic,
        partition: &'t Partition,
    ) -> Result<PooledProducer<'t>, ClientError> {
        loop {
            let lending = partition.producers.lend(&topic.producer_ids, &partition.leader);
            match time::timeout_at(self.retry.send_before, lending).await {
                Ok(Err(error)) if error.is_retryable() => self.retry.wait(error, std::future::pending()).await?,
                Ok(result) => return result,
                Err(_) => return Err(self.retry.timed_out()),
            }
        }
    }

    /// Ends the doubt about the earlier attempts. Returns the offset of the last record, if one of them was stored.
    async fn settle(&mut self, producer: &PooledProducer<'_>, leader: &Leader) -> Result<Option<u64>, ClientError> {
        let records = self.records.len() as u32;
        loop {
            match time::timeout_at(self.retry.deadline, producer.fence(leader, records)).await {
                Ok(Ok(found)) => {
                    self.is_in_doubt = false;
                    return Ok(found);
                }
                Ok(Err(error)) if error.is_retryable() => self.retry.wait(error, std::future::pending()).await?,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(self.retry.timed_out()),
            }
        }
    }

    /// Stores the write under its idempotency key, whose producer can't be fenced.
    ///
    /// But a key never returns to a version that it has left. After such a mismatch no attempt can be stored any more,
    /// and one more tells whether the earlier ones were. An absent key can become absent again, so there the doubt stays.
    async fn store_once(&mut self, topic: &Topic, key: &Bytes, write: v1::ConditionalWrite) -> Result<Stored, Stop> {
        let partition = topic.partition(key);
        let first = self.send(partition, &write).await;
        let Err(Stop::Refused { error: KeyError::Mismatch { key, current }, .. }) = &first else { return first };
        if !self.is_in_doubt {
            return first;
        }

        let has_left = |it: &Condition| it.key == *key && it.version.is_some() && it.version != *current;
        let is_final = self.conditions.iter().any(has_left);
        let second = self.send(partition, &write).await;
        if is_final && matches!(second, Err(Stop::Refused { error: KeyError::Mismatch { .. }, .. })) {
            self.is_in_doubt = false;
        }
        second
    }

    /// Sends the same write until the leader decides it, or the time is over.
    async fn send(&mut self, partition: &Partition, write: &v1::ConditionalWrite) -> Result<Stored, Stop> {
        let leader = &partition.leader;
        let mut send_before = Some(self.retry.send_before);
        loop {
            let route = leader.route();
            let mut attempt = Attempt { write: write.clone(), send_before };
            if self.is_in_doubt {
                attempt.write.doubt_ms = u32::try_from(leader.cluster.request_timeout.as_millis()).unwrap_or(u32::MAX);
            }
            let (incarnation, failure) =
                match partition.writes.call(attempt, self.retry.send_before, self.retry.deadline).await {
                    Ok((incarnation, Outcome::Acknowledged(done))) => {
                        let later_records = if done.differs { 0 } else { self.records.len() as u64 - 1 };
                        let version = Version::new(done.base_offset.saturating_add(later_records), incarnation);
                        return Ok(Stored { partition: leader.partition.get(), version, differs: done.differs });
                    }
                    Ok((incarnation, Outcome::Mismatch(mismatch))) => {
                        return Err(Stop::Refused { incarnation, error: self.mismatch(&mismatch) });
                    }
                    Ok((incarnation, Outcome::Error(error))) => {
                        (Some(incarnation), Failure::Error(Refusal::from_wire(error).into()))
                    }
                    Err(failure) => (None, failure),
                };

            self.is_in_doubt |= match &failure {
                Failure::Error(error) => !error.has_no_side_effects(),
                Failure::TimedOut { was_sent } => *was_sent,
            };
            let reason = if let Failure::Error(error) = &failure { error.reason() } else { None };
            let waited = match (failure, reason, incarnation) {
                (Failure::Error(error), Some(Reason::DeadlineExceeded), _) => {
                    // If there is time left, the leader's clock is ahead.
                    send_before = None;
                    self.retry.wait(error, std::future::pending()).await
                }
                (
                    Failure::Error(error),
                    Some(Reason::SequenceGap | Reason::SequenceTooOld | Reason::ProducerFenced),
                    Some(incarnation),
                ) => return Err(Stop::OutOfStep { incarnation, error }),
                (failure, ..) => Box::pin(self.retry.after(failure, leader, route)).await,
            };

            match (waited, incarnation) {
                (Ok(()), _) if leader.watch.view().gone => return Err(Stop::Gone),
                (Ok(()), _) => {}
                (Err(error), Some(incarnation)) => {
                    return Err(Stop::Refused { incarnation, error: KeyError::Failed(error) });
                }
                (Err(error), None) => return Err(Stop::Failed(error)),
            }
        }
    }

    fn mismatch(&self, mismatch: &v1::KeyMismatch) -> KeyError {
        let Some(condition) = self.conditions.get(mismatch.condition as usize) else {
            return KeyError::Failed(ClientError::Protocol("a broker named a condition that was not sent".to_owned()));
        };
        KeyError::Mismatch { key: condition.key.clone(), current: mismatch.current.map(Version::from) }
    }
}

fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message)
}

/// The error of a write that may be stored, although it has ended with `last`.
fn unknown(last: &KeyError) -> KeyError {
    let cause = match last {
        KeyError::Failed(error) => error.to_string(),
        _ => "a response was lost, and a condition does not hold now".to_owned(),
    };
    let message = format!("the records may or may not be stored: {cause}");
    KeyError::Unknown(Refusal::new(Reason::OutcomeUnknown, message).into())
}
