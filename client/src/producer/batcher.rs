//! Collects a partition's records into batches: one open batch that grows, behind full ones that wait for capacity in
//! the window. Pure: the caller supplies the time.
//!
//! ```text
//!  push --> [ open ] --full--> [ full ][ full ] --take--> window
//!              `-- take: with a slot, after linger or a flush ------^
//! ```
//! Invariants: batches leave in creation order; a batch has at least one record; delivery deadlines never decrease from
//! front to back; the records of a batch have about the same send deadline; `held_bytes` is the sum over all batches.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use busbar_proto::{
    batch::{BatchBuilder, BatchOptions, Compression, HEADER_BYTES, ProducerState},
    compaction::KeyDigestBuilder,
    filter::{DigestBuilder, DigestNames},
    limits,
    policy::PolicyRef,
};
use tokio::time::Instant;

use crate::{
    producer::{completion::Completion, policy::BatchEffects},
    record::{Record, push_record},
};

/// How records are batched.
#[derive(Clone, Debug)]
pub(crate) struct BatcherOptions {
    /// A batch this large is full.
    pub(crate) batch_bytes: usize,
    /// The topic's limit; only a single record may make a batch larger than `batch_bytes`.
    pub(crate) batch_bytes_max: usize,
    pub(crate) compression: Compression,
    /// A record above the topic's limit is sent if it fits once it is compressed.
    pub(crate) compresses_to_fit: bool,
    /// How long a batch waits for more records even when nothing is in flight.
    pub(crate) linger: Duration,
    /// A batch that is not full is sent while fewer than this many are in flight.
    pub(crate) eager_batches: usize,
    /// Time from a batch's first record until its outcome must be known.
    pub(crate) delivery_timeout: Duration,
    /// Headers whose values go into the batch's digest.
    pub(crate) digest: DigestNames,
    /// The topic is compacted: batches carry a key digest and have a record limit.
    pub(crate) compacted: bool,
}

/// A batch that is being filled or waits for the window.
#[derive(Debug)]
pub(crate) struct PendingBatch {
    pub(crate) builder: BatchBuilder,
    pub(crate) digest: DigestBuilder,
    /// The key digest, for a compacted topic.
    pub(crate) keys: Option<KeyDigestBuilder>,
    pub(crate) completion: Arc<Completion>,
    /// The buffer space that the batch's records hold.
    pub(crate) held_bytes: usize,
    pub(crate) begun: Instant,
    /// Until this time, the batch is sent only if it is full or flushed.
    lingers_until: Instant,
    pub(crate) deadline: Instant,
    /// The earliest send deadline among the batch's records.
    pub(crate) send_before: Option<Instant>,
    pub(crate) effects: BatchEffects,
}

/// Stands for the number of batches in flight while the open batch waits for the window or a send slot.
pub(crate) const BLOCKED: usize = usize::MAX;

/// Records whose send deadlines are this close share a batch, which takes the earliest deadline.
const DEADLINE_TOLERANCE: Duration = Duration::from_millis(10);

/// A batch that begins this soon after the previous one is allocated for the previous batch's size.
const STEADY_INTERVAL: Duration = Duration::from_secs(2);

/// The options for a batch of one record that exceeds its topic's limit before compression.
const OVERSIZED: BatchOptions = BatchOptions { compression: Compression::Zstd, max_bytes: limits::RECORDS_BYTES_MAX };

/// Whether a batch of only this record stays within `limit` if it is compressed.
pub(crate) fn fits_compressed(record: &Record, limit: usize) -> bool {
    let mut builder = BatchBuilder::large(OVERSIZED, 0);
    let is_pushed = builder.push(0, record.key.as_deref(), Some(&record.value), &record.headers).is_ok();
    is_pushed && builder.build(ProducerState::NONE).len() <= limit
}

/// A record's timestamp and deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    pub(crate) timestamp_ms: i64,
    /// The record's own send deadline.
    pub(crate) send_before: Option<Instant>,
}

/// The batch that a record was appended to, and its index there.
#[derive(Debug)]
pub(crate) struct Appended {
    pub(crate) completion: Arc<Completion>,
    pub(crate) index: u32,
}

/// A record that fits no batch of the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooLarge {
    /// Size of a batch with only this record.
    pub(crate) bytes: usize,
    pub(crate) limit: usize,
}

#[derive(Debug)]
pub(crate) struct Batcher {
    options: BatcherOptions,
    open: Option<PendingBatch>,
    full: VecDeque<PendingBatch>,
    held_bytes: usize,
    /// A flush is in progress: the open batch does not wait for more records.
    expedite: bool,
    /// From this time on, the open batch no longer waits for the batches in flight.
    pipeline_at: Option<Instant>,
    /// The policy that set the delivery timeout.
    timeout_by: Option<PolicyRef>,
    /// When the last batch that was taken had begun, and its size.
    previous: Option<(Instant, usize)>,
}

impl Batcher {
    pub(crate) fn new(options: BatcherOptions) -> Self {
        Self {
            options,
            open: None,
            full: VecDeque::new(),
            held_bytes: 0,
            expedite: false,
            pipeline_at: None,
            timeout_by: None,
            previous: None,
        }
    }

    /// Sets the batch size limits and returns whether the topic's limit rose. Existing batches stay as they are; one
    /// that is full under the new limit takes no more records.
    pub(crate) fn limit(&mut self, batch_bytes: usize, batch_bytes_max: usize) -> bool {
        let before = std::mem::replace(&mut self.options.batch_bytes_max, batch_bytes_max);
        self.options.batch_bytes = batch_bytes;
        batch_bytes_max > before
    }

    /// Sets the delivery timeout. An existing batch's deadline only moves earlier.
    pub(crate) fn set_timeout(&mut self, timeout: Duration, by: Option<&PolicyRef>) {
        self.options.delivery_timeout = timeout;
        self.timeout_by = by.cloned();
        for batch in self.full.iter_mut().chain(&mut self.open).filter(|batch| batch.begun + timeout < batch.deadline) {
            batch.deadline = batch.begun + timeout;
            batch.effects.deadline_by = by.cloned();
        }
    }

    /// Makes the open batch wait for more records until at least `linger` after its first record. The extension is at
    /// most a tenth of the delivery timeout, and does not apply to a batch with a send deadline.
    pub(crate) fn extend_linger(&mut self, linger: Duration) {
        if let Some(open) = self.open.as_mut().filter(|open| open.send_before.is_none()) {
            open.lingers_until = open.lingers_until.max(open.begun + linger.min(self.options.delivery_timeout / 10));
        }
    }

    /// Closes the open batch unless it has space for a record and its copy.
    ///
    /// The copy is a duplicate that a fault policy injects. In one batch, both records are stored or neither.
    pub(crate) fn make_space_for_two(&mut self, copy: &Record) {
        let bytes_max = self.options.batch_bytes.saturating_sub(2 * copy.bytes_max());
        let is_short = |open: &mut PendingBatch| open.builder.estimated_bytes() > bytes_max || open.records_left() < 2;
        self.full.extend(self.open.take_if(is_short));
    }

    /// Appends a copy of the last record to the same batch, without buffer space. Returns whether it fits.
    pub(crate) fn push_copy(&mut self, copy: &Record, timestamp_ms: i64) -> bool {
        self.open.as_mut().and_then(|open| open.push(copy, timestamp_ms, 0)).is_some()
    }

    /// What policies did to the batch of the last record.
    pub(crate) fn last_effects(&mut self) -> Option<&mut BatchEffects> {
        self.open.as_mut().map(|open| &mut open.effects)
    }

    /// Whether appending this record would start a new batch.
    pub(crate) fn begins_batch(&self, record: &Record, send_before: Option<Instant>) -> bool {
        !self.open.as_ref().is_some_and(|open| self.fits(open, record, send_before))
    }

    fn fits(&self, open: &PendingBatch, record: &Record, send_before: Option<Instant>) -> bool {
        let bytes_max = self.options.batch_bytes.saturating_sub(record.bytes_max());
        open.builder.estimated_bytes() <= bytes_max && !open.is_full() && open.has_similar_deadline(send_before)
    }

    /// Buffer space that the records here hold.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_none() && self.full.is_empty()
    }

    /// Appends a record that holds `held_bytes` of the buffer. Calls `now` only when a batch starts.
    pub(crate) fn push(
        &mut self,
        record: &Record,
        times: Times,
        held_bytes: usize,
        now: impl FnOnce() -> Instant,
    ) -> Result<Appended, TooLarge> {
        let Times { timestamp_ms, send_before } = times;
        if self.begins_batch(record, send_before) {
            self.full.extend(self.open.take());
        }

        if let Some(open) = &mut self.open {
            if let Some(appended) = open.push(record, timestamp_ms, held_bytes) {
                // The batch and the record both have a send deadline, or neither has: `begins_batch` has checked that.
                open.send_before = open.send_before.min(send_before);
                self.held_bytes += held_bytes;
                return Ok(appended);
            }

            // The batch's builder has refused the record, so the batch is full after all.
            self.full.extend(self.open.take());
        }

        self.begin_batch(record, times, held_bytes, now())
    }

    /// Opens a new batch with this record. There must be no open batch.
    fn begin_batch(
        &mut self,
        record: &Record,
        times: Times,
        held_bytes: usize,
        now: Instant,
    ) -> Result<Appended, TooLarge> {
        let Times { timestamp_ms, send_before } = times;

        // Allocate a little more than a recent previous batch needed, to avoid regrowth.
        let expected_bytes = match self.previous {
            Some((begun, bytes)) if now < begun + STEADY_INTERVAL => bytes + bytes / 4,
            _ => 0,
        };
        let mut fresh = PendingBatch { send_before, ..PendingBatch::new(&self.options, expected_bytes, now) };
        fresh.effects.deadline_by.clone_from(&self.timeout_by);

        let limit = self.options.batch_bytes_max;
        let too_large = TooLarge { bytes: HEADER_BYTES + record.bytes_max(), limit };
        let mut appended = fresh.push(record, timestamp_ms, held_bytes);
        if appended.is_none() && self.options.compresses_to_fit && fits_compressed(record, limit) {
            // The record exceeds the topic's limit only before compression.
            fresh.builder = BatchBuilder::large(OVERSIZED, 0);
            appended = fresh.push(record, timestamp_ms, held_bytes);
        }

        let appended = appended.ok_or(too_large)?;
        self.open = Some(fresh);
        self.held_bytes += held_bytes;
        Ok(appended)
    }

    /// Whether a batch is ready for [`Self::take`] while `in_flight` batches are in flight.
    pub(crate) fn is_ready(&self, in_flight: usize, now: impl FnOnce() -> Instant) -> bool {
        self.has_full() || self.expedite || self.linger_end(in_flight).is_some_and(|end| now() >= end)
    }

    /// Sets when the open batch stops waiting for the batches in flight. The time holds until a batch is taken.
    ///
    /// The producer sets a time on a long network path without load, where waiting for a response only adds latency.
    pub(crate) fn set_pipeline_at(&mut self, at: Option<Instant>) {
        self.pipeline_at = at;
    }

    /// The records and bytes of the open batch.
    pub(crate) fn open_size(&self) -> Option<(usize, usize)> {
        self.open.as_ref().map(|open| (open.builder.record_count() as usize, open.builder.estimated_bytes()))
    }

    /// Whether the oldest batch can't grow any more.
    pub(crate) fn has_full(&self) -> bool {
        let is_full =
            |open: &PendingBatch| open.builder.estimated_bytes() >= self.options.batch_bytes || open.is_full();
        !self.full.is_empty() || self.open.as_ref().is_some_and(is_full)
    }

    /// Removes the oldest batch.
    pub(crate) fn take(&mut self) -> Option<PendingBatch> {
        let next = self.full.pop_front().or_else(|| self.open.take());
        self.pipeline_at = None;
        self.expedite &= self.open.is_some();
        self.held_bytes -= next.as_ref().map_or(0, |next| next.held_bytes);
        self.previous = next.as_ref().map(|next| (next.begun, next.builder.estimated_bytes()));
        next
    }

    /// Removes the batches whose delivery deadline or send deadline has passed.
    pub(crate) fn expired(&mut self, now: Instant) -> Vec<PendingBatch> {
        let mut expired = VecDeque::new();
        if self.full.iter().any(|batch| batch.is_expired(now)) {
            (expired, self.full) = self.full.drain(..).partition(|batch| batch.is_expired(now));
        }
        expired.extend(self.open.take_if(|open| open.is_expired(now)));
        self.expedite &= self.open.is_some();
        self.held_bytes -= expired.iter().map(|batch| batch.held_bytes).sum::<usize>();
        expired.into()
    }

    /// Sends the open batch as soon as the window has capacity and the partition has a send slot.
    pub(crate) fn expedite(&mut self) {
        self.expedite = self.open.is_some();
    }

    /// When the open batch becomes ready, if it only waits for that time.
    pub(crate) fn linger_end(&self, in_flight: usize) -> Option<Instant> {
        let lingers_until = self.open.as_ref()?.lingers_until;
        if in_flight < self.options.eager_batches {
            return Some(lingers_until);
        }

        if in_flight == BLOCKED {
            return None;
        }

        // Without a time for pipelining, the batch waits for a response.
        let pipeline_at = self.pipeline_at?;
        Some(pipeline_at.max(lingers_until))
    }

    /// When the next batch expires.
    pub(crate) fn first_deadline(&self) -> Option<Instant> {
        let delivery_deadline = self.oldest().map(|oldest| oldest.deadline);
        let send_deadlines = self.full.iter().chain(&self.open).filter_map(|pending| pending.send_before);
        send_deadlines.chain(delivery_deadline).min()
    }

    /// The completions of all batches, oldest first.
    pub(crate) fn completions(&self) -> impl Iterator<Item = &Arc<Completion>> {
        self.full.iter().chain(&self.open).map(|pending| &pending.completion)
    }

    fn oldest(&self) -> Option<&PendingBatch> {
        self.full.front().or(self.open.as_ref())
    }
}

impl PendingBatch {
    fn new(options: &BatcherOptions, expected_bytes: usize, now: Instant) -> Self {
        let &BatcherOptions { compression, batch_bytes_max, delivery_timeout, ref digest, compacted, .. } = options;
        Self {
            builder: BatchBuilder::large(BatchOptions { compression, max_bytes: batch_bytes_max }, expected_bytes),
            digest: DigestBuilder::new(digest.clone()),
            keys: compacted.then(KeyDigestBuilder::new),
            completion: Arc::default(),
            held_bytes: 0,
            begun: now,
            lingers_until: now + options.linger,
            deadline: now + delivery_timeout,
            send_before: None,
            effects: BatchEffects::default(),
        }
    }

    /// How many more records a compacted topic allows in the batch.
    fn records_left(&self) -> usize {
        let records_max = limits::COMPACTED_BATCH_RECORDS_MAX as usize;
        self.keys.as_ref().map_or(usize::MAX, |keys| records_max.saturating_sub(keys.len()))
    }

    /// Whether the batch has reached the record limit of a compacted topic.
    fn is_full(&self) -> bool {
        self.records_left() == 0
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.deadline <= now || self.send_before.is_some_and(|deadline| deadline <= now)
    }

    /// Whether a record with this send deadline may share the batch.
    fn has_similar_deadline(&self, send_before: Option<Instant>) -> bool {
        match (self.send_before, send_before) {
            (None, None) => true,
            (Some(batch), Some(record)) => batch.max(record) - batch.min(record) <= DEADLINE_TOLERANCE,
            _ => false,
        }
    }

    fn push(&mut self, record: &Record, timestamp_ms: i64, held_bytes: usize) -> Option<Appended> {
        let index = self.builder.record_count();
        let Record { key, tombstone, .. } = record;
        push_record(record, timestamp_ms, &mut self.builder, &mut self.digest).ok()?;
        if let (Some(keys), Some(key)) = (&mut self.keys, key) {
            keys.push(key, *tombstone);
        }
        self.held_bytes += held_bytes;
        Some(Appended { completion: self.completion.clone(), index })
    }
}

#[cfg(test)]
mod tests;
