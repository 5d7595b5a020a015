//! Reads a topic for a list or a watch. It runs in its caller's task, so a slow caller only makes it read later.
//!
//! Invariant: it returns records only after it has checked that no tombstone before them was removed unread. If one may
//! have been, or records were trimmed, it stops with [`Stop::Overtaken`], and the caller loads again.

use std::{sync::Arc, time::Duration};

use busbar_proto::{PartitionId, Reason, Refusal};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    position::WatchPosition,
    values::{Selection, Values},
};
use crate::{
    consumer::{
        ConsumedRecord, Consumer, ConsumerBuilder, OnLoss, StartAt,
        backlog::RECORDS_PER_CHECK,
        bounds::{self, Span, SpanEnd},
        gaps::{Gaps, Horizons},
    },
    error::{ClientError, ConsumeError, KeyError},
    keys::{KeyRecord, Keys, read, topics::Topic},
    time,
};

/// How often a watch asks whether a trim or retention has removed records that it has read. No record tells of that.
const SURVEY_INTERVAL: Duration = Duration::from_secs(30);
/// The most bytes that are fetched ahead.
const CREDIT_BYTES_MAX: usize = 8 << 20;
/// The limits of what one call of [`Reader::changes`] reads. One check of the gaps serves all of it.
const STEP_RECORDS_MAX: usize = 4096;
const STEP_BYTES_TARGET: usize = 1 << 20;

/// Why a reader can't go on.
pub(super) enum Stop {
    /// The log no longer has all changes since the reader's start.
    Overtaken,
    Failed(KeyError),
}

impl From<ClientError> for Stop {
    fn from(error: ClientError) -> Self {
        Self::Failed(KeyError::Failed(error))
    }
}

impl From<ConsumeError> for Stop {
    fn from(error: ConsumeError) -> Self {
        match error {
            ConsumeError::Refused { refusal, .. } if refusal.reason == Reason::OffsetOutOfRange => Self::Overtaken,
            ConsumeError::Refused { refusal, .. } => ClientError::Refused(refusal).into(),
            ConsumeError::RuntimeEnded => ClientError::RuntimeEnded.into(),
            error => {
                let reason = if error.is_retryable() { Reason::StorageCorrupt } else { Reason::FailedPrecondition };
                ClientError::Refused(Refusal::new(reason, error.to_string())).into()
            }
        }
    }
}

/// What the leaders report of a topic at one time.
struct Survey {
    topic: Arc<Topic>,
    incarnation: u64,
    spans: Vec<Span>,
    horizons: Horizons,
}

impl Survey {
    async fn of(keys: &Keys) -> Result<Self, Stop> {
        // Any key would do. The lookup also refuses a topic without an index, and a caller without the right to read.
        let (topic, incarnation) = read::incarnation(keys, &Bytes::from_static(b"-")).await?;
        let (spans, described) = bounds::find(&topic.cluster, keys.topic(), None, SpanEnd::HighWatermark).await?;
        let id = topic.watch.view().id;
        if described.id[..] != id.as_bytes()[..] {
            topic.watch.request_refresh();
            return Err(Stop::Overtaken);
        }

        let horizons = Horizons::of(&described, topic.cluster.env.unix_ms());
        Ok(Self { topic, incarnation, spans, horizons })
    }

    fn start(&self) -> WatchPosition {
        let offsets: Vec<u64> = self.spans.iter().map(|span| span.from).collect();
        let log_starts = offsets.iter().copied().fold(0, u64::wrapping_add);
        WatchPosition { incarnation: self.incarnation, log_starts, offsets }
    }

    /// Whether the topic has the position, and has lost no record to retention or a trim since then.
    fn continues(&self, position: &WatchPosition) -> bool {
        let start = self.start();
        let is_same_log = (start.incarnation, start.log_starts) == (position.incarnation, position.log_starts);
        is_same_log && start.offsets.len() == position.offsets.len()
    }
}

pub(super) struct Reader {
    keys: Keys,
    topic: Arc<Topic>,
    selection: Selection,
    consumer: Consumer,
    pub(super) position: WatchPosition,
    /// The partitions' offsets at the last survey.
    spans: Vec<Span>,
    gaps: Gaps,
    /// Whether compaction had removed a record that the reader came to. The record that replaced it may be beyond `spans`.
    has_skipped: bool,
    survey_at: Instant,
}

impl Reader {
    /// Starts at `resumed`, or else at the start of the log.
    pub(super) async fn open(keys: &Keys, selection: &Selection, resumed: Option<WatchPosition>) -> Result<Self, Stop> {
        let survey = Survey::of(keys).await?;
        let position = resumed.clone().unwrap_or_else(|| survey.start());
        let is_stored = survey.spans.iter().zip(&position.offsets).all(|(span, next)| *next <= span.to);
        if !survey.continues(&position) || !is_stored {
            return Err(Stop::Overtaken);
        }

        let Survey { topic, spans, horizons, .. } = survey;
        let builder = ConsumerBuilder::new(topic.cluster.clone(), keys.topic().to_owned());
        let mut builder = builder.on_loss(OnLoss::Fail).credit_bytes(selection.memory_bytes.min(CREDIT_BYTES_MAX));
        let mut gaps = Gaps::new(if resumed.is_some() { Horizons::default() } else { horizons });
        for (partition, &next) in (0..).zip(&position.offsets) {
            builder = builder.from_in(partition, StartAt::Offset(next));
            // The caller has the values before its position, so a gap right after it may have held their tombstones.
            if resumed.is_some() && next > 0 {
                gaps.note_record(partition, next - 1);
            }
        }

        Ok(Self {
            keys: keys.clone(),
            selection: selection.clone(),
            consumer: builder.reopen(topic.watch.clone())?,
            survey_at: topic.cluster.env.now() + SURVEY_INTERVAL,
            topic,
            position,
            spans,
            gaps,
            has_skipped: false,
        })
    }

    /// Reads the current records. They reflect each write that was acknowledged before the reader was opened.
    pub(super) async fn load(&mut self) -> Result<Values, Stop> {
        let mut values = Values::new(self.selection.clone());
        self.read_to_ends(&mut values).await?;

        // Only a leader's clock decides that a key has expired. A lookup makes it store the key's tombstone.
        let mut is_complete = true;
        let id = self.topic.watch.view().id;
        for (partition, expiring) in values.expiring() {
            read::versions(&self.topic.cluster, id, PartitionId::new(partition), expiring).await?;
            is_complete = false;
        }

        while std::mem::take(&mut self.has_skipped) || !is_complete {
            let start = self.survey().await?.start();
            if start.incarnation != self.position.incarnation {
                return Err(Stop::Overtaken);
            }
            if start.log_starts != self.position.log_starts {
                values.retain(|record| !start.has_reached(record.partition(), record.offset() + 1));
                self.position.log_starts = start.log_starts;
            }
            self.read_to_ends(&mut values).await?;
            is_complete = true;
        }
        Ok(values)
    }

    /// Waits until the reader moves, or a survey is due. Returns the matching records that it has passed, if any.
    pub(super) async fn changes(&mut self) -> Result<Vec<KeyRecord>, Stop> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut next = time::timeout_at(self.survey_at, self.wait()).await.unwrap_or(Ok(None))?;
        for count in 1.. {
            let Some(record) = next.take() else { break };
            self.note_record(&record);
            if record.key().is_some_and(|key| self.selection.matches(key)) {
                bytes += record.detached_bytes();
                changes.push(self.versioned(record.detached()));
            }
            if count < STEP_RECORDS_MAX && bytes < STEP_BYTES_TARGET {
                next = self.consumer.try_next()?;
            }
        }

        self.note_positions();
        if !self.gaps.unchecked.is_empty() || self.topic.cluster.env.now() >= self.survey_at {
            let survey = self.survey().await?;
            if !survey.continues(&self.position) {
                return Err(Stop::Overtaken);
            }
        }
        Ok(changes)
    }

    /// Whether the reader has read all that the topic held at the last survey.
    pub(super) fn has_caught_up(&self) -> bool {
        self.spans.iter().all(|span| self.position.has_reached(span.partition, span.to))
    }

    pub(super) fn versioned(&self, record: ConsumedRecord) -> KeyRecord {
        KeyRecord { record, incarnation: self.position.incarnation }
    }

    async fn read_to_ends(&mut self, values: &mut Values) -> Result<(), Stop> {
        let patience = self.topic.cluster.request_timeout;
        while !self.has_caught_up() {
            let Ok(first) = time::timeout(patience, self.wait()).await else {
                let what = format!("read the keys of {:?}", self.keys.topic());
                let last = "a partition's leader sends nothing; `busbar cluster status` shows leaders".to_owned();
                return Err(ClientError::Timeout { what, waited: patience, last }.into());
            };

            let mut next = first?;
            for count in 1.. {
                let Some(record) = next.take() else { break };
                self.note_record(&record);
                values.apply(&record).map_err(Stop::Failed)?;
                if count < RECORDS_PER_CHECK {
                    next = self.consumer.try_next()?;
                }
            }
            self.note_positions();
        }
        Ok(())
    }

    /// The next record, or `None` if the consumer has passed offsets that hold no record. Cancel safe.
    async fn wait(&mut self) -> Result<Option<ConsumedRecord>, ConsumeError> {
        let known = &self.position;
        let has_moved = |consumer: &Consumer| {
            consumer.positions().into_iter().any(|(partition, offset)| !known.has_reached(partition, offset))
        };
        self.consumer.next_unless(has_moved).await
    }

    fn note_record(&mut self, record: &ConsumedRecord) {
        self.gaps.note_record(record.partition(), record.offset());
        self.has_skipped |= self.position.advance(record.partition(), record.offset());
        self.position.advance(record.partition(), record.offset() + 1);
    }

    fn note_positions(&mut self) {
        for (partition, offset) in self.consumer.positions() {
            self.gaps.note_position(partition, offset);
            self.has_skipped |= self.position.advance(partition, offset);
        }
    }

    /// Asks the leaders again, and checks the gaps so far.
    async fn survey(&mut self) -> Result<Survey, Stop> {
        let survey = Survey::of(&self.keys).await?;
        let unchecked = self.gaps.unchecked.clone();
        if !self.gaps.check(&unchecked, &survey.horizons) {
            return Err(Stop::Overtaken);
        }

        self.spans.clone_from(&survey.spans);
        self.survey_at = self.topic.cluster.env.now() + SURVEY_INTERVAL;
        Ok(survey)
    }
}
