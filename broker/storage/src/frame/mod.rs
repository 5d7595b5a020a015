//! The frame: the record format of both the journal and the segments.
//!
//! All numbers are little-endian. A frame starts at a multiple of 8 and is zero-padded to a multiple of 8.
//!
//! ```text
//!  off size field
//!    0   4  header crc   CRC-32 of (file salt, position in the file, bytes 4..72)
//!    4   4  prev         header crc of the frame before it in this file (of the file header, for the first)
//!    8   4  tag          low half of the file's generation (journal) or first index (segment)
//!   12   4  synced / 8   how far this file was durable when the frame was written (journal; 0 in segments)
//!   16   4  len          payload bytes
//!   20   4  payload crc  CRC-32 of the payload alone: computed once, valid in journal and segment
//!   24   1  kind         see [`Kind`]
//!   25   1  subtype      the caller's kind for entries; flags for other kinds
//!   26   2  zero
//!   28   4  head len     leading payload bytes that make the head
//!   32   8  group
//!   40   8  term
//!   48   8  index
//!   56   8  mark
//!   64   8  time
//!   72  len payload, then zeros up to a multiple of 8
//! ```
//!
//! Invariants: a frame is accepted only in the file generation, at the offset and after the frame that it was written
//! for, so recycled, misplaced or reordered blocks never pass. Lengths are checked against the file's end before they
//! are used to read or allocate.

use bytes::Bytes;

use crate::types::{Entry, GroupId, INDEX_LIMIT};

pub(crate) mod correct;

/// Bytes of a frame header.
pub(crate) const HEADER: usize = 72;
/// Frames start at multiples of this.
pub(crate) const ALIGN: usize = 8;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// A new entry.
    Entry = 1,
    /// An entry written again, because its old file is about to be recycled or its old copy is damaged.
    Relocated = 2,
    /// Drops the entries above `index` (all entries if the subtype is 0). Term and mark are those of entry `index`.
    Truncate = 3,
    /// A vote: the term, the node in `index`, and subtype 1 if committed.
    Vote = 4,
    /// Committed position.
    Committed = 5,
    /// Everything up to the position is purged.
    Purge = 6,
    /// Entries up to the segment end in the payload now live in segments.
    Retired = 7,
    /// The group is removed: permanently, or with a replica tombstone if the subtype is 1.
    Remove = 8,
    /// A removed group's files are deleted.
    Forget = 9,
    /// Journal files up to generation `index` can be recycled.
    Freed = 10,
    /// The engine was opened for the `index`-th time. Subtype 1 marks the clean shutdown of that run.
    Opened = 11,
    /// Last frame of a journal file.
    Seal = 12,
    /// Last frame of a sealed segment.
    Footer = 13,
    /// Filler up to a block boundary, for direct I/O. The writer also uses an empty Pad frame to confirm the last
    /// batch.
    Pad = 14,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Kind> {
        use Kind::*;
        const ALL: [Kind; 14] = [
            Entry, Relocated, Truncate, Vote, Committed, Purge, Retired, Remove, Forget, Freed, Opened, Seal, Footer,
            Pad,
        ];
        ALL.get(byte.checked_sub(1)? as usize).copied()
    }
}

/// Binds a frame to its file: mixed into every header checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileSalt {
    seed: u32,
    tag: u32,
}

impl FileSalt {
    /// The salt of a journal file: `slot` identifies the file and `generation` its current use.
    pub(crate) fn journal(slot: u32, generation: u64) -> FileSalt {
        FileSalt { seed: digest(b"journal.", slot.into(), generation), tag: generation as u32 }
    }

    /// The salt of a segment file.
    pub(crate) fn segment(group: GroupId, first: u64) -> FileSalt {
        FileSalt { seed: digest(b"segment.", group.0, first), tag: first as u32 }
    }

    /// The tag in each of this file's frames, which can be checked without computing a checksum.
    pub(crate) fn tag(&self) -> u32 {
        self.tag
    }

    /// The checksum of `bytes` at offset `pos` of this file.
    pub(crate) fn crc(&self, pos: u64, bytes: &[u8]) -> u32 {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.seed);
        hasher.update(&pos.to_le_bytes());
        hasher.update(bytes);
        hasher.finalize()
    }
}

fn digest(what: &[u8; 8], a: u64, b: u64) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(what);
    hasher.update(&a.to_le_bytes());
    hasher.update(&b.to_le_bytes());
    hasher.finalize()
}

/// The fields of a frame header that do not depend on where the frame is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) kind: Kind,
    pub(crate) subtype: u8,
    pub(crate) len: u32,
    pub(crate) payload_crc: u32,
    pub(crate) head_len: u32,
    pub(crate) group: GroupId,
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) mark: u64,
    pub(crate) time_ms: i64,
}

/// A frame header as read from disk, with its links in the checksum chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DecodedHeader {
    pub(crate) head: FrameHeader,
    /// The header checksum of this frame, which is the next frame's `prev`.
    pub(crate) crc: u32,
    pub(crate) prev: u32,
    /// How far the file was durable when this frame was written.
    pub(crate) synced: u64,
}

impl FrameHeader {
    /// A header without payload whose other fields are zero.
    pub(crate) fn bare(kind: Kind, group: GroupId) -> FrameHeader {
        FrameHeader {
            kind,
            subtype: 0,
            len: 0,
            payload_crc: 0,
            head_len: 0,
            group,
            term: 0,
            index: 0,
            mark: 0,
            time_ms: 0,
        }
    }

    /// The header for an entry. Computes the payload checksum.
    pub(crate) fn of_entry(kind: Kind, group: GroupId, entry: &Entry) -> FrameHeader {
        FrameHeader {
            kind,
            subtype: entry.kind,
            len: entry.payload.len() as u32,
            payload_crc: crc32fast::hash(&entry.payload),
            head_len: entry.head_len,
            group,
            term: entry.term,
            index: entry.index,
            mark: entry.mark,
            time_ms: entry.time_ms,
        }
    }

    /// The entry this frame carries.
    pub(crate) fn entry(&self, payload: Bytes) -> Entry {
        Entry {
            term: self.term,
            index: self.index,
            kind: self.subtype,
            mark: self.mark,
            time_ms: self.time_ms,
            head_len: self.head_len,
            payload,
        }
    }

    /// Bytes of the whole frame, padding included.
    pub(crate) fn size(&self) -> u64 {
        size_of(self.len as usize)
    }

    /// Encodes the header for offset `pos` of a file, after the frame whose header crc is `prev`.
    pub(crate) fn encode(&self, salt: &FileSalt, pos: u64, prev: u32, synced: u64) -> [u8; HEADER] {
        let mut b = [0; HEADER];
        b[4..8].copy_from_slice(&prev.to_le_bytes());
        b[8..12].copy_from_slice(&salt.tag.to_le_bytes());
        b[12..16].copy_from_slice(&((synced / ALIGN as u64) as u32).to_le_bytes());
        b[16..20].copy_from_slice(&self.len.to_le_bytes());
        b[20..24].copy_from_slice(&self.payload_crc.to_le_bytes());
        b[24] = self.kind as u8;
        b[25] = self.subtype;
        b[28..32].copy_from_slice(&self.head_len.to_le_bytes());
        b[32..40].copy_from_slice(&self.group.0.to_le_bytes());
        b[40..48].copy_from_slice(&self.term.to_le_bytes());
        b[48..56].copy_from_slice(&self.index.to_le_bytes());
        b[56..64].copy_from_slice(&self.mark.to_le_bytes());
        b[64..72].copy_from_slice(&self.time_ms.to_le_bytes());

        let crc = salt.crc(pos, &b[4..]);
        b[..4].copy_from_slice(&crc.to_le_bytes());
        b
    }
}

/// Bytes a frame takes for a payload of `len`, padding included.
pub(crate) fn size_of(len: usize) -> u64 {
    (HEADER + len).next_multiple_of(ALIGN) as u64
}

/// Zeros that follow a payload of `len`.
pub(crate) fn padding(len: usize) -> &'static [u8] {
    &[0; ALIGN][..len.next_multiple_of(ALIGN) - len]
}

/// The header crc in an encoded header.
pub(crate) fn crc_of(header: &[u8; HEADER]) -> u32 {
    u32_at(header, 0)
}

/// Decodes a header. Returns `None` unless the bytes were written for this file and offset. Does not check the payload.
pub(crate) fn decode(bytes: &[u8], salt: &FileSalt, pos: u64) -> Option<DecodedHeader> {
    let b = bytes.get(..HEADER)?;
    if u32_at(b, 8) != salt.tag || u32_at(b, 0) != salt.crc(pos, &b[4..]) {
        return None;
    }

    let head = FrameHeader {
        kind: Kind::from_byte(b[24])?,
        subtype: b[25],
        len: u32_at(b, 16),
        payload_crc: u32_at(b, 20),
        head_len: u32_at(b, 28),
        group: GroupId(u64_at(b, 32)),
        term: u64_at(b, 40),
        index: u64_at(b, 48),
        mark: u64_at(b, 56),
        time_ms: u64_at(b, 64) as i64,
    };
    if matches!(head.kind, Kind::Entry | Kind::Relocated) && head.index >= INDEX_LIMIT {
        return None;
    }
    Some(DecodedHeader { head, crc: u32_at(b, 0), prev: u32_at(b, 4), synced: u64::from(u32_at(b, 12)) * ALIGN as u64 })
}

/// Reads a little-endian u32. The caller has checked the bounds.
pub(crate) fn u32_at(b: &[u8], at: usize) -> u32 {
    let mut raw = [0; 4];
    raw.copy_from_slice(&b[at..at + 4]);
    u32::from_le_bytes(raw)
}

/// Reads a little-endian u64. The caller has checked the bounds.
pub(crate) fn u64_at(b: &[u8], at: usize) -> u64 {
    let mut raw = [0; 8];
    raw.copy_from_slice(&b[at..at + 8]);
    u64::from_le_bytes(raw)
}

#[cfg(test)]
mod tests;
