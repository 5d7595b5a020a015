//! The counters that requests update. Each node has its own, because a simulation runs many nodes in one process.
//!
//! Invariants: a successful publish or read only adds to atomics, since a replica or subscription looks its topic up
//! once. At most [`TOPICS_MAX`] topics have their own counters, and the rest share one set.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use busbar_proto::{Reason, TopicId};
use parking_lot::Mutex;

use super::{
    accounts::{Account, Accounts, Balance},
    group_rates::GroupRates,
    histogram::Histogram,
};
use crate::env::Clock;

/// The most topics with their own counters on one node.
pub(crate) const TOPICS_MAX: usize = 1_000;

/// The counters of one node.
pub struct Metrics {
    clock: Arc<dyn Clock>,
    /// When the counting began, in milliseconds since the Unix epoch.
    pub(crate) started_ms: i64,
    tables: Mutex<Tables>,
    /// The shared counters for topics beyond the limit, and for errors of topics that this node does not have.
    pub(crate) other_topics: Arc<TopicCounters>,
    pub(crate) group_rates: Mutex<GroupRates>,
    /// The replica moves that automatic healing has started on this node, by cause.
    pub(crate) healing_moves: Mutex<BTreeMap<&'static str, u64>>,
    /// A line for each disk that healing can't relieve, while this node leads the catalog.
    pub(crate) unrelieved_disks: Mutex<Vec<String>>,
    /// The time from the admission of a batch to its acknowledgement.
    pub(crate) publish_duration: Histogram,
    /// The time from the proposal of an entry until it is applied.
    pub(crate) replication_duration: Histogram,
    /// The time that a successful read by key has taken.
    pub(crate) key_read_duration: Histogram,
    /// The groups and queues whose offsets this node has expired.
    pub(crate) expired_groups: AtomicU64,
    /// The groups that a stated retention has expired with unfinished records.
    pub(crate) expired_unfinished_groups: AtomicU64,
    /// The groups that a nearly full table has evicted.
    pub(crate) evicted_groups: AtomicU64,
    /// The replays that still waited for a group which this node has deleted.
    pub(crate) deleted_replays: AtomicU64,
    /// The unfinished records that resets have skipped, in the groups that this node coordinates.
    pub(crate) reset_skipped_records: AtomicU64,
    /// The transactions that were aborted so that retention could free a full disk.
    pub(crate) retention_aborts: AtomicU64,
    /// The erasure runs that left deleted records on the disk.
    pub(crate) incomplete_erasures: AtomicU64,
    /// The bytes that Kafka clients got straight from the page cache.
    pub sendfile_bytes: AtomicU64,
    /// The faults that were injected for Kafka clients and in queues, by policy and kind.
    pub(crate) injected_faults: Mutex<BTreeMap<(busbar_proto::policy::PolicyRef, &'static str), u64>>,
    /// The stored records that a split selects for another topic, by policy and by whether they are Kafka's.
    pub(crate) unsplit_records: Mutex<BTreeMap<(busbar_proto::policy::PolicyRef, bool), Arc<AtomicU64>>>,
}

/// One lock guards both tables, so that a reader finds all its counters at once.
#[derive(Default)]
struct Tables {
    topics: BTreeMap<TopicId, Arc<TopicCounters>>,
    accounts: Accounts,
}

/// The handle through which one principal's reads of one topic are counted, in every protocol.
pub(crate) struct ReadMeter {
    clock: Arc<dyn Clock>,
    topic: Arc<TopicCounters>,
    account: Arc<Account>,
    last_read_ms: Arc<AtomicI64>,
}

impl ReadMeter {
    /// Counts records that are sent to the client.
    pub(crate) fn add_read(&self, records: u64, bytes: usize, is_follower: bool) {
        self.topic.read.add(records, bytes);
        if is_follower {
            self.topic.follower_read.add(records, bytes);
        }
        self.account.add_read(records, bytes as u64);
        self.last_read_ms.store(self.clock.unix_ms(), Relaxed);
    }
}

/// The counters of one topic on one node.
#[derive(Debug, Default)]
pub(crate) struct TopicCounters {
    pub(crate) published: Traffic,
    pub(crate) read: Traffic,
    /// The part of `read` that this node sent as a follower.
    pub(crate) follower_read: Traffic,
    /// Indexed by [`KeyOutcome`].
    key_outcomes: [AtomicU64; KeyOutcome::ALL.len()],
    /// The keys that this node has deleted as a leader, because they had expired.
    pub(crate) expired_keys: AtomicU64,
}

/// What became of one conditional write, one key of a get, or one request for history.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyOutcome {
    Stored,
    Mismatch,
    Refused,
    Found,
    Absent,
    Page,
}

impl KeyOutcome {
    /// Each outcome with the labels of its operation and of itself.
    pub(crate) const ALL: [(Self, &'static str, &'static str); 6] = [
        (Self::Stored, "publish_if", "stored"),
        (Self::Mismatch, "publish_if", "mismatch"),
        (Self::Refused, "publish_if", "refused"),
        (Self::Found, "get", "found"),
        (Self::Absent, "get", "absent"),
        (Self::Page, "history", "page"),
    ];
}

impl TopicCounters {
    pub(crate) fn add_key_outcomes(&self, outcome: KeyOutcome, count: usize) {
        self.key_outcomes[outcome as usize].fetch_add(count as u64, Relaxed);
    }

    pub(crate) fn key_outcomes(&self, outcome: KeyOutcome) -> u64 {
        self.key_outcomes[outcome as usize].load(Relaxed)
    }
}

/// The records that went in one direction, and the requests that failed.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    records: AtomicU64,
    bytes: AtomicU64,
    /// The number of failed requests, by the name of the reason.
    errors: Mutex<BTreeMap<&'static str, u64>>,
}

/// The handle through which one partition's leader counts what it stores.
#[derive(Clone)]
pub struct PartitionMetrics {
    node: Arc<Metrics>,
    topic: Arc<TopicCounters>,
}

/// An entry that was proposed and is counted once it is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProposedEntry {
    at: Instant,
    bytes: usize,
}

/// The state of a listener's connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionStats {
    pub open: usize,
    pub limit: usize,
    pub accepted: u64,
    pub rejected: u64,
    pub evicted: u64,
    pub requests: usize,
    pub unfinished_bytes: usize,
    pub untaken_bytes: usize,
    pub window_bytes: usize,
    pub windows_reclaimed: u64,
}

impl Metrics {
    /// Counters at zero.
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            started_ms: clock.unix_ms(),
            tables: Mutex::default(),
            other_topics: Arc::default(),
            group_rates: Mutex::new(GroupRates::new(clock.now())),
            healing_moves: Mutex::default(),
            unrelieved_disks: Mutex::default(),
            publish_duration: Histogram::default(),
            replication_duration: Histogram::default(),
            key_read_duration: Histogram::default(),
            sendfile_bytes: AtomicU64::new(0),
            expired_groups: AtomicU64::new(0),
            expired_unfinished_groups: AtomicU64::new(0),
            evicted_groups: AtomicU64::new(0),
            deleted_replays: AtomicU64::new(0),
            reset_skipped_records: AtomicU64::new(0),
            retention_aborts: AtomicU64::new(0),
            incomplete_erasures: AtomicU64::new(0),
            injected_faults: Mutex::default(),
            unsplit_records: Mutex::default(),
            clock,
        })
    }

    /// If no further topic can get series of its own, takes them from one topic that `is_deleted`.
    pub(crate) fn make_room(&self, is_deleted: impl Fn(&TopicId) -> bool) {
        let topics = &mut self.tables.lock().topics;
        if topics.len() >= TOPICS_MAX
            && let Some(deleted) = topics.keys().copied().find(is_deleted)
        {
            topics.remove(&deleted);
        }
    }

    /// The handle for a replica of `topic`. The topic's series exist from now on.
    pub fn partition(self: &Arc<Self>, topic: TopicId) -> PartitionMetrics {
        let mut tables = self.tables.lock();
        let topics = &mut tables.topics;
        if topics.len() >= TOPICS_MAX && !topics.contains_key(&topic) {
            // Make room by dropping the topics that no longer have a replica here.
            topics.retain(|_, counters| Arc::strong_count(counters) > 1);
        }

        let has_room = topics.len() < TOPICS_MAX || topics.contains_key(&topic);
        let counters = if has_room { &*topics.entry(topic).or_default() } else { &self.other_topics };
        PartitionMetrics { node: self.clone(), topic: counters.clone() }
    }

    /// The counters of a topic. An id from a client never creates any.
    pub(crate) fn topic(&self, topic: TopicId) -> Arc<TopicCounters> {
        self.tables.lock().topics.get(&topic).unwrap_or(&self.other_topics).clone()
    }

    /// The meter for a principal that may read `topic`.
    pub(crate) fn reader(&self, topic: TopicId, principal: &str) -> ReadMeter {
        let mut tables = self.tables.lock();
        ReadMeter {
            clock: self.clock.clone(),
            topic: tables.topics.get(&topic).unwrap_or(&self.other_topics).clone(),
            account: tables.accounts.account(topic, principal),
            last_read_ms: tables.accounts.last_read(topic),
        }
    }

    /// The account of a principal that may publish to `topic`.
    pub(crate) fn account(&self, topic: TopicId, principal: &str) -> Arc<Account> {
        self.tables.lock().accounts.account(topic, principal)
    }

    pub(crate) fn balances(&self) -> Vec<Balance> {
        self.tables.lock().accounts.balances()
    }

    /// Ages the accounts. Called once a second.
    pub(crate) fn tick_accounts(&self) {
        self.tables.lock().accounts.tick();
    }

    /// When this node last sent records of each topic; 0 if the topic's readers have got none.
    pub(crate) fn last_reads(&self) -> Vec<(TopicId, i64)> {
        self.tables.lock().accounts.last_reads()
    }

    pub(crate) fn forget_last_read(&self, deleted: TopicId) {
        self.tables.lock().accounts.forget_last_read(deleted);
    }

    /// The topics that have their own counters.
    pub(crate) fn topics(&self) -> Vec<(TopicId, Arc<TopicCounters>)> {
        self.tables.lock().topics.iter().map(|(id, counters)| (*id, counters.clone())).collect()
    }

    /// Records the acknowledgement of a batch that was admitted at `since`.
    pub(crate) fn record_acknowledgement(&self, since: Instant) {
        self.publish_duration.observe(self.clock.now().saturating_duration_since(since));
    }
}

impl Traffic {
    pub(crate) fn add(&self, records: u64, bytes: usize) {
        self.records.fetch_add(records, Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn add_error(&self, reason: Reason) {
        *self.errors.lock().entry(reason.as_str()).or_default() += 1;
    }

    pub(crate) fn records(&self) -> u64 {
        self.records.load(Relaxed)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// The number of errors for each reason that has occurred.
    pub(crate) fn errors(&self) -> BTreeMap<&'static str, u64> {
        self.errors.lock().clone()
    }
}

impl PartitionMetrics {
    /// Starts to time an entry with `bytes` of batches.
    pub(crate) fn start_entry(&self, bytes: usize) -> ProposedEntry {
        ProposedEntry { at: self.node.clock.now(), bytes }
    }

    pub(crate) fn record_expired_keys(&self, keys: u32) {
        self.topic.expired_keys.fetch_add(keys.into(), Relaxed);
    }

    /// Counts an entry that has stored `records`.
    pub(crate) fn record_stored(&self, entry: ProposedEntry, records: u64) {
        self.topic.published.add(records, entry.bytes);
        self.node.replication_duration.observe(self.node.clock.now().saturating_duration_since(entry.at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemClock;

    fn id(number: usize) -> TopicId {
        TopicId::from_bytes((number as u128).to_be_bytes())
    }

    #[test]
    fn topics_beyond_the_limit_share_counters_until_there_is_room() {
        let metrics = Metrics::new(Arc::new(SystemClock));
        let mut replicas: Vec<_> = (0..TOPICS_MAX + 2).map(|number| metrics.partition(id(number))).collect();
        replicas.iter().for_each(|replica| replica.record_stored(replica.start_entry(10), 1));
        assert_eq!(metrics.topics().len(), TOPICS_MAX);
        assert_eq!((metrics.other_topics.published.records(), metrics.other_topics.published.bytes()), (2, 20));
        assert_eq!(metrics.partition(id(1)).topic.published.records(), 1, "partitions share their topic's counters");
        drop(replicas.remove(0));
        let _new = metrics.partition(id(5_000));
        let labelled: Vec<TopicId> = metrics.topics().into_iter().map(|(id, _)| id).collect();
        assert!(labelled.contains(&id(5_000)));
        assert!(!labelled.contains(&id(0)));
        assert_eq!(labelled.len(), TOPICS_MAX);
    }

    #[test]
    fn errors_of_unknown_topics_create_no_series() {
        let metrics = Metrics::new(Arc::new(SystemClock));
        (0..3).for_each(|number| metrics.topic(id(number)).published.add_error(Reason::UnknownTopic));
        assert!(metrics.topics().is_empty());
        assert_eq!(metrics.other_topics.published.errors(), BTreeMap::from([("UNKNOWN_TOPIC", 3)]));
    }
}
