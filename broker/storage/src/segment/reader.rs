//! Reads runs of entries from a segment, and searches a segment by mark or time.
//!
//! A frame is served only after its header, payload and index were verified. Damage hides only the damaged entries: the
//! reader finds the frames after it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::file::{Opened, Segment, SegmentError};
use super::verify::Cursor;
use crate::frame::{FrameHeader, HEADER, Kind, decode};
use crate::hard_state::SegmentEnd;
use crate::scan::Found;
use crate::shared::Core;
use crate::types::{Entry, ReadMode};
use crate::vfs::read_vec;

/// The most that one disk read takes beyond the entries that are needed.
const CHUNK_MAX: u64 = 128 << 10;

/// The index range, byte budget and mode of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRange {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) bytes: usize,
    pub(crate) mode: ReadMode,
    /// Whether the first entry is wanted even if it exceeds the budget.
    pub(crate) at_least_one: bool,
}

impl ReadRange {
    pub(crate) fn new(indexes: Range<u64>, bytes: usize, mode: ReadMode) -> ReadRange {
        ReadRange { from: indexes.start, to: indexes.end, bytes, mode, at_least_one: true }
    }
}

/// What a search does at unreadable entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDamage {
    /// Fail, because an unreadable entry may be the result.
    Fail,
    /// Skip the unreadable entries.
    Skip,
}

/// One item of a scan.
enum Visited<'a> {
    /// The next entry's header, before its payload is read.
    Header(&'a FrameHeader),
    Entry(&'a FrameHeader, &'a Bytes),
    /// An entry with a valid header and a damaged payload.
    BadEntry(&'a FrameHeader),
    /// Entries whose headers are unreadable too.
    Lost(Range<u64>),
}

/// Reads entries from `range.from`, up to the segment's end or the budget. Damage after the first entry only
/// ends the result.
pub(crate) fn read(core: &Core, segment: &Arc<Segment>, range: ReadRange) -> Result<Vec<Entry>, SegmentError> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut damaged = None;
    let mut is_full = false;

    let chunk = (range.bytes as u64).saturating_add(core.options.index_interval_bytes).min(CHUNK_MAX);
    let opened = segment.opened(&core.store)?;
    let start = segment.seek(&opened, range.from);
    // The walk may start before `range.from`. The closure returns whether to continue.
    let walked = walk_from(core, segment, &opened, start, chunk, |visited, pos, frame_end| {
        let (head, payload) = match visited {
            Visited::Header(head) => {
                let size = if range.mode == ReadMode::HeadOnly { head.head_len.min(head.len) } else { head.len };
                let ignores_budget = head.index < range.from || (range.at_least_one && entries.is_empty());
                is_full = !ignores_budget && bytes + size as usize > range.bytes;
                return !is_full;
            }
            Visited::Entry(head, _) | Visited::BadEntry(head) if head.index < range.from => return true,
            Visited::Lost(lost) if lost.end <= range.from => return true,
            Visited::Entry(head, payload) => (head, payload),
            Visited::BadEntry(head) => {
                damaged = Some(segment.bad_entry(head.index, pos));
                return false;
            }
            Visited::Lost(lost) => {
                damaged = Some(segment.bad_entry(lost.start.max(range.from), pos));
                return false;
            }
        };

        let entry = head.entry(payload.clone());
        let entry = if range.mode == ReadMode::HeadOnly { entry.head_only() } else { entry };
        bytes += entry.payload.len();
        entries.push(entry);
        segment.set_hint(head.index + 1, frame_end);
        bytes < range.bytes && head.index + 1 < range.to
    });

    if !entries.is_empty() {
        return Ok(entries); // the next read reports whatever stopped the walk
    }
    walked?;
    if is_full {
        return Ok(Vec::new()); // even the first entry exceeds the budget
    }
    Err(damaged.unwrap_or_else(|| SegmentError::Damaged(format!("{}: too short", segment.path.display()))))
}

/// The first entry from `from` whose header satisfies `found`. The scan begins at `start`, an index and offset.
fn find(
    core: &Core,
    segment: &Arc<Segment>,
    start: (u64, u64),
    from: u64,
    damage: OnDamage,
    found: impl Fn(&FrameHeader) -> bool,
) -> Result<Option<u64>, SegmentError> {
    let mut result = Ok(None);
    let opened = segment.opened(&core.store)?;
    walk_from(core, segment, &opened, start, 1 << 20, |visited, pos, _| {
        match visited {
            Visited::Header(head) if head.index >= from && found(head) => {
                result = Ok(Some(head.index));
            }
            Visited::Lost(lost) if lost.end > from && damage == OnDamage::Fail => {
                result = Err(segment.bad_entry(lost.start.max(from), pos))
            }
            _ => {}
        }
        matches!(result, Ok(None))
    })?;
    result
}

/// The header of entry `index` and its offset, without reading its payload. `None` at any damage.
pub(crate) fn header_of(core: &Core, segment: &Segment, opened: &Opened, index: u64) -> Option<(FrameHeader, u64)> {
    let end = segment.end(&core.store).ok().filter(|end| index <= end.last.index)?;
    if let Some(found) = header_without_scan(segment, opened, &end, index) {
        return Some(found);
    }

    let (first, pos) = segment.seek(opened, index);
    let start = Cursor { index: first, pos, chain: None };
    let mut scanner = segment.scan(&*opened.file, start, end.bytes).reading(0).reusing(&core.buffers);

    loop {
        let read = scanner.next_header().ok()?.filter(|read| read.head.index <= index)?;
        if read.head.index == index {
            segment.set_hint(index, scanner.found_at());
            return Some((read.head, scanner.found_at()));
        }
        scanner.step_over(&read);
    }
}

/// Like [`header_of`], if the entry's offset is known. Reads so little that the kernel does not read ahead.
pub(crate) fn header_without_scan(
    segment: &Segment,
    opened: &Opened,
    end: &SegmentEnd,
    index: u64,
) -> Option<(FrameHeader, u64)> {
    let offset = segment.offset_of(opened, index).filter(|offset| *offset < end.bytes)?;
    let encoded = read_vec(&*opened.file, offset, HEADER).ok()?;
    let header = decode(&encoded, &segment.salt, offset)?.head;

    let is_wanted = (header.group, header.kind, header.index) == (segment.group, Kind::Entry, index);
    (is_wanted && offset + header.size() <= end.bytes).then_some((header, offset))
}

/// The term of entry `index`. Needs only a valid header.
pub(crate) fn term_of(core: &Core, segment: &Arc<Segment>, index: u64) -> Result<u64, SegmentError> {
    let opened = segment.opened(&core.store)?;
    let mut term = None;
    let start = segment.seek(&opened, index);
    walk_from(core, segment, &opened, start, core.options.index_interval_bytes, |visited, pos, _| {
        match visited {
            Visited::Header(head) if head.index == index => term = Some(Ok(head.term)),
            Visited::Lost(lost) if lost.contains(&index) => term = Some(Err(segment.bad_entry(index, pos))),
            _ => {}
        }
        term.is_none()
    })?;
    term.unwrap_or_else(|| Err(SegmentError::Damaged(format!("{}: too short", segment.path.display()))))
}

/// First entry from `from` on whose mark is above `mark`.
pub(crate) fn find_mark(
    core: &Core,
    segment: &Arc<Segment>,
    from: u64,
    mark: u64,
    damage: OnDamage,
) -> Result<Option<u64>, SegmentError> {
    let start = {
        let opened = segment.opened(&core.store)?;
        let points = opened.points.lock();
        let at = points.partition_point(|p| p.mark <= mark);
        at.checked_sub(1).map_or((segment.first, segment.start().pos), |at| (points[at].index, points[at].pos))
    };
    find(core, segment, start, from, damage, |head| head.mark > mark)
}

/// First entry from `from` on whose time is at least `time_ms`.
pub(crate) fn find_time(
    core: &Core,
    segment: &Arc<Segment>,
    from: u64,
    time_ms: i64,
) -> Result<Option<u64>, SegmentError> {
    let start = {
        let opened = segment.opened(&core.store)?;
        let wanted = segment.seek(&opened, from);
        let points = opened.points.lock();
        let at = points.partition_point(|p| p.max_time_ms < time_ms);
        at.checked_sub(1).map_or(wanted, |at| (points[at].index, points[at].pos).max(wanted))
    };
    find(core, segment, start, from, OnDamage::Fail, |head| head.time_ms >= time_ms)
}

/// Calls `visit` with each item, its offset and the next offset, until it returns false. `start` comes from the index
/// or an earlier read and is only a hint: if no matching frame is there, the scan restarts at the segment's beginning.
fn walk_from(
    core: &Core,
    segment: &Arc<Segment>,
    opened: &Opened,
    start: (u64, u64),
    chunk: u64,
    mut visit: impl FnMut(Visited<'_>, u64, u64) -> bool,
) -> Result<(), SegmentError> {
    let end = segment.end(&core.store)?;
    let (mut expected_index, hint_pos) = start;
    let segment_start = Cursor { chain: None, ..segment.start() };
    let hint = Cursor { index: expected_index, pos: hint_pos, chain: None };
    let mut scanner =
        segment.scan(&*opened.file, hint, end.bytes).reading(chunk).starting_small().reusing(&core.buffers);

    let mut is_hint_unchecked = hint_pos > segment_start.pos;
    while scanner.pos() < end.bytes {
        let pos = scanner.pos();
        let header = scanner.next_header()?;
        let is_expected = header.is_some_and(|read| read.head.index == expected_index);
        // The visitor sees the header first, so that it can stop before the payload is read.
        if is_expected
            && let Some(read) = &header
            && !visit(Visited::Header(&read.head), pos, pos)
        {
            return Ok(());
        }
        let found = scanner.finish(header)?;

        let is_hint_wrong = is_hint_unchecked && !is_expected;
        is_hint_unchecked = false;
        if is_hint_wrong {
            scanner = segment.scan(&*opened.file, segment_start, end.bytes).reading(chunk);
            expected_index = segment.first;
            continue;
        }
        if header.is_some() && !is_expected {
            return Err(segment.bad_entry(expected_index, pos));
        }

        let (item, next_index) = match &found {
            Found::Frame(read, payload) => (Visited::Entry(&read.head, payload), expected_index + 1),
            Found::BadPayload(read) => (Visited::BadEntry(&read.head), expected_index + 1),
            Found::Bad => {
                // Skip to the next valid frame, or to the segment's end.
                let next_index = scanner.resync()?.map_or(end.last.index + 1, |read| read.head.index);
                if next_index == expected_index {
                    continue; // the file is shared, and the damage is in another group's frames
                }
                if next_index < expected_index {
                    return Ok(()); // that frame does not continue the log
                }
                (Visited::Lost(expected_index..next_index), next_index)
            }
        };
        if !visit(item, pos, scanner.pos()) {
            return Ok(());
        }
        expected_index = next_index;
    }
    Ok(())
}
