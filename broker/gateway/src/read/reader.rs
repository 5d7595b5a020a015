//! Reads a plan's records into the response, in passes. A *pass* is the lifetime of one consumer.
//!
//! A consumer buffers up to a batch for each of its partitions, and here that is the broker's memory. So stored records
//! are read a few partitions at a time, by a limited number of passes on the node. A pass that follows the topic has
//! all partitions, and ends when it falls behind. Between passes, a read holds only its positions and one chunk.
//! A large record needs room in the node's budget. Without it the pass ends, and the record is read again later.
//! A very large one is encoded as it is sent, so it stays in memory after its pass. An erasure ends a pass too, because
//! the consumer may have buffered the erased records.
//!
//! Invariant: each partition's position is the offset after its last record in the output, or after filtered ones.

use std::{ops::RangeBounds as _, time::Duration};

use busbar_client::{ClientError, ConsumeError, ConsumedRecord, Consumer, Reason, internal};
use bytes::Bytes;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use super::{
    POSITION_INTERVAL,
    output::Output,
    params::Offsets,
    pass::Pass,
    plan::{Bounds, LEADER_TIMEOUT, Plan},
};
use crate::{
    json::WHOLE_BYTES_MAX,
    problem::Problem,
    response_budget::{Charge, SMALL_BYTES},
    state::Gateway,
};

/// How long a pass waits for the HTTP client, stays behind the topic, or keeps its turn from other reads.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often a stream's event id follows records that its filter has dropped.
const POSITION_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Longer than the time for which a client may read nothing, and so keep its share of the budget.
pub(crate) const ROOM_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a read of stored records may make no progress.
const STALL_TIMEOUT: Duration = LEADER_TIMEOUT.saturating_mul(3);
/// What one byte can become in JSON.
const ESCAPE_BYTES_MAX: usize = 6;

pub(super) struct Reader {
    pub(super) gateway: Gateway,
    pub(super) plan: Plan,
    pub(super) output: Output,
    /// Records until the request's limit.
    pub(super) left: u64,
    pub(super) chunks: mpsc::Sender<Bytes>,
    /// The bytes to reserve before the next pass, for a record that has found no room in the budget.
    pub(super) deferred_bytes: Option<usize>,
}

impl Reader {
    /// Returns whether the read is complete. It ends early if the response is dropped.
    pub(super) async fn run(mut self, first_pass: Option<Pass>) -> bool {
        let chunks = self.chunks.clone();
        let batches = self.gateway.streams.batches().clone();
        let outcome = tokio::select! {
            () = chunks.closed() => return false,
            outcome = batches.scope(self.read(first_pass)) => outcome,
        };

        if self.output.is_full() {
            self.flush().await;
        }
        if self.plan.ends.as_ref().is_some_and(|ends| self.plan.unfinished(ends).next().is_some()) {
            self.output.note_more();
        }
        chunks.send(self.output.finish(&outcome, &self.plan.positions)).await.is_ok() && outcome.is_ok()
    }

    /// Reads up to the plan's ends. Without ends, catches up until that takes less than `PATIENCE`, and then follows
    /// the topic.
    async fn read(&mut self, first_pass: Option<Pass>) -> Result<(), Problem> {
        if let Some(mut ends) = self.plan.ends.clone() {
            let first_ends = self.plan.first_ends(self.output.framing, self.left);
            if let Some(pass) = first_pass {
                self.read_stored(pass, None, &mut Instant::now()).await?;
            }
            self.catch_up(&first_ends).await?;

            // Offsets without records can lead a read to the old ends after all.
            let stops_before_ends = self.left == 0 && self.plan.unfinished(&ends).next().is_some();
            if self.plan.has_old_ends && !stops_before_ends {
                ends = self.current_ends().await?;
                self.plan.ends = Some(ends.clone());
            }
            return self.catch_up(&ends).await;
        }

        while self.left > 0 {
            let started = Instant::now();
            let ends = self.current_ends().await?;
            self.catch_up(&ends).await?;
            self.flush().await;
            if self.left > 0 && started.elapsed() < PATIENCE {
                self.follow().await?;
            }
        }
        Ok(())
    }

    /// The partitions' ends now. Partitions that were added to the topic start at their oldest record.
    async fn current_ends(&mut self) -> Result<Offsets, Problem> {
        let stored = self.bounds().await?.stored;
        for (&partition, stored) in &stored {
            self.plan.positions.entry(partition).or_insert_with(|| {
                self.plan.unstarted.insert(partition, stored.end);
                stored.start
            });
        }
        Ok(stored.into_iter().map(|(partition, stored)| (partition, stored.end)).collect())
    }

    async fn bounds(&mut self) -> Result<Bounds, Problem> {
        let bounds = self.plan.source.bounds().await?;
        if bounds.topic_id != self.plan.topic_id {
            return Err(Problem::new(Reason::UnknownTopic, "the topic was deleted, and another one has its name"));
        }
        Ok(bounds)
    }

    /// Runs passes until each partition has reached its end, or the request its limit.
    async fn catch_up(&mut self, ends: &Offsets) -> Result<(), Problem> {
        let gateway = self.gateway.clone();
        let mut progressed_at = Instant::now();
        loop {
            let pass_ends = self.plan.next_pass(ends, self.left);
            if pass_ends.is_empty() || self.left == 0 {
                return Ok(());
            }

            let waiting_since = Instant::now();
            self.flush().await;
            let reserved = match self.deferred_bytes.take() {
                Some(bytes) => Some(gateway.streams.reserve(bytes, ROOM_TIMEOUT).await?),
                None => None,
            };
            let turn = gateway.reads.clone().acquire_owned().await.ok();
            // Waiting for the HTTP client, the budget or a turn does not count as a stall of the partitions.
            progressed_at += waiting_since.elapsed();
            let pass = self.plan.open_pass(&gateway, pass_ends, self.left, turn).await?;
            self.read_stored(pass, reserved, &mut progressed_at).await?;
        }
    }

    /// Runs one pass, up to the ends of its partitions.
    ///
    /// A pass holds a consumer's buffers and one of the node's turns. So it ends early if the HTTP client is slow, a
    /// record finds no room, or it has to make way, and the caller starts another pass. The read fails if no position
    /// has moved for `STALL_TIMEOUT` since `progressed_at`.
    async fn read_stored(
        &mut self,
        pass: Pass,
        mut reserved: Option<Charge>,
        progressed_at: &mut Instant,
    ) -> Result<(), Problem> {
        let Pass { turn: _turn, mut consumer, mut ends } = pass;
        let started = Instant::now();
        let partitions_at_start = ends.len();

        while !ends.is_empty() && self.left > 0 && !internal::has_met_erasure(&consumer) {
            let waited = match consumer.try_next() {
                Ok(None) => timeout(POSITION_INTERVAL, consumer.next()).await,
                ready => Ok(ready),
            };
            match waited {
                Ok(Ok(Some(record))) => {
                    let had_room = self.push_before_end(&record, &mut ends, &mut reserved, progressed_at);
                    if !had_room {
                        // Skip `advance`: the consumer's position is past this record, which must be read again.
                        return Ok(());
                    }
                }
                Ok(Ok(None)) => return Err(ClientError::Closed.into()),
                Ok(Err(error)) => return self.recover(error).await,
                Err(_timed_out) => {
                    if internal::is_decompressing(&consumer) {
                        // Ending the pass now would waste the decompression, perhaps in every pass.
                        continue;
                    }

                    // No record has come, but the consumer may have passed filtered or compacted ones.
                    let has_moved = self.advance(&consumer, &mut ends);
                    if has_moved {
                        *progressed_at = Instant::now();
                    } else {
                        self.check_not_stalled(&ends, *progressed_at)?;
                        if !self.flush_in_time().await {
                            break;
                        }
                    }
                }
            }

            if self.output.is_full() && !self.flush_in_time().await {
                break;
            }

            // After a while, the pass makes way for a read that may need its turn, or for a pass without the finished
            // partitions, which would go on sending.
            let has_finished_partition = ends.len() < partitions_at_start;
            let should_make_way = has_finished_partition || self.gateway.reads.available_permits() == 0;
            if should_make_way && started.elapsed() >= PATIENCE {
                break;
            }
        }

        self.advance(&consumer, &mut ends);
        Ok(())
    }

    /// Adds a record to the output if it lies before its partition's end, and removes a finished partition from `ends`.
    /// Returns false if the record found no room.
    fn push_before_end(
        &mut self,
        record: &ConsumedRecord,
        ends: &mut Offsets,
        reserved: &mut Option<Charge>,
        progressed_at: &mut Instant,
    ) -> bool {
        let partition = record.partition();
        let Some(&end) = ends.get(&partition) else { return true };
        if record.offset() < end {
            let had_room = self.push(record, reserved);
            if !had_room {
                return false;
            }
        }

        if record.offset() + 1 >= end {
            ends.remove(&partition);
            self.plan.positions.insert(partition, end);
        }
        *progressed_at = Instant::now();
        true
    }

    /// Fails after `STALL_TIMEOUT` without progress. The problem names a spent budget, or else the partitions.
    fn check_not_stalled(&self, ends: &Offsets, progressed_at: Instant) -> Result<(), Problem> {
        if progressed_at.elapsed() < STALL_TIMEOUT {
            return Ok(());
        }

        self.gateway.streams.batches().require_room()?;
        self.gateway.read_batches.require_room()?;
        let partitions: Vec<_> = ends.keys().collect();
        Err(Problem::new(Reason::NoLeader, format_args!("partitions {partitions:?} can't be read")))
    }

    /// Takes over the consumer's positions that moved past filtered or compacted records, and removes the finished
    /// partitions from `ends`. Returns whether any position moved.
    fn advance(&mut self, consumer: &Consumer, ends: &mut Offsets) -> bool {
        let reached = consumer.positions();
        let mut has_moved = false;
        for (partition, &end) in ends.iter() {
            let position = self.plan.positions.entry(*partition).or_default();
            let consumed = reached.get(partition).copied().unwrap_or(0).min(end);
            if consumed > *position {
                *position = consumed;
                has_moved = true;
            }
        }

        ends.retain(|&partition, end| self.plan.is_before(partition, *end));
        has_moved
    }

    /// One pass over all partitions, for as long as the HTTP client keeps up.
    async fn follow(&mut self) -> Result<(), Problem> {
        let partitions = self.plan.source.chosen.clone().map(Vec::from_iter);
        let mut consumer = self.plan.open_consumer(&self.gateway, partitions, u64::MAX).await?;
        let mut synced_at = Instant::now();
        loop {
            let mut next = match timeout(POSITION_REPORT_INTERVAL, consumer.next()).await {
                Ok(Ok(None)) => return Err(ClientError::Closed.into()),
                Ok(received) => received,
                Err(_timed_out) => Ok(None),
            };

            // Take all records that are ready. From here on, `None` means that no more is ready.
            let behind_since = Instant::now();
            loop {
                match next {
                    Ok(Some(_)) if internal::has_met_erasure(&consumer) => return Ok(()),
                    Ok(Some(record)) => {
                        let had_room = self.push(&record, &mut None);
                        if !had_room {
                            return Ok(());
                        }
                    }
                    Ok(None) => break,
                    Err(error) => return self.recover(error).await,
                }
                if self.output.is_full() {
                    let is_flushed = self.flush_in_time().await;
                    if !is_flushed || behind_since.elapsed() >= PATIENCE {
                        return Ok(());
                    }
                }
                if self.left == 0 {
                    return Ok(());
                }
                next = consumer.try_next();
            }

            // Otherwise a filter that rarely matches would leave the event id behind, where retention removes records.
            if synced_at.elapsed() >= POSITION_REPORT_INTERVAL {
                synced_at = Instant::now();
                if self.advance(&consumer, &mut consumer.positions()) {
                    self.output.report(&self.plan.positions);
                }
            }
            if !self.flush_in_time().await {
                return Ok(());
            }
        }
    }

    /// Goes on at the log start if the client has missed nothing that it asked for, or the read skips removed records.
    async fn recover(&mut self, error: ConsumeError) -> Result<(), Problem> {
        let partition = match &error {
            ConsumeError::Refused { partition, refusal, .. } if refusal.reason == Reason::OffsetOutOfRange => {
                *partition
            }
            _ => return Err(error.into()),
        };
        let start = self.bounds().await?.stored.get(&partition).map_or(0, |stored| stored.start);
        let plan = &mut self.plan;
        let position = plan.positions.get(&partition).copied().unwrap_or(0);

        // A read with an end has not asked for the records after it.
        let wanted_end = plan.ends.as_ref().and_then(|ends| ends.get(&partition)).map_or(start, |&end| end.min(start));
        let has_missed = plan.unstarted.get(&partition).is_none_or(|&first_end| wanted_end > first_end);
        let removed = if has_missed { wanted_end.saturating_sub(position) } else { 0 };
        if start <= position || (removed > 0 && !plan.skips_removed) {
            return Err(error.into());
        }

        plan.positions.insert(partition, wanted_end.max(position));
        if removed > 0 {
            self.output.note_removed(partition, removed, &plan.positions);
        }
        Ok(())
    }

    /// Adds a record of a wanted time to the output. Returns false if the record is large, and neither the budget nor
    /// an earlier reservation has room for it.
    fn push(&mut self, record: &ConsumedRecord, reserved: &mut Option<Charge>) -> bool {
        if !self.plan.times.contains(&record.timestamp_ms()) {
            self.plan.positions.insert(record.partition(), record.offset() + 1);
            return true;
        }

        let budget = &self.gateway.streams;
        let has_room = reserved.is_some() || budget.has_room();
        let json = self.output.encode(record, if has_room { WHOLE_BYTES_MAX } else { SMALL_BYTES });
        if json.is_none() && !has_room {
            self.deferred_bytes =
                Some(internal::payload_bytes(record).saturating_mul(ESCAPE_BYTES_MAX).min(WHOLE_BYTES_MAX));
            return false;
        }

        let is_large = json.as_ref().is_none_or(|json| json.len() > SMALL_BYTES);
        // A large record gets its own charge below. Until then, the reservation keeps its room from other reads.
        let _replaced = if is_large { reserved.take() } else { None };
        self.plan.positions.insert(record.partition(), record.offset() + 1);
        self.plan.unstarted.remove(&record.partition());

        match json {
            Some(json) => self.output.push(&json, is_large.then(|| budget.charge(json.len())), &self.plan.positions),
            None => self.output.push_streamed(record, budget.charge(WHOLE_BYTES_MAX), &self.plan.positions),
        }
        self.left = if self.output.is_page_full() { 0 } else { self.left - 1 };
        true
    }

    /// Cancel safe: the chunk stays in the output until there is room for it.
    async fn flush(&mut self) {
        while !self.output.is_empty()
            && let Ok(room) = self.chunks.reserve().await
        {
            room.send(self.output.take(&self.plan.positions).await);
        }
    }

    async fn flush_in_time(&mut self) -> bool {
        timeout(PATIENCE, self.flush()).await.is_ok()
    }
}
