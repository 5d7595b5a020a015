//! One segment file: one group's committed entries, in order, immutable once written. This is the layout of a segment
//! written by retirement; for promoted journal files see [`super::origin`].
//!
//! ```text
//!    0 ┌──────────┐ header: 0 magic "BUSBARS1" · 8 version u32 · 12 zero u32 · 16 group u64 · 24 first index u64 ·
//!      │          │         32 zeros · 60 crc u32 of bytes 0..60, the `prev` of the first frame
//!   64 ├──────────┤
//!      │ frames   │ entries, chained
//!  end ├──────────┤ known from the journal while the segment grows, from the footer once it is sealed
//!      │ footer   │ one frame: its payload is the segment's end, as in the journal's Retired frames
//!      └──────────┘ end of file
//! ```
//!
//! Invariants: nothing below `end` is ever changed, and the bytes after `end` of a growing segment are unused. A
//! rewrite may replace a sealed segment as a whole; readers of the old file continue to use it.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::index::{IndexBuilder, IndexPoint, decode_points};
use super::origin::{Origin, read_end};
use super::positions::PositionCache;
use super::store::SegmentStore;
use super::verify::{Cursor, scan_for_end};
use crate::cold::DirectReads;
use crate::frame::correct::{correct_header, correct_short};
use crate::frame::{FileSalt, FrameHeader, HEADER, Kind, decode, u32_at};
use crate::hard_state::{SEGMENT_END, SEGMENT_HEADER_BYTES, SegmentEnd};
use crate::scan::{Found, OffsetLookup, Scanner};
use crate::types::GroupId;
use crate::vfs::{Open, VfsFile, read_vec};

const MAGIC: &[u8; 8] = b"BUSBARS1";
const VERSION: u32 = 1;
/// Bytes of the footer frame.
pub(crate) const FOOTER: u64 = (HEADER + SEGMENT_END) as u64;

/// Why a segment could not be read.
#[derive(Debug)]
pub(crate) enum SegmentError {
    /// The file as a whole is damaged. Holds the location.
    Damaged(String),
    /// This entry, and possibly later ones, cannot be read. Holds the index and the location.
    BadEntry(u64, String),
    Io(io::Error),
}

impl From<io::Error> for SegmentError {
    fn from(error: io::Error) -> SegmentError {
        SegmentError::Io(error)
    }
}

/// Encodes a segment's file header.
pub(crate) fn header(group: GroupId, first: u64) -> [u8; SEGMENT_HEADER_BYTES as usize] {
    let mut b = [0; SEGMENT_HEADER_BYTES as usize];
    b[..8].copy_from_slice(MAGIC);
    b[8..12].copy_from_slice(&VERSION.to_le_bytes());
    b[16..24].copy_from_slice(&group.0.to_le_bytes());
    b[24..32].copy_from_slice(&first.to_le_bytes());
    let crc = crc32fast::hash(&b[..60]);
    b[60..].copy_from_slice(&crc.to_le_bytes());
    b
}

fn is_header(b: &[u8]) -> bool {
    b.len() == SEGMENT_HEADER_BYTES as usize && &b[..8] == MAGIC && u32_at(b, 60) == crc32fast::hash(&b[..60])
}

/// The file name of a segment that was not promoted.
#[cfg(test)]
pub(crate) fn log_name(first: u64) -> String {
    Origin::Written.name(first)
}

/// The file handle, the index and the caches of an open segment.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) file: Arc<dyn VfsFile>,
    pub(crate) points: Mutex<Vec<IndexPoint>>,
    pub(crate) positions: PositionCache,
    pub(crate) direct_reads: DirectReads,
}

impl Opened {
    /// The offset of an entry, if the sparse index has it.
    fn offset_of(&self, index: u64) -> Option<u64> {
        let points = self.points.lock();
        points.binary_search_by_key(&index, |point| point.index).ok().map(|at| points[at].pos)
    }
}

/// A segment file, opened on first use.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) group: GroupId,
    pub(crate) first: u64,
    pub(crate) path: PathBuf,
    pub(crate) salt: FileSalt,
    pub(crate) origin: Origin,
    opened: Mutex<Option<Arc<Opened>>>,
    /// The segment was used since it was last queued for closing.
    pub(super) used: AtomicBool,
    /// The file is known to be sealed and never recycled, so a socket may hold its pages.
    pub(crate) is_immutable: AtomicBool,
    /// The open file, kept after a rewrite has taken the file's name, because the file can then not be reopened.
    pinned: OnceLock<Arc<Opened>>,
    /// `None` until the footer was read.
    end: Mutex<Option<SegmentEnd>>,
    /// The index and offset of the entry after the last read, so that sequential reads need no search.
    hint: Mutex<Option<(u64, u64)>>,
    /// The size on disk, cached once the segment is sealed.
    sealed_bytes: OnceLock<u64>,
}

impl Segment {
    /// A segment that is written by the engine, not promoted.
    pub(crate) fn new(dir: &Path, group: GroupId, first: u64, end: Option<SegmentEnd>) -> Segment {
        Segment::of(Origin::Written, dir, group, first, end)
    }

    pub(crate) fn of(origin: Origin, dir: &Path, group: GroupId, first: u64, end: Option<SegmentEnd>) -> Segment {
        Segment {
            group,
            first,
            path: dir.join(origin.name(first)),
            salt: origin.salt(group, first),
            origin,
            opened: Mutex::new(None),
            used: AtomicBool::new(false),
            is_immutable: AtomicBool::new(false),
            pinned: OnceLock::new(),
            end: Mutex::new(end),
            hint: Mutex::new(None),
            sealed_bytes: OnceLock::new(),
        }
    }

    pub(crate) fn index_path(&self) -> PathBuf {
        self.path.with_extension("index")
    }

    pub(crate) fn positions_path(&self) -> PathBuf {
        self.path.with_extension(super::positions::EXTENSION)
    }

    /// The path of a promoted segment's `.end` file.
    pub(crate) fn end_path(&self) -> PathBuf {
        self.path.with_extension("end")
    }

    /// Whether the file was written as a segment and not promoted. Only such segments take appends.
    pub(crate) fn is_written(&self) -> bool {
        self.origin == Origin::Written
    }

    /// The position of the first frame.
    pub(crate) fn start(&self) -> Cursor {
        let (pos, chain) = match self.origin {
            Origin::Written => (SEGMENT_HEADER_BYTES, Some(u32_at(&header(self.group, self.first), 60))),
            Origin::Journal { start, .. } => (start, None),
        };
        Cursor { index: self.first, pos, chain }
    }

    /// Scans the segment's entries from `from`. `file` is any handle to this segment, buffered or direct.
    pub(crate) fn scan<'a>(&self, file: &'a dyn VfsFile, from: Cursor, end: u64) -> Scanner<'a> {
        let scanner = Scanner::new(file, self.salt, from.pos, end, from.chain);
        if self.is_written() {
            return scanner;
        }

        let opened = self.pinned.get().cloned().or_else(|| self.opened.lock().clone());
        let offsets = opened.map(|opened| -> OffsetLookup<'a> { Box::new(move |index| opened.offset_of(index)) });
        scanner.only(self.group, from.index, offsets)
    }

    fn damaged(&self, pos: u64) -> SegmentError {
        SegmentError::Damaged(format!("{} at byte {pos}", self.path.display()))
    }

    /// The error for entry `index`, which was expected at `pos`.
    pub(crate) fn bad_entry(&self, index: u64, pos: u64) -> SegmentError {
        SegmentError::BadEntry(index, format!("{} at byte {pos}", self.path.display()))
    }

    /// The segment's end. The first call reads the footer, or scans the file if the footer is lost.
    pub(crate) fn end(&self, store: &SegmentStore) -> Result<SegmentEnd, SegmentError> {
        if let Some(end) = *self.end.lock() {
            return Ok(end);
        }

        let file = store.vfs.open(&self.path, Open::Existing)?;
        let len = file.len()?;
        let footer = if self.is_written() {
            self.footer(&*file, len)?
        } else {
            read_end(&*store.vfs, &self.end_path(), &self.salt)?.filter(|end| end.first == self.first)
        };

        // Without a footer, the segment ends after its last frame. The next segment shows whether entries are missing.
        let end = match footer {
            Some(end) => end,
            None => scan_for_end(&*file, self, len)?.ok_or_else(|| self.damaged(len))?,
        };
        // Keep an end that was set meanwhile: the file just read may be a rewrite that took this name.
        Ok(*self.end.lock().get_or_insert(end))
    }

    fn footer(&self, file: &dyn VfsFile, len: u64) -> io::Result<Option<SegmentEnd>> {
        match len.checked_sub(FOOTER).filter(|at| *at > SEGMENT_HEADER_BYTES) {
            Some(at) => Ok(self.end_in(&read_vec(file, at, FOOTER as usize)?, at)),
            None => Ok(None),
        }
    }

    /// Decodes a footer at offset `at`. Tolerates one wrong byte in its header and one in its payload.
    pub(super) fn end_in(&self, bytes: &[u8], at: u64) -> Option<SegmentEnd> {
        let read = decode(bytes, &self.salt, at)
            .or_else(|| decode(&correct_header(bytes, &self.salt, at, None)?, &self.salt, at))
            .filter(|read| read.head.kind == Kind::Footer && read.head.size() == FOOTER)?;

        let payload = bytes.get(HEADER..HEADER + SEGMENT_END)?;
        let end = if crc32fast::hash(payload) == read.head.payload_crc {
            SegmentEnd::decode(payload)
        } else {
            SegmentEnd::decode(&correct_short(payload, read.head.payload_crc)?)
        };

        let fits = |end: &SegmentEnd| end.first == self.first && end.bytes == at && end.chain == read.prev;
        end.filter(|end| fits(end) && end.first <= end.last.index)
    }

    pub(crate) fn set_end(&self, end: SegmentEnd) {
        *self.end.lock() = Some(end);
    }

    /// The open file and the segment's end, if both are at hand without I/O.
    pub(crate) fn if_open(&self) -> Option<(Arc<Opened>, SegmentEnd)> {
        let opened = self.opened.lock().clone()?;
        self.used.store(true, Relaxed);
        Some((opened, (*self.end.lock())?))
    }

    /// The file handle and the index. Opens them if necessary.
    pub(crate) fn opened(self: &Arc<Self>, store: &SegmentStore) -> Result<Arc<Opened>, SegmentError> {
        if let Some(opened) = self.pinned.get().or(self.opened.lock().as_ref()) {
            self.used.store(true, Relaxed);
            return Ok(Arc::clone(opened));
        }

        let end = self.end(store)?;
        let file = store.vfs.open(&self.path, Open::Existing);
        if let Some(pinned) = self.pinned.get() {
            return Ok(Arc::clone(pinned)); // a rewrite may just have taken or deleted this name
        }
        let file = file?;

        self.check_header(&*file)?;
        let mut points = self.read_points(store, end.bytes).unwrap_or_default();
        let has_too_few_points = (points.len() as u64) < self.points_min(store, &end);
        if has_too_few_points || !self.is_index_of(&points, &*file)? {
            points = self.rebuild_points(store, &*file, &end)?;
        }

        let (positions, direct_reads) = Default::default();
        let opened = Arc::new(Opened { file, points: Mutex::new(points), positions, direct_reads });
        *self.opened.lock() = Some(Arc::clone(&opened));
        store.open_segments.note(self, store.options.open_segments_max);
        Ok(opened)
    }

    /// Fails if the file has the intact header of another segment or format version. A damaged header is accepted: the
    /// file name has the same data, and each frame's checksum confirms it.
    fn check_header(&self, file: &dyn VfsFile) -> Result<(), SegmentError> {
        let head = read_vec(file, 0, SEGMENT_HEADER_BYTES as usize)?;
        let is_foreign = self.is_written() && head != header(self.group, self.first) && is_header(&head);
        if !is_foreign {
            return Ok(());
        }

        let version = u32_at(&head, 8);
        if version == VERSION {
            return Err(self.damaged(0));
        }
        Err(SegmentError::Damaged(format!("{}: format version {version}", self.path.display())))
    }

    /// The fewest points that a complete index has. Two points are at most an interval plus one entry apart.
    fn points_min(&self, store: &SegmentStore, end: &SegmentEnd) -> u64 {
        // Other groups' frames need no points.
        let indexed_bytes = self.origin.frame_bytes().unwrap_or(end.bytes.saturating_sub(self.start().pos));
        let distance_max = store.options.index_interval_bytes + store.options.max_payload_bytes() as u64;
        let entries_after_first = end.last.index.saturating_sub(self.first);
        (indexed_bytes / distance_max).min(entries_after_first) // an oversized entry still has only one point
    }

    /// Whether the index belongs to this file. A crash during a rewrite may leave the old file's index.
    fn is_index_of(&self, points: &[IndexPoint], file: &dyn VfsFile) -> io::Result<bool> {
        let Some(last) = points.last() else { return Ok(true) };
        let head = read_vec(file, last.pos, HEADER)?;
        Ok(decode(&head, &self.salt, last.pos).is_some_and(|read| read.head.index == last.index))
    }

    /// Keeps the file open for its readers before a rewrite takes its name. The segment's end must be loaded already.
    pub(crate) fn pin(&self, opened: &Arc<Opened>) {
        let _ = self.pinned.set(Arc::clone(opened)); // a second call pins the same file
    }

    /// Closes the file and drops the index. The next use opens them again.
    pub(crate) fn close(&self) {
        self.opened.lock().take();
    }

    fn read_points(&self, store: &SegmentStore, end: u64) -> io::Result<Vec<IndexPoint>> {
        let file = store.vfs.open(&self.index_path(), Open::Existing)?;
        let len = usize::try_from(file.len()?).unwrap_or(0).min(256 << 20);
        Ok(decode_points(&read_vec(&*file, 0, len)?, &self.salt, end))
    }

    fn rebuild_points(
        &self,
        store: &SegmentStore,
        file: &dyn VfsFile,
        end: &SegmentEnd,
    ) -> Result<Vec<IndexPoint>, SegmentError> {
        tracing::warn!(segment = %self.path.display(), "index is missing or damaged, rebuilding it in memory");
        let start = Cursor { chain: None, ..self.start() };
        let mut indexer = IndexBuilder::new(store.options.index_interval_bytes, start.pos, 0, i64::MIN);
        let mut points = Vec::new();
        let mut scanner = self.scan(file, start, end.bytes);
        let mut expected_index = self.first;

        while scanner.pos() < end.bytes {
            match scanner.next()? {
                Found::Frame(read, _) | Found::BadPayload(read) => {
                    let head = read.head;
                    if head.index != expected_index {
                        indexer.pass_unreadable(head.mark, end.max_time_ms);
                    }
                    expected_index = head.index.saturating_add(1);

                    let point = indexer.pass(head.index, scanner.found_at(), head.mark, head.time_ms);
                    points.extend(point);
                }
                // Skip the damage. Readers report it when they reach it.
                Found::Bad => drop(scanner.resync()?),
            }
        }
        Ok(points)
    }

    /// Where to start a scan for entry `index`: the index and offset of an entry at or before it.
    pub(crate) fn seek(&self, opened: &Opened, index: u64) -> (u64, u64) {
        let points = opened.points.lock();
        let at = points.partition_point(|p| p.index <= index);
        let found = at.checked_sub(1).map_or((self.first, self.start().pos), |at| (points[at].index, points[at].pos));
        let hint = *self.hint.lock();
        hint.filter(|hint| hint.0 <= index && hint.0 >= found.0).unwrap_or(found)
    }

    /// Where entry `index` probably is, if that is known without a scan.
    pub(crate) fn offset_of(&self, opened: &Opened, index: u64) -> Option<u64> {
        // The sparse index comes first. In a promoted file, the hint may point at another group's frame.
        let (found, offset) = self.seek(opened, index);
        opened.offset_of(index).or((found == index).then_some(offset))
    }

    /// Remembers that entry `index` is at `pos`.
    pub(crate) fn set_hint(&self, index: u64, pos: u64) {
        *self.hint.lock() = Some((index, pos));
    }

    /// The size on disk of a sealed segment. Cached, because it is requested often.
    pub(crate) fn sealed_bytes(&self, store: &SegmentStore) -> io::Result<u64> {
        match self.sealed_bytes.get() {
            Some(bytes) => Ok(*bytes),
            None => self.bytes(store).map(|bytes| *self.sealed_bytes.get_or_init(|| bytes)),
        }
    }

    /// The size on disk. For a promoted file, only this group's share.
    pub(crate) fn bytes(&self, store: &SegmentStore) -> io::Result<u64> {
        self.origin.frame_bytes().map_or_else(|| store.vfs.file_len(&self.path), Ok)
    }

    /// Like [`Segment::bytes`], computed from `end` without I/O.
    pub(crate) fn bytes_to(&self, end: &SegmentEnd, sealed: bool) -> u64 {
        self.origin.frame_bytes().unwrap_or(end.bytes + if sealed { FOOTER } else { 0 })
    }
}

const _: () = assert!(FOOTER == 136);

/// Writes the footer after the segment's end and truncates the file there.
pub(super) fn write_footer(file: &dyn VfsFile, group: GroupId, salt: &FileSalt, end: &SegmentEnd) -> io::Result<()> {
    file.write_at(&[IoSlice::new(&footer_bytes(group, salt, end))], end.bytes)?;
    file.set_len(end.bytes + FOOTER)
}

pub(super) fn footer_bytes(group: GroupId, salt: &FileSalt, end: &SegmentEnd) -> Vec<u8> {
    let payload = end.encode();
    let head = FrameHeader {
        len: payload.len() as u32,
        payload_crc: crc32fast::hash(&payload),
        ..FrameHeader::bare(Kind::Footer, group)
    };
    [&head.encode(salt, end.bytes, end.chain, 0)[..], &payload].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::size_of;

    #[test]
    fn golden_header() {
        let hex: String = header(GroupId(7), 1000).iter().map(|b| format!("{b:02x}")).collect();
        let want = concat!("4255534241525331", "0100000000000000", "0700000000000000", "e803000000000000");
        assert_eq!(&hex[..64], want);
        assert_eq!(&hex[64..120], "0".repeat(56));
        assert_eq!(&hex[120..], "99adf635");
        assert_eq!(size_of(SEGMENT_END), FOOTER);
        assert_eq!(log_name(1000), "00000000000000001000.log");
    }
}
