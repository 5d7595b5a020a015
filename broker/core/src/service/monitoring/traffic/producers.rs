//! What each producer publishes to each topic. A producer here is all clients of one principal, name and protocol.
//!
//! Invariants: a stream looks a topic's counters up once, and a batch only adds to atomics. At most [`EDGES_MAX`] pairs
//! of a producer and a topic have their own counters; the others share one set for each topic.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use busbar_proto::{
    ErrorCode, Refusal, TopicId,
    batch::{ChunkedBatch, HEADER_BYTES},
    limits::BATCH_RECORDS_MAX,
    ops,
};
use parking_lot::Mutex;

use super::{
    Selection,
    window::{RateWindow, sum},
};
use crate::{
    cluster::LocalNode,
    partition::PublishResult,
    service::{ClientProtocol, diagnostics::ProducerRegistrations, policies::unsplit::UnsplitCount},
    telemetry::{Metrics, accounts::Account},
};

const EDGES_MAX: usize = 2_000;
/// A producer is forgotten after this many samples without a publish, and its last failure after as many without one.
const IDLE_SAMPLES_MAX: u32 = 60;
/// The most topics whose counters a stream remembers.
const CACHED_MAX: usize = 1_024;
const NAME_CHARS_MAX: usize = 64;
const KAFKA_DENIAL: &str = "TOPIC_AUTHORIZATION_FAILED";

/// Stored records, their bytes, refused records, throttled records and stored batches.
pub(super) type Published<T> = [T; 5];

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Producer {
    principal: String,
    client: String,
    protocol: &'static str,
}

#[derive(Debug, Default)]
struct Counters {
    totals: Published<AtomicU64>,
    last_failure: Mutex<&'static str>,
    /// The table has dropped these counters, so a stream must look its topic up again.
    is_forgotten: AtomicBool,
}

impl Counters {
    /// Whether the client has stored nothing, and lacks the right to. Such a client is not a producer of the topic. The
    /// refusals still count in the topic's failures.
    fn is_only_denied(&self) -> bool {
        let [stored, ..] = &self.totals;
        let failure = *self.last_failure.lock();
        let is_denied = failure == ErrorCode::PermissionDenied.as_str() || failure == KAFKA_DENIAL;
        is_denied && stored.load(Relaxed) == 0
    }
}

/// The counters and rates of one producer in one topic.
#[derive(Default)]
struct Edge {
    counters: Arc<Counters>,
    window: RateWindow<5, 5>,
    idle_samples: u32,
    samples_without_failure: u32,
}

impl Edge {
    /// Samples the counters, and returns what they have counted since the last sample.
    fn end_interval(&mut self, seconds: f64) -> Published<u64> {
        let totals = self.counters.totals.each_ref().map(|total| total.load(Relaxed));
        let counts = self.window.sample(seconds, totals);

        let is_idle = counts.iter().all(|count| *count == 0);
        self.idle_samples = if is_idle { self.idle_samples + 1 } else { 0 };
        let [_, _, refused, ..] = counts;
        self.samples_without_failure = if refused > 0 { 0 } else { self.samples_without_failure.saturating_add(1) };
        counts
    }

    fn has_expired(&self) -> bool {
        self.idle_samples >= IDLE_SAMPLES_MAX
    }
}

/// The counters of all producers of one node.
#[derive(Default)]
pub(super) struct Producers(Mutex<BTreeMap<(TopicId, Producer), Edge>>);

impl Producers {
    fn counters(&self, topic: TopicId, producer: &Producer) -> Arc<Counters> {
        let mut edges = self.0.lock();
        let mut key = (topic, producer.clone());
        if edges.len() >= EDGES_MAX && !edges.contains_key(&key) {
            key.1 = Producer::default();
        }
        edges.entry(key).or_default().counters.clone()
    }

    /// Ends an interval, and returns what all producers have published in it.
    pub(super) fn sample(&self, seconds: f64) -> Published<u64> {
        let mut all = [0; 5];
        let mut edges = self.0.lock();
        for edge in edges.values_mut() {
            all = sum(all, edge.end_interval(seconds));
            // Tell the streams that have cached the counters of an edge which is about to be dropped.
            edge.counters.is_forgotten.store(edge.has_expired(), Relaxed);
        }

        edges.retain(|_, edge| !edge.has_expired());
        all
    }

    /// The rates of all producers of each topic.
    pub(super) fn by_topic(&self) -> BTreeMap<TopicId, Published<f64>> {
        let mut topics = BTreeMap::<_, Published<f64>>::new();
        for ((topic, _), edge) in self.0.lock().iter() {
            topics.entry(*topic).or_default().iter_mut().zip(edge.window.rates()).for_each(|(all, rate)| *all += rate);
        }
        topics
    }

    pub(super) fn list(&self, selection: &Selection<'_>) -> Vec<ops::ProducerTraffic> {
        let mut listed = Vec::new();
        for ((topic, producer), edge) in self.0.lock().iter().filter(|(_, edge)| !edge.counters.is_only_denied()) {
            let is_visible = selection.principal.is_none_or(|own| own == producer.principal);
            let Some(topic) = selection.topics.get(topic).filter(|_| is_visible) else { continue };
            let mut wire = ops::ProducerTraffic::default();
            wire.principal = producer.principal.clone();
            wire.client = producer.client.clone();
            wire.protocol = producer.protocol.to_owned();
            wire.topic = topic.clone();
            [wire.records_per_second, wire.bytes_per_second, wire.failures_per_second, wire.throttled_per_second, _] =
                edge.window.rates();
            if edge.samples_without_failure < IDLE_SAMPLES_MAX {
                wire.last_failure = (*edge.counters.last_failure.lock()).to_owned();
            }
            listed.push(wire);
        }

        // Policies are matched outside the lock, because new streams wait for that lock.
        for wire in listed.iter_mut().filter(|wire| !wire.principal.is_empty()) {
            wire.policies = selection.policies.of_producer(&wire.topic, &wire.principal, wire.protocol == "kafka");
        }
        listed
    }
}

/// A principal's account in a topic. It is opened by the first stored batch, so that a denied client takes no room.
struct LazyAccount {
    metrics: Arc<Metrics>,
    topic: TopicId,
    principal: String,
    account: OnceLock<Arc<Account>>,
}

impl LazyAccount {
    fn open(&self) -> &Account {
        self.account.get_or_init(|| self.metrics.account(self.topic, &self.principal))
    }
}

impl fmt::Debug for LazyAccount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LazyAccount").field("principal", &self.principal).finish_non_exhaustive()
    }
}

/// Where one stream counts its batches for one topic.
type TopicMeter = (Arc<Counters>, Arc<LazyAccount>);

/// Counts the publishes of one stream or connection.
pub struct PublishMeter {
    node: Arc<LocalNode>,
    table: Arc<Producers>,
    producer: Producer,
    registrations: ProducerRegistrations,
    cached: BTreeMap<TopicId, TopicMeter>,
}

impl PublishMeter {
    pub(super) fn new(
        node: Arc<LocalNode>,
        table: Arc<Producers>,
        registrations: ProducerRegistrations,
        principal: &str,
        protocol: ClientProtocol,
        client: &str,
    ) -> Self {
        let protocol = protocol.name();
        let client = client.chars().take(NAME_CHARS_MAX).map(|c| if c.is_control() { '_' } else { c }).collect();
        let producer = Producer { principal: principal.to_owned(), client, protocol };
        Self { node, table, producer, registrations, cached: BTreeMap::new() }
    }

    /// Starts to count a batch, which need not be valid. One for a topic that does not exist is not counted.
    pub fn count(&mut self, topic: TopicId, batch: &ChunkedBatch) -> BatchCount {
        self.registrations.note_batch(&self.node, topic);

        let cached = self.cached.get(&topic).filter(|(counters, _)| !counters.is_forgotten.load(Relaxed)).cloned();
        let (counters, account) = cached.or_else(|| self.look_up(topic)).unzip();
        BatchCount {
            counters,
            account,
            records: declared_records(batch),
            bytes: batch.len() as u64,
            ..BatchCount::default()
        }
    }

    fn look_up(&mut self, topic: TopicId) -> Option<TopicMeter> {
        self.node.catalog.read(|catalog| catalog.topics().by_id(topic).map(drop))?;
        if self.cached.len() >= CACHED_MAX {
            self.cached.clear();
        }

        let metrics = self.node.metrics.clone();
        let account =
            LazyAccount { metrics, topic, principal: self.producer.principal.clone(), account: OnceLock::new() };
        let meter = (self.table.counters(topic, &self.producer), Arc::new(account));
        self.cached.insert(topic, meter.clone());
        Some(meter)
    }
}

/// The record count, which ends the header. The batch is not verified yet, so the count is bounded.
fn declared_records(batch: &ChunkedBatch) -> u32 {
    let last_bytes = batch.iter().flatten().skip(HEADER_BYTES - size_of::<u32>()).take(size_of::<u32>());
    last_bytes.fold(0, |count, byte| count << 8 | u32::from(*byte)).clamp(1, BATCH_RECORDS_MAX)
}

/// A batch that is counted when it gets its response. The default counts nothing.
#[derive(Debug, Default)]
pub struct BatchCount {
    counters: Option<Arc<Counters>>,
    account: Option<Arc<LazyAccount>>,
    records: u32,
    bytes: u64,
    was_delayed: bool,
    unsplit: Option<UnsplitCount>,
}

impl BatchCount {
    /// Notes that the batch has waited for a rate limit.
    pub fn set_delayed(&mut self) {
        self.was_delayed = true;
    }

    /// Notes the batch's records that a split selects for another topic.
    pub fn set_unsplit(&mut self, unsplit: Option<UnsplitCount>) {
        self.unsplit = unsplit;
    }

    /// Counts the batch as refused, for this cause.
    pub fn refuse(&self, label: &'static str) {
        if let Some(counters) = &self.counters {
            let [_, _, refused, ..] = &counters.totals;
            *counters.last_failure.lock() = label;
            refused.fetch_add(self.records.into(), Relaxed);
        }
    }

    /// Counts the batch by its result.
    pub fn finish(self, result: &PublishResult) {
        if let Some(unsplit) = &self.unsplit
            && result.as_ref().is_ok_and(|stored| !stored.duplicate)
        {
            unsplit.add(self.records);
        }

        let Some(counters) = &self.counters else { return };
        let [stored, bytes, _, throttled, batches] = &counters.totals;
        let records = u64::from(self.records);
        match result {
            Ok(acknowledged) if acknowledged.duplicate => {}
            Ok(_) => {
                stored.fetch_add(records, Relaxed);
                bytes.fetch_add(self.bytes, Relaxed);
                batches.fetch_add(1, Relaxed);
                if let Some(account) = &self.account {
                    account.open().add_published(records, self.bytes);
                }
            }
            Err(refusal) => self.refuse(refusal.label()),
        }

        if self.was_delayed || result.as_ref().err().and_then(Refusal::error_code) == Some(ErrorCode::Throttled) {
            throttled.fetch_add(records, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Buf as _, Bytes};

    use super::*;

    const TOPIC: TopicId = TopicId::from_bytes([1; 16]);

    fn named(client: usize) -> Producer {
        Producer { principal: "shop".to_owned(), client: client.to_string(), protocol: "grpc" }
    }

    #[test]
    fn producers_beyond_the_limit_share_counters_and_idle_ones_make_room() {
        let table = Producers::default();
        let all: Vec<_> = (0..EDGES_MAX + 3).map(|client| table.counters(TOPIC, &named(client))).collect();
        assert!(Arc::ptr_eq(&all[EDGES_MAX], &all[EDGES_MAX + 2]));
        assert_eq!(table.0.lock().len(), EDGES_MAX + 1);
        for _ in 0..IDLE_SAMPLES_MAX {
            let count = BatchCount { counters: Some(all[0].clone()), records: 3, ..BatchCount::default() };
            count.finish(&Err(ErrorCode::Throttled.refusal("slow down")));
            assert_eq!(table.sample(1.0), [0, 0, 3, 3, 0]);
        }
        assert_eq!(table.0.lock().len(), 1);
        assert_eq!(table.by_topic()[&TOPIC], [0.0, 0.0, 3.0, 3.0, 0.0]);
        assert!(!all[0].is_forgotten.load(Relaxed));
        assert!(all[1].is_forgotten.load(Relaxed));
    }

    #[test]
    fn a_denied_client_is_a_producer_only_if_it_has_stored_records() {
        let counters = Producers::default().counters(TOPIC, &named(0));
        let batch = || BatchCount { counters: Some(counters.clone()), records: 1, ..BatchCount::default() };

        batch().finish(&Err(ErrorCode::Throttled.refusal("slow down")));
        assert!(!counters.is_only_denied());
        batch().finish(&Err(ErrorCode::PermissionDenied.refusal("no right")));
        assert!(counters.is_only_denied());

        let [stored, ..] = &counters.totals;
        stored.store(1, Relaxed);
        assert!(!counters.is_only_denied(), "a producer that loses its right stays visible");
    }

    #[test]
    fn the_record_count_is_read_across_chunks_and_bounded() {
        let header = |count: u32| [&[0xff; HEADER_BYTES - 4][..], &count.to_be_bytes()].concat();
        let mut first = Bytes::from(header(258));
        let second = first.split_off(HEADER_BYTES - 1);
        assert_eq!(declared_records(&ChunkedBatch::take(&mut first.chain(second), HEADER_BYTES)), 258);
        assert_eq!(declared_records(&Bytes::from(header(u32::MAX)).into()), BATCH_RECORDS_MAX);
        assert_eq!(declared_records(&Bytes::from_static(b"short").into()), 1);
    }
}
