//! Searches a group's log by mark or by time. A search checks the slots and cached entries, then the segments' ends,
//! and scans only the segment that holds the result. Entry headers are enough to decide.
//!
//! An entry's **mark** is a number from the caller that never decreases along the log. **Slots** describe the entries
//! that are in the journal. A **gap** is a range of entries whose segment file is missing or truncated.
//!
//! Times are in no order, so a lost entry may have any, and a search by time always stops at it.

use std::sync::Arc;

use crate::error::ReadError;
use crate::group::Group;
use crate::group::state::GroupState;
use crate::segment::file::{Segment, SegmentError};
use crate::segment::reader::{OnDamage, find_mark, find_time};
use crate::segment::view::{corrupt, gap_before, gone, segment_view};
use crate::shared::Core;

/// The result of the in-memory part of a search.
pub(crate) struct Recent {
    pub(crate) found: Option<u64>,
    /// Segments may hold an earlier match.
    pub(crate) in_segments: bool,
}

pub(crate) fn find_mark_in_memory(inner: &GroupState, mark: u64) -> Recent {
    let located = inner.slots.end();
    let in_unwritten = || {
        let unwritten = inner.cache.iter().skip_while(|entry| entry.index < located);
        unwritten.filter(|entry| entry.mark > mark).map(|entry| entry.index).next()
    };
    let before = inner.hard.segment.filter(|end| end.last.index >= inner.hard.first);
    Recent {
        found: inner.slots.find_mark(mark).or_else(in_unwritten),
        in_segments: before.is_some_and(|end| end.mark > mark),
    }
}

pub(crate) fn find_time_in_memory(inner: &GroupState, from: u64, time_ms: i64) -> Option<u64> {
    let located = inner.slots.end().max(from);
    let unwritten = inner.cache.iter().skip_while(|entry| entry.index < located);
    let in_unwritten = unwritten.filter(|entry| entry.time_ms >= time_ms).map(|entry| entry.index).next();
    inner.slots.find_time(inner.hard.first.max(from), time_ms).or(in_unwritten)
}

/// The first entry in segments whose mark is above `mark`, or `None` if there is none.
///
/// A partition's marks count its records, so this search finds the entry with a consumer's offset. Passing over a gap
/// would silently skip records. So with `OnDamage::Fail`, `gone` reports the gap as corruption, and the caller tries to
/// repair the gap and searches again.
pub(crate) fn segment_mark(
    core: &Core,
    group: &Arc<Group>,
    mark: u64,
    damage: OnDamage,
) -> Result<Option<u64>, ReadError> {
    let view = segment_view(core, group)?;
    let first = view.first;

    // A segment without a valid frame has no end to compare.
    let has_end = |segment: &&Arc<Segment>| !matches!(segment.end(&core.store), Err(SegmentError::Damaged(_)));
    let with_end: Vec<_>;
    let segments = match damage {
        OnDamage::Fail => &view.segments[..],
        OnDamage::Skip => {
            with_end = view.segments.iter().filter(has_end).cloned().collect();
            &with_end
        }
    };

    // A binary search for the first segment that ends above `mark` and is not wholly purged.
    let mut low = 0;
    let mut high = segments.len();
    while low < high {
        let middle = low + (high - low) / 2;
        let end = segments[middle].end(&core.store).map_err(|error| corrupt(group, segments[middle].first, error))?;
        if end.mark <= mark || end.last.index < first { low = middle + 1 } else { high = middle }
    }

    // The result may be in a gap before that segment, unless the segment itself starts at or below `mark`.
    if damage == OnDamage::Fail {
        let may_be_in_gap = match segments.get(low) {
            Some(found) => {
                found.end(&core.store).map_err(|error| corrupt(group, found.first, error))?.first_mark > mark
            }
            None => true,
        };
        if may_be_in_gap && let Some(gap) = gap_before(core, group, &view, low)? {
            return Err(gone(group, gap.start));
        }
    }

    for segment in &segments[low..] {
        let found = find_mark(core, segment, first, mark, damage).map_err(|f| corrupt(group, segment.first, f))?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

pub(crate) fn segment_time(core: &Core, group: &Arc<Group>, from: u64, time_ms: i64) -> Result<Option<u64>, ReadError> {
    let view = segment_view(core, group)?;
    let first = view.first.max(from);
    let require_no_gap_before = |at: usize| match gap_before(core, group, &view, at)? {
        Some(gap) if gap.end > first => Err(gone(group, gap.start)),
        _ => Ok(()),
    };

    let passed = view.segments.count_before_time(core, time_ms);
    if passed > 0 {
        require_no_gap_before(0)?;
    }
    for (at, segment) in view.segments.iter().enumerate().skip(passed) {
        require_no_gap_before(at)?;

        // A segment before `first` need not be readable.
        let index_after = view.segments.get(at + 1).map_or(view.end, |next| next.first);
        if index_after <= first {
            continue;
        }

        let end = segment.end(&core.store).map_err(|error| corrupt(group, segment.first, error))?;
        if end.max_time_ms < time_ms || end.last.index < first {
            continue;
        }

        let found = find_time(core, segment, first, time_ms).map_err(|f| corrupt(group, segment.first, f))?;
        if found.is_some() {
            return Ok(found);
        }
    }

    // If the last segment is missing, a reader must not start after the missing entries.
    require_no_gap_before(view.segments.len())?;
    Ok(None)
}
