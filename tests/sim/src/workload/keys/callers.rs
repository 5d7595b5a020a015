//! Clients that race for a few keys and for a lock, and the journal of their calls. The scenarios run this file against
//! real processes, so it uses nothing of the simulator.
//!
//! All callers act at the ticks of one clock, on the same topic. The range of the keys in use moves on, so that some
//! tombstones are never superseded.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Context as _;
use busbar_checker::keys::{
    self as checker, Call, Expiry, History, Hold, KeyState, Lifetime, Op, Outcome, Page, Write,
};
use busbar_client::{
    Cleanup, Client, Condition, ConsumedRecord, KeyError, KeyRecord, Keys, Producer, Record, TopicOptions, Version,
    internal::publish_if_once, partition_of_key,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The topics whose histories are checked. The second is compacted.
pub(crate) const TOPICS: [&str; 2] = ["accounts", "sessions"];
/// The topic of the lock.
pub(crate) const LOCKS: &str = "locks";
const LOCK: &str = "leader";
pub(crate) const LEASE: Duration = Duration::from_secs(3);
const HOLD_MS: Range<u64> = 0..2_500;
/// The share of holders that leave the release to a drop.
const DROP_PERCENT: u32 = 20;

const ACTIVE_KEYS: u32 = 3;
const TICKS_PER_NEW_KEY: u32 = 10;
/// The share of turns that read a key which may be out of use, and the share of those that then delete it.
const OLD_KEY_PERCENT: u32 = 15;
const RETIRE_PERCENT: u32 = 50;
const TOMBSTONE_PERCENT: u32 = 30;
/// The share of the compacted topic's values that have an expiry.
const EXPIRY_PERCENT: u32 = 40;
/// About as long as the nodes' clocks differ, and as a key waits for its next write.
const LIFETIME_MS: Range<u64> = 0..1_500;
/// Times that are past, and that are ahead, by every clock of a run.
const PAST_MS: i64 = 1_000_000_000_000;
pub(crate) const FUTURE_MS: i64 = 7_000_000_000_000;
/// The share of conditional publishes whose caller stops waiting, and after how long.
const CANCEL_PERCENT: u32 = 3;
const CANCEL_MS: Range<u64> = 0..6;
/// The share of conditional publishes that have an idempotency key, as over HTTP.
const ONCE_PERCENT: u32 = 25;
const FILLER_BYTES: Range<usize> = 0..1_500;
/// A run writes too little to fill a segment, so nothing would be compacted without this limit.
const COMPACTION_LAG_MS: &str = "1000";
const ID_HEADER: &str = "id";
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The settings of one of the topics. That of the lock has one partition.
pub(crate) fn topic_options(topic: &str, partitions: u32) -> TopicOptions {
    let options = TopicOptions { partitions, replicas: 3, key_index: true, ..TopicOptions::default() };
    if topic == TOPICS[0] {
        return options;
    }
    if topic == LOCKS {
        return TopicOptions { partitions: 1, cleanup: Cleanup::Compact, ..options };
    }
    let configs = [("max.compaction.lag.ms".to_owned(), COMPACTION_LAG_MS.to_owned())].into();
    TopicOptions { cleanup: Cleanup::Compact, configs, ..options }
}

/// The name of the key with this number.
pub(crate) fn key_name(key: u32) -> String {
    key.to_string()
}

/// What the callers of a run have observed.
pub(crate) struct Journal {
    partitions: u32,
    tick: Duration,
    began: Instant,
    /// The source of the checker's times, and of record ids.
    counter: AtomicU64,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// By topic and partition.
    calls: BTreeMap<(&'static str, u32), Vec<Call>>,
    /// Those of the compacted topic, by partition.
    expiries: BTreeMap<u32, BTreeSet<Expiry>>,
    holds: Vec<Hold>,
    /// All keys in use are below this number.
    keys: u32,
    counts: BTreeMap<String, u64>,
}

impl Journal {
    /// Each of [`TOPICS`] has so many partitions.
    pub(crate) fn new(partitions: u32, tick: Duration) -> Arc<Self> {
        Arc::new(Self {
            partitions,
            tick,
            began: Instant::now(),
            counter: AtomicU64::new(0),
            entries: Mutex::default(),
        })
    }

    /// Returns a number that is greater than all before.
    pub(crate) fn stamp(&self) -> u64 {
        self.counter.fetch_add(1, SeqCst)
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn partition_of(&self, key: u32) -> u32 {
        partition_of_key(key_name(key).as_bytes(), self.partitions)
    }

    /// The keys of a partition that may have records.
    pub(crate) fn keys_of(&self, partition: u32) -> Vec<u32> {
        let keys = self.entries().keys;
        (0..keys).filter(|key| self.partition_of(*key) == partition).collect()
    }

    /// Records a call that has just ended.
    pub(crate) fn note(&self, topic: &'static str, key: u32, began: u64, op: Op) {
        self.count(match &op {
            Op::Write(Write { outcome: Outcome::Stored(_), conditions, .. }) if conditions.is_empty() => "puts",
            Op::Write(Write { outcome: Outcome::Stored(_), .. }) => "conditional-puts",
            Op::Write(Write { outcome: Outcome::Mismatch(_), .. }) => "mismatches",
            Op::Write(Write { outcome: Outcome::Refused, .. }) => "refused",
            Op::Write(Write { outcome: Outcome::Unknown, .. }) => "unknown",
            Op::Version(_) => "versions",
            Op::Get(..) => "gets",
            Op::Page(_) => "pages",
        });
        let call = Call { time: began..self.stamp(), op };
        tracing::debug!(topic, ?call, "a call on a key has ended");
        self.entries().calls.entry((topic, self.partition_of(key))).or_default().push(call);
    }

    fn count(&self, name: &str) {
        self.add(name, 1);
    }

    fn add(&self, name: &str, count: u64) {
        if count > 0 {
            *self.entries().counts.entry(name.to_owned()).or_default() += count;
        }
    }

    /// Notes the record if it is the tombstone of an expiry, and returns whether it is.
    fn note_expiry(&self, record: &ConsumedRecord) -> bool {
        let Some(version) = record.expired_offset() else { return false };
        let (offset, checker::Record { key, .. }) = seen(record);
        let expiry = Expiry { offset, key, version };
        let is_new = self.entries().expiries.entry(record.partition()).or_default().insert(expiry);
        self.add("expiries", is_new.into());
        true
    }

    /// Notes the tombstones of expiries before compaction removes them. Runs until it is dropped.
    pub(crate) async fn follow_expiries(self: Arc<Self>, client: Client) {
        loop {
            if let Err(error) = self.read_expiries(&client).await {
                tracing::debug!(%error, "the reader of expiries starts again");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn read_expiries(&self, client: &Client) -> anyhow::Result<()> {
        let mut consumer = client.consumer(TOPICS[1]).build().await?;
        while let Some(record) = consumer.next().await? {
            self.note_expiry(&record);
        }
        Ok(())
    }

    /// Counts what compaction has removed, which shows whether a run has covered it.
    fn count_removed(&self, history: &History, kept_records: usize) {
        self.add("compacted-records", history.end.saturating_sub(kept_records as u64));
        let mut gone = BTreeSet::new();
        for call in &history.calls {
            if let Op::Get(key, Some(_)) = call.op {
                gone.insert(key);
            }
        }
        for (_, record) in &history.log {
            gone.remove(&record.key);
        }
        self.add("compacted-keys", gone.len() as u64);
    }

    /// How often each result has occurred.
    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        self.entries().counts.clone()
    }

    /// Reads each key and each log, and checks all calls so far. No other call may be running, and no fault.
    /// If keys still expire, [`Self::follow_expiries`] must have ended, or it could see an offset beyond the log.
    pub(crate) async fn check(self: Arc<Self>, client: Client) -> anyhow::Result<()> {
        for topic in TOPICS {
            let keys = client.keys(topic);
            for partition in 0..self.partitions {
                let place = || format!("{topic}/{partition}");
                for key in self.keys_of(partition) {
                    self.get(topic, &keys, key).await.with_context(|| format!("get key {key} of {}", place()))?;
                }
                let (records, end) = read_log(&client, topic, partition).await.with_context(place)?;
                let log = records.iter().filter(|record| !self.note_expiry(record)).map(seen).collect();
                let is_compacted = topic != TOPICS[0];
                let expiries = self.entries().expiries.get(&partition).filter(|_| is_compacted).cloned();
                let expiries = Vec::from_iter(expiries.unwrap_or_default());
                let calls = self.entries().calls.get(&(topic, partition)).cloned().unwrap_or_default();
                let history = History { is_compacted, calls, log, expiries, end };
                self.count_removed(&history, records.len());
                checker::check(&history).with_context(place)?;
            }
        }
        checker::check_lock(&self.entries().holds).context(LOCKS)
    }

    async fn get(&self, topic: &'static str, keys: &Keys, key: u32) -> Result<Option<Version>, KeyError> {
        let began = self.stamp();
        let found = keys.get(key_name(key)).await?;
        self.note(topic, key, began, Op::Get(key, found.as_deref().map(seen)));
        Ok(found.as_ref().map(KeyRecord::version))
    }
}

async fn read_log(client: &Client, topic: &str, partition: u32) -> anyhow::Result<(Vec<ConsumedRecord>, u64)> {
    let mut consumer = client.consumer(topic).partitions([partition]).build().await?;
    let mut backlog = consumer.backlog().await?;
    let mut log = Vec::new();
    while let Some(record) = backlog.next().await? {
        log.push(record);
    }
    let end = consumer.positions().get(&partition).copied().unwrap_or_default();
    Ok((log, end))
}

/// Repeats a stored publish under its idempotency key, like a caller that has missed the response.
async fn publish_twice(
    keys: &Keys,
    records: Vec<Record>,
    conditions: Vec<Condition>,
    id: &str,
) -> Result<Version, KeyError> {
    let (first, _) = publish_if_once(keys, records.clone(), conditions.clone(), id).await?;
    match publish_if_once(keys, records, conditions, id).await {
        Err(KeyError::Failed(_) | KeyError::Unknown(_)) => Ok(first),
        second => second.map(|(version, _)| version),
    }
}

/// A record that no caller has sent gets numbers that none has used, so that the checker reports it.
fn seen(record: &ConsumedRecord) -> (u64, checker::Record) {
    let id = record.header(ID_HEADER).and_then(|id| number_in(id)).unwrap_or(u64::MAX);
    let key = record.key().and_then(|key| number_in(key)).unwrap_or(u32::MAX);
    let lifetime = match record.key_expires_at_ms() {
        None | Some(FUTURE_MS) => Lifetime::Unlimited,
        Some(PAST_MS) => Lifetime::Over,
        Some(_) => Lifetime::Limited,
    };
    (record.offset(), checker::Record { id, key, is_tombstone: record.is_null(), lifetime })
}

fn number_in<N: std::str::FromStr>(bytes: &[u8]) -> Option<N> {
    str::from_utf8(bytes).ok()?.parse().ok()
}

fn state(key: u32, version: Option<Version>) -> KeyState {
    KeyState { key, version: version.map(|version| version.offset()) }
}

/// A task that makes one call at a time.
pub(crate) struct Caller {
    journal: Arc<Journal>,
    client: Client,
    rng: StdRng,
    producers: BTreeMap<&'static str, Producer>,
    /// The topic of the current tick.
    topic: &'static str,
    /// The keys of the current tick.
    active: Range<u32>,
}

impl Caller {
    pub(crate) fn new(journal: Arc<Journal>, client: Client, seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        Self { journal, client, rng, producers: BTreeMap::new(), topic: TOPICS[0], active: 0..ACTIVE_KEYS }
    }

    /// Waits for the next tick.
    pub(crate) async fn await_turn(&mut self) {
        let journal = &self.journal;
        let tick = (journal.began.elapsed().as_nanos() / journal.tick.as_nanos()) as u32 + 1;
        sleep_until(journal.began + journal.tick * tick).await;
        self.topic = TOPICS[tick as usize % TOPICS.len()];
        self.active = tick / TICKS_PER_NEW_KEY..tick / TICKS_PER_NEW_KEY + ACTIVE_KEYS;
    }

    /// Makes a few random calls.
    pub(crate) async fn take_turn(&mut self) {
        {
            let mut entries = self.journal.entries();
            entries.keys = entries.keys.max(self.active.end);
        }
        let keys = self.client.keys(self.topic);
        let key = self.rng.random_range(self.active.clone());
        let result = if self.percent(OLD_KEY_PERCENT) {
            self.visit_old_key(&keys).await
        } else {
            match self.rng.random_range(0..10) {
                0 => self.publish(key).await,
                1 => self.publish_if(&keys, key, Vec::new()).await,
                2 => self.publish_if(&keys, key, vec![(key, None)]).await,
                3 => self.page(&keys, key).await,
                _ => self.update(&keys, key).await,
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "a turn has failed");
            self.journal.count("failed-turns");
        }
    }

    fn percent(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    /// A key in use that has the same partition, and may be the same key.
    fn neighbour_of(&mut self, key: u32) -> u32 {
        let other = self.rng.random_range(self.active.clone());
        if self.journal.partition_of(other) == self.journal.partition_of(key) { other } else { key }
    }

    async fn read(&mut self, keys: &Keys, key: u32) -> anyhow::Result<Option<Version>> {
        if self.percent(50) {
            return Ok(self.journal.get(self.topic, keys, key).await?);
        }
        let began = self.journal.stamp();
        let version = keys.version(key_name(key)).await?;
        self.journal.note(self.topic, key, began, Op::Version(state(key, version)));
        Ok(version)
    }

    async fn page(&mut self, keys: &Keys, key: u32) -> anyhow::Result<()> {
        let mut history = keys.history(key_name(key)).page_size(self.rng.random_range(1..6));
        let mut offsets = 0..u64::MAX;
        if self.topic == TOPICS[0] && self.percent(50) {
            let last = self.read(keys, key).await?.map_or(0, |version| version.offset());
            offsets.start = last.saturating_sub(self.rng.random_range(0..20));
            offsets.end = offsets.start + self.rng.random_range(1..20);
            history = history.from_offset(offsets.start).before_offset(offsets.end);
        }
        let newest_first = self.percent(50);
        if newest_first {
            history = history.newest_first();
        }

        let began = self.journal.stamp();
        let page = history.next_page().await?.context("a history has no first page")?;
        let records = page.records.iter().map(|record| seen(record)).collect();
        let page = Page { current: state(key, page.current), offsets, newest_first, records, has_more: page.has_more };
        self.journal.note(self.topic, key, began, Op::Page(page));
        Ok(())
    }

    /// Reads one or two keys, and writes if they have not changed.
    async fn update(&mut self, keys: &Keys, key: u32) -> anyhow::Result<()> {
        let mut conditions = Vec::new();
        let other = self.neighbour_of(key);
        if other != key && self.percent(50) {
            conditions.push((other, self.read(keys, other).await?));
        }
        conditions.push((key, self.read(keys, key).await?));
        let written = if self.percent(20) { other } else { key };
        self.publish_if(keys, written, conditions).await
    }

    /// An index that misses the tombstone of a key out of use stays wrong, because no later record corrects it.
    async fn visit_old_key(&mut self, keys: &Keys) -> anyhow::Result<()> {
        let key = self.rng.random_range(0..self.active.end);
        let version = self.read(keys, key).await?;
        if version.is_some() && self.percent(RETIRE_PERCENT) {
            let drawn = vec![self.new_record(key, true)];
            self.write(keys, key, drawn, vec![(key, version)]).await?;
        }
        Ok(())
    }

    fn draw_record(&mut self, key: u32) -> (checker::Record, Record) {
        let is_tombstone = self.percent(TOMBSTONE_PERCENT);
        self.new_record(key, is_tombstone)
    }

    fn new_record(&mut self, key: u32, is_tombstone: bool) -> (checker::Record, Record) {
        let has_expiry = !is_tombstone && self.topic == TOPICS[1] && self.percent(EXPIRY_PERCENT);
        let (lifetime, expiry) = has_expiry.then(|| self.draw_expiry()).unzip();
        let lifetime = lifetime.unwrap_or(Lifetime::Unlimited);
        let noted = checker::Record { id: self.journal.stamp(), key, is_tombstone, lifetime };
        let mut record = if noted.is_tombstone {
            Record::tombstone(key_name(key))
        } else {
            Record::new(".".repeat(self.rng.random_range(FILLER_BYTES))).key(key_name(key))
        };
        if let Some(time) = expiry {
            record = record.key_expires_at(time);
        }
        (noted, record.header(ID_HEADER, noted.id.to_string()))
    }

    /// The times are absolute, because a client's idea of the brokers' clock follows a wrong one.
    fn draw_expiry(&mut self) -> (Lifetime, SystemTime) {
        let at = |time_ms: i64| UNIX_EPOCH + Duration::from_millis(time_ms.unsigned_abs());
        match self.rng.random_range(0..10) {
            0 => (Lifetime::Unlimited, at(FUTURE_MS)),
            1..4 => (Lifetime::Over, at(PAST_MS)),
            _ => (Lifetime::Limited, SystemTime::now() + Duration::from_millis(self.rng.random_range(LIFETIME_MS))),
        }
    }

    async fn publish_if(
        &mut self,
        keys: &Keys,
        key: u32,
        conditions: Vec<(u32, Option<Version>)>,
    ) -> anyhow::Result<()> {
        let mut drawn = vec![self.draw_record(key)];
        while self.percent(20) {
            let other = self.neighbour_of(key);
            drawn.push(self.draw_record(other));
        }
        self.write(keys, key, drawn, conditions).await
    }

    /// All records and conditions are in the partition of `key`.
    async fn write(
        &mut self,
        keys: &Keys,
        key: u32,
        drawn: Vec<(checker::Record, Record)>,
        conditions: Vec<(u32, Option<Version>)>,
    ) -> anyhow::Result<()> {
        let (noted, records): (Vec<_>, Vec<_>) = drawn.into_iter().unzip();
        let sent: Vec<_> = conditions.iter().map(|(key, version)| Condition::at(key_name(*key), *version)).collect();
        let patience = self.percent(CANCEL_PERCENT).then(|| Duration::from_millis(self.rng.random_range(CANCEL_MS)));
        let is_once = self.percent(ONCE_PERCENT);

        let began = self.journal.stamp();
        let publishing = async {
            if is_once {
                publish_twice(keys, records, sent, &began.to_string()).await
            } else {
                keys.publish_if(records, sent).await
            }
        };
        let result = match patience {
            Some(patience) => timeout(patience, publishing).await.ok(),
            None => Some(publishing.await),
        };
        let outcome = match result {
            Some(Ok(version)) => Outcome::Stored(version.offset()),
            Some(Err(KeyError::Mismatch { key, current })) => {
                Outcome::Mismatch(state(number_in(&key).unwrap_or(u32::MAX), current))
            }
            Some(Err(KeyError::Failed(_))) => Outcome::Refused,
            Some(Err(_)) | None => Outcome::Unknown,
        };
        let conditions = conditions.into_iter().map(|(key, version)| state(key, version)).collect();
        self.journal.note(self.topic, key, began, Op::Write(Write { records: noted, conditions, outcome }));

        // A mismatch with a record that is not committed yet shows only in a read that follows at once.
        if let Outcome::Mismatch(reported) = outcome {
            self.read(keys, reported.key).await?;
        }
        Ok(())
    }

    /// Publishes with an ordinary producer.
    async fn publish(&mut self, key: u32) -> anyhow::Result<()> {
        let producer = match self.producers.remove(self.topic) {
            Some(producer) => producer,
            None => self.client.producer(self.topic).build().await?,
        };
        let (noted, record) = self.draw_record(key);
        let began = self.journal.stamp();
        let delivery = producer.send(record).await?;
        let outcome = match delivery.await {
            Ok(delivered) => Outcome::Stored(delivered.offset),
            Err(error) if error.has_no_side_effects() => Outcome::Refused,
            Err(_) => Outcome::Unknown,
        };
        let write = Write { records: vec![noted], conditions: Vec::new(), outcome };
        self.journal.note(self.topic, key, began, Op::Write(write));
        self.producers.insert(self.topic, producer);
        Ok(())
    }

    /// Waits for the lock, and holds it for a while. `on_acquired` may disturb the holder.
    pub(crate) async fn hold_lock(&mut self, on_acquired: impl FnOnce()) {
        let locks = self.client.keys(LOCKS);
        let lock = match locks.lock(LOCK).lease(LEASE).acquire().await {
            Ok(lock) => lock,
            Err(error) => {
                tracing::debug!(%error, "the lock can't be acquired");
                return sleep(RETRY_DELAY).await;
            }
        };
        // After a late response the next holder may have begun.
        if !lock.is_held() {
            return self.journal.count("locks-lost-at-once");
        }

        let began = self.journal.stamp();
        on_acquired();
        let is_long = self.percent(25);
        let hold = if is_long { 2 * LEASE } else { Duration::from_millis(self.rng.random_range(HOLD_MS)) };
        let is_lost = timeout(hold, lock.lost()).await.is_ok();
        let hold = Hold { time: began..self.journal.stamp(), token: lock.token() };
        tracing::debug!(?hold, is_lost, "a holder stops");
        self.journal.entries().holds.push(hold);
        self.journal.count("locks-held");

        if is_lost {
            self.journal.count("locks-lost");
        } else if self.percent(DROP_PERCENT) {
            self.journal.count("locks-dropped");
        } else if lock.release().await.is_ok() {
            self.journal.count("locks-released");
        }
    }
}
