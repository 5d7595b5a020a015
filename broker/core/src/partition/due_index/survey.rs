//! What a due index tells a coordinator about a group's unfinished records: how many are delayed, and which.
//!
//! A group's commit has *ranges*, in which only scheduled records wait, and *parts*, in which every record is unfinished.
//! A part's record that is due is lag, or waits for a retry, so only the others count as scheduled there.

use std::ops::Range;

use busbar_delivery::ranges::Ranges;
use busbar_machine::partition::records::OpenBatch;
use busbar_planted::bound;
use busbar_proto::{Offset, Refusal, batch};

use super::{
    DuePosition, DueRange, DueRow, PartitionSchedule,
    builder::due_ms,
    query::{Span, scan_due},
    rows::Rows,
    unavailable,
};
use crate::env::{StateError, StateStore};

/// A probe looks at this many of a group's first unfinished records, so that an ordinary backlog is not read whole.
const PROBE_RECORDS_MAX: u64 = 10_000;
const PROBE_READ_BYTES: usize = 256 << 10;
/// With more ranges, a partition's probes start afresh. They add up where one group is stuck and another is busy.
const PROBED_RANGES_MAX: usize = 4_096;
/// The most delayed records that the search for the oldest due one passes.
const DELAYED_ROWS_MAX: usize = 16 << 10;

/// A group's scheduled records at one time. A count that is not known now is `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// For each range, the records that wait.
    pub waiting: Vec<Option<u64>>,
    /// For each range, those of them that are not due.
    pub delayed: Vec<Option<u64>>,
    /// The records of the parts that are known not to be due.
    pub delayed_in_parts: u64,
    /// No record of the parts below this offset is due. `None` if none is.
    pub oldest: Option<Offset>,
    /// Since when a record of the ranges has been due.
    pub due_since_ms: Option<i64>,
}

impl PartitionSchedule<'_> {
    /// Counts the scheduled records of ascending, disjoint ranges and parts. Cancel safe.
    pub(crate) async fn survey(self, ranges: &[DueRange], parts: &Ranges, now_ms: i64) -> Result<Survey, Refusal> {
        self.start_at_end_without(ranges).await?;
        let (snapshot, known) = self.covering(&all_ranges(ranges, parts, now_ms)).await?;
        let future = DuePosition::after(now_ms);
        let waiting: Vec<Span> = ranges.iter().map(|range| Span::of(range, &known).without_dead_offsets()).collect();
        let delayed: Vec<Span> = waiting.iter().map(|span| span.starting_at(future)).collect();
        let part_ranges = all_ranges(&[], parts, now_ms);
        let in_parts: Vec<Span> = part_ranges.iter().map(|range| Span::of(range, &known)).collect();

        let mut waiting_counts = self.count(&snapshot, waiting.clone()).await?;
        let mut delayed_counts = self.count(&snapshot, delayed).await?;
        let part_counts = self.count(&snapshot, in_parts).await?;
        for (index, _) in ranges.iter().enumerate().filter(|(_, range)| range.end > known.end) {
            waiting_counts[index] = None;
            delayed_counts[index] = None;
        }

        let has_due_record =
            |(range, count): &(&DueRange, &Option<u64>)| **count != Some(range.end.distance_from(range.start));
        let first_with_due = part_ranges.iter().zip(&part_counts).find(has_due_record).map(|(range, _)| *range);
        let search = snapshot.rows.read(move |rows, store| {
            let oldest = first_with_due.map(|part| first_due(rows, store, part.start..part.end, now_ms)).transpose()?;
            // No record is due at the earliest time, so the scan ends at the first that waits.
            Ok((oldest, scan_due(rows, store, &waiting, i64::MIN, 0)?.1))
        });
        let (oldest, first_waiting) = search.await.map_err(unavailable)?;
        self.confirm(&snapshot)?;

        Ok(Survey {
            waiting: waiting_counts,
            delayed: delayed_counts,
            delayed_in_parts: part_counts.into_iter().flatten().sum(),
            oldest,
            due_since_ms: first_waiting.map(|position| position.due_ms).filter(|due_ms| *due_ms <= now_ms),
        })
    }

    /// The first `limit` scheduled records from a position on, and the position before which the list is complete.
    /// Cancel safe.
    pub(crate) async fn list(
        self,
        ranges: &[DueRange],
        parts: &Ranges,
        now_ms: i64,
        from: DuePosition,
        limit: usize,
    ) -> Result<(Vec<DueRow>, Option<DuePosition>), Refusal> {
        let all = all_ranges(ranges, parts, now_ms);
        let (_, last_stable, _) = self.replica.log().stable_bounds();
        self.start_at_end_without(ranges).await?;
        let (snapshot, known) = self.covering(&all).await?;
        if all.last().is_some_and(|last| known.end < last.end.min(last_stable)) {
            return Err(self.why_behind());
        }

        let spans: Vec<Span> = all.iter().map(|range| Span::of(range, &known).starting_at(from)).collect();
        let scan = snapshot.rows.read(move |rows, store| scan_due(rows, store, &spans, i64::MAX, limit));
        let listed = scan.await.map_err(unavailable)?;
        self.confirm(&snapshot)?;
        Ok(listed)
    }

    /// A new index begins at the first offset that is needed. A group without ranges may be far behind, and must not
    /// make the due records of others wait for all that lies between.
    async fn start_at_end_without(self, ranges: &[DueRange]) -> Result<(), Refusal> {
        if ranges.is_empty() {
            self.wait_until(|_| true).await?;
        }
        Ok(())
    }

    /// Whether the first records of `parts` have one that is not due. It does not start the index, and reads each record
    /// once, and in all about `bytes_left`. Cancel safe.
    pub(crate) async fn probe(self, parts: &Ranges, now_ms: i64, bytes_left: &mut usize) -> Result<bool, Refusal> {
        let mut first = Ranges::default();
        let mut records_left = PROBE_RECORDS_MAX;
        let (log_start, _, high_watermark) = self.replica.log().stable_bounds();
        for (start, end) in parts.within(log_start, high_watermark) {
            let length = end.distance_from(start).min(records_left);
            records_left -= length;
            first.insert(start, start.advance(length));
        }

        let probed = &self.index().probed;
        let unread: Vec<(Offset, Offset)> = first.without(&probed.lock()).iter().collect();
        let replica = self.owned_replica();
        for (start, end) in unread {
            let mut from = start.max(probed.lock().first_missing(start));
            while from < end && *bytes_left > 0 {
                let mut reader = replica.reader(from)?;
                let runs = reader.next(PROBE_READ_BYTES).await?;
                let batches: Vec<_> = runs.into_iter().flat_map(|run| batch::split(run.batches)).flatten().collect();
                for (_, batch) in batches {
                    *bytes_left = bytes_left.saturating_sub(batch.len());
                    let waits = move |open: &OpenBatch| open.records().any(|it| due_ms(&it) > Some(now_ms));
                    if replica.set().opener().open(batch, waits).await? == Ok(true) {
                        return Ok(true);
                    }
                }
                if reader.next_offset() <= from {
                    break;
                }

                let mut probed = probed.lock();
                if probed.count() >= PROBED_RANGES_MAX {
                    *probed = Ranges::default();
                }
                probed.insert(from, reader.next_offset());
                from = reader.next_offset();
            }
        }
        Ok(false)
    }
}

/// The ranges, and the parts as ranges in which the records wait that are not due, in order and disjoint.
fn all_ranges(ranges: &[DueRange], parts: &Ranges, now_ms: i64) -> Vec<DueRange> {
    let due_ms = now_ms.saturating_add(1);
    let mut all: Vec<DueRange> = parts.iter().map(|(start, end)| DueRange { start, end, due_ms }).collect();
    // A range can span a part, such as a record that waits for a retry. None of the range's own records is in a part.
    for range in ranges {
        let whole: Ranges = [(range.start, range.end)].into_iter().collect();
        all.extend(whole.without(parts).iter().map(|(start, end)| DueRange { start, end, ..*range }));
    }
    all.sort_unstable_by_key(|range| range.start);
    all
}

/// The first of `offsets` that has no delayed record, or as far towards it as a bounded scan gets.
fn first_due(rows: &Rows, store: &dyn StateStore, offsets: Range<Offset>, now_ms: i64) -> Result<Offset, StateError> {
    let mut first = offsets.start;
    let mut rows_left = bound(DELAYED_ROWS_MAX, 64);
    rows.visit_offsets(store, offsets, |row| {
        let is_delayed = row.offset == first && row.due_ms > Some(now_ms);
        if is_delayed {
            first = first.advance(1);
        }
        rows_left -= 1;
        is_delayed && rows_left > 0
    })?;
    Ok(first)
}
