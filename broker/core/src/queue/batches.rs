//! Reads a queue's records from a partition: first their keys and times for the window, and later the records of each
//! lease. The batches that were read last stay in memory, so that a batch is decompressed once for many workers. So do
//! the delayed records that have just become due, which are scattered over the log.
//!
//! Invariants:
//! - a worker gets only the records that it has leased, byte for byte;
//! - a kept batch is used only while the partition's erasures are those under which it was read.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::{delayed_ranges::DueKey, times::Times};
use busbar_machine::partition::records::{OpenBatch, OpenError, RawRecord, is_thinned};
use busbar_planted::bound;
use busbar_proto::{
    Offset, Reason, Refusal,
    batch::{self, BatchHeader},
    compaction::KeyHash,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::Instant,
};
use twox_hash::XxHash64;

use super::{
    intake::{Chunk, Page, PageRequest, Scanned},
    job::{Record, Timer, Undecodable},
};
use crate::{
    env::clock::deadline_after,
    partition::{
        Replica,
        due_index::{DueQuery, DueRange, DueRow},
        reader::Isolation,
    },
};

/// The cache size of one partition. A batch that takes more than half of the cache is not kept.
const CACHE_BYTES_MAX: usize = 8 << 20;
const CACHED_BATCH_OVERHEAD_BYTES: usize = 512;
/// How long a batch is kept. Until then, a record that compaction has removed may still be leased.
const CACHE_TIME: Duration = Duration::from_secs(10);
const READ_BYTES_MAX: usize = 256 << 10;
/// The bytes of the records in a page. They should fit into the cache until they are leased.
const PAGE_BYTES_MAX: usize = CACHE_BYTES_MAX / 4;
/// Fewer due records are not worth the read of their whole batch.
const CONSECUTIVE_ROWS_MIN: usize = 64;
const READ_BYTES_PER_RECORD: usize = 1 << 10;
/// The most reads with which the search for a timestamp passes markers, aborted records and compacted batches.
const TIMESTAMP_READS_MAX: usize = 16;

#[derive(Clone)]
struct Batch {
    header: BatchHeader,
    bytes: Bytes,
    open: Option<Arc<OpenBatch>>,
    erasure_version: u64,
}

struct Cache<T> {
    by_offset: BTreeMap<Offset, T>,
    /// Oldest first, each with the time of its removal and its bytes.
    order: VecDeque<(Offset, Instant, OwnedSemaphorePermit)>,
    bytes: usize,
}

impl<T> Cache<T> {
    fn new() -> Self {
        Self { by_offset: BTreeMap::new(), order: VecDeque::new(), bytes: 0 }
    }

    /// Adds an item of `size` bytes in place of the oldest ones, unless the node's `budget` has no room.
    fn keep(&mut self, offset: Offset, item: T, size: usize, budget: &Arc<Semaphore>) {
        self.remove_while(|cache, _| cache.bytes + size > CACHE_BYTES_MAX || budget.available_permits() < size);
        if !self.by_offset.contains_key(&offset)
            && let Ok(permit) = budget.clone().try_acquire_many_owned(size as u32)
        {
            self.by_offset.insert(offset, item);
            self.order.push_back((offset, deadline_after(CACHE_TIME), permit));
            self.bytes += size;
        }
    }

    fn remove_while(&mut self, condition: impl Fn(&Self, Instant) -> bool) {
        while self.order.front().is_some_and(|(_, until, _)| condition(self, *until))
            && let Some((offset, _, permit)) = self.order.pop_front()
        {
            self.by_offset.remove(&offset);
            self.bytes -= permit.num_permits();
        }
    }
}

/// The records of a lease.
#[derive(Default)]
pub(crate) struct Loaded {
    pub(crate) batches: Vec<Bytes>,
    /// The offsets that retention, compaction or an erasure has removed.
    pub(crate) missing: Vec<Offset>,
}

/// What a scan shows of a record, or of a whole batch that can't be decoded.
pub(crate) struct RecordSummary {
    pub(crate) offset: Offset,
    pub(crate) bytes: usize,
    pub(crate) timestamp_ms: i64,
    /// The delivery time, unless the record expires by then.
    pub(crate) due_ms: Option<i64>,
    /// A hash of the key.
    pub(crate) key: Option<u64>,
    pub(crate) is_undecodable: bool,
}

pub(crate) struct Batches {
    pub(crate) replica: Arc<Replica>,
    budget: Arc<Semaphore>,
    cache: Mutex<Cache<Batch>>,
    /// A batch for each record of the last pages, with its erasure version.
    due_records: Mutex<Cache<(Bytes, u64)>>,
    erasure_changes: watch::Receiver<u64>,
    /// The partition is one of a queue's replay topic. A replay is wanted whatever has happened to its key, so it is no
    /// timer.
    pub(crate) has_replays: bool,
    /// The topic has timers without compaction, as an open copy does.
    pub(crate) enables_timers: bool,
}

impl Batches {
    pub(crate) fn new(replica: Arc<Replica>, budget: Arc<Semaphore>) -> Self {
        Self {
            erasure_changes: replica.set().erasure_changes(),
            replica,
            budget,
            cache: Mutex::new(Cache::new()),
            due_records: Mutex::new(Cache::new()),
            has_replays: false,
            enables_timers: false,
        }
    }

    pub(crate) fn has_timers(&self) -> bool {
        self.has_timers_if(self.enables_timers)
    }

    /// Like [`Self::has_timers`], with a newer value of [`Self::enables_timers`].
    pub(crate) fn has_timers_if(&self, enables_timers: bool) -> bool {
        let config = self.replica.config();
        config.key_index && (config.cleanup.compacts() || enables_timers) && !self.has_replays
    }

    /// The offset up to which the log can be read now.
    pub(crate) fn end(&self, isolation: Isolation) -> Offset {
        let (_, last_stable, high_watermark) = self.replica.log().stable_bounds();
        if isolation == Isolation::Uncommitted { high_watermark } else { last_stable }
    }

    pub(crate) fn remove_old(&self, now: Instant) {
        self.cache.lock().remove_while(|_, until| until <= now);
        self.due_records.lock().remove_while(|_, until| until <= now);
    }

    pub(crate) fn remove_all(&self) {
        self.cache.lock().remove_while(|_, _| true);
        self.due_records.lock().remove_while(|_, _| true);
    }

    /// Changes with the partition's erasures. What was read before a change may be hidden after it.
    pub(crate) fn erasure_version(&self) -> u64 {
        *self.erasure_changes.borrow()
    }

    /// Batches from the one with `from` on, and the offset up to which the log was searched.
    async fn read(&self, from: Offset, isolation: Isolation, records: usize) -> Result<(Vec<Batch>, Offset), Refusal> {
        let erasure_version = self.erasure_version();
        let cached = self.cache.lock().by_offset.range(..=from).next_back().map(|(_, batch)| batch.clone());
        let cached = cached.filter(|batch| batch.erasure_version == erasure_version);
        let cached = cached.filter(|batch| from < batch.header.next_offset() && from >= self.replica.bounds().0);

        // A cached batch may have been read as `read_uncommitted`, so only the log knows whether its transaction has
        // committed.
        let is_visible =
            |batch: &&Batch| isolation == Isolation::Uncommitted || !batch.header.attributes.is_transactional();
        if let Some(batch) = cached.as_ref().filter(is_visible) {
            return Ok((vec![batch.clone()], batch.header.next_offset()));
        }

        let mut reader = self.replica.reader(from)?.isolated(isolation);
        let runs = reader.next(records.saturating_mul(READ_BYTES_PER_RECORD).min(READ_BYTES_MAX)).await?;

        let mut batches = Vec::new();
        for found in runs.into_iter().flat_map(|run| batch::split(run.batches)) {
            let (header, bytes) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
            if header.attributes.is_control() {
                continue;
            }
            // The cached copy is already decompressed.
            match &cached {
                Some(batch) if batch.header.base_offset == header.base_offset => batches.push(batch.clone()),
                _ => batches.push(Batch { header, bytes, open: None, erasure_version }),
            }
        }
        Ok((batches, reader.next_offset()))
    }

    /// Opens (decompresses) a batch, passes it to `read`, and caches it if there is room. The inner error means the
    /// batch can't be decoded.
    async fn open<T: Send + 'static>(
        &self,
        Batch { header, bytes, open, erasure_version }: &Batch,
        mut read: impl FnMut(&OpenBatch) -> T + Send + 'static,
    ) -> Result<Result<T, OpenError>, Refusal> {
        if let Some(open) = open {
            return Ok(Ok(read(open)));
        }

        // A slice would keep the whole buffer of its read.
        let bytes = if bytes.len() <= CACHE_BYTES_MAX / 2 { Bytes::copy_from_slice(bytes) } else { bytes.clone() };
        let stored_bytes = bytes.len() + CACHED_BATCH_OVERHEAD_BYTES;
        let read_and_copy = move |open: &OpenBatch| {
            let result = read(open);
            let fits_cache = stored_bytes + open.bytes() <= CACHE_BYTES_MAX / 2;
            (result, fits_cache.then(|| Arc::new(open.clone())))
        };

        let (result, to_cache) = match self.replica.set().opener().open(bytes.clone(), read_and_copy).await? {
            Ok(opened) => opened,
            Err(error) => return Ok(Err(error)),
        };
        if let Some(open) = to_cache {
            let size = stored_bytes + open.bytes();
            let batch = Batch { header: *header, bytes, open: Some(open), erasure_version: *erasure_version };
            self.cache.lock().keep(header.base_offset, batch, size, &self.budget);
        }
        Ok(Ok(result))
    }

    /// Reads the keys and times of at most `limit` records. Cancel safe.
    pub(crate) async fn scan(&self, from: Offset, limit: usize, isolation: Isolation) -> Result<Chunk, Refusal> {
        let (batches, next) = self.read(from, isolation, limit).await?;
        let has_timers = self.has_timers();
        let mut records: Vec<Scanned> = Vec::new();
        for batch in &batches {
            let header = batch.header;
            let left = limit - records.len();
            let read = move |open: &OpenBatch| {
                open.records_from(from).take(left).map(|raw| scanned(raw, has_timers)).collect::<Vec<_>>()
            };
            match self.open(batch, read).await? {
                Ok(found) => records.extend(found),
                // One dead letter has the whole batch.
                Err(error) if from <= header.base_offset => records.push(undecodable(&header, &error)),
                Err(_) => {}
            }

            if let Some(last) = records.last().filter(|_| records.len() >= limit) {
                return Ok(Chunk { offsets: from..last.offset.advance(1), records });
            }
        }
        Ok(Chunk { offsets: from..next, records })
    }

    /// Asks the index of due times, and reads the keys and times of the due records. `None` if the log start has moved,
    /// because the page could then pass lost records without counting them. Cancel safe.
    pub(crate) async fn page(&self, request: &PageRequest) -> Result<Option<Page>, Refusal> {
        let PageRequest { query, limit, wants_counts, log_start } = request;
        let ranges =
            query.ranges.iter().map(|it| DueRange { start: it.start, end: it.end, due_ms: it.due_ms }).collect();
        let index = self.replica.due_index();
        let asked = DueQuery { ranges, until_ms: query.until_ms, limit: *limit, wants_counts: *wants_counts };
        let stable_end = self.end(Isolation::Committed);
        let erasure_version = self.erasure_version();
        let found = index.due(asked).await?;

        let mut records = self.scan_consecutive(&found.rows).await;
        if records.is_empty() && !found.rows.is_empty() {
            for (row, single) in found.rows.iter().zip(index.read(&found.rows, PAGE_BYTES_MAX).await?) {
                let record = match single {
                    Some(single) => Some(self.open_due_record(row.record.offset, single.batch, erasure_version).await?),
                    None => None,
                };
                records.push((due_key(row), record));
            }
        }
        if self.replica.bounds().0 != *log_start {
            return Ok(None);
        }

        let next = found.next.map(|next| DueKey { due_ms: next.due_ms, offset: next.offset });
        let remaining: Vec<_> = found.remaining.iter().map(|it| (it.start, it.count)).collect();
        // An index that is behind may still count a timer that a later record has cancelled.
        let is_count_final = found.covered_end >= stable_end || !self.has_timers();
        let waiting = found.remaining.iter().map(|it| it.count.filter(|_| is_count_final)).sum();
        let is_whole = records.len() == found.rows.len();
        Ok(Some(Page { summary: query.summary(found.covered_end, next, &remaining), records, is_whole, waiting }))
    }

    /// The first records of a page whose offsets are consecutive, as in a backlog with one delay. A scan of their batches
    /// costs far less than a batch for each record. It stops at a record that it can't read, because only a read at the
    /// record's place tells whether that is gone. Cancel safe.
    async fn scan_consecutive(&self, rows: &[DueRow]) -> Vec<(DueKey, Option<Record>)> {
        let mut records = Vec::new();
        let is_consecutive = rows.array_windows().all(|[row, next]| row.record.offset.advance(1) == next.record.offset);
        if !is_consecutive || rows.len() < bound(CONSECUTIVE_ROWS_MIN, 2) {
            return records;
        }

        let mut bytes = 0;
        while let Some(first) = rows.get(records.len()).filter(|_| bytes < PAGE_BYTES_MAX) {
            let rest = &rows[records.len()..];
            let Ok(chunk) = self.scan(first.record.offset, rest.len(), Isolation::Committed).await else { break };
            if chunk.records.is_empty() {
                break;
            }
            for (row, found) in rest.iter().zip(chunk.records) {
                if found.offset != row.record.offset || found.record.undecodable.is_some() {
                    return records;
                }
                bytes += found.record.bytes as usize;
                records.push((due_key(row), Some(found.record)));
            }
        }
        records
    }

    /// Reads a batch that has only the record at `offset`, and keeps it for that record's lease.
    async fn open_due_record(&self, offset: Offset, batch: Bytes, erasure_version: u64) -> Result<Record, Refusal> {
        let has_timers = self.has_timers();
        let read = move |open: &OpenBatch| open.records_from(offset).next().map(|raw| scanned(raw, has_timers));
        let opened = self.replica.set().opener().open(batch.clone(), read).await?;
        let Some(found) = opened.ok().flatten().filter(|found| found.offset == offset) else {
            return Err(Refusal::new(
                Reason::StorageCorrupt,
                format!("the due record at offset {offset} can't be decoded"),
            ));
        };

        let size = batch.len() + CACHED_BATCH_OVERHEAD_BYTES;
        if size <= CACHE_BYTES_MAX / 2 {
            // A slice would keep the whole buffer of its read.
            self.due_records.lock().keep(offset, (Bytes::copy_from_slice(&batch), erasure_version), size, &self.budget);
        }
        Ok(found.record)
    }

    /// The timestamp of [`Self::first_record`], if it has one.
    pub(crate) async fn first_timestamp(&self, from: Offset) -> Option<i64> {
        self.first_record(from).await?.1
    }

    /// The offset and the timestamp of the first record from an offset on, even if an open transaction holds the record
    /// back. A later delivery time replaces the timestamp. `None` if a few reads do not find a record.
    pub(crate) async fn first_record(&self, mut from: Offset) -> Option<(Offset, Option<i64>)> {
        for _ in 0..TIMESTAMP_READS_MAX {
            let is_stable = from < self.end(Isolation::Committed);
            let isolation = if is_stable { Isolation::Committed } else { Isolation::Uncommitted };
            let chunk = self.scan(from, 1, isolation).await.ok()?;
            if let Some(first) = chunk.records.first() {
                let timestamp_ms = Some(first.record.timestamp_ms).filter(|timestamp_ms| *timestamp_ms >= 0);
                return Some((first.offset, timestamp_ms.max(first.due_ms)));
            }
            from = chunk.offsets.end;
        }
        None
    }

    /// Reads at most `limit` records. Also returns the offset at which to go on. Cancel safe.
    pub(crate) async fn summaries(&self, from: Offset, limit: usize) -> Result<(Vec<RecordSummary>, Offset), Refusal> {
        let chunk = self.scan(from, limit, Isolation::Uncommitted).await?;
        let summary = |Scanned { offset, due_ms, record }: Scanned| RecordSummary {
            offset,
            bytes: record.bytes as usize,
            timestamp_ms: record.timestamp_ms,
            due_ms,
            key: record.key,
            is_undecodable: record.undecodable.is_some(),
        };
        Ok((chunk.records.into_iter().map(summary).collect(), chunk.offsets.end))
    }

    /// Batches with exactly the records at these offsets, which are sorted. A batch that can't be decoded is returned
    /// whole. Cancel safe.
    pub(crate) async fn load(&self, mut offsets: &[Offset]) -> Result<Loaded, Refusal> {
        let mut loaded = Loaded::default();
        // Each round consumes the front of `offsets`. An offset that is passed without a batch is missing.
        loop {
            let (log_start, _) = self.replica.bounds();
            loaded.missing.extend(take_below(&mut offsets, log_start));
            let Some(&first) = offsets.first() else { return Ok(loaded) };

            let due_record = self.due_records.lock().by_offset.get(&first).cloned();
            if let Some((batch, _)) = due_record.filter(|(_, version)| *version == self.erasure_version()) {
                loaded.batches.push(batch);
                offsets = &offsets[1..];
                continue;
            }

            let (batches, read_end) = self.read(first, Isolation::Uncommitted, offsets.len()).await?;
            for batch in &batches {
                loaded.missing.extend(take_below(&mut offsets, batch.header.base_offset));
                let in_batch = take_below(&mut offsets, batch.header.next_offset()).to_vec();
                self.load_from_batch(batch, in_batch, &mut loaded).await?;
            }

            // The read made no progress, so the loop would never end.
            if read_end <= first {
                return Err(Refusal::new(Reason::NotLeader, format!("offset {first} can't be read on this node now")));
            }
            loaded.missing.extend(take_below(&mut offsets, read_end));
        }
    }

    /// Adds the records of `batch` at the `wanted` offsets to `loaded`.
    async fn load_from_batch(&self, batch: &Batch, wanted: Vec<Offset>, loaded: &mut Loaded) -> Result<(), Refusal> {
        if wanted.is_empty() {
            return Ok(());
        }

        // A thinned batch lacks some of its records, and only opening it shows which.
        let is_whole_batch = wanted.len() as u64 == u64::from(batch.header.last_offset_delta) + 1;
        if is_whole_batch && !is_thinned(&batch.header) {
            loaded.batches.push(batch.bytes.clone());
            return Ok(());
        }

        match self.open(batch, move |open| select(open, &wanted)).await? {
            Ok(selected) => {
                let (part, missing) = selected?;
                loaded.batches.extend(part);
                loaded.missing.extend(missing);
            }
            Err(_undecodable) => loaded.batches.push(batch.bytes.clone()),
        }
        Ok(())
    }
}

fn due_key(row: &DueRow) -> DueKey {
    DueKey { due_ms: row.due_ms, offset: row.record.offset }
}

/// Removes the offsets below `end` from the front of `offsets`, and returns them.
fn take_below<'a>(offsets: &mut &'a [Offset], end: Offset) -> &'a [Offset] {
    let (below, rest) = offsets.split_at(offsets.partition_point(|offset| *offset < end));
    *offsets = rest;
    below
}

/// The batch with only these records, and the offsets that it lacks.
fn select(open: &OpenBatch, offsets: &[Offset]) -> Result<(Option<Bytes>, Vec<Offset>), Refusal> {
    let first = offsets.first().copied().unwrap_or_default();
    let last = offsets.last().copied().unwrap_or_default();
    let mut wanted = offsets.iter().copied().peekable();
    let mut missing = Vec::new();
    let found = open.records_from(first).take_while(|record| record.offset <= last).filter(|record| {
        missing.extend(std::iter::from_fn(|| wanted.next_if(|offset| *offset < record.offset)));
        wanted.next_if_eq(&record.offset).is_some()
    });

    let failed = || Refusal::new(Reason::Internal, format!("the records from offset {first} can't be compressed"));
    let part = open.thinned_to(found).ok_or_else(failed)?;
    missing.extend(wanted);
    Ok(((missing.len() < offsets.len()).then_some(part), missing))
}

fn scanned(raw: RawRecord<'_>, has_timers: bool) -> Scanned {
    let (times, _) = Times::read(|name| raw.header(name));
    // At the earliest time, `is_expired` holds only for a record that expires by its delivery time.
    let is_never_due = times.is_expired(i64::MIN);
    let timer_key = raw.key.filter(|_| has_timers && times.waits_until().is_some());
    let record = Record {
        bytes: raw.bytes().try_into().unwrap_or(u32::MAX),
        timestamp_ms: raw.timestamp_ms,
        key: raw.key.map(|key| XxHash64::oneshot(0, key)),
        expires_ms: if is_never_due { Some(i64::MIN) } else { times.expires_ms },
        timer: timer_key
            .map(|key| Box::new(Timer { key: KeyHash::of(key), is_tombstone: raw.is_tombstone, checked_at: None })),
        undecodable: None,
    };
    Scanned { offset: raw.offset, due_ms: times.waits_until(), record }
}

fn undecodable(header: &BatchHeader, error: &OpenError) -> Scanned {
    let reason = format!("its batch cannot be decoded: {error}").into();
    let undecodable = Some(Box::new(Undecodable { records: header.record_count, reason }));
    let record = Record { timestamp_ms: header.max_timestamp_ms, undecodable, ..Record::default() };
    Scanned { offset: header.base_offset, due_ms: None, record }
}
