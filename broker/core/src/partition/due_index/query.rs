//! Reads of a due index: the records that are due, what still waits, and the keys that have expired.
//!
//! A group has no state here. Its commit has ranges of offsets, each with the time from which its records wait, and a
//! query names them. Each scan is bounded, so a result may give a lower bound in place of the next record.

use std::ops::Range;

use busbar_planted::{Bug, bound, planted};
use busbar_proto::{Offset, Refusal, batch::ProducerState};

use super::{
    PartitionSchedule, Snapshot,
    rows::{Order, Rows, Source},
    unavailable,
};
use crate::{
    env::{StateError, StateStore},
    partition::key_index::Located,
};

/// The most due rows of other offsets that one query passes.
const PASSED_ROWS_MAX: usize = 64 << 10;
/// The same for rows that are not due. A caller that is woken early asks again, so these can wait.
const PASSED_FUTURE_ROWS_MAX: usize = 1 << 10;
/// The most released records that one query passes in its search for the first that waits.
const RELEASED_ROWS_MAX: usize = 16 << 10;

/// A place in the order of due times, and of offsets within one due time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DuePosition {
    /// Milliseconds since the Unix epoch.
    pub due_ms: i64,
    /// Orders the records of one time.
    pub offset: Offset,
}

impl DuePosition {
    /// Before all records.
    pub const FIRST: Self = Self { due_ms: i64::MIN, offset: Offset::ZERO };
    /// After all records.
    pub(super) const END: Self = Self { due_ms: i64::MAX, offset: Offset::ZERO };

    /// The first position that is not due at this time.
    pub const fn after(time_ms: i64) -> Self {
        Self { due_ms: time_ms.saturating_add(1), offset: Offset::ZERO }
    }

    /// The position after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { due_ms: self.due_ms, offset: Offset::new(self.offset.get().saturating_add(1)) }
    }
}

/// A scheduled record in `start..end` waits if it is due at `due_ms` or later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueRange {
    /// The first offset.
    pub start: Offset,
    /// The offset after the last.
    pub end: Offset,
    /// Milliseconds since the Unix epoch.
    pub due_ms: i64,
}

/// A request for the waiting records that are due.
#[derive(Clone, Debug)]
pub struct DueQuery {
    /// Ascending and disjoint.
    pub ranges: Vec<DueRange>,
    /// Only records that are due by this time.
    pub until_ms: i64,
    /// The most records. With 0 the result only says what waits.
    pub limit: usize,
    /// Whether to fill in [`Remaining::count`].
    pub wants_counts: bool,
}

/// A record that the index has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueRow {
    /// When the record is due, or when its key expires.
    pub due_ms: i64,
    /// Where the record is.
    pub record: Located,
    /// Known only for a record with a place.
    pub(super) producer: ProducerState,
}

impl DueRow {
    /// The row's place in the index's order.
    pub fn position(&self) -> DuePosition {
        DuePosition { due_ms: self.due_ms, offset: self.record.offset }
    }

    fn of(position: DuePosition, source: &[u8]) -> Self {
        let source = Source::decode(source);
        let record = Located { offset: position.offset, place: source.map(|source| source.place) };
        Self { due_ms: position.due_ms, record, producer: source.map_or(ProducerState::NONE, |source| source.producer) }
    }
}

/// The response to a [`DueQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuePage {
    /// In the order of their positions. There may be fewer than the limit, even none, although more are due.
    pub rows: Vec<DueRow>,
    /// The waiting records before this position are exactly `rows`. `None` if no other record waits.
    pub next: Option<DuePosition>,
    /// The page says nothing about the offsets from this one on.
    pub covered_end: Offset,
    /// The records below this offset are deleted.
    pub log_start: Offset,
    /// For each range of the query, what waits apart from `rows`.
    pub remaining: Vec<Remaining>,
}

/// What waits in one range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    /// No record waits below this offset. It is the range's end if none waits.
    pub start: Offset,
    /// `None` if no counts were wanted, or if the number is not known now.
    pub count: Option<u64>,
}

/// Keys whose last records have expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiryPage {
    /// In the order of their positions.
    pub rows: Vec<DueRow>,
    /// Where the next key expires, at the earliest. `None` if no other key does.
    pub next: Option<DuePosition>,
}

/// The scheduled records within some offsets, from a position on.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) offsets: Range<Offset>,
    pub(super) from: DuePosition,
}

impl Span {
    /// The part of `range` within `known`. If there is none, the span is empty, and at the nearer end of `range`.
    pub(super) fn of(range: &DueRange, known: &Range<Offset>) -> Self {
        let start = range.start.max(known.start).min(range.end);
        let end = range.end.min(known.end).max(start);
        Self { offsets: start..end, from: DuePosition { due_ms: range.due_ms, offset: start } }
    }

    /// The records of this span at or after `position`.
    pub(super) fn starting_at(&self, position: DuePosition) -> Self {
        Self { offsets: self.offsets.clone(), from: self.from.max(position) }
    }

    /// This span, or an empty one at its end if no record can be in it.
    pub(super) fn without_dead_offsets(self) -> Self {
        let Range { start, end } = self.offsets;
        Self { offsets: if self.from < DuePosition::END { start..end } else { end..end }, ..self }
    }
}

/// The index of the span with this offset. The spans are ascending and disjoint.
pub(super) fn span_at(spans: &[Span], offset: Offset) -> Option<usize> {
    let index = spans.partition_point(|span| span.offsets.end <= offset);
    spans.get(index).is_some_and(|span| span.offsets.contains(&offset)).then_some(index)
}

impl PartitionSchedule<'_> {
    /// The waiting records that are due, and what still waits. A timer that was replaced before the call is left out,
    /// unless the index is behind. Cancel safe.
    ///
    /// # Errors
    /// `KEY_INDEX_UNAVAILABLE`, after at most about a second.
    pub async fn due(self, query: DueQuery) -> Result<DuePage, Refusal> {
        let DueQuery { ranges, until_ms, limit, wants_counts } = query;
        let (snapshot, known) = self.covering(&ranges).await?;
        let spans: Vec<Span> = ranges.iter().map(|range| Span::of(range, &known)).collect();

        let scan = snapshot.rows.read(move |rows, store| {
            let (found, next) = scan_due(rows, store, &spans, until_ms, limit)?;
            let after = next.unwrap_or(DuePosition::END);
            let rest: Vec<Span> = spans.iter().map(|span| span.starting_at(after)).collect();
            Ok((found, next, skip_released(rows, store, rest)?))
        });
        let (rows, next, rest) = scan.await.map_err(unavailable)?;
        let counts = if wants_counts { self.count(&snapshot, rest.clone()).await? } else { vec![None; rest.len()] };

        // A trim deletes rows, so the caller must learn of each that came before the end of the scans.
        let (log_start, _) = self.replica.bounds();
        self.confirm(&snapshot)?;
        if log_start < known.start {
            return Err(unavailable("the log start has moved back"));
        }

        let mut remaining = Vec::with_capacity(ranges.len());
        for ((range, span), count) in ranges.iter().zip(rest).zip(counts) {
            remaining.push(Remaining { start: span.offsets.start, count: count.filter(|_| range.end <= known.end) });
        }
        Ok(DuePage { rows, next, covered_end: known.end, log_start, remaining })
    }

    /// At most `limit` keys whose last records expire between `from` and `until_ms`. While the index is being built, a
    /// key may be missing, or may have a later record. Cancel safe.
    ///
    /// # Errors
    /// `KEY_INDEX_UNAVAILABLE`, after at most about a second.
    pub async fn expired_keys(self, from: DuePosition, until_ms: i64, limit: usize) -> Result<ExpiryPage, Refusal> {
        let (log_start, last_stable, _) = self.replica.log().stable_bounds();
        let snapshot = self.wait_until(move |covered| covered.start >= log_start && covered.end >= last_stable).await?;
        let scan = snapshot.rows.read(move |rows, store| {
            let mut page = ExpiryPage { rows: Vec::new(), next: None };
            rows.visit_times(store, Order::Expiry, from..DuePosition::END, |position, source| {
                if position.due_ms > until_ms || page.rows.len() >= limit {
                    page.next = Some(position);
                } else if position.offset >= log_start {
                    page.rows.push(DueRow::of(position, source));
                }
                page.next.is_none()
            })?;
            Ok(page)
        });
        let page = scan.await.map_err(unavailable)?;
        self.confirm(&snapshot)?;
        Ok(page)
    }

    /// Waits for a limited time until the index covers `ranges`, and fails unless it covers their start. Also returns
    /// the offsets for which it answers: the index covers the ranges' part in them.
    pub(super) async fn covering(self, ranges: &[DueRange]) -> Result<(Snapshot, Range<Offset>), Refusal> {
        let (log_start, last_stable, _) = self.replica.log().stable_bounds();
        let first = ranges.iter().find(|range| range.start < range.end).map(|range| range.start);
        if let Some(first) = first {
            let mut wanted = self.index().wanted_start.lock();
            *wanted = Some(wanted.map_or(first, |start| start.min(first)));
        }

        // Any later record may replace a timer.
        let last = ranges.last().filter(|_| !super::has_timers(self.replica));
        let wanted_end = last.map_or(last_stable, |last| last.end.min(last_stable));
        // `TrustPartialDueIndex` is a deliberate bug for the simulator's self-test.
        let is_trusted = planted(Bug::TrustPartialDueIndex);
        let has_start = move |covered: &Range<Offset>, log_start: Offset| {
            is_trusted || first.is_none_or(|first| covered.start <= first.max(log_start))
        };
        let is_reached =
            move |covered: &Range<Offset>| has_start(covered, log_start) && (is_trusted || covered.end >= wanted_end);
        let snapshot = self.wait_until(is_reached).await?;

        let (log_start, _) = self.replica.bounds();
        let end = if is_trusted { last_stable } else { snapshot.manifest.covered.end };
        let has_nothing = end <= first.map_or(wanted_end, |first| first.max(log_start)) && end < wanted_end;
        if has_nothing || !has_start(&snapshot.manifest.covered, log_start) {
            return Err(self.why_behind());
        }
        Ok((snapshot, log_start..end))
    }

    /// The number of records in each span; `None` where it is not known now.
    pub(super) async fn count(self, snapshot: &Snapshot, spans: Vec<Span>) -> Result<Vec<Option<u64>>, Refusal> {
        let now_ms = self.shared().clock.unix_ms();
        let mut counts = snapshot.rows.counts.clone().lock_owned().await;
        snapshot.rows.read(move |rows, store| counts.count(rows, store, &spans, now_ms)).await.map_err(unavailable)
    }
}

/// At most `limit` records of `spans` that are due by `until_ms`, and the position at which the scan has stopped.
pub(super) fn scan_due(
    rows: &Rows,
    store: &dyn StateStore,
    spans: &[Span],
    until_ms: i64,
    limit: usize,
) -> Result<(Vec<DueRow>, Option<DuePosition>), StateError> {
    let from = spans.iter().filter(|span| !span.offsets.is_empty()).map(|span| span.from).min();
    let mut found = Vec::new();
    let mut next = None;
    let mut passed = 0;
    rows.visit_times(store, Order::Due, from.unwrap_or(DuePosition::END)..DuePosition::END, |position, source| {
        let is_due = position.due_ms <= until_ms;
        let waits = span_at(spans, position.offset).is_some_and(|index| position >= spans[index].from);
        let passed_max = if is_due { bound(PASSED_ROWS_MAX, 8) } else { bound(PASSED_FUTURE_ROWS_MAX, 2) };
        if waits && is_due && found.len() < limit {
            found.push(DueRow::of(position, source));
        } else if waits || passed >= passed_max {
            next = Some(position);
        } else {
            passed += 1;
        }
        next.is_none()
    })?;
    Ok((found, next))
}

/// Moves the start of each span to its first record, or as far towards it as a bounded scan gets.
fn skip_released(rows: &Rows, store: &dyn StateStore, spans: Vec<Span>) -> Result<Vec<Span>, StateError> {
    let mut rows_left = bound(RELEASED_ROWS_MAX, 8);
    let mut moved = Vec::with_capacity(spans.len());
    for span in spans {
        let Span { offsets, from } = span.without_dead_offsets();
        let mut start = offsets.end;
        rows.visit_offsets(store, offsets.clone(), |row| {
            if rows_left == 0 || row.position().is_some_and(|position| position >= from) {
                start = row.offset;
                return false;
            }
            rows_left -= 1;
            true
        })?;
        moved.push(Span { offsets: start..offsets.end, from });
    }
    Ok(moved)
}
