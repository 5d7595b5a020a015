//! A producer for a process that may crash and must know afterwards exactly which records were stored.
//!
//! The producer has a name, and claiming the name fences the previous holder, as with Kafka's transactional id. The
//! producer has **at most one batch per partition in flight**, and starts the next batch only when all earlier batches
//! are acknowledged. A partition's records are therefore stored in order and without gaps, and the last stored record
//! identifies all the others.
//!
//! ```text
//!  BatchSet: one batch per partition  --deliver-->  all acknowledged  -->  next BatchSet
//!  after a crash: resume_point(partition) fences older producers, then reads the last stored record and its headers
//! ```
//! This module knows nothing about the records' content or about progress that the caller stores elsewhere.

use std::{collections::BTreeMap, str::FromStr, sync::Arc, time::Duration};

use busbar_proto::{
    ProducerId, Reason, TopicId,
    batch::{BatchBuilder, BatchOptions, Compression, HEADER_BYTES},
    limits, partition_of_key,
};
use bytes::Bytes;

use super::access::{self, OwnRecords};
use crate::{
    admin::transactions::Transactions,
    cluster::{Cluster, growth},
    consumer::{ConsumedRecord, Consumer, ConsumerBuilder, OnLoss, StartAt},
    error::{ClientError, ConsumeError, DeliveryError, SendError},
    producer::{Producer, ProducerBuilder, Role, fits_compressed},
    record::Record,
};

/// The batch size, unless the topic's limit is lower.
const BATCH_BYTES: usize = 256 << 10;
/// The limit on one delivery, over all partitions. It is well below the producer's buffer size, because nothing is sent
/// until the whole delivery is buffered.
const DELIVERY_BYTES_MAX: usize = 8 << 20;
/// Longer than it takes to buffer any delivery, so that batches are sent only by the final flush.
const LINGER: Duration = Duration::from_secs(3600);

/// A named stop-and-wait producer for one topic.
#[derive(Debug)]
pub(crate) struct ResumableProducer {
    cluster: Arc<Cluster>,
    producer: Producer,
    role: Role,
}

/// The last record that a producer of this name stored in a partition.
#[derive(Debug)]
pub(crate) enum ResumePoint {
    /// No record is stored under the name, or the partition no longer remembers the producer.
    Start,
    /// The record.
    Record(ConsumedRecord),
    /// The record was at this offset, but retention or compaction has removed it.
    Removed { offset: u64 },
}

/// Why a record was not delivered.
#[derive(Clone, Debug)]
pub(crate) enum Undelivered {
    /// The producer did not accept the record.
    Refused(SendError),
    /// The producer accepted the record, but no broker acknowledged it.
    Failed(Box<DeliveryError>),
}

impl Undelivered {
    /// Whether another producer with the same name took over.
    pub(crate) fn is_fenced(&self) -> bool {
        match self {
            Self::Refused(error) => matches!(error, SendError::Fenced { .. }),
            Self::Failed(error) => match &**error {
                DeliveryError::Fenced { .. } => true,
                // An earlier attempt may have stored the record. The next producer finds out.
                DeliveryError::Unknown { last, .. } => last.reason == Reason::ProducerFenced,
                _ => false,
            },
        }
    }
}

impl ResumableProducer {
    /// Takes over the name and fences its current holder. Each record is retried for `timeout`.
    ///
    /// # Errors
    /// As [`ProducerBuilder::build`].
    pub(crate) async fn open(
        cluster: &Arc<Cluster>,
        topic: &str,
        name: String,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        Self::open_as(Role::Replay, Compression::None, cluster, topic, name, timeout).await
    }

    /// As [`Self::open`], which is for replays, with compression and the exemptions from policies that `role` has.
    pub(crate) async fn open_as(
        role: Role,
        compression: Compression,
        cluster: &Arc<Cluster>,
        topic: &str,
        name: String,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let builder =
            ProducerBuilder::new(cluster.clone(), topic.to_owned()).name(name).role(role).compression(compression);
        // A `steady` producer adopts a changed batch limit only in `refresh_batch_limit`. A change in the middle of a
        // delivery could split a partition's records into two batches.
        let builder = builder.batch_bytes(BATCH_BYTES).steady().linger(LINGER).delivery_timeout(timeout);
        Ok(Self { cluster: cluster.clone(), producer: builder.build().await?, role })
    }

    pub(crate) fn topic(&self) -> &str {
        self.producer.topic()
    }

    pub(crate) fn topic_id(&self) -> TopicId {
        self.producer.topic_id()
    }

    /// Whether the topic is compacted, so that the last stored record may disappear at any time.
    pub(crate) fn is_compacted(&self) -> bool {
        self.producer.is_compacted()
    }

    /// Whether the topic has a key index, and so takes a record only in the partition of its key.
    pub(crate) fn has_key_index(&self) -> bool {
        self.producer.has_key_index()
    }

    /// Waits a limited time for the copies that a policy's shadow has made.
    pub(crate) async fn flush_shadows(&self) {
        self.producer.flush_shadows().await;
    }

    /// The id under which the batches of this name are stored.
    pub(crate) fn id(&self) -> Option<ProducerId> {
        self.producer.id()
    }

    /// How long to wait for a broker's response.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.cluster.request_timeout
    }

    /// How many partitions the topic has. It may grow at any time, so callers record the count that they send with.
    pub(crate) fn partitions(&self) -> u32 {
        self.producer.partitions()
    }

    /// Whether the topic has this partition, by the brokers' latest metadata.
    pub(crate) async fn has_partition(&self, partition: u32) -> bool {
        self.producer.has_partition(partition).await
    }

    /// Every partition count that the topic has had, ascending. No earlier producer of this name has sent with another.
    ///
    /// # Errors
    /// No broker responds, or the catalog has no quorum.
    pub(crate) async fn partition_counts(&self) -> Result<Vec<u32>, ClientError> {
        let counts = growth::partition_counts(&self.cluster, self.producer.topic_id()).await?;
        let highest = counts.last().map_or(0, |count| count - 1);
        if self.has_partition(highest).await {
            return Ok(counts);
        }

        let what = format!("find partition {highest} of {:?}", self.topic());
        let last = "no node lists it".to_owned();
        Err(ClientError::Timeout { what, waited: self.cluster.request_timeout, last })
    }

    /// How many of the records so far a policy's split has selected. It moves none of them.
    pub(crate) fn unsplit(&self) -> u64 {
        self.producer.stats().unsplit
    }

    /// The batch size limit as of the last delivery.
    pub(crate) fn batch_bytes(&self) -> usize {
        self.producer.batch_bytes_max().min(BATCH_BYTES)
    }

    /// Whether the topic would accept this record alone in a batch. It may be too large, or lack a key that the
    /// topic requires.
    pub(crate) fn fits(&self, record: &Record) -> bool {
        let max_bytes = self.producer.batch_bytes_max();
        let Record { key, value, headers, tombstone, .. } = record;
        if key.is_none() && self.producer.needs_keys() {
            return false;
        }
        if HEADER_BYTES + record.bytes_max() <= max_bytes {
            return true;
        }

        // `bytes_max` is only an upper bound, so encode the record to learn its exact size.
        let mut batch = BatchBuilder::large(BatchOptions { compression: Compression::None, max_bytes }, 0);
        let fits_uncompressed = batch.push(0, key.as_deref(), (!tombstone).then_some(&value[..]), headers).is_ok();
        fits_uncompressed || (self.role.compresses_to_fit() && fits_compressed(record, max_bytes))
    }

    /// Fences older producers of this name in a partition, and returns the last record stored there under the name.
    ///
    /// # Errors
    /// Another producer has taken the name, or no broker responds.
    pub(crate) async fn resume_point(&self, partition: u32) -> Result<ResumePoint, ClientError> {
        let Some(last) = self.producer.last_stored(partition).await? else { return Ok(ResumePoint::Start) };
        let record = match self.own_records(partition).await? {
            Some(reader) => {
                let (mut records, _) = reader.read(last.offset..last.offset + 1, |record| record).await?;
                records.pop()
            }
            None => self.consume_at(partition, last.offset).await?,
        };

        match record {
            Some(record) => Ok(ResumePoint::Record(record)),
            None => Ok(ResumePoint::Removed { offset: last.offset }),
        }
    }

    /// Reads the record at `offset` with an ordinary consumer. `None` if retention, compaction or an erasure has
    /// removed the record.
    async fn consume_at(&self, partition: u32, offset: u64) -> Result<Option<ConsumedRecord>, ClientError> {
        let mut consumer = self.read(partition, offset, OnLoss::Fail).await?;
        let waited = self.cluster.request_timeout;
        // If the record is removed and none follows, only the position tells.
        let reading = consumer.next_unless(|it| it.positions().get(&partition).is_some_and(|&next| next > offset));
        let Ok(read) = crate::time::timeout(waited, reading).await else {
            let what = format!("read the last record of {:?} in partition {partition}", self.topic());
            return Err(ClientError::Timeout { what, waited, last: "its leader sent nothing".to_owned() });
        };

        match read {
            Ok(Some(record)) if record.offset() == offset => Ok(Some(record)),
            Ok(Some(_) | None) => Ok(None),
            Err(ConsumeError::Refused { refusal, .. }) if refusal.reason == Reason::OffsetOutOfRange => Ok(None),
            Err(ConsumeError::Refused { refusal, .. }) => Err(ClientError::Refused(refusal)),
            Err(error) => Err(ClientError::Protocol(error.to_string())),
        }
    }

    /// Fences like [`Self::resume_point`], and returns only the record's offset.
    pub(super) async fn last_offset(&self, partition: u32) -> Result<Option<u64>, ClientError> {
        Ok(self.producer.last_stored(partition).await?.map(|last| last.offset))
    }

    /// A reader of only this name's records, for when ACLs may deny [`Self::read`] or an open transaction may delay
    /// that read. `None` if an ordinary consumer will do.
    pub(super) async fn own_records(&self, partition: u32) -> Result<Option<OwnRecords<'_>>, ClientError> {
        // Only a cluster with access control gives each principal a suffix for its reply topics.
        let is_restricted = !access::profile(&self.cluster).await?.reply_suffix.is_empty();
        let cluster = &*self.cluster;
        let topic = self.topic().into();
        let topic_id = self.producer.topic_id();
        let transactions = Transactions::new(self.cluster.clone());
        let is_needed = is_restricted || !transactions.stable_offsets(topic_id, partition, None).await?.open.is_empty();
        let producer = self.id().filter(|_| is_needed);
        Ok(producer.map(|producer| OwnRecords { cluster, topic, topic_id, partition, producer }))
    }

    /// Starts to read a partition at an offset.
    pub(crate) async fn read(&self, partition: u32, from: u64, on_loss: OnLoss) -> Result<Consumer, ClientError> {
        let consumer = ConsumerBuilder::new(self.cluster.clone(), self.topic().to_owned());
        consumer.partitions([partition]).from(StartAt::Offset(from)).on_loss(on_loss).build().await
    }

    /// Delivers records that each name their partition, and returns their offsets. Records from one [`BatchSet`]
    /// normally form one batch per partition. Not cancel safe: after a cancellation the producer must not be used.
    ///
    /// # Errors
    /// The index and error of the first record that was not delivered. Earlier records of its partition are stored.
    pub(crate) async fn deliver(&self, records: &[Record]) -> Result<Vec<u64>, (usize, Undelivered)> {
        // A compacted topic allows few records per batch, and a topic's size limit may have been lowered. Records that
        // need several batches are sent one batch at a time, because a batch stored after a failed one would hide the
        // gap. Nothing is in flight now, so the new limit applies to everything that follows.
        let batch_bytes = self.producer.refresh_batch_limit().min(BATCH_BYTES);
        let records_max = if self.is_compacted() { limits::COMPACTED_BATCH_RECORDS_MAX as usize } else { usize::MAX };

        let mut offsets = Vec::with_capacity(records.len());
        while offsets.len() < records.len() {
            let start = offsets.len();
            let rest = &records[start..];
            let count = fitting_prefix(rest, batch_bytes, records_max);
            let delivered = self.deliver_batch_set(&rest[..count]).await;
            offsets.extend(delivered.map_err(|(index, error)| (start + index, error))?);
        }
        Ok(offsets)
    }

    /// Delivers records that form at most one batch per partition.
    async fn deliver_batch_set(&self, records: &[Record]) -> Result<Vec<u64>, (usize, Undelivered)> {
        let mut deliveries = Vec::with_capacity(records.len());
        let mut refused = None;
        for (index, record) in records.iter().enumerate() {
            match self.producer.send_untraced(record).await {
                Ok(delivery) => deliveries.push(delivery),
                Err(error) => {
                    refused = Some((index, Undelivered::Refused(error)));
                    break;
                }
            }
        }

        // Each record's outcome is checked below.
        let _ = self.producer.flush().await;

        let mut offsets = Vec::with_capacity(deliveries.len());
        for (index, delivery) in deliveries.into_iter().enumerate() {
            offsets.push(delivery.await.map_err(|error| (index, Undelivered::Failed(Box::new(error))))?.offset);
        }
        refused.map_or(Ok(offsets), Err)
    }

    /// Delivers one record and returns its offset. Not cancel safe: after a cancellation the producer must not be used.
    ///
    /// # Errors
    /// As [`Self::deliver`].
    pub(crate) async fn deliver_one(&self, record: &Record) -> Result<u64, Undelivered> {
        self.producer.refresh_batch_limit();
        let delivery = self.producer.send_untraced(record).await.map_err(Undelivered::Refused)?;
        let _ = self.producer.flush().await;
        let delivered = delivery.await.map_err(|error| Undelivered::Failed(Box::new(error)))?;
        Ok(delivered.offset)
    }
}

/// Chooses one of `partitions` from the key, or from `number` if there is no key. The choice is the same after a crash.
pub(crate) fn partition_among(partitions: u32, key: Option<&Bytes>, number: u64) -> u32 {
    match key {
        Some(key) => partition_of_key(key, partitions).get(),
        None => (number % u64::from(partitions)) as u32,
    }
}

/// Parses a header that holds a decimal number.
pub(crate) fn number_in<T: FromStr>(record: &ConsumedRecord, header: &str) -> Option<T> {
    std::str::from_utf8(record.header(header)?).ok()?.parse().ok()
}

/// Returns how many leading records fit into one batch per partition; at least one.
fn fitting_prefix(records: &[Record], batch_bytes: usize, records_max: usize) -> usize {
    // All records go to one topic, so its name does not matter.
    let topic: Arc<str> = "".into();
    let mut batch_set = BatchSet::default();
    let mut count: usize = 0;
    for record in records.iter().take(records_max) {
        if !batch_set.try_add(&topic, record.partition.unwrap_or_default(), record, batch_bytes) {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// Tracks the size of one delivery, which has at most one batch per partition. Pure.
#[derive(Debug, Default)]
pub(crate) struct BatchSet {
    /// Bytes by topic and partition.
    batches: BTreeMap<(Arc<str>, u32), usize>,
    bytes: usize,
}

impl BatchSet {
    /// Adds a record, or returns false if it must wait for the next delivery. The batch size does not limit a
    /// partition's first record, which forms a batch of its own if it is large.
    pub(crate) fn try_add(&mut self, topic: &Arc<str>, partition: u32, record: &Record, batch_bytes: usize) -> bool {
        let bytes = record.bytes_max();
        let known = self.batches.get(&(topic.clone(), partition)).copied();
        let is_full = known.is_some_and(|known| known + bytes > batch_bytes);
        if is_full || (self.bytes > 0 && self.bytes + bytes > DELIVERY_BYTES_MAX) {
            return false;
        }

        self.batches.insert((topic.clone(), partition), known.unwrap_or(HEADER_BYTES) + bytes);
        self.bytes += bytes;
        true
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::Refusal;
    use proptest::prelude::*;

    use super::*;
    use crate::producer::attempt_log::{AttemptLog, ReportContext};

    #[test]
    fn fencing_is_detected_also_when_the_outcome_is_unknown() {
        let now = tokio::time::Instant::now();
        let report = AttemptLog::new(now).failed(ReportContext::new("t".into(), 0, now));
        for (reason, fenced) in [(Reason::ProducerFenced, true), (Reason::OutcomeUnknown, false)] {
            let error = DeliveryError::Unknown { last: Refusal::new(reason, "x"), report: report.clone() };
            assert_eq!(Undelivered::Failed(Box::new(error)).is_fenced(), fenced, "{reason:?}");
        }
    }

    proptest! {
        #![proptest_config(crate::test_support::cases(256))]

        #[test]
        fn a_batch_set_forms_one_batch_per_partition(
            sizes in prop::collection::vec((0_u32..3, 0_usize..600), 1..200),
        ) {
            const BATCH_BYTES: usize = 1000;
            let topic: Arc<str> = "t".into();
            let mut batch_set = BatchSet::default();
            let mut batches: BTreeMap<u32, BatchBuilder> = BTreeMap::new();
            for (partition, size) in sizes {
                let record = Record::new(vec![7; size]).key("k").header("busbar-outbox-seq", "18446744073709551615");
                let is_first = !batches.contains_key(&partition);
                if !batch_set.try_add(&topic, partition, &record, BATCH_BYTES) {
                    prop_assert!(!is_first, "a partition's first record always fits");
                    continue;
                }
                let options = BatchOptions { compression: Compression::None, max_bytes: BATCH_BYTES };
                let batch = batches.entry(partition).or_insert_with(|| BatchBuilder::large(options, 0));
                // The producer's own rule for starting another batch.
                prop_assert!(is_first || batch.estimated_bytes() + record.bytes_max() <= BATCH_BYTES);
                batch.push(7, record.key.as_deref(), Some(&record.value), &record.headers).expect("the record fits");
            }
        }
    }

    #[test]
    fn records_beyond_one_batch_per_partition_wait() {
        let sized = |partition: u32, size: usize| Record::new(vec![7; size]).partition(partition);
        let records = [sized(0, 400), sized(1, 400), sized(0, 300), sized(0, 300), sized(1, 9_000), sized(1, 1)];
        for (from, batch_bytes, records_max, want) in [
            (0, 20_000, usize::MAX, 6),
            (0, 20_000, 2, 2),
            (0, 1_000, usize::MAX, 3),
            (0, 500, usize::MAX, 2),
            (3, 1_000, usize::MAX, 2),
            (4, 1_000, usize::MAX, 1),
        ] {
            assert_eq!(
                fitting_prefix(&records[from..], batch_bytes, records_max),
                want,
                "from {from}, {batch_bytes} bytes"
            );
        }
    }

    #[test]
    fn a_delivery_is_bounded_and_a_large_record_goes_alone() {
        let topic: Arc<str> = "t".into();
        let mut batch_set = BatchSet::default();
        assert!(batch_set.try_add(&topic, 0, &Record::new(vec![0; DELIVERY_BYTES_MAX]), 1000), "larger than a batch");
        assert!(!batch_set.try_add(&topic, 0, &Record::new(""), 1000));
        assert!(!batch_set.try_add(&topic, 1, &Record::new(""), 1000), "the delivery is full");
        assert!(BatchSet::default().try_add(&topic, 1, &Record::new(""), 1000));
    }
}
