//! Going over a segment from its first byte to its last: what of it is not as it was written, and which bytes belong there.
//!
//! ```text
//!   ... frame 6 │ frame 7: header whole, payload not │ frame 8 │ ▒▒▒▒ 9, 10, 11: nothing to be made out ▒▒▒▒ │ frame 12 ...
//!               └ length and checksum of the payload            └ checksum of frame 8          checksum of frame 11 ┘
//! ```
//! Whatever an entry from another replica is worth is proved by what is left here: it fits into the hole only when it
//! gives the very bytes that stood there. So a hole is filled in place, and whoever reads the file meanwhile finds either
//! damage or the right bytes. Where nothing fits (a copy that was compacted), the file is written anew instead.

use std::io;

use bytes::Bytes;

use super::file::{Segment, footer_bytes, header};
use crate::frame::{FileSalt, FrameHeader, HEADER, Kind, padding};
use crate::hard_state::SegmentEnd;
use crate::scan::{Found, Scanner};
use crate::types::{Entry, GroupId, Position};
use crate::vfs::{VfsFile, read_vec};

/// What is missing at a place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// Nothing but these bytes, which follow from the others.
    Known(Vec<u8>),
    /// The same, and they end the file.
    Footer(Vec<u8>),
    /// The payload of an entry; its header is whole.
    Payload(FrameHeader),
    /// Everything up to `to`: the entries below `next`. `last` is the header checksum of the last of them.
    Frames { next: u64, to: u64, last: u32 },
}

/// A place where a segment is not as it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DamagedRange {
    /// The entry there, or the first of them.
    pub(crate) at: Cursor,
    pub(crate) loss: Loss,
}

/// Where a survey goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) index: u64,
    pub(crate) pos: u64,
    /// Header checksum of the frame before, where it is known.
    pub(crate) chain: Option<u32>,
}

/// How far one has come in a segment.
#[derive(Debug)]
pub(crate) struct VerifyProgress {
    /// Where to go on.
    pub(crate) next: Cursor,
    pub(crate) damage: Option<DamagedRange>,
    pub(crate) read_bytes: u64,
}

/// Looks at the segment's frames from `at` to `end`, about `bytes` of them, or up to the first hole.
pub(crate) fn verify(
    file: &dyn VfsFile,
    segment: &Segment,
    at: Cursor,
    end: &SegmentEnd,
    bytes: u64,
) -> io::Result<VerifyProgress> {
    let mut scanner = segment.scan(file, at, end.bytes).reading(bytes);
    let (next, damage) = verify_frames(&mut scanner, segment, at, end, bytes)?;
    Ok(VerifyProgress { next, damage, read_bytes: scanner.read_bytes() })
}

fn verify_frames(
    scanner: &mut Scanner<'_>,
    segment: &Segment,
    mut at: Cursor,
    end: &SegmentEnd,
    bytes: u64,
) -> io::Result<(Cursor, Option<DamagedRange>)> {
    let mut seen = 0;
    while at.pos < end.bytes && seen < bytes {
        let found = scanner.next()?;
        seen += scanner.pos() - scanner.found_at();
        let corrected = scanner.take_corrected().map(|(_, header)| Loss::Known(header.to_vec()));
        let loss = match found {
            Found::Frame(read, _) if read.head.index == at.index => corrected,
            Found::BadPayload(read) if read.head.index == at.index => Some(Loss::Payload(read.head)),
            _ => {
                let next = scanner.resync()?;
                seen += scanner.pos() - scanner.found_at();
                let (next, last) = next.map_or((end.last.index + 1, end.chain), |read| (read.head.index, read.prev));
                if next == at.index && !segment.is_written() {
                    at = Cursor { pos: scanner.pos(), chain: None, ..at }; // it was another group's
                    continue;
                }
                let damage = DamagedRange { at, loss: Loss::Frames { next, to: scanner.pos(), last } };
                return Ok((Cursor { index: next, pos: scanner.pos(), chain: Some(last) }, Some(damage)));
            }
        };
        let damage = loss.map(|loss| DamagedRange {
            at: Cursor { index: at.index, pos: scanner.found_at(), chain: scanner.found_prev() },
            loss,
        });
        at = Cursor { index: at.index + 1, pos: scanner.pos(), chain: scanner.prev().or(at.chain) };
        if damage.is_some() {
            return Ok((at, damage));
        }
    }
    Ok((at, None))
}

/// The end of a segment that has lost its footer: behind the last frame that can be made out in its `len` bytes. `None` when
/// there is none.
pub(super) fn scan_for_end(file: &dyn VfsFile, segment: &Segment, len: u64) -> io::Result<Option<SegmentEnd>> {
    let (mut found, first): (Option<SegmentEnd>, _) = (None, segment.first);
    let mut scanner = segment.scan(file, Cursor { chain: None, ..segment.start() }, len);
    while scanner.pos() < len {
        let read = match scanner.next()? {
            Found::Frame(read, _) | Found::BadPayload(read) => read,
            Found::Bad => {
                scanner.resync()?;
                continue;
            }
        };
        let head = read.head;
        if head.kind != Kind::Entry {
            break; // what is left of the footer
        }
        let begin = || SegmentEnd { first_mark: head.mark, ..SegmentEnd::empty(first) };
        let end = found.get_or_insert_with(begin);
        (end.bytes, end.chain, end.mark) = (scanner.pos(), read.crc, head.mark);
        end.last = Position { term: head.term, index: head.index };
        end.max_time_ms = end.max_time_ms.max(head.time_ms);
    }
    // The last payload may have been cut off with the rest: its entry is as lost as what followed.
    Ok(found.filter(|end| end.bytes <= len && end.last.index < u64::MAX))
}

/// What is wrong with a file around its frames: its head, and its footer if it is sealed.
pub(crate) fn verify_header_and_footer(
    segment: &Segment,
    file: &dyn VfsFile,
    end: &SegmentEnd,
    sealed: bool,
) -> io::Result<Vec<DamagedRange>> {
    let mut ranges = Vec::new();
    if !segment.is_written() {
        return Ok(ranges); // the journal's, and nobody's
    }
    let at = |pos: u64| Cursor { index: segment.first, pos, chain: None };
    let head = header(segment.group, segment.first).to_vec();
    if read_vec(file, 0, head.len())? != head {
        ranges.push(DamagedRange { at: at(0), loss: Loss::Known(head) });
    }
    if sealed {
        let footer = footer_bytes(segment.group, &segment.salt, end);
        // A byte more: nothing may stand behind it.
        if read_vec(file, end.bytes, footer.len() + 1)? != footer {
            ranges.push(DamagedRange { at: at(end.bytes), loss: Loss::Footer(footer) });
        }
    }
    Ok(ranges)
}

impl DamagedRange {
    pub(crate) fn is_footer(&self) -> bool {
        matches!(self.loss, Loss::Footer(_))
    }

    /// The entries that are missing, and their term where it is known.
    pub(crate) fn missing_entries(&self) -> Option<(std::ops::Range<u64>, Option<u64>)> {
        match &self.loss {
            Loss::Known(_) | Loss::Footer(_) => None,
            Loss::Payload(head) => Some((self.at.index..self.at.index + 1, Some(head.term))),
            Loss::Frames { next, .. } => Some((self.at.index..*next, None)),
        }
    }

    /// Position and bytes that make it whole; `None` when the entries (none for [`Loss::Known`]) do not give what stood there.
    pub(crate) fn fill(&self, group: GroupId, salt: &FileSalt, entries: &[Entry]) -> Option<(u64, Bytes)> {
        match (&self.loss, entries) {
            (Loss::Known(right) | Loss::Footer(right), _) => Some((self.at.pos, right.clone().into())),
            (Loss::Payload(head), [entry]) => {
                let other = FrameHeader::of_entry(Kind::Entry, group, entry);
                let same = |head: &FrameHeader| (head.term, head.index, head.head_len, head.len, head.payload_crc);
                (same(&other) == same(head)).then(|| (self.at.pos + HEADER as u64, entry.payload.clone()))
            }
            (Loss::Payload(_), _) => None,
            (Loss::Frames { next, to, last }, entries) => {
                let mut at =
                    SegmentEnd { bytes: self.at.pos, chain: self.at.chain?, ..SegmentEnd::empty(self.at.index) };
                let mut bytes = Vec::new();
                for (index, entry) in (self.at.index..).zip(entries) {
                    if entry.index != index || at.bytes >= *to {
                        return None;
                    }
                    bytes.extend_from_slice(&at.extend(&FrameHeader::of_entry(Kind::Entry, group, entry), salt));
                    bytes.extend_from_slice(&entry.payload);
                    bytes.extend_from_slice(padding(entry.payload.len()));
                }
                let whole = self.at.index + entries.len() as u64 == *next && at.bytes == *to && at.chain == *last;
                whole.then(|| (self.at.pos, bytes.into()))
            }
        }
    }
}
