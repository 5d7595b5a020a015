//! Counts the spilled records that a trim has removed.
//!
//! A range does not say where its records are. So a trim into a range reports only the records that can't fit into the
//! rest of it, and at least one. The index's next count shows how many more are gone.

use std::ops::Range;

use busbar_delivery::window::Truncated;
use busbar_proto::Offset;

/// The part of a loss that only the index can tell.
#[derive(Debug)]
pub(super) struct UncountedLoss {
    offsets: Range<Offset>,
    /// The most records that are gone, apart from those that were certain.
    records_max: u64,
    /// The records that were reported without being certain.
    reported: u64,
    /// By how much pages have lowered the count of the spilled records since the trim.
    missing: u64,
    /// A count was asked for after the trim.
    pub(super) is_asked: bool,
}

impl UncountedLoss {
    /// Starts with a trim that may have removed `records_max` more records, of which `reported` are reported. It
    /// continues an `earlier` loss that is not counted yet.
    pub(super) fn new(earlier: Option<Self>, offsets: Range<Offset>, records_max: u64, reported: u64) -> Self {
        let mut loss = Self { offsets, records_max, reported, missing: 0, is_asked: false };
        if let Some(earlier) = earlier {
            loss.offsets.start = loss.offsets.start.min(earlier.offsets.start);
            loss.records_max += earlier.records_max;
            loss.reported += earlier.reported;
            loss.missing = earlier.missing;
        }
        loss
    }

    pub(super) fn note_missing(&mut self, records: u64) {
        self.missing += records;
    }

    /// The records that are left to report. Without a count from the index, that is the upper bound.
    pub(super) fn finish(self, is_counted: bool) -> Option<Truncated> {
        let lost = if is_counted { self.missing.min(self.records_max) } else { self.records_max };
        let records = lost.saturating_sub(self.reported);
        (records > 0).then_some(Truncated { offsets: self.offsets, records })
    }
}
