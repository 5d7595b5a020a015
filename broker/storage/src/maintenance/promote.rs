//! A full journal file in which a few groups have nearly everything becomes a segment of each of them as it is, so that each
//! byte is written once and not twice. What is left of other groups is moved out of it as ever.
//!
//! ```text
//!   journal/0003.journal ─┬─ gets another name for each, groups/G/<first>.<origin>.log, durable ─▶ Retired frames: their
//!                         │  histories have it
//!                         └─ emptied of all others, Freed frame ─▶ loses its first name; the ring gets another file
//! ```
//! Invariants:
//! - the file is never written to again, neither here nor by the ring: a file with two names is no spare, whoever crashed when
//!   ([`crate::journal::ring::JournalFile::is_shared`]);
//! - all entries of such a group that count are committed, and stand in the file in their order, none twice: what a group
//!   has in a file in which anything of it was cut off or written again is moved instead;
//! - a second name that the journal does not know of yet is removed when the group's history is next listed, and so before
//!   the file can be used again.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::retire::retirable_end;
use crate::frame::{HEADER, decode};
use crate::group::Group;
use crate::group::state::GroupState;
use crate::hard_state::SegmentEnd;
use crate::journal::file::{JournalFile, file_name};
use crate::journal::file_size::size_factor;
use crate::segment::directory::{self, remove};
use crate::segment::file::Segment;
use crate::segment::index::{IndexBuilder, IndexPoint};
use crate::segment::origin::{Origin, write_end};
use crate::segment::shared_files::USED_PART;
use crate::segment::writer::{UnsyncedWrites, close_newest};
use crate::shared::Core;
use crate::types::Position;
use crate::vfs::{Open, read_vec};

/// The part of a file, in quarters, that must be theirs: what is others' takes room for as long as a segment lives.
const QUARTERS: u64 = 3;
/// What a group must have in a file, as a part of one of the usual size: less is moved into longer segments, as each is files
/// and memory. Files are made larger where many groups write, so that they have it ([`crate::journal::size`]).
const SHARE_PART: u64 = 128;

/// A group's entries in a journal file, as they will be in the segment.
struct Extent {
    end: SegmentEnd,
    points: Vec<IndexPoint>,
    /// Where the first entry stands, and the last.
    start: u64,
    last: u64,
    /// Of its entries alone.
    bytes: u64,
}

/// Makes `file` a segment of the groups that have much of it, if together they have nearly all.
pub(crate) fn promote(
    core: &Core,
    unsynced: &mut UnsyncedWrites,
    file: &Arc<JournalFile>,
    groups: &[Arc<Group>],
) -> io::Result<bool> {
    // Whoever wants short segments wants old records to go, or to be compacted, in small steps.
    let usual = core.options.file_bytes;
    if !core.options.promote_files || usual > core.options.segment_bytes {
        return Ok(false);
    }
    let least = usual / if core.shared_files.has_capacity() { SHARE_PART } else { USED_PART };
    let mut parts = Vec::new();
    for group in groups.iter().filter(|group| file.is_contiguous(group.id)) {
        let next = directory::next_index(core, group)?;
        let extent = extent(&group.inner.lock(), next, file, core.options.index_interval_bytes);
        parts.extend(extent.map(|extent| (group, extent.bytes)));
    }
    let sizes: Vec<u64> = parts.iter().map(|(_, bytes)| *bytes).collect();
    let factor = size_factor(&sizes, file.bytes, usual, least, QUARTERS);
    let wanted = core.ring.set_size_factor(factor, usual, |bytes| core.has_space_for(bytes));
    // What was begun before files grew is not copied for that: it would take long, and the writer would wait for it.
    let least = least / if core.shared_files.has_capacity() { wanted.div_ceil(file.bytes) } else { 1 };
    parts.retain(|(_, bytes)| *bytes >= least);
    let is_too_long = parts.iter().any(|(_, bytes)| *bytes > core.options.segment_bytes);
    if is_too_long || parts.iter().map(|(_, bytes)| bytes).sum::<u64>() < file.bytes / 4 * QUARTERS {
        return Ok(false);
    }
    for (group, _) in parts {
        let next = directory::next_index(core, group)?;
        let extent = {
            let mut inner = group.inner.lock();
            // What was allowed to move may have been cut off since.
            let extent = extent(&inner, next, file, core.options.index_interval_bytes);
            if let Some(extent) = &extent {
                inner.commit_below(extent.end.last.index + 1);
            }
            extent
        };
        if let Some(extent) = extent {
            link_segment(core, unsynced, file, group, extent)?;
        }
    }
    Ok(true)
}

/// Gives the file another name, with index and end beside it. Nothing of that counts before [`Upkeep::settle`].
fn link_segment(
    core: &Core,
    unsynced: &mut UnsyncedWrites,
    file: &Arc<JournalFile>,
    group: &Arc<Group>,
    extent: Extent,
) -> io::Result<()> {
    let Extent { mut end, points, start, last, bytes } = extent;
    let salt = file.salt();
    let Some(frame) = decode(&read_vec(&*file.file, last, HEADER)?, &salt, last) else {
        return Ok(()); // damaged: it is noticed when the file is emptied
    };
    end.chain = frame.crc;
    let origin = Origin::Journal { slot: file.slot, generation: file.generation, start, bytes };
    let segment = Segment::of(origin, &group.segments.dir, group.id, end.first, Some(end));
    core.vfs.create_dir_all(&group.segments.dir)?;
    remove(core, &segment)?; // of an attempt that has failed
    match core.vfs.link(&core.journal_dir().join(file_name(file.slot)), &segment.path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(error),
        Err(error) => {
            tracing::debug!(%error, "the file system gives no second names: journal files are emptied");
            return Ok(());
        }
    }
    if let Err(error) = write_sidecars(core, unsynced, group, &segment, &end, &points) {
        // Until the history has it, no second name may outlast this: the file may be emptied next time.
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

/// Writes what stands beside a segment that was a journal file, and ends the one before it.
fn write_sidecars(
    core: &Core,
    unsynced: &mut UnsyncedWrites,
    group: &Arc<Group>,
    new: &Segment,
    end: &SegmentEnd,
    points: &[IndexPoint],
) -> io::Result<()> {
    close_newest(core, group, new.first, unsynced)?;
    // A file of that name that was begun in vain would be taken for what replaces this one.
    remove(core, &Segment::new(&group.segments.dir, group.id, new.first, None))?;
    if !points.is_empty() {
        let encoded: Vec<u8> = points.iter().flat_map(|point| point.encode(&new.salt)).collect();
        let index = core.vfs.open(&new.index_path(), Open::Fresh)?;
        index.write_at(&[io::IoSlice::new(&encoded)], 0)?;
        unsynced.add(&index);
    }
    unsynced.add(&write_end(&*core.vfs, &new.end_path(), &new.salt, end)?);
    Ok(())
}

/// What of `file` can be the group's next segment, from entry `next` on; `None` if nothing can.
fn extent(inner: &GroupState, next: u64, file: &JournalFile, interval: u64) -> Option<Extent> {
    let (from, tag) = (inner.slots.base.max(next), file.generation as u32);
    let until = retirable_end(inner, from, tag, |other| other == tag);
    let here = |index: &u64| *index < until && inner.slots.get(*index).is_some_and(|slot| slot.tag == tag);
    let first = *inner.slots.get(from).filter(|_| here(&from))?;
    let begin = SegmentEnd { promoted: true, ..SegmentEnd::empty(from) };
    let mut end = SegmentEnd { bytes: first.pos(), first_mark: first.mark, ..begin };
    let mut indexer = IndexBuilder::new(interval, first.pos(), 0, i64::MIN);
    let (mut points, mut last, mut bytes) = (Vec::new(), first.pos(), 0);
    for index in (from..).take_while(here) {
        let slot = inner.slots.get(index)?;
        if slot.pos() < end.bytes || inner.damaged.contains(&index) {
            return None;
        }
        points.extend(indexer.pass(index, slot.pos(), slot.mark, slot.time_ms));
        (last, end.bytes, bytes) = (slot.pos(), slot.pos() + slot.size(), bytes + slot.size());
        end.last = Position { term: slot.term, index };
        (end.mark, end.max_time_ms) = (slot.mark, end.max_time_ms.max(slot.time_ms));
    }
    Some(Extent { end, points, start: first.pos(), last, bytes })
}
