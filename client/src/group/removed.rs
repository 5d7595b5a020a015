//! The report that a trim or retention removed records before the group had finished them.

use std::{fmt, ops::Range};

use busbar_proto::PartitionId;

use busbar_delivery::window::Truncated;

/// Records that a trim or retention removed before the group had finished them; see
/// [`GroupBuilder::on_removed`](crate::GroupBuilder::on_removed).
///
/// ```no_run
/// # fn example(removed: &busbar_client::RemovedRecords) {
/// println!("{} records are gone, the first at offset {}", removed.records, removed.offsets.start);
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemovedRecords {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The offsets among which the records were. The log now starts at their end.
    pub offsets: Range<u64>,
    /// How many of these offsets the group had not finished. It includes records that a filter would have dropped, and
    /// may be an upper bound where delayed records were removed. A second notice may add the rest of those.
    pub records: u64,
}

impl RemovedRecords {
    pub(super) fn new(topic: &str, partition: PartitionId, Truncated { offsets, records }: Truncated) -> Self {
        let offsets = offsets.start.get()..offsets.end.get();
        Self { topic: topic.to_owned(), partition: partition.get(), offsets, records }
    }
}

impl fmt::Display for RemovedRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { topic, partition, offsets, records } = self;
        let noun = if *records == 1 { "record" } else { "records" };
        let first = offsets.start;
        let last = offsets.end.saturating_sub(1);
        write!(
            f,
            "a trim or retention removed {records} unfinished {noun} of {topic}/{partition}, at offsets {first} to {last}"
        )
    }
}
