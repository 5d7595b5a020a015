//! Verifies a segment from its first byte to its last, and computes the bytes that repair each damaged range.
//!
//! ```text
//!   ... frame 6 │ frame 7: valid header, bad payload │ frame 8 │ ▒▒▒▒ 9, 10, 11: unreadable ▒▒▒▒ │ frame 12 ...
//!               └ length and checksum of the payload └ checksum of frame 8  checksum of frame 11 ┘
//! ```
//! The surviving checksums verify another replica's copy: it fits only if it reproduces the original bytes. So a range
//! is repaired in place, and a concurrent reader sees either damage or the correct bytes. If no copy fits, for example
//! after compaction, the segment is rewritten instead.
//!
//! Each frame's header holds the checksum of the previous header, which forms a *chain*. A segment is either *written*
//! for one group, or promoted, with the frames of other groups in between.

use std::io;

use bytes::Bytes;

use super::file::{Segment, footer_bytes, header};
use crate::frame::{FileSalt, FrameHeader, HEADER, Kind, padding};
use crate::hard_state::SegmentEnd;
use crate::scan::{Found, Scanner};
use crate::types::{Entry, GroupId, Position};
use crate::vfs::{VfsFile, read_vec};

/// What a damaged range has lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// Only these bytes, which can be derived from the rest of the file.
    Known(Vec<u8>),
    /// The footer, which can also be derived from the rest of the file. The footer ends the file.
    Footer(Vec<u8>),
    /// An entry's payload. The entry's header is intact.
    Payload(FrameHeader),
    /// All bytes up to offset `to`, which held the entries below `next`. `last` is the header checksum of the last lost
    /// frame.
    Frames { next: u64, to: u64, last: u32 },
}

/// A damaged part of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DamagedRange {
    /// The first affected entry.
    pub(crate) at: Cursor,
    pub(crate) loss: Loss,
}

/// A position in a segment: an entry's index and offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) index: u64,
    pub(crate) pos: u64,
    /// The previous frame's header crc, if known.
    pub(crate) chain: Option<u32>,
}

/// The result of one verification step.
#[derive(Debug)]
pub(crate) struct VerifyProgress {
    /// Where to continue.
    pub(crate) next: Cursor,
    pub(crate) damage: Option<DamagedRange>,
    pub(crate) read_bytes: u64,
}

/// Verifies about `bytes` of the frames between `at` and `end`. Stops at the first damaged range.
///
/// The periodic scrub and the inspection of a stopped node call this in steps, each from the last result's `next`.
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

/// Checks that each frame is intact and has the next index. Returns where to continue, and the first damage, if any.
fn verify_frames(
    scanner: &mut Scanner<'_>,
    segment: &Segment,
    mut at: Cursor,
    end: &SegmentEnd,
    bytes: u64,
) -> io::Result<(Cursor, Option<DamagedRange>)> {
    let mut checked_bytes = 0;
    while at.pos < end.bytes && checked_bytes < bytes {
        let found = scanner.next()?;
        checked_bytes += scanner.pos() - scanner.found_at();
        // If the scanner could correct a damaged header, the correct bytes must still be written back.
        let header_loss = scanner.take_corrected().map(|(_, header)| Loss::Known(header.to_vec()));

        let loss = match found {
            Found::Frame(read, _) if read.head.index == at.index => header_loss,
            Found::BadPayload(read) if read.head.index == at.index => Some(Loss::Payload(read.head)),
            _ => {
                // The expected frame is not here, so it is not known where the next one starts.
                let (resume_at, damage) = skip_to_valid_frame(scanner, segment, at, end)?;
                checked_bytes += scanner.pos() - scanner.found_at();
                if damage.is_some() {
                    return Ok((resume_at, damage));
                }
                at = resume_at;
                continue;
            }
        };

        let after_frame = Cursor { index: at.index + 1, pos: scanner.pos(), chain: scanner.prev().or(at.chain) };
        if let Some(loss) = loss {
            let frame = Cursor { index: at.index, pos: scanner.found_at(), chain: scanner.found_prev() };
            return Ok((after_frame, Some(DamagedRange { at: frame, loss })));
        }
        at = after_frame;
    }
    Ok((at, None))
}

/// Moves to the group's next valid frame, or to the segment's end. Returns that position, and the damage from `at` to
/// there. The damage is `None` if it has hit only the frames of other groups.
fn skip_to_valid_frame(
    scanner: &mut Scanner<'_>,
    segment: &Segment,
    at: Cursor,
    end: &SegmentEnd,
) -> io::Result<(Cursor, Option<DamagedRange>)> {
    let (next_index, last_lost_crc) = match scanner.resync()? {
        Some(valid) => (valid.head.index, valid.prev),
        None => (end.last.index + 1, end.chain),
    };
    let pos = scanner.pos();

    let is_promoted = !segment.is_written();
    if is_promoted && next_index == at.index {
        return Ok((Cursor { index: next_index, pos, chain: None }, None));
    }

    let damage = DamagedRange { at, loss: Loss::Frames { next: next_index, to: pos, last: last_lost_crc } };
    Ok((Cursor { index: next_index, pos, chain: Some(last_lost_crc) }, Some(damage)))
}

/// Finds the end of a segment without a footer: the end of the last valid frame in the file's `len` bytes. `None` if
/// there is no such frame.
pub(super) fn scan_for_end(file: &dyn VfsFile, segment: &Segment, len: u64) -> io::Result<Option<SegmentEnd>> {
    let mut found: Option<SegmentEnd> = None;
    let first = segment.first;
    let mut scanner = segment.scan(file, Cursor { chain: None, ..segment.start() }, len);

    // In a promoted file, entries that were never committed may follow the segment's own.
    let mut bytes_left = segment.origin.frame_bytes().unwrap_or(u64::MAX);
    while scanner.pos() < len && bytes_left > 0 {
        let read = match scanner.next()? {
            Found::Frame(read, _) | Found::BadPayload(read) => read,
            Found::Bad => {
                scanner.resync()?;
                continue;
            }
        };
        let head = read.head;
        if head.kind != Kind::Entry {
            break; // the remains of the footer
        }

        bytes_left = bytes_left.saturating_sub(head.size());

        // An unreadable entry may have any time, and a search by time must not pass its segment.
        let expected_index = found.map_or(first, |end| end.last.index.saturating_add(1));
        let time_ms = if head.index == expected_index { head.time_ms } else { i64::MAX };

        let begin = || SegmentEnd { first_mark: head.mark, ..SegmentEnd::empty(first) };
        let end = found.get_or_insert_with(begin);
        end.bytes = scanner.pos();
        end.chain = read.crc;
        end.mark = head.mark;
        end.last = Position { term: head.term, index: head.index };
        end.max_time_ms = end.max_time_ms.max(time_ms);
    }

    // If the truncation cut into the last payload, that entry is lost too.
    Ok(found.filter(|end| end.bytes <= len && end.last.index < u64::MAX))
}

/// Verifies the file header and, if the segment is sealed, the footer.
pub(crate) fn verify_header_and_footer(
    segment: &Segment,
    file: &dyn VfsFile,
    end: &SegmentEnd,
    sealed: bool,
) -> io::Result<Vec<DamagedRange>> {
    let mut ranges = Vec::new();
    if !segment.is_written() {
        return Ok(ranges); // a promoted file has no segment header or footer
    }

    let at = |pos: u64| Cursor { index: segment.first, pos, chain: None };
    let head = header(segment.group, segment.first).to_vec();
    if read_vec(file, 0, head.len())? != head {
        ranges.push(DamagedRange { at: at(0), loss: Loss::Known(head) });
    }

    if sealed {
        let footer = footer_bytes(segment.group, &segment.salt, end);
        // Read one extra byte to check that the footer ends the file.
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

    /// The missing entries, and their term if it is known.
    pub(crate) fn missing_entries(&self) -> Option<(std::ops::Range<u64>, Option<u64>)> {
        match &self.loss {
            Loss::Known(_) | Loss::Footer(_) => None,
            Loss::Payload(head) => Some((self.at.index..self.at.index + 1, Some(head.term))),
            Loss::Frames { next, .. } => Some((self.at.index..*next, None)),
        }
    }

    /// The offset and bytes that repair the range, or `None` if `entries` do not reproduce the original.
    /// [`Loss::Known`] needs no entries.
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
                // Encode the entries as the writer did. That needs the checksum of the frame before the range.
                let mut at =
                    SegmentEnd { bytes: self.at.pos, chain: self.at.chain?, ..SegmentEnd::empty(self.at.index) };
                let mut bytes = Vec::new();
                for (index, entry) in (self.at.index..).zip(entries) {
                    if entry.index != index || at.bytes >= *to {
                        return None;
                    }
                    let frame_header = at.extend(&FrameHeader::of_entry(Kind::Entry, group, entry), salt);
                    bytes.extend_from_slice(&frame_header);
                    bytes.extend_from_slice(&entry.payload);
                    bytes.extend_from_slice(padding(entry.payload.len()));
                }

                // The last checksum depends on all frames before it, so a match proves the whole range.
                let fills_range = self.at.index + entries.len() as u64 == *next && at.bytes == *to;
                if !fills_range || at.chain != *last {
                    return None;
                }
                Some((self.at.pos, bytes.into()))
            }
        }
    }
}
