//! The warning that a filter names a header which no record has had. Such a name is usually misspelled, and a group
//! then commits every record without delivering any.
//!
//! The received records can't show that a header is missing, because the broker skips the batches without a match. So
//! before it warns, the check reads a sample without the filter. A reader that has received every name reads no sample.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use busbar_proto::{batch::HeaderSlices, filter::Filter};
use parking_lot::Mutex;

use super::{ConsumerBuilder, Core, StartAt};
use crate::error::LookupError;

/// The delay before the first check. The delay doubles, up to the maximum, while there is no record to sample.
const DELAY_MIN: Duration = Duration::from_secs(2);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// A sample has this many offsets from each of this many partitions.
const SAMPLED_OFFSETS: u64 = 100;
const SAMPLED_PARTITIONS: usize = 4;
const SAMPLE_CREDIT_BYTES: usize = 64 << 10;
/// How many of the sampled records' header names the warning lists.
const LISTED_NAMES_MAX: usize = 16;

/// The header names of a filter that no record has had so far. All topics of a member share one check.
#[derive(Debug, Default)]
pub(crate) struct FilterCheck {
    unseen: Mutex<BTreeSet<String>>,
    /// False without a filter, and once the check has its result. Records then cost no lock.
    is_pending: AtomicBool,
}

impl FilterCheck {
    pub(super) fn new(filter: &Filter) -> Self {
        let names = filter.names().into_iter().map(str::to_owned).collect();
        Self { unseen: Mutex::new(names), is_pending: AtomicBool::new(true) }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Relaxed)
    }

    /// Marks the names of a record's headers as seen.
    pub(super) fn note(&self, headers: HeaderSlices<'_>) {
        if !self.is_pending() {
            return;
        }

        let mut unseen = self.unseen.lock();
        for (name, _) in headers {
            unseen.remove(name);
        }
        if unseen.is_empty() {
            self.is_pending.store(false, Ordering::Relaxed);
        }
    }

    /// Ends the check. Only the first caller gets the unseen names, so that a member warns once.
    fn finish(&self) -> BTreeSet<String> {
        self.is_pending.store(false, Ordering::Relaxed);
        std::mem::take(&mut *self.unseen.lock())
    }
}

/// Waits until the topic has records to sample, and logs the warning if it applies.
pub(super) async fn watch(core: Arc<Core>) {
    let mut delay = DELAY_MIN;
    let mut sampled_ends: Vec<(u32, u64)> = Vec::new();
    while core.selection.check.is_pending() {
        crate::time::sleep(delay).await;
        delay = (delay * 2).min(DELAY_MAX);

        let ends = sample_ends(&core);
        if ends != sampled_ends
            && let Some(text) = warning(&core).await
        {
            tracing::warn!("{text}");
        }
        sampled_ends = ends;
    }
}

/// Samples the records before the reader's positions, and returns the warning if it applies. An empty sample leaves the
/// check pending.
pub(super) async fn warning(core: &Core) -> Option<String> {
    let mut sample = Sample::default();
    for (partition, end) in sample_ends(core) {
        if !core.selection.check.is_pending() {
            return None;
        }

        // A failure only makes the sample smaller. The reader itself reports a partition that can't be read.
        let _ = crate::time::timeout(core.cluster.request_timeout, sample.read(core, partition, end)).await;
    }
    if sample.records == 0 {
        return None;
    }

    let unseen = Vec::from_iter(core.selection.check.finish());
    if unseen.is_empty() {
        return None;
    }

    let topic = &core.topic.name;
    let records = sample.records;
    let found = Vec::from_iter(sample.names);
    Some(format!(
        "the filter names the headers {unseen:?}, which no record read from {topic} has had so far; a sample of \
         {records} has {found:?}. Check the spelling: a group counts the records that do not match as done"
    ))
}

/// The partitions in which the reader is furthest, each with the reader's position.
fn sample_ends(core: &Core) -> Vec<(u32, u64)> {
    let mut ends = Vec::new();
    for (partition, next) in core.read(|subscription| subscription.next()) {
        if let StartAt::Offset(position @ 1..) = next {
            ends.push((partition.get(), position));
        }
    }

    ends.sort_by_key(|&(_, position)| Reverse(position));
    ends.truncate(SAMPLED_PARTITIONS);
    ends
}

/// A summary of records that were read without the filter.
#[derive(Default)]
struct Sample {
    records: u64,
    /// The first header names in alphabetical order, shortened.
    names: BTreeSet<String>,
}

impl Sample {
    /// Adds a partition's last records before the offset `end`. Stops at an error.
    async fn read(&mut self, core: &Core, partition: u32, end: u64) {
        let offsets = end.saturating_sub(SAMPLED_OFFSETS)..end;
        let builder = ConsumerBuilder::new(core.cluster.clone(), core.topic.name.to_string());
        let mut reader =
            builder.credit_bytes(SAMPLE_CREDIT_BYTES).span(partition, offsets, core.cluster.request_timeout);

        while let Ok(Some(record)) = reader.next::<LookupError>().await {
            self.records += 1;
            core.selection.check.note(record.header_slices());
            for (name, _) in record.header_slices() {
                self.names.insert(format!("{name:.64}"));
                if self.names.len() > LISTED_NAMES_MAX {
                    self.names.pop_last();
                }
            }

            if !core.selection.check.is_pending() {
                break;
            }
        }
    }
}
