//! Tells when a reader has caught up.
//!
//! A *backlog* is what a topic holds at one moment, and a reader has not returned yet. It ends at the high watermarks,
//! and not at the last stable offsets: acknowledged records may wait behind an open transaction, and a reader that lacks
//! them has not caught up. The ends come from the leaders, because a reader's own knowledge lags, and may lack a new
//! partition.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{Reason, Refusal};
use futures::future::BoxFuture;

use super::{
    ConsumedRecord, Consumer, Core,
    bounds::{self, SpanEnd},
};
use crate::error::{ClientError, ConsumeError};

/// A reader that always has a record ready checks its positions after this many. Each check visits all partitions.
pub(crate) const RECORDS_PER_CHECK: u32 = 256;

/// The end of a backlog in each partition that has not reached it yet.
#[derive(Debug)]
pub(crate) struct Ends {
    offsets: BTreeMap<u32, u64>,
    has_warned: bool,
}

impl Ends {
    /// The present ends of the `chosen` partitions of the topic that `core` reads, by default of all.
    pub(crate) fn find(core: Arc<Core>, chosen: Option<Vec<u32>>) -> BoxFuture<'static, Result<Self, ClientError>> {
        Box::pin(async move {
            let topic = &core.topic.name;
            let (spans, found) = bounds::find(&core.cluster, topic, chosen.as_deref(), SpanEnd::HighWatermark).await?;
            if found.id[..] != core.topic.view().id.as_bytes()[..] {
                let text = format!("topic {topic:?} was deleted, and another has its name now");
                return Err(Refusal::new(Reason::UnknownTopic, text).into());
            }
            Ok(Self { offsets: spans.iter().map(|span| (span.partition, span.to)).collect(), has_warned: false })
        })
    }

    /// Whether a reader at these positions has caught up. An empty partition needs a position too, which shows that the
    /// reader is allowed to read it.
    pub(crate) fn are_reached(&mut self, positions: &BTreeMap<u32, u64>) -> bool {
        self.offsets.retain(|partition, end| positions.get(partition).is_none_or(|position| position < end));
        self.offsets.is_empty()
    }

    /// Whether a reader that has just returned `record` is known to have caught up.
    pub(super) fn are_reached_with(&mut self, record: &ConsumedRecord) -> bool {
        if self.offsets.get(&record.partition()).is_some_and(|&end| record.offset() + 1 >= end) {
            self.offsets.remove(&record.partition());
        }
        self.offsets.is_empty()
    }

    /// Logs, once, which partition keeps the reader waiting.
    pub(crate) fn warn_of_stall(&mut self, topic: &str) {
        let is_first = !std::mem::replace(&mut self.has_warned, true);
        if is_first && let Some((partition, end)) = self.offsets.first_key_value() {
            let cause = "its leader sends nothing, or an open transaction holds its readers back";
            tracing::warn!(topic, partition, end, "a partition has not caught up: {cause}");
        }
    }
}

/// Reads a [`Consumer`] until it has caught up; see [`Consumer::backlog`].
#[derive(Debug)]
#[must_use = "the consumer has caught up only when next() has returned None"]
pub struct Backlog<'a> {
    consumer: &'a mut Consumer,
    ends: Ends,
    /// The records that were returned since the positions were last checked.
    unchecked: u32,
}

impl<'a> Backlog<'a> {
    pub(super) fn new(consumer: &'a mut Consumer, ends: Ends) -> Self {
        Self { consumer, ends, unchecked: RECORDS_PER_CHECK }
    }

    /// The consumer's next record, or `None` once it has caught up. Some newer records may come before that.
    ///
    /// Cancel safe: dropping the call while it waits loses no record.
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub async fn next(&mut self) -> Result<Option<ConsumedRecord>, ConsumeError> {
        // The last offsets of a partition may hold no record, so that only its position shows the end.
        if self.unchecked >= RECORDS_PER_CHECK {
            self.unchecked = 0;
            self.ends.are_reached(&self.consumer.positions());
        }

        let patience = self.consumer.core.cluster.request_timeout;
        while !self.ends.offsets.is_empty() {
            let reading = self.consumer.next_unless(|consumer| self.ends.are_reached(&consumer.positions()));
            let Ok(next) = crate::time::timeout(patience, reading).await else {
                self.ends.warn_of_stall(self.consumer.topic());
                continue;
            };
            let Some(record) = next? else { break };

            self.unchecked += 1;
            self.ends.are_reached_with(&record);
            return Ok(Some(record));
        }
        Ok(None)
    }
}
