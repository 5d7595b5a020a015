//! One job: its record, and all that the workers have seen of it and done with it.

use std::{
    fmt::{self, Display, Write as _},
    ops::Range,
    time::{Duration, SystemTime},
};

use busbar_client::{ConsumedRecord, Record};

use super::{DELIVERIES_MAX, Moment};
use crate::{os, rng::SimRng, workload::topics::JOBS_PARTITIONS};

const KEYS: u64 = 12;
const KEYED_PERCENT: u64 = 90;
const DELAYED_PERCENT: u64 = 15;
const DELAY_MS: Range<u64> = 100..6_000;
const FILLER_BYTES: Range<u64> = 0..200;
const HEADER: &str = "job";
/// Every jump of a wall clock is a multiple of this.
const CLOCK_JUMP_MS: i64 = 3_600_000;

/// What a job does to each worker that gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Poison {
    Rejected,
    Fails,
    /// The worker vanishes with all its leases.
    Crashes,
}

/// A lease that a worker has received.
#[derive(Debug)]
pub(super) struct Lease {
    /// When its pull started, which is before the broker granted it.
    pub(super) asked: Moment,
    /// It is certain to run until then, unless it is settled.
    pub(super) until: Duration,
    /// Its worker has sent a settlement that ends it.
    pub(super) is_settled: bool,
    pub(super) is_last_attempt: bool,
    pub(super) is_isolated: bool,
}

#[derive(Debug, Default)]
pub(super) struct Job {
    pub(super) id: usize,
    pub(super) record: Record,
    pub(super) poison: Option<Poison>,
    pub(super) sent_at: Duration,
    pub(super) due_ms: Option<i64>,
    /// Known once its publish is acknowledged or it is leased.
    pub(super) offset: Option<u64>,
    pub(super) leases: Vec<Lease>,
    /// When a worker first received it, first sent an acknowledgement, and first learned that it needs no more work.
    pub(super) leased_at: Option<Duration>,
    pub(super) acked_at: Option<Duration>,
    pub(super) confirmed_at: Option<Duration>,
    /// A worker has sent a rejection, or a nack of the last attempt.
    pub(super) has_failed: bool,
    /// Set by a confirmed acknowledgement or rejection.
    pub(super) must_be_dead: Option<bool>,
    steps: String,
}

impl Job {
    pub(super) fn draw(rng: &mut SimRng, id: usize) -> Self {
        let (key, now) = (rng.within(0..KEYS), Moment::now());
        let value = format!("{id} {}", ".".repeat(rng.within(FILLER_BYTES) as usize));
        let mut record = Record::new(value).header(HEADER, id.to_string()).partition(key as u32 % JOBS_PARTITIONS);
        record.key = rng.percent(KEYED_PERCENT).then(|| key.to_string().into());
        let due_ms = rng.percent(DELAYED_PERCENT).then(|| now.unix_ms + rng.within(DELAY_MS) as i64);
        if let Some(due_ms) = due_ms {
            record = record.deliver_at(SystemTime::UNIX_EPOCH + Duration::from_millis(due_ms as u64));
        }
        let poison = match rng.within(0..100) {
            0..6 => Some(Poison::Rejected),
            6..9 => Some(Poison::Fails),
            9 => Some(Poison::Crashes),
            _ => None,
        };
        Self { id, record, poison, sent_at: now.at, due_ms, ..Self::default() }
    }

    /// The job that a record or a dead letter claims to be.
    pub(super) fn id_of(record: &ConsumedRecord) -> Option<usize> {
        text(record, HEADER)?.parse().ok()
    }

    pub(super) fn has_content_of(&self, record: &ConsumedRecord) -> bool {
        (record.key(), record.value()) == (self.record.key.as_ref(), &self.record.value)
    }

    pub(super) fn is_surely_leased(&self, now: Duration) -> bool {
        self.leases.iter().any(|lease| !lease.is_settled && now < lease.until)
    }

    pub(super) fn note(&mut self, step: impl Display) {
        tracing::debug!("job {}: {step}", self.id);
        let _ = write!(self.steps, " [{:.3}] {step}", os::elapsed().as_secs_f64());
    }

    /// Checks that a dead letter is this job's record, and that it had a cause.
    pub(super) fn check_letter(&self, letter: &ConsumedRecord, lease_time: Duration) -> Result<(), &'static str> {
        let number = |name| text(letter, name).and_then(|text| text.parse::<u64>().ok());
        let has_place = number("busbar-dlq-partition") == self.record.partition.map(u64::from)
            && self.offset.is_none_or(|offset| number("busbar-dlq-offset") == Some(offset));
        if !has_place || !self.has_content_of(letter) {
            return Err("a dead letter differs from its record");
        }
        if self.must_be_dead == Some(false) {
            return Err("a job is a dead letter after a confirmed acknowledgement");
        }
        let has_used_attempts = number("busbar-dlq-attempts") >= Some(DELIVERIES_MAX.into());
        if self.has_failed || (has_used_attempts && self.may_be_lost_alone(letter.timestamp_ms(), lease_time)) {
            return Ok(());
        }
        Err("a job is a dead letter although it has not failed, and was not lost alone")
    }

    /// Whether its last attempt may have been delivered alone, and lost by that time. The response with that lease may
    /// have been lost too, so this only requires that it had time to run out after all other leases.
    fn may_be_lost_alone(&self, unix_ms: i64, lease_time: Duration) -> bool {
        self.leases.iter().all(|lease| {
            let leases = match lease.is_last_attempt && lease.is_isolated {
                true => 1,
                false => 1 + u32::from(!lease.is_settled),
            };
            (unix_ms - lease.asked.unix_ms).rem_euclid(CLOCK_JUMP_MS) as u128 >= (lease_time * leases).as_millis()
        })
    }
}

impl Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, record: Record { partition, key, .. }, offset, poison, due_ms, steps, .. } = self;
        write!(f, "job {id} at {partition:?}/{offset:?}, key {key:?}, poison {poison:?}, due {due_ms:?}:{steps}")
    }
}

fn text<'a>(record: &'a ConsumedRecord, header: &str) -> Option<&'a str> {
    std::str::from_utf8(record.header(header)?).ok()
}
