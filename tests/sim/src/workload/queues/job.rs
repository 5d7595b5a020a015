//! One job: its record, and all that the workers have seen of it and done with it.

use std::{
    fmt::{self, Display, Write as _},
    ops::Range,
    time::{Duration, SystemTime},
};

use busbar_client::{ConsumedRecord, Record};

use super::Moment;
use crate::{os, rng::SimRng, workload::topics::JOBS_PARTITIONS};

const KEYS: u64 = 12;
const KEYED_PERCENT: u64 = 90;
const DELAYED_PERCENT: u64 = 15;
const DELAY_MS: Range<u64> = 100..6_000;
const FILLER_BYTES: Range<u64> = 0..200;
const HEADER: &str = "job";

/// What a job does to each worker that gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Poison {
    Rejected,
    Fails,
    /// The worker vanishes with all its leases.
    Crashes,
    /// Its first delivery is nacked for a few seconds, in which other jobs must go on.
    BacksOff,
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
    /// From when it must reach a worker that waits.
    pub(super) available_at: Option<Duration>,
    steps: String,
}

impl Job {
    pub(super) fn draw(rng: &mut SimRng, id: usize) -> Self {
        let key = rng.within(0..KEYS);
        let now = Moment::now();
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

    /// A job without a key.
    pub(super) fn plain(id: usize, partition: u32, poison: Option<Poison>, delay: Option<Duration>) -> Self {
        let now = Moment::now();
        let mut record = Record::new(id.to_string()).header(HEADER, id.to_string()).partition(partition);
        let due_ms = delay.map(|delay| now.unix_ms + delay.as_millis() as i64);
        if let Some(due_ms) = due_ms {
            record = record.deliver_at(SystemTime::UNIX_EPOCH + Duration::from_millis(due_ms as u64));
        }
        Self { id, record, poison, sent_at: now.at, due_ms, ..Self::default() }
    }

    /// The job that a record or a dead letter claims to be.
    pub(super) fn id_of(record: &ConsumedRecord) -> Option<usize> {
        number(record, HEADER)?.try_into().ok()
    }

    pub(super) fn has_content_of(&self, record: &ConsumedRecord) -> bool {
        (record.key(), record.value()) == (self.record.key.as_ref(), &self.record.value)
    }

    pub(super) fn note(&mut self, step: impl Display) {
        tracing::debug!("job {}: {step}", self.id);
        let _ = write!(self.steps, " [{:.3}] {step}", os::elapsed().as_secs_f64());
    }

    /// Whether a dead letter has this job's place and content.
    pub(super) fn is_origin_of(&self, letter: &ConsumedRecord) -> bool {
        let has_place = number(letter, "busbar-dlq-partition") == self.record.partition.map(u64::from)
            && self.offset.is_none_or(|offset| number(letter, "busbar-dlq-offset") == Some(offset));
        has_place && self.has_content_of(letter)
    }
}

impl Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, record: Record { partition, key, .. }, offset, poison, due_ms, steps, .. } = self;
        write!(f, "job {id} at {partition:?}/{offset:?}, key {key:?}, poison {poison:?}, due {due_ms:?}:{steps}")
    }
}

pub(super) fn number(record: &ConsumedRecord, header: &str) -> Option<u64> {
    std::str::from_utf8(record.header(header)?).ok()?.parse().ok()
}
