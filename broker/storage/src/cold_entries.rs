//! Reads whole entries of a backlog with direct I/O, for a partition that has a Raft group of its own.
//!
//! The sparse index has the offset of each entry that follows a long one, so a run of long entries needs no scan. Only
//! their headers go through the page cache. A scan would make the kernel read ahead, in a promoted file also over the
//! entries of other groups.
//!
//! Nothing here reports damage or an error. The caller then makes an ordinary read, which repairs or names the cause.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::cold::ColdReader;
use crate::frame::{FrameHeader, HEADER};
use crate::hard_state::SegmentEnd;
use crate::read::locate;
use crate::segment::file::{Opened, Segment};
use crate::segment::reader::{ReadRange, header_without_scan};
use crate::shared::Core;
use crate::types::Entry;
use crate::vfs::Residency;

/// The most short entries that one read takes between long ones. A scan is cheaper for a longer run.
const SHORT_ENTRIES_MAX: usize = 8;

/// The first entries of `range`, verified, if they are long and not cached. Blocks.
///
/// If the reader's `previous` read has missed too, short entries don't end the run, and the next entries are planned to
/// be read ahead. A lookup reads only once, and what it read ahead would take the place of a consumer's entries.
pub(crate) fn read(reader: &mut ColdReader, range: ReadRange, previous: Residency) -> Option<Vec<Entry>> {
    let (segment, range) = locate(&reader.core, &reader.group, range).ok()??;
    let opened = segment.opened(&reader.core.store).ok()?;
    let end = segment.end(&reader.core.store).ok()?;
    let source = Source { segment, opened, end };
    let is_in_backlog = previous == Residency::Missed;

    let mut entries = Vec::new();
    let mut short_count = 0;
    for (header, place) in source.frames(range) {
        let payload = match reader.read(&source.segment, &source.opened, &place) {
            Err(Residency::Unknown) if is_in_backlog && short_count < SHORT_ENTRIES_MAX => {
                short_count += 1;
                source.read_buffered(&reader.core, &place)
            }
            direct => direct.ok(),
        };
        let Some(payload) = payload.filter(|payload| crc32fast::hash(payload) == header.payload_crc) else { break };

        source.segment.set_hint(header.index + 1, place.start - HEADER as u64 + header.size());
        entries.push(header.entry(payload));
    }
    let next = entries.last()?.index + 1;

    if is_in_backlog {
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
    /// The header and the payload's place of the consecutive entries that can be found without a scan: as many as fit
    /// into the budget, but at least one.
    fn frames(&self, range: ReadRange) -> impl Iterator<Item = (FrameHeader, Range<u64>)> {
        let mut bytes = 0;
        (range.from..range.to).map_while(move |index| {
            let (header, offset) = header_without_scan(&self.segment, &self.opened, &self.end, index)?;
            let start = offset + HEADER as u64;
            bytes += header.len as usize;
            (index == range.from || bytes <= range.bytes).then_some((header, start..start + u64::from(header.len)))
        })
    }

    /// Reads through the page cache, without the kernel's read-ahead.
    fn read_buffered(&self, core: &Core, place: &Range<u64>) -> Option<Bytes> {
        let len = place.end - place.start;
        // A miss of the next header would start that read-ahead too.
        self.opened.file.prefetch(place.start, len + 2 * HEADER as u64);
        core.buffers.read(&*self.opened.file, place.start, len as usize).ok()
    }
}
