//! Reads whole entries of a backlog with direct I/O, for a partition that has a Raft group of its own.
//!
//! The sparse index has the offset of each entry that follows a long one, so a run of long entries needs no scan. Only
//! their headers go through the page cache. A scan would make the kernel read ahead, in a promoted file also over the
//! entries of other groups.
//!
//! Nothing here reports damage or an error. The caller then makes an ordinary read, which repairs or names the cause.

use std::ops::Range;
use std::sync::Arc;

use crate::cold::ColdReader;
use crate::frame::{FrameHeader, HEADER, Kind, decode};
use crate::hard_state::SegmentEnd;
use crate::read::locate;
use crate::segment::file::{Opened, Segment};
use crate::segment::reader::ReadRange;
use crate::types::Entry;
use crate::vfs::read_vec;

/// The first entries of `range` that are long and not cached, verified. With `reads_ahead`, the reader also plans to
/// read the next ones. Blocks.
pub(crate) fn read(reader: &mut ColdReader, range: ReadRange, reads_ahead: bool) -> Option<Vec<Entry>> {
    let (segment, range) = locate(&reader.core, &reader.group, range).ok()??;
    let opened = segment.opened(&reader.core.store).ok()?;
    let end = segment.end(&reader.core.store).ok()?;
    let source = Source { segment, opened, end };

    let mut entries = Vec::new();
    for (header, place) in source.frames(range) {
        let Ok(payload) = reader.read(&source.segment, &source.opened, &place) else { break };
        if crc32fast::hash(&payload) != header.payload_crc {
            break;
        }

        source.segment.set_hint(header.index + 1, place.start - HEADER as u64 + header.size());
        entries.push(header.entry(payload));
    }
    let next = entries.last()?.index + 1;

    if reads_ahead {
        for (_, place) in source.frames(ReadRange { from: next, ..range }) {
            if reader.plan_ahead(&source.segment, &source.opened, &place).is_err() {
                break;
            }
        }
    }
    Some(entries)
}

/// An open segment.
struct Source {
    segment: Arc<Segment>,
    opened: Arc<Opened>,
    end: SegmentEnd,
}

impl Source {
    /// The consecutive frames that can be found without a scan: as many as fit into the budget, but at least one.
    fn frames(&self, range: ReadRange) -> impl Iterator<Item = (FrameHeader, Range<u64>)> {
        let mut bytes = 0;
        (range.from..range.to.min(self.end.last.index + 1)).map_while(move |index| {
            let (header, place) = self.frame(index)?;
            bytes += header.len as usize;
            (index == range.from || bytes <= range.bytes).then_some((header, place))
        })
    }

    /// The header of entry `index`, and the place of its payload.
    fn frame(&self, index: u64) -> Option<(FrameHeader, Range<u64>)> {
        let offset = self.segment.offset_of(&self.opened, index)?;
        let encoded = read_vec(&*self.opened.file, offset, HEADER).ok()?;
        let header = decode(&encoded, &self.segment.salt, offset)?.head;

        let is_wanted = (header.group, header.kind, header.index) == (self.segment.group, Kind::Entry, index);
        let is_within = offset + header.size() <= self.end.bytes;
        let start = offset + HEADER as u64;
        (is_wanted && is_within).then_some((header, start..start + u64::from(header.len)))
    }
}
