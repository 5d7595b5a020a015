//! Promotion: hard-links a full journal file as a segment of each of the few groups that nearly fill it, so that their
//! bytes are written once instead of twice. Other groups' entries are retired from it as usual.
//!
//! ```text
//!   journal/0003.journal ─┬─ one synced hard link per group, groups/G/<first>.<origin>.log ─▶ Retired frames
//!                         └─ other entries moved out, Freed frame ─▶ journal name unlinked; the ring gets a new file
//! ```
//! Invariants:
//! - A promoted file is never written again. A file with more than one link never becomes a spare, even after a crash
//!   ([`crate::journal::file::JournalFile::is_shared`]).
//! - A promoted group's live entries are committed and appear in the file in order, once each. If the file holds a
//!   truncation or a relocation of a group, that group's entries are copied instead.
//! - A link that the journal has not recorded is removed when the group's directory is next listed, which happens
//!   before the file can be recycled.
//!
//! The other shares are not copied out as soon as one group leaves a file, because retention removes all shares at
//! nearly the same time.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::retire::retirable_end;
use crate::frame::{HEADER, decode};
use crate::group::Group;
use crate::group::state::GroupState;
use crate::hard_state::SegmentEnd;
use crate::journal::file::{JournalFile, file_name};
use crate::journal::file_size::size_factor;
use crate::page_cache::{Kept, unwanted};
use crate::segment::directory::{self, remove};
use crate::segment::file::Segment;
use crate::segment::index::{IndexBuilder, IndexPoint};
use crate::segment::origin::{Origin, write_end};
use crate::segment::positions::Positions;
use crate::segment::shared_files::USED_PART;
use crate::segment::unsynced::UnsyncedWrites;
use crate::segment::writer::close_newest;
use crate::shared::Core;
use crate::types::Position;
use crate::vfs::{Open, read_vec};

/// How many quarters of a file the promoted groups must fill. The rest of the file wastes disk space for as long as one
/// of its segments exists.
const QUARTERS: u64 = 3;
/// A group needs at least `file_bytes / SHARE_PART` in a file to be promoted. Smaller shares are copied into longer
/// segments, because each segment costs files and memory. When many groups write, journal files grow so that shares
/// reach this size ([`crate::journal::file_size`]).
const SHARE_PART: u64 = 128;

/// A group's entries in a journal file, described as a segment.
struct Extent {
    end: SegmentEnd,
    points: Vec<IndexPoint>,
    positions: Positions,
    /// The offsets of the first and the last entry.
    start: u64,
    last: u64,
    /// Bytes of the group's own frames.
    bytes: u64,
}

/// The bytes of a journal file that one group could promote.
struct Share<'a> {
    group: &'a Arc<Group>,
    bytes: u64,
}

/// The part of a promoted file that should stay in the page cache: the frames of the groups that expect readers.
#[derive(Default)]
pub(crate) struct WantedPages {
    frames: Vec<Range<u64>>,
    /// All links name the same file, so any one segment can stand for it in the page cache's budget.
    segment: Option<Arc<Segment>>,
}

impl WantedPages {
    /// Drops the rest of `file` from the page cache. Copy the other groups' entries first, or they come from the disk.
    pub(crate) fn drop_others(self, core: &Core, file: &JournalFile) {
        let dropped = unwanted(self.frames, file.bytes);
        let bytes = file.bytes.saturating_sub(dropped.iter().map(|range| range.end - range.start).sum());
        dropped.into_iter().for_each(|range| file.file.drop_page_cache(range));
        if let Some(segment) = self.segment {
            core.page_cache.keep(&*core.vfs, Kept { path: segment.path.clone(), end: file.bytes, bytes });
        }
    }
}

/// Promotes `file` for the groups with a large share of it, if those shares together nearly fill the file. Returns
/// `None` if the shares were not enough. Otherwise the caller must sync `unsynced`.
pub(crate) fn promote(
    core: &Core,
    unsynced: &mut UnsyncedWrites,
    file: &Arc<JournalFile>,
    groups: &[Arc<Group>],
) -> io::Result<Option<WantedPages>> {
    // Short segments are configured to get fine-grained retention or compaction, so keep them short.
    if !core.options.promote_files || core.options.file_bytes > core.options.segment_bytes {
        return Ok(None);
    }

    // The tracking of small shares has a limited capacity. Without room there, only large shares are promoted.
    let share_part = if core.shared_files.has_capacity() { SHARE_PART } else { USED_PART };
    let share_bytes_min = core.options.file_bytes / share_part;
    let mut shares = measure_shares(core, file, groups)?;
    let new_file_bytes = resize_new_files(core, file, &shares, share_bytes_min);

    // A file that was created before the ring's files grew has smaller shares, so lower the threshold for it. Copying
    // such a file would take long and stall the writer.
    let growth = if core.shared_files.has_capacity() { new_file_bytes.div_ceil(file.bytes) } else { 1 };
    shares.retain(|share| share.bytes >= share_bytes_min / growth);

    let is_too_long = shares.iter().any(|share| share.bytes > core.options.segment_bytes);
    let promoted_bytes: u64 = shares.iter().map(|share| share.bytes).sum();
    if is_too_long || promoted_bytes < file.bytes / 4 * QUARTERS {
        return Ok(None);
    }

    link_shares(core, unsynced, file, shares).map(Some)
}

/// The shares of the groups whose entries in `file` could become their next segment.
fn measure_shares<'a>(core: &Core, file: &JournalFile, groups: &'a [Arc<Group>]) -> io::Result<Vec<Share<'a>>> {
    let mut shares = Vec::new();
    for group in groups.iter().filter(|group| file.is_contiguous(group.id)) {
        let next = directory::next_index(core, group)?;
        let found = extent(&group.inner.lock(), next, file, core.options.index_interval_bytes);
        if let Some(extent) = found {
            shares.push(Share { group, bytes: extent.bytes });
        }
    }
    Ok(shares)
}

/// Sets the size of new journal files so that shares like those of `file` reach `share_bytes_min`. Returns that size.
fn resize_new_files(core: &Core, file: &JournalFile, shares: &[Share<'_>], share_bytes_min: u64) -> u64 {
    let configured_bytes = core.options.file_bytes;
    let sizes: Vec<u64> = shares.iter().map(|share| share.bytes).collect();
    let factor = size_factor(&sizes, file.bytes, configured_bytes, share_bytes_min, QUARTERS);
    core.ring.set_size_factor(factor, configured_bytes, |bytes| core.has_space_for(bytes))
}

/// Makes each share a segment.
fn link_shares(
    core: &Core,
    unsynced: &mut UnsyncedWrites,
    file: &Arc<JournalFile>,
    shares: Vec<Share<'_>>,
) -> io::Result<WantedPages> {
    let mut wanted = WantedPages::default();
    for Share { group, .. } in shares {
        let next = directory::next_index(core, group)?;
        let extent = {
            let mut inner = group.inner.lock();
            // Entries may have been truncated since the share was measured. Committing them rules that out from now on.
            let extent = extent(&inner, next, file, core.options.index_interval_bytes);
            if let Some(extent) = &extent {
                inner.commit_below(extent.end.last.index + 1);
            }
            extent
        };

        if let Some(extent) = extent {
            let indexes = extent.end.first..extent.end.last.index + 1;
            link_segment(core, unsynced, file, group, extent)?;
            if core.page_cache.wants(group) {
                wanted.segment = group.segments.get(indexes.start).or(wanted.segment);
                wanted.frames.extend(frames(&group.inner.lock(), indexes));
            }
        }
    }
    Ok(wanted)
}

/// The byte ranges of the entries `indexes` in their journal file.
fn frames(inner: &GroupState, indexes: Range<u64>) -> Vec<Range<u64>> {
    indexes.filter_map(|index| inner.slots.get(index)).map(|slot| slot.pos()..slot.pos() + slot.size()).collect()
}

/// Hard-links `file` into the group's directory and writes the segment's `.index` and `.end` files. The segment is not
/// durable until the caller syncs `unsynced`.
fn link_segment(
    core: &Core,
    unsynced: &mut UnsyncedWrites,
    file: &Arc<JournalFile>,
    group: &Arc<Group>,
    extent: Extent,
) -> io::Result<()> {
    let Extent { mut end, points, positions, start, last, bytes } = extent;
    let salt = file.salt();
    let Some(frame) = decode(&read_vec(&*file.file, last, HEADER)?, &salt, last) else {
        return Ok(()); // damaged: retirement will detect it
    };
    end.chain = frame.crc;

    let origin = Origin::Journal { slot: file.slot, generation: file.generation, start, bytes };
    let segment = Segment::of(origin, &group.segments.dir, group.id, end.first, Some(end));

    core.vfs.create_dir_all(&group.segments.dir)?;
    remove(core, &segment)?; // left by a failed attempt
    match core.vfs.link(&core.journal_dir().join(file_name(file.slot)), &segment.path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(error),
        Err(error) => {
            tracing::debug!(%error, "cannot create a hard link: copying the journal file's entries instead");
            return Ok(());
        }
    }

    if let Err(error) = write_sidecars(core, unsynced, group, &segment, &end, (&points, &positions)) {
        // Remove the link, since the segment is not registered: the next attempt may recycle the file.
        remove(core, &segment)?;
        return Err(error);
    }

    unsynced.dirs.extend([core.groups_dir(), group.segments.dir.clone()]);
    unsynced.ends.push((Arc::clone(group), end));
    core.track_share(&segment);
    group.segments.add(Arc::new(segment));
    core.stats.promoted_bytes.fetch_add(bytes, Relaxed);
    Ok(())
}

/// Seals the previous segment and writes the `.index`, `.positions` and `.end` files of the promoted segment `new`.
fn write_sidecars(
    core: &Core,
    unsynced: &mut UnsyncedWrites,
    group: &Arc<Group>,
    new: &Segment,
    end: &SegmentEnd,
    (points, positions): (&[IndexPoint], &Positions),
) -> io::Result<()> {
    close_newest(core, group, new.first, unsynced)?;
    // A leftover file with this first index would be mistaken for a rewrite of the promoted segment.
    remove(core, &Segment::new(&group.segments.dir, group.id, new.first, None))?;

    if !points.is_empty() {
        let encoded: Vec<u8> = points.iter().flat_map(|point| point.encode(&new.salt)).collect();
        let index = core.vfs.open(&new.index_path(), Open::Fresh)?;
        index.write_at(&[io::IoSlice::new(&encoded)], 0)?;
        unsynced.add(core, &new.index_path(), &index)?;
    }

    if group.segments.has_positions.load(Relaxed) {
        let positions_file = positions.write(&*core.vfs, new, new.first)?;
        unsynced.add(core, &new.positions_path(), &positions_file)?;
    }

    let end_file = write_end(&*core.vfs, &new.end_path(), &new.salt, end)?;
    unsynced.add(core, &new.end_path(), &end_file)
}

/// The part of `file` that can become the group's next segment, starting at entry `next`. `None` if there is none.
///
/// A slot is an entry's location in the journal, and its `tag` names the file. Entries below `slots.base` have left the
/// journal, and `next` is higher if segments have entries that the journal has not recorded as moved yet.
/// `retirable_end` limits the part to entries that are durable, and committed or allowed to count as committed.
fn extent(inner: &GroupState, next: u64, file: &JournalFile, interval: u64) -> Option<Extent> {
    let from = inner.slots.base.max(next);
    let tag = file.generation as u32;
    let until = retirable_end(inner, from, tag, |other| other == tag);
    let is_promotable = |index: &u64| *index < until && inner.slots.get(*index).is_some_and(|slot| slot.tag == tag);
    if !is_promotable(&from) {
        return None;
    }
    let first = *inner.slots.get(from)?;

    let begin = SegmentEnd { promoted: true, ..SegmentEnd::empty(from) };
    let mut end = SegmentEnd { bytes: first.pos(), first_mark: first.mark, ..begin };
    let mut indexer = IndexBuilder::new(interval, first.pos(), 0, i64::MIN);
    let mut points = Vec::new();
    let mut positions = Positions::default();
    let mut last = first.pos();
    let mut bytes = 0;

    for index in (from..).take_while(is_promotable) {
        let slot = inner.slots.get(index)?;
        let is_out_of_order = slot.pos() < end.bytes;
        if is_out_of_order || inner.damaged.contains(&index) {
            return None;
        }

        let point = indexer.pass(index, slot.pos(), slot.mark, slot.time_ms);
        points.extend(point);
        positions.push(slot.pos());

        last = slot.pos();
        end.bytes = slot.pos() + slot.size();
        bytes += slot.size();
        end.last = Position { term: slot.term, index };
        end.mark = slot.mark;
        end.max_time_ms = end.max_time_ms.max(slot.time_ms);
    }

    Some(Extent { end, points, positions, start: first.pos(), last, bytes })
}
