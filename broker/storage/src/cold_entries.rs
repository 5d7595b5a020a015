//! Reads whole entries of a backlog with direct I/O, for a partition that has a Raft group of its own.
//!
//! The sparse index has the offset of each entry that follows a long one, so a run of long entries needs no scan. Only
//! their headers go through the page cache. A scan would make the kernel read ahead, in a promoted file also over the
//! entries of other groups.
//!
//! Nothing here reports damage or an error. The caller then makes an ordinary read, which repairs or names the cause.

use std::ops::Range;

use crate::cold::ColdReader;
use crate::frame::{FrameHeader, HEADER, Kind, decode};
use crate::segment::file::{Opened, Segment};
use crate::segment::reader::ReadRange;
use crate::segment::view::segment_of;
use crate::types::Entry;
use crate::vfs::read_vec;

/// The first entries of `range` that are long and not cached, verified. Plans to read the next ones ahead. Blocks.
pub(crate) fn read(reader: &mut ColdReader, range: ReadRange) -> Option<Vec<Entry>> {
    let (segment, _) = segment_of(&reader.core, &reader.group, range.from).ok()??;
    let opened = segment.opened(&reader.core.store).ok()?;
    let last = segment.end(&reader.core.store).ok()?.last.index;
    let indexes = range.from..range.to.min(last + 1);

    let mut entries = Vec::new();
    for (header, place) in frames(&segment, &opened, indexes.clone(), range.bytes) {
        let Ok(payload) = reader.read(&segment, &opened, &place) else { break };
        if crc32fast::hash(&payload) != header.payload_crc {
            break;
        }

        segment.set_hint(header.index + 1, place.start - HEADER as u64 + header.size());
        entries.push(header.entry(payload));
    }
    let next = entries.last()?.index + 1;

    for (_, place) in frames(&segment, &opened, next..indexes.end, range.bytes) {
        if reader.plan_ahead(&segment, &opened, &place).is_err() {
            break;
        }
    }
    Some(entries)
}

/// The header and the payload's place of consecutive entries, for as long as their offsets are known: as many as fit
/// into `max_bytes`, but at least one.
fn frames<'a>(
    segment: &'a Segment,
    opened: &'a Opened,
    indexes: Range<u64>,
    max_bytes: usize,
) -> impl Iterator<Item = (FrameHeader, Range<u64>)> + 'a {
    let first = indexes.start;
    let mut bytes = 0;
    indexes.map_while(move |index| {
        let offset = segment.offset_of(opened, index)?;
        let encoded = read_vec(&*opened.file, offset, HEADER).ok()?;
        let header = decode(&encoded, &segment.salt, offset)?.head;
        if (header.group, header.kind, header.index) != (segment.group, Kind::Entry, index) {
            return None;
        }

        bytes += header.len as usize;
        let start = offset + HEADER as u64;
        (index == first || bytes <= max_bytes).then_some((header, start..start + u64::from(header.len)))
    })
}
