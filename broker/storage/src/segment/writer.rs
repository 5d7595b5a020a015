//! Appends committed entries to a group's newest segment, and seals full segments. Maintenance thread only.
//!
//! Changes are collected in [`UnsyncedWrites`], so that many groups can share one sync. Until
//! that sync returns, the entries are still read from the journal.
//!
//! A promoted segment takes no appends. Two files of hints accompany a segment: a sparse index of *points*, and
//! optionally the *positions* of all entries.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::direct_writer::DirectWriter;
use super::directory::{self, remove};
use super::file::{Opened, Segment, SegmentError, header, write_footer};
use super::index::{IndexBuilder, IndexPoint, POINT};
use super::positions::Positions;
use super::unsynced::UnsyncedWrites;
use crate::frame::{FrameHeader, HEADER, padding, u32_at};
use crate::group::Group;
use crate::hard_state::{SEGMENT_HEADER_BYTES, SegmentEnd};
use crate::journal::direct::BLOCK;
use crate::page_cache::Kept;
use crate::shared::Core;
use crate::vfs::{Open, is_unreadable, overwrite};

/// Where a segment's header has its checksum, from which the frames' chain of checksums starts.
const HEADER_CRC_AT: usize = 60;

/// Appends a run of entries to the group's segments.
///
/// Entries are first written to the journal, which all Raft groups share. This copy lets the journal reuse its files.
/// An entry's `mark` is a number that never decreases, by which the log can be searched.
pub(crate) fn append(
    core: &Core,
    group: &Arc<Group>,
    run: &[(FrameHeader, Bytes)],
    unsynced: &mut UnsyncedWrites,
    direct_writer: &mut DirectWriter,
) -> io::Result<()> {
    let Some((first, _)) = run.first() else { return Ok(()) };
    let (segment, old_end) = target(core, group, first.index, unsynced)?;
    let opened = segment.opened(&core.store).map_err(into_io)?;

    let mut end = old_end.unwrap_or_else(|| SegmentEnd {
        first_mark: first.mark,
        chain: u32_at(&header(group.id, segment.first), HEADER_CRC_AT),
        ..SegmentEnd::empty(segment.first)
    });
    let start = end.bytes;

    // Move `end` over the entries, and collect their frame headers and hints.
    let last_point = opened.points.lock().last().map_or(SEGMENT_HEADER_BYTES, |point| point.pos);
    let mut indexer = IndexBuilder::new(core.options.index_interval_bytes, last_point, end.mark, end.max_time_ms);
    let mut points = Vec::new();
    let mut positions = Positions::default();
    let mut headers = Vec::with_capacity(run.len());
    for (head, _) in run {
        let is_first_entry = old_end.is_none() && end.bytes == SEGMENT_HEADER_BYTES;
        assert!(is_first_entry || head.index == end.last.index + 1, "segments are contiguous");

        if let Some(point) = indexer.pass(head.index, end.bytes, head.mark, head.time_ms) {
            points.push(point);
        }
        positions.push(end.bytes);
        let frame_header = end.extend(head, &segment.salt);
        headers.push(frame_header);
    }

    let slices = frame_slices(&headers, run);
    write_frames(core, group, &segment, &opened, start..end.bytes, &slices, direct_writer)?;
    if group.segments.has_positions.load(Relaxed) {
        positions.write(&*core.vfs, &segment, first.index)?;
    }
    if !points.is_empty() {
        append_points(core, &segment, &opened, points)?;
    }

    // The next sync makes the new end durable. Of a group's consecutive appends, only the last end matters.
    segment.set_end(end);
    unsynced.bytes += end.bytes - start;
    unsynced.add(core, &segment.path, &opened.file)?;
    match unsynced.ends.last_mut() {
        Some((last_group, last_end)) if Arc::ptr_eq(last_group, group) => *last_end = end,
        _ => unsynced.ends.push((Arc::clone(group), end)),
    }
    Ok(())
}

/// The header, the payload and the padding of each entry, in the order of the file.
fn frame_slices<'a>(headers: &'a [[u8; HEADER]], run: &'a [(FrameHeader, Bytes)]) -> Vec<IoSlice<'a>> {
    let mut slices = Vec::with_capacity(run.len() * 3);
    for (bytes, (_, payload)) in headers.iter().zip(run) {
        slices.extend([&bytes[..], payload, padding(payload.len())].map(IoSlice::new));
    }
    slices
}

/// Writes `slices` to the range `bytes` of the segment. Tries direct I/O, unless the group's data should stay cached.
fn write_frames(
    core: &Core,
    group: &Arc<Group>,
    segment: &Arc<Segment>,
    opened: &Opened,
    bytes: Range<u64>,
    slices: &[IoSlice<'_>],
    direct_writer: &mut DirectWriter,
) -> io::Result<()> {
    let len = bytes.end - bytes.start;
    if core.page_cache.wants(group) {
        opened.file.write_at(slices, bytes.start)?;
        if len >= core.options.direct_run_bytes {
            core.page_cache.keep(&*core.vfs, Kept { path: segment.path.clone(), end: bytes.end, bytes: len });
        }
        return Ok(());
    }

    let wrote_directly = direct_writer.write(core, (segment, &*opened.file), (bytes.start, len), slices)?;
    if !wrote_directly {
        opened.file.write_at(slices, bytes.start)?;
    }
    Ok(())
}

/// Appends points to the segment's index, on disk and then in memory.
fn append_points(core: &Core, segment: &Segment, opened: &Opened, points: Vec<IndexPoint>) -> io::Result<()> {
    let encoded: Vec<u8> = points.iter().flat_map(|point| point.encode(&segment.salt)).collect();
    let mut known = opened.points.lock();
    let index = core.vfs.open(&segment.index_path(), Open::Existing)?;

    let ends_data = false;
    overwrite(&*index, &[IoSlice::new(&encoded)], (known.len() * POINT) as u64, ends_data)?;
    known.extend(points);
    Ok(())
}

/// The segment that takes entry `index`, and its end unless it is new.
fn target(
    core: &Core,
    group: &Arc<Group>,
    index: u64,
    unsynced: &mut UnsyncedWrites,
) -> io::Result<(Arc<Segment>, Option<SegmentEnd>)> {
    if let Some((segment, end)) = newest(core, group)? {
        // An earlier attempt created the segment and then ran out of disk space.
        if end.bytes == SEGMENT_HEADER_BYTES && segment.first == index {
            return Ok((segment, None));
        }

        let is_contiguous = end.last.index + 1 == index;
        let has_space = end.bytes < core.options.segment_bytes;
        if is_contiguous && has_space && !was_promoted(group, &segment) && can_append(core, &segment, &end)? {
            resume(core, &segment, end)?;
            return Ok((segment, Some(end)));
        }
    }

    close_newest(core, group, index, unsynced)?;
    create(core, group, index, unsynced).map(|segment| (segment, None))
}

/// Whether the newest segment is a promoted file, or the rewrite of one. Such a rewrite does not end where the journal
/// says, so it takes no appends either.
fn was_promoted(group: &Group, segment: &Segment) -> bool {
    if !segment.is_written() {
        return true;
    }
    // `hard.segment` is the end of the group's newest durable segment, as the journal records it.
    let end_in_journal = group.inner.lock().hard.segment;
    end_in_journal.is_some_and(|end| end.first == segment.first && end.promoted)
}

/// The newest segment and its end; `None` also if that end can't be read.
fn newest(core: &Core, group: &Arc<Group>) -> io::Result<Option<(Arc<Segment>, SegmentEnd)>> {
    let newest = directory::newest(core, group)?;
    Ok(newest.and_then(|segment| segment.end(&core.store).ok().map(|end| (segment, end))))
}

/// Seals the newest segment before a new one starts at entry `next`.
pub(crate) fn close_newest(
    core: &Core,
    group: &Arc<Group>,
    next: u64,
    unsynced: &mut UnsyncedWrites,
) -> io::Result<()> {
    let Some((segment, end)) = newest(core, group)? else { return Ok(()) };
    if end.bytes == SEGMENT_HEADER_BYTES {
        return directory::discard(core, group, &segment);
    }
    if end.last.index + 1 != next || !segment.is_written() {
        return Ok(());
    }
    if !can_append(core, &segment, &end)? {
        tracing::error!(segment = %segment.path.display(), "a segment's end is unreadable; starting a new segment");
        return Ok(());
    }
    seal(core, &segment, end, unsynced)
}

/// Closes the newest segment although it is not full and has no successor, so that it can be rewritten.
///
/// The journal records the segment like a promoted segment that was rewritten: the segment takes no more appends, and
/// its end is read from its footer.
pub(crate) fn close_early(core: &Core, group: &Arc<Group>, unsynced: &mut UnsyncedWrites) -> io::Result<()> {
    let Some((segment, end)) = newest(core, group)? else { return Ok(()) };
    let is_open = segment.is_written() && !end.promoted && group.inner.lock().hard.segment == Some(end);
    if is_open && can_append(core, &segment, &end)? {
        seal(core, &segment, end, unsynced)?;
        unsynced.ends.push((Arc::clone(group), SegmentEnd { promoted: true, ..end }));
    }
    Ok(())
}

/// Whether the segment can take an append. That is not so if the file was truncated or its last block is unreadable.
/// Overwriting that block would destroy data that the disk may still return.
fn can_append(core: &Core, segment: &Arc<Segment>, end: &SegmentEnd) -> io::Result<bool> {
    if segment.bytes(&core.store)? < end.bytes {
        return Ok(false);
    }
    match segment.opened(&core.store).map_err(into_io)?.file.read_at(&mut [0], end.bytes - 1) {
        Err(error) if is_unreadable(&error) => Ok(false),
        read => read.map(|_| true),
    }
}

/// Truncates leftovers of an interrupted run after the segment's end, and rewrites an incomplete index.
fn resume(core: &Core, segment: &Arc<Segment>, end: SegmentEnd) -> io::Result<()> {
    let opened = segment.opened(&core.store).map_err(into_io)?;
    // A direct write leaves zeros up to the end of its last block.
    if opened.file.len()? > end.bytes.next_multiple_of(BLOCK) {
        opened.file.set_len(end.bytes)?;
    }

    let points = opened.points.lock();
    let path = segment.index_path();
    let whole = core.vfs.file_len(&path).is_ok_and(|len| len == (points.len() * POINT) as u64);
    if !whole {
        let encoded: Vec<u8> = points.iter().flat_map(|point| point.encode(&segment.salt)).collect();
        core.vfs.open(&path, Open::Fresh)?.write_at(&[IoSlice::new(&encoded)], 0)?;
    }
    Ok(())
}

/// Seals the segment by writing its footer.
fn seal(core: &Core, segment: &Arc<Segment>, end: SegmentEnd, unsynced: &mut UnsyncedWrites) -> io::Result<()> {
    let opened = segment.opened(&core.store).map_err(into_io)?;
    write_footer(&*opened.file, segment.group, &segment.salt, &end)?;
    unsynced.add(core, &segment.path, &opened.file)?;

    // The index and the position file are only hints, and may be missing.
    for path in [segment.index_path(), segment.positions_path()] {
        if let Ok(file) = core.vfs.open(&path, Open::Existing) {
            unsynced.add(core, &path, &file)?;
        }
    }
    Ok(())
}

fn create(core: &Core, group: &Arc<Group>, first: u64, unsynced: &mut UnsyncedWrites) -> io::Result<Arc<Segment>> {
    let dir = &group.segments.dir;
    core.vfs.create_dir_all(dir)?;
    unsynced.dirs.extend([core.groups_dir(), dir.clone()]);

    let segment = Arc::new(Segment::new(dir, group.id, first, Some(SegmentEnd::empty(first))));
    let begun = || {
        core.vfs.open(&segment.index_path(), Open::Fresh)?;
        core.vfs.open(&segment.path, Open::Fresh)?.write_at(&[IoSlice::new(&header(group.id, first))], 0)
    };
    if let Err(error) = begun() {
        // Remove the untracked files, or they would later be mistaken for the real segment at this index.
        let _ = remove(core, &segment);
        return Err(error);
    }

    group.segments.add(Arc::clone(&segment));
    Ok(segment)
}

fn into_io(error: SegmentError) -> io::Error {
    match error {
        SegmentError::Io(error) => error,
        SegmentError::Damaged(location) | SegmentError::BadEntry(_, location) => {
            io::Error::new(io::ErrorKind::InvalidData, format!("{location} is damaged"))
        }
    }
}

const _: () = assert!(HEADER.is_multiple_of(8));
