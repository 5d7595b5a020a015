//! Reads by key: the last records of keys, and a key's history.
//!
//! Compaction or a trim can remove a record after the key index has named it. The response then ends before that
//! record. If the record is the first, the index is asked again, and by then knows why the record has gone.
//!
//! Invariant: a read that waits for a rate limit holds no records. It reads them again once they are paid.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::catalog::Access;
use busbar_macros::boxed;
use busbar_proto::{
    Offset, PartitionId, Reason, Refusal, TopicId,
    compaction::KeyHash,
    keys::Version,
    limits::{HISTORY_PAGE_RECORDS_MAX, KEY_RESPONSE_BYTES_TARGET, KEYS_PER_REQUEST_MAX},
    partition_of_key,
    topic_configs::HISTORY_TRUNCATED,
};
use bytes::Bytes;

use super::{
    confirm_leadership,
    records::{RecordReader, ResponseMemory, Wanted},
    require_key_index,
};
use crate::{
    cluster::{LocalNode, local_node::unknown_topic_id},
    partition::{Replica, key_index::Located},
    service::{
        RequestContext,
        authorization::Authorizer,
        fetch::{ReadThrottle, pacer::FetchPacer},
    },
    telemetry::metrics::KeyOutcome,
};

/// A response has at most what the rate limits allow in this time.
const PAYMENT_TIME: Duration = Duration::from_secs(1);

/// A request for the last records of keys.
pub struct GetKeys {
    pub topic: TopicId,
    pub partition: PartitionId,
    pub keys: Vec<Bytes>,
    /// Whether the records are left out.
    pub versions_only: bool,
}

/// The last record of a key that is not absent.
pub struct LastRecord {
    pub offset: Offset,
    /// A batch with only that record; empty if the request was for versions.
    pub batch: Bytes,
}

/// The response to [`GetKeys`].
pub struct LastRecords {
    pub incarnation: u64,
    /// For the request's first keys. `None` stands for an absent key.
    pub records: Vec<Option<LastRecord>>,
    /// Read after the lookup, so it tells which keys retention may have made absent.
    pub log_start: Offset,
}

/// A request for a page of a key's retained records.
pub struct KeyHistory {
    pub topic: TopicId,
    pub partition: PartitionId,
    pub key: Bytes,
    pub offsets: Range<Offset>,
    /// 0 stands for the most that a page may have.
    pub max_records: usize,
    pub newest_first: bool,
}

/// The response to [`KeyHistory`].
pub struct HistoryPage {
    pub incarnation: u64,
    /// Each has one record.
    pub batches: Vec<Bytes>,
    /// Whether the range has further records. The page is then not empty.
    pub has_more: bool,
    pub log_start: Offset,
    pub current: Option<Version>,
    pub is_compacted: bool,
    /// The topic's count of erasures, none of which hides these records.
    pub erasure_count: u64,
}

/// Serves the reads by key of all listeners.
pub struct KeyReadHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    throttle: Arc<ReadThrottle>,
}

/// A read that is authorized, on a leader that has confirmed its leadership.
struct Call<'a> {
    handler: &'a KeyReadHandler,
    context: &'a RequestContext,
    replica: Arc<Replica>,
    incarnation: u64,
    pacer: FetchPacer,
    memory: &'a mut dyn ResponseMemory,
    /// The last offset that the index named and the log did not have.
    removed: Option<Offset>,
}

impl KeyReadHandler {
    pub(in crate::service) fn new(
        node: Arc<LocalNode>,
        authorizer: Arc<Authorizer>,
        throttle: Arc<ReadThrottle>,
    ) -> Self {
        Self { node, authorizer, throttle }
    }

    /// The last records of the request's first keys, at least one. Cancel safe.
    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: &GetKeys,
        memory: &mut dyn ResponseMemory,
    ) -> Result<LastRecords, Refusal> {
        let started = self.node.clock.now();
        let read = async {
            self.begin(context, request.topic, request.partition, &request.keys, memory).await?.get(request).await
        };
        let found = self.observe(request.topic, started, read.await)?;

        let absent = found.records.iter().filter(|record| record.is_none()).count();
        let counters = self.node.metrics.topic(request.topic);
        counters.add_key_outcomes(KeyOutcome::Absent, absent);
        counters.add_key_outcomes(KeyOutcome::Found, found.records.len() - absent);
        Ok(found)
    }

    /// A page of a key's history. Cancel safe.
    #[boxed]
    pub async fn history(
        &self,
        context: &RequestContext,
        request: &KeyHistory,
        memory: &mut dyn ResponseMemory,
    ) -> Result<HistoryPage, Refusal> {
        let started = self.node.clock.now();
        let keys = std::slice::from_ref(&request.key);
        let read =
            async { self.begin(context, request.topic, request.partition, keys, memory).await?.history(request).await };
        let page = self.observe(request.topic, started, read.await)?;

        self.node.metrics.topic(request.topic).add_key_outcomes(KeyOutcome::Page, 1);
        Ok(page)
    }

    /// Counts the duration of a read, or its error.
    fn observe<T>(&self, topic: TopicId, started: Instant, result: Result<T, Refusal>) -> Result<T, Refusal> {
        let metrics = &self.node.metrics;
        match &result {
            Ok(_) => metrics.key_read_duration.observe(self.node.clock.now().saturating_duration_since(started)),
            Err(refusal) => metrics.topic(topic).read.add_error(refusal.reason),
        }
        result
    }

    async fn authorize(&self, context: &RequestContext, topic: TopicId) -> Result<(), Refusal> {
        self.authorizer.require_topic(context, topic, |name| Access::Subscribe(name)).await.map(drop)
    }

    async fn begin<'a>(
        &'a self,
        context: &'a RequestContext,
        topic: TopicId,
        partition: PartitionId,
        keys: &[Bytes],
        memory: &'a mut dyn ResponseMemory,
    ) -> Result<Call<'a>, Refusal> {
        let node = &self.node;
        self.authorize(context, topic).await?;
        let replica = node.replica(topic, partition)?;
        require_key_index(node, &replica)?;

        let partitions = node.catalog.read(|catalog| Some(catalog.topics().by_id(topic)?.partition_count()));
        check_keys(keys, partition, partitions.ok_or_else(|| unknown_topic_id(topic))?)?;

        let pacer = FetchPacer::new(node.clone(), context, &replica, None)?;
        confirm_leadership(&replica).await?;
        let incarnation = node.catalog.read(|catalog| catalog.incarnation_of(topic));
        Ok(Call { handler: self, context, replica, incarnation, pacer, memory, removed: None })
    }
}

/// Refuses too many keys, and a key of another partition, which would look absent here.
fn check_keys(keys: &[Bytes], partition: PartitionId, partitions: u32) -> Result<(), Refusal> {
    let invalid = |message: String| Err(Refusal::new(Reason::InvalidArgument, message));
    if keys.len() > KEYS_PER_REQUEST_MAX {
        return invalid(format!("a request has at most {KEYS_PER_REQUEST_MAX} keys, not {}", keys.len()));
    }
    for (index, key) in keys.iter().enumerate() {
        let right = partition_of_key(key, partitions);
        if right != partition {
            return invalid(format!("key {index} of the request belongs to partition {right}, not {partition}"));
        }
    }
    Ok(())
}

impl Call<'_> {
    async fn get(mut self, request: &GetKeys) -> Result<LastRecords, Refusal> {
        let incarnation = self.incarnation;
        loop {
            let (_, last) = self.replica.locate_unexpired(&request.keys).await?;
            let (log_start, _) = self.replica.bounds();
            if request.versions_only {
                let without_record = |Located { offset, .. }| LastRecord { offset, batch: Bytes::new() };
                let records = last.into_iter().map(|record| record.map(without_record)).collect();
                return Ok(LastRecords { incarnation, records, log_start });
            }

            let keys = request.keys.iter().zip(&last);
            let wanted: Vec<Wanted<'_>> =
                keys.filter_map(|(key, &record)| Some(Wanted { key, record: record? })).collect();
            let Some(batches) = self.read(&wanted).await? else { continue };

            // The response ends at the first key that has a record which was not read.
            let mut batches = batches.into_iter();
            let records = last.into_iter().map_while(|record| match record {
                Some(Located { offset, .. }) => batches.next().map(|batch| Some(LastRecord { offset, batch })),
                None => Some(None),
            });
            return Ok(LastRecords { incarnation, records: records.collect(), log_start });
        }
    }

    /// The log start, which tells clients that a history may lack its start if it is above 0. A copy begins at offset 0
    /// even if it lacks its source's oldest records, so it reports 1 then. If an erasure has removed the record before
    /// one of `page`, the key's history starts at that one.
    fn history_start(&self, topic: TopicId, page: &[Located]) -> Offset {
        let partition = self.replica.partition();
        let (log_start, _) = self.replica.bounds();
        self.handler.node.catalog.read(|catalog| {
            let value = catalog.topics().by_id(topic).and_then(|topic| topic.properties.get(HISTORY_TRUNCATED));
            let is_truncated = value.is_some_and(|value| value == "true");
            let after_erased = catalog.erasures().broken_histories(topic).and_then(|broken| {
                page.iter().map(|record| record.offset).filter(|offset| broken.contains(&(partition, *offset))).max()
            });
            log_start.max(Offset::new(is_truncated.into())).max(after_erased.unwrap_or_default())
        })
    }

    async fn history(mut self, request: &KeyHistory) -> Result<HistoryPage, Refusal> {
        let incarnation = self.incarnation;
        let hash = KeyHash::of(&request.key);
        let is_compacted = self.replica.config().cleanup.compacts();
        let limit = match request.max_records {
            0 => HISTORY_PAGE_RECORDS_MAX,
            records => records.min(HISTORY_PAGE_RECORDS_MAX),
        };

        loop {
            let erasure_count = self.replica.set().erasure_count();
            let index = self.replica.key_index()?;
            let (as_of, last) = self.replica.locate_unexpired(std::slice::from_ref(&request.key)).await?;
            let current = last.first().copied().flatten();
            // The page must not be newer than the version beside it.
            let range = request.offsets.start..request.offsets.end.min(as_of);
            let records = if is_compacted || range.is_empty() {
                current.into_iter().filter(|record| range.contains(&record.offset)).collect()
            } else {
                // The extra record tells whether there are more.
                index.history(hash, range, limit + 1, request.newest_first).await?
            };
            let log_start = self.history_start(request.topic, &records[..records.len().min(limit)]);

            let wanted: Vec<Wanted<'_>> =
                records.iter().take(limit).map(|&record| Wanted { key: &request.key, record }).collect();
            let Some(batches) = self.read(&wanted).await? else { continue };
            let has_more = batches.len() < records.len();
            let current = current.map(|record| Version::new(record.offset.get(), incarnation));
            return Ok(HistoryPage { incarnation, batches, has_more, log_start, current, is_compacted, erasure_count });
        }
    }

    /// Reads, pays for and counts the first of `wanted`, at least one. `None` if the caller must ask the index again.
    async fn read(&mut self, wanted: &[Wanted<'_>]) -> Result<Option<Vec<Bytes>>, Refusal> {
        let Some(first) = wanted.first().map(|first| first.record) else { return Ok(Some(Vec::new())) };
        let (records_max, bytes_max) = self.pacer.within(PAYMENT_TIME, wanted.len(), KEY_RESPONSE_BYTES_TARGET);
        let reader = RecordReader::new(&self.replica, &self.handler.throttle);
        let batches = reader.read(&wanted[..records_max], bytes_max, self.memory).await?;
        if batches.is_empty() {
            if self.removed.replace(first.offset) == Some(first.offset) {
                let message = format!("the key index names offset {}, but the log has no such record", first.offset);
                return Err(Refusal::new(Reason::StorageCorrupt, message));
            }
            return Ok(None);
        }

        let topic = self.replica.topic();
        let bytes = batches.iter().map(Bytes::len).sum();
        if !self.pacer.admit_records(batches.len(), bytes) {
            drop(batches);
            self.memory.hold(0);
            self.pacer.ready().await?;
            // The right may have been revoked during the wait.
            self.handler.authorize(self.context, topic).await?;
            return Ok(None);
        }

        let meter = self.handler.node.metrics.reader(topic, self.context.caller.principal());
        meter.add_read(batches.len() as u64, bytes, false);
        self.replica.set().add_traffic(bytes);
        Ok(Some(batches))
    }
}
