//! Counts scheduled records without reading all their rows.
//!
//! Memory has the number of records from one position on, for each block of offsets. That position follows the clock,
//! so each row is read once for it. A count adds up whole blocks, reads the rows at the ends of its offsets, and corrects
//! for the few rows between its own position and the clock.

use std::{collections::BTreeMap, ops::Range};

use busbar_planted::bound;
use busbar_proto::Offset;

use super::{
    DuePosition,
    query::{Span, span_at},
    rows::{Change, Order, Row, Rows},
};
use crate::env::{StateError, StateStore};

const BLOCK_OFFSETS: u64 = 4 << 10;
/// The most rows by which one count moves the position. After a restart, it takes several counts to reach the clock.
const MOVE_ROWS_MAX: usize = 512 << 10;
/// A count leaves out further spans once it has read this many rows at their ends.
const EDGE_ROWS_MAX: usize = 32 << 10;
/// The most rows that the correction of one count reads.
const CORRECTION_ROWS_MAX: usize = 64 << 10;

/// The number of scheduled records at or after `from`.
pub(super) struct Counts {
    from: DuePosition,
    /// By block. No count is 0.
    blocks: BTreeMap<u64, u64>,
}

/// The default is right for any rows.
impl Default for Counts {
    fn default() -> Self {
        Self { from: DuePosition::END, blocks: BTreeMap::new() }
    }
}

impl Counts {
    pub(super) fn of_no_rows() -> Self {
        Self { from: DuePosition::FIRST, blocks: BTreeMap::new() }
    }

    pub(super) fn apply(&mut self, change: &Change) {
        let from = self.from;
        let is_counted = |position: &DuePosition| *position >= from;
        for position in change.added.iter().filter_map(|(row, _)| row.position()).filter(is_counted) {
            self.add(position.offset);
        }
        for position in change.deleted.iter().filter_map(Row::position).filter(is_counted) {
            self.subtract(position.offset);
        }
    }

    /// The number of records in each span; `None` where that would take too long. Blocks.
    pub(super) fn count(
        &mut self,
        rows: &Rows,
        store: &dyn StateStore,
        spans: &[Span],
        now_ms: i64,
    ) -> Result<Vec<Option<u64>>, StateError> {
        let mut counts = Vec::with_capacity(spans.len());
        // The whole blocks of the spans, and the index of each one's span.
        let mut middles = Vec::new();
        let mut owners = Vec::new();
        let mut edge_rows = 0;
        for (index, span) in spans.iter().enumerate() {
            if edge_rows >= EDGE_ROWS_MAX && !span.offsets.is_empty() {
                counts.push(None);
                continue;
            }

            let Range { start, end } = span.offsets;
            let middle = whole_blocks(start..end).unwrap_or(end..end);
            let mut count: u64 = 0;
            for edge in [start..middle.start, middle.end..end] {
                rows.visit_offsets(store, edge, |row| {
                    count += u64::from(row.position().is_some_and(|position| position >= span.from));
                    edge_rows += 1;
                    true
                })?;
            }

            counts.push(Some(count));
            if !middle.is_empty() {
                middles.push(Span { offsets: middle, from: span.from });
                owners.push(index);
            }
        }

        if !middles.is_empty() {
            self.move_towards(rows, store, DuePosition::after(now_ms))?;
            let of_middles = self.count_blocks(rows, store, &middles)?;
            for (index, of_middle) in owners.into_iter().zip(of_middles) {
                counts[index] = counts[index].zip(of_middle).map(|(edges, middle)| edges + middle);
            }
        }
        Ok(counts)
    }

    /// Like [`Self::count`], for spans of whole blocks.
    fn count_blocks(
        &self,
        rows: &Rows,
        store: &dyn StateStore,
        spans: &[Span],
    ) -> Result<Vec<Option<u64>>, StateError> {
        let sum = |span: &Span| -> u64 {
            self.blocks.range(block_of(span.offsets.start)..block_of(span.offsets.end)).map(|(_, count)| count).sum()
        };
        let mut counts: Vec<u64> = spans.iter().map(sum).collect();

        // Each scan leads away from the position, so what it has passed is exact if it stops early.
        let earliest = spans.iter().map(|span| span.from).fold(self.from, DuePosition::min);
        let latest = spans.iter().map(|span| span.from).fold(self.from, DuePosition::max);
        let mut exact = [earliest, latest];
        let limit = bound(CORRECTION_ROWS_MAX, 64);

        let mut seen = 0;
        rows.visit_times_backward(store, earliest..self.from, |position, _| {
            if let Some(index) = span_at(spans, position.offset).filter(|index| position >= spans[*index].from) {
                counts[index] += 1;
            }
            seen += 1;
            if seen == limit {
                exact[0] = position;
            }
            seen < limit
        })?;

        seen = 0;
        rows.visit_times(store, Order::Due, self.from..latest, |position, _| {
            if let Some(index) = span_at(spans, position.offset).filter(|index| position < spans[*index].from) {
                counts[index] = counts[index].saturating_sub(1);
            }
            seen += 1;
            if seen == limit {
                exact[1] = position;
            }
            seen < limit
        })?;

        let exact = exact[0]..=exact[1];
        Ok(spans.iter().zip(counts).map(|(span, count)| exact.contains(&span.from).then_some(count)).collect())
    }

    /// The position moves with each row, so the counts stay right after a failure.
    fn move_towards(&mut self, rows: &Rows, store: &dyn StateStore, target: DuePosition) -> Result<(), StateError> {
        let from = self.from;
        let mut rows_left = bound(MOVE_ROWS_MAX, 64);
        rows.visit_times(store, Order::Due, from..target, |position, _| {
            self.subtract(position.offset);
            self.from = position.next();
            rows_left -= 1;
            rows_left > 0
        })?;
        rows.visit_times_backward(store, target..from, |position, _| {
            self.add(position.offset);
            self.from = position;
            rows_left -= 1;
            rows_left > 0
        })?;

        if rows_left > 0 {
            self.from = target;
        }
        Ok(())
    }

    fn add(&mut self, offset: Offset) {
        *self.blocks.entry(block_of(offset)).or_default() += 1;
    }

    fn subtract(&mut self, offset: Offset) {
        let block = block_of(offset);
        match self.blocks.get_mut(&block) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.blocks.remove(&block),
        }
    }
}

fn block_offsets() -> u64 {
    bound(BLOCK_OFFSETS, 4)
}

fn block_of(offset: Offset) -> u64 {
    offset.get() / block_offsets()
}

/// The part of `offsets` that consists of whole blocks.
fn whole_blocks(offsets: Range<Offset>) -> Option<Range<Offset>> {
    let start = offsets.start.get().checked_next_multiple_of(block_offsets())?;
    let end = block_of(offsets.end) * block_offsets();
    (start < end).then(|| Offset::new(start)..Offset::new(end))
}
