//! One partition of a queue, without a breaker, canaries or isolated deliveries. It holds every job that is not done.
//!
//! A job that is given up becomes a dead letter.
//!
//! Invariant: with key order, a job gets its first lease only while no other job of its key has had one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_delivery::{
    dead_letter::{Metadata, restore_original_position, stored_name},
    dependency::Unavailable,
    outage::{Ack, Detector, Nack, spared_delay},
    state::{State, WAIT_MAX},
    times::Times,
    window::{Clock, LEASE_EXPIRED},
};
use busbar_proto::{
    Offset, TopicId,
    batch::{self, BatchBuilder, BatchOptions, Compression, ProducerState, RecordView},
    derived::ReplayTopic,
    limits,
    ops::{self, SettlementKind, SettlementResult},
    v1,
};
use bytes::Bytes;
use tokio::time::Instant;

use super::{Log, groups::TopicPartition, queue_settings::Rules};

/// Later than any test ends, and safe to add to an instant.
const DELAY_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

pub(super) struct Leases {
    pub(super) rules: Rules,
    /// The offset to read next.
    next: u64,
    jobs: BTreeMap<u64, Job>,
    unavailable: Unavailable,
    /// In a topic with timers, the offset of each key's last record.
    last_of_key: BTreeMap<Bytes, u64>,
    pub(super) dead_letters: u64,
    pub(super) dropped: u64,
}

struct Job {
    record: RecordView,
    /// The whole batch, of which the client takes the leased records.
    batch: Bytes,
    times: Times,
    phase: Phase,
    /// The id of the job's latest lease.
    lease_id: Option<u64>,
    /// The deliveries that count towards the limit.
    attempts: u32,
    deliveries: u32,
    last_failure: String,
    first_ms: i64,
    last_ms: i64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The job is not due yet, or is in a backoff.
    Delayed {
        until: Instant,
    },
    Ready,
    Leased {
        until: Instant,
    },
    GivenUp,
}

/// What one request may still lease.
pub(super) struct Room {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

pub(super) struct DeadLetter {
    pub(super) key: Option<Bytes>,
    pub(super) batch: Bytes,
}

impl Leases {
    pub(super) fn new(rules: Rules, start: u64) -> Self {
        Self {
            rules,
            next: start,
            jobs: BTreeMap::new(),
            unavailable: Unavailable::default(),
            last_of_key: BTreeMap::new(),
            dead_letters: 0,
            dropped: 0,
        }
    }

    /// Reads the new records, drops the trimmed ones, and ends the leases, delays and lifetimes that are over.
    pub(super) fn advance(&mut self, log: &Log, has_timers: bool, clock: &Clock) {
        self.dropped += log.start.saturating_sub(self.next);
        self.next = self.next.max(log.start);
        let first_new = self.next;
        self.read_new_jobs(log, clock);

        for offset in self.unavailable.take_due(clock.now) {
            self.jobs.entry(offset.get()).and_modify(|job| job.phase = Phase::Ready);
        }

        for job in self.jobs.values_mut() {
            match job.phase {
                Phase::Leased { until } if until <= clock.now => {
                    self.unavailable.forget(job.record.offset);
                    job.fail(None, LEASE_EXPIRED, &self.rules, clock);
                }
                Phase::Delayed { until } if until <= clock.now => job.phase = Phase::Ready,
                _ => {}
            }
        }
        if has_timers {
            self.finish_replaced_timers(first_new);
        }

        let mut dropped_offsets = Vec::new();
        for (&offset, job) in &mut self.jobs {
            let is_waiting = matches!(job.phase, Phase::Ready | Phase::Delayed { .. });
            if log.is_erased(offset) {
                self.unavailable.forget(job.record.offset);
            } else if offset < log.start && !matches!(job.phase, Phase::Leased { .. }) {
                self.unavailable.forget(job.record.offset);
                dropped_offsets.push(offset);
            } else if is_waiting && job.times.is_expired(clock.shared_ms) {
                self.unavailable.forget(job.record.offset);
                job.give_up_as_expired(clock);
                if !self.rules.keeps_expired {
                    dropped_offsets.push(offset);
                }
            }
        }

        for offset in dropped_offsets {
            self.jobs.remove(&offset);
            self.dropped += 1;
        }
        if log.erasure_count > 0 {
            self.jobs.retain(|offset, _| !log.is_erased(*offset));
        }
    }

    /// Checks the timers that are neither leased nor given up. The jobs from `first_new` on have just been read.
    fn finish_replaced_timers(&mut self, first_new: u64) {
        let new_keys = self.jobs.range(first_new..).filter_map(|(at, job)| Some((job.record.key.clone()?, *at)));
        self.last_of_key.extend(new_keys);

        self.jobs.retain(|offset, job| {
            let is_waiting = matches!(job.phase, Phase::Ready | Phase::Delayed { .. });
            let is_checked = is_waiting && job.times.waits_until().is_some();
            let is_kept =
                !is_checked || job.record.key.as_ref().and_then(|key| self.last_of_key.get(key)) == Some(offset);
            if !is_kept {
                self.unavailable.forget(job.record.offset);
            }
            is_kept
        });
    }

    /// Makes a job of each new record, up to the first open transaction.
    fn read_new_jobs(&mut self, log: &Log, clock: &Clock) {
        let end = log.stable_end();
        while self.next < end {
            let Some((header, batch)) = log.batch_at(self.next) else { break };
            if !header.attributes.is_control() && !log.is_aborted(&header) {
                let records = batch::records(batch.clone()).into_iter().flatten().map_while(Result::ok);
                let unread = records.filter(|record| record.offset.get() >= self.next);
                self.jobs.extend(unread.map(|record| (record.offset.get(), Job::new(record, batch.clone(), clock))));
            }

            self.next = header.next_offset().get();
        }
    }

    /// When a lease or a delay ends.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        let until = |job: &Job| match job.phase {
            Phase::Delayed { until } | Phase::Leased { until } => Some(until),
            Phase::Ready | Phase::GivenUp => None,
        };
        self.jobs.values().filter_map(until).chain(self.unavailable.wake_at(Instant::now())).min()
    }

    /// The jobs that may be leased now, in offset order.
    pub(super) fn available(&self) -> Vec<Offset> {
        if self.free_leases() == 0 {
            return Vec::new();
        }

        let started = self.jobs.values().filter(|job| job.deliveries > 0);
        let mut busy_keys: BTreeSet<&Bytes> = started.filter_map(|job| job.record.key.as_ref()).collect();
        let mut available = Vec::new();
        for job in self.jobs.values().filter(|job| job.phase == Phase::Ready) {
            // With key order, a job takes its key at its first delivery, and keeps the key until it is done.
            if self.rules.by_key
                && job.deliveries == 0
                && let Some(key) = &job.record.key
            {
                if busy_keys.contains(key) {
                    continue;
                }
                busy_keys.insert(key);
            }
            available.push(job.record.offset);
        }
        available
    }

    pub(super) fn has_leases(&self) -> bool {
        self.jobs.values().any(|job| matches!(job.phase, Phase::Leased { .. }))
    }

    fn free_leases(&self) -> u64 {
        self.rules.leases_max.saturating_sub(self.count(|phase| matches!(phase, Phase::Leased { .. })))
    }

    /// Leases the available jobs, as far as there is room. The caller fills in the response's partition. The last
    /// record may exceed the room for bytes.
    pub(super) fn lease(&mut self, room: &mut Room, clock: &Clock) -> ops::LeasedPartition {
        let rules = self.rules;
        let mut leased = ops::LeasedPartition::default();
        leased.lease_id = clock.random;
        leased.lease_ms = rules.lease.as_millis() as u64;
        leased.max_deliveries = rules.deliveries_max;

        let free = self.free_leases();
        for offset in self.available().into_iter().map(Offset::get) {
            if room.records == 0 || room.bytes == 0 || leased.records.len() as u64 == free {
                break;
            }

            let Some(job) = self.jobs.get_mut(&offset) else { continue };
            room.records -= 1;
            room.bytes = room.bytes.saturating_sub(job.bytes());
            if job.deliveries == 0 {
                job.first_ms = clock.shared_ms;
            }

            job.phase = Phase::Leased { until: clock.now + rules.lease };
            job.lease_id = Some(leased.lease_id);
            job.attempts += 1;
            job.deliveries += 1;

            let mut record = ops::LeasedRecord::default();
            record.offset = offset;
            record.attempt = job.attempts;
            record.deliveries = job.deliveries;
            record.last_failure.clone_from(&job.last_failure);
            leased.records.push(record);
            leased.batches.push(job.batch.clone());
        }

        leased.batches.dedup_by_key(|batch| batch.as_ptr());
        leased
    }

    /// Applies a worker's settlement. `detector` watches acks and nacks to tell an outage from a bad job.
    pub(super) fn settle(
        &mut self,
        settlement: &ops::Settlement,
        detector: &mut Detector,
        clock: &Clock,
    ) -> SettlementResult {
        let Some(job) = self.jobs.get_mut(&settlement.offset) else {
            return if settlement.offset < self.next {
                SettlementResult::AlreadyDone
            } else {
                SettlementResult::NotHeld
            };
        };

        if job.lease_id != Some(settlement.lease_id) || job.phase == Phase::GivenUp {
            return SettlementResult::NotHeld;
        }

        let duration = settlement.duration_ms.map(|ms| Duration::from_millis(ms).min(WAIT_MAX));
        let reason = &settlement.reason;
        match (settlement.kind(), job.phase) {
            // An ack or a reject still applies after the lease has ended, until the job is leased again.
            (SettlementKind::Ack, _) => {
                detector.succeeded(Ack { first_delivery_ms: job.first_ms, has_failed: job.last_ms > 0 }, clock);
                self.unavailable.succeeded(job.record.offset);
                self.jobs.remove(&settlement.offset);
            }
            (SettlementKind::Reject, _) => {
                self.unavailable.forget(job.record.offset);
                job.give_up(reason, clock);
            }
            (SettlementKind::NackUncounted, Phase::Leased { .. }) if settlement.is_unavailable => {
                let delay =
                    self.unavailable.failed(job.record.offset, reason.as_str().into(), self.rules.backoff, clock);
                job.last_failure.clone_from(reason);
                job.attempts -= 1;
                job.retry(Some(delay), &self.rules, clock);
            }
            (SettlementKind::Nack, Phase::Leased { .. }) => {
                self.unavailable.forget(job.record.offset);
                let nack = job.describe_nack(&self.rules);
                // During an outage, a failure says nothing about the job, so the delivery does not count.
                let spared = self.rules.outage.and_then(|rule| detector.failed(&nack, rule, clock));
                let mut delay = duration;
                if let Some(spared) = spared {
                    job.attempts -= 1;
                    delay = Some(spared_delay(duration, spared.backoff));
                }
                job.fail(delay, reason, &self.rules, clock);
            }
            (kind @ (SettlementKind::NackUncounted | SettlementKind::Release), Phase::Leased { .. }) => {
                if kind == SettlementKind::NackUncounted {
                    job.last_failure.clone_from(reason);
                }

                job.attempts -= 1;
                job.retry(duration, &self.rules, clock);
            }
            (SettlementKind::Extend, Phase::Leased { until }) => {
                job.phase = Phase::Leased { until: until.max(clock.now + duration.unwrap_or(self.rules.lease)) };
            }
            _ => return SettlementResult::NotHeld,
        }

        SettlementResult::Applied
    }

    fn count(&self, is_wanted: impl Fn(Phase) -> bool) -> u64 {
        self.jobs.values().filter(|job| is_wanted(job.phase)).count() as u64
    }

    pub(super) fn has_given_up(&self) -> bool {
        self.jobs.values().any(|job| job.phase == Phase::GivenUp)
    }

    /// Finishes the jobs that are given up, and returns their dead letters.
    pub(super) fn take_given_up(
        &mut self,
        group: &str,
        source: &TopicPartition,
        topic_id: Option<TopicId>,
        clock: &Clock,
    ) -> Vec<DeadLetter> {
        let given_up = self.jobs.extract_if(.., |_, job| job.phase == Phase::GivenUp);
        given_up.filter_map(|(_, job)| job.into_dead_letter(group, source, topic_id, clock)).collect()
    }

    /// The partition's position and backlog. The caller fills in the topic and the partition number.
    /// The progress, as a group commits it.
    pub(super) fn committed(&self) -> v1::Committed {
        let offset = Offset::new(self.jobs.keys().next().copied().unwrap_or(self.next));
        let mut state = State::fresh(offset);
        state.done.insert(offset, Offset::new(self.next));
        self.jobs.keys().for_each(|job| state.done.remove(Offset::new(*job)));
        v1::Committed { offset: offset.get(), state: state.encode(offset), record_time_ms: 0 }
    }

    pub(super) fn status(&self, log: &Log) -> ops::QueuePartitionStatus {
        let mut status = ops::QueuePartitionStatus::default();
        status.offset = self.jobs.keys().next().copied().unwrap_or(self.next);
        status.dead_letters = self.dead_letters;
        status.dropped = self.dropped;

        let backlog = status.backlog.get_or_insert_default();
        backlog.waiting = self.count(|phase| phase == Phase::Ready) + log.end().saturating_sub(self.next);
        backlog.leased = self.count(|phase| matches!(phase, Phase::Leased { .. }));
        backlog.delayed = self.count(|phase| matches!(phase, Phase::Delayed { .. }));
        backlog.given_up = self.count(|phase| phase == Phase::GivenUp);
        let due = self.jobs.values().filter(|job| job.deliveries > 0 || !matches!(job.phase, Phase::Delayed { .. }));
        backlog.oldest_ms = due.filter_map(|job| job.times.due_ms.max(Some(job.record.timestamp_ms))).min();
        status
    }
}

impl Job {
    fn new(record: RecordView, batch: Bytes, clock: &Clock) -> Self {
        let (times, _) = Times::read(|name| record.header(name).map(|value| &value[..]));
        let wait_ms = times.due_ms.map_or(0, |due_ms| due_ms.saturating_sub(clock.shared_ms)).max(0);
        let wait = Duration::from_millis(wait_ms.unsigned_abs()).min(DELAY_MAX);
        Self {
            record,
            batch,
            times,
            phase: Phase::Delayed { until: clock.now + wait },
            lease_id: None,
            attempts: 0,
            deliveries: 0,
            last_failure: String::new(),
            first_ms: 0,
            last_ms: 0,
        }
    }

    fn bytes(&self) -> usize {
        [&self.record.key, &self.record.value].into_iter().flatten().map(Bytes::len).sum()
    }

    fn describe_nack(&self, rules: &Rules) -> Nack {
        Nack {
            attempt: self.attempts,
            deliveries: self.deliveries,
            deliveries_max: if rules.deliveries_max == 0 { u32::MAX } else { rules.deliveries_max },
            backoff: rules.backoff,
            first_delivery_ms: self.first_ms,
            previous_failure_ms: (self.last_ms > 0).then_some(self.last_ms),
        }
    }

    fn fail(&mut self, after: Option<Duration>, reason: &str, rules: &Rules, clock: &Clock) {
        self.give_up(reason, clock);
        if rules.deliveries_max == 0 || self.attempts < rules.deliveries_max {
            self.retry(after, rules, clock);
        }
    }

    fn give_up_as_expired(&mut self, clock: &Clock) {
        let reason = match self.last_failure.as_str() {
            "" => "it has expired".to_owned(),
            last => format!("it has expired; its last delivery failed: {last}"),
        };
        self.give_up(&reason, clock);
    }

    fn give_up(&mut self, reason: &str, clock: &Clock) {
        self.phase = Phase::GivenUp;
        self.last_ms = clock.shared_ms;
        reason.clone_into(&mut self.last_failure);
    }

    fn retry(&mut self, after: Option<Duration>, rules: &Rules, clock: &Clock) {
        let delay = after.unwrap_or_else(|| rules.backoff.delay(self.deliveries, clock.random));
        self.phase = if delay.is_zero() { Phase::Ready } else { Phase::Delayed { until: clock.now + delay } };
    }

    fn into_dead_letter(
        mut self,
        group: &str,
        (topic, partition): &TopicPartition,
        topic_id: Option<TopicId>,
        clock: &Clock,
    ) -> Option<DeadLetter> {
        let origin = ReplayTopic::origin_for(topic, group);
        if origin.is_some() {
            restore_original_position(&mut self.record);
        }

        let own =
            self.record.shared_headers().map(|(name, value)| (stored_name(name), value.cloned().unwrap_or_default()));
        let mut headers: Vec<_> = own.collect();
        let metadata = Metadata {
            group,
            topic: origin.unwrap_or(topic),
            topic_id,
            claim: None,
            partition: *partition,
            offset: self.record.offset.get(),
            timestamp_ms: self.record.timestamp_ms,
            attempts: self.attempts,
            reason: &self.last_failure,
            policy: None,
            batch_records: None,
            first_ms: self.first_ms,
            last_ms: self.last_ms,
        };

        metadata.append_to(&mut headers);
        let options =
            BatchOptions { compression: Compression::None, max_bytes: limits::LARGE_BATCH_BYTES_MAX as usize };
        let mut builder = BatchBuilder::large(options, self.bytes());
        builder.push(clock.shared_ms, self.record.key.as_deref(), self.record.value.as_deref(), &headers).ok()?;
        Some(DeadLetter { key: self.record.key, batch: builder.build(ProducerState::NONE) })
    }
}
