//! Pins the pages of sealed segments in pipes, and verifies them there, so that a socket can take them without a copy
//! (docs/internals/decisions/0009).
//!
//! ```text
//!   page cache ── splice ──▶ pipe ──────────────────────── splice ──▶ socket
//!        └─ then read through a small buffer, for the checksum ─┘
//! ```
//! The kernel does not evict a page that a pipe refers to. So the pages that are verified are the pages that are sent.
//!
//! Nothing here reports damage or an error. The caller then makes an ordinary read, which repairs or names the cause.
//!
//! Invariants:
//! - Bytes are pinned before they are verified, and no [`Pinned`] has bytes that failed their check.
//! - Only files whose entries never change are pinned, because a socket holds their pages for an unknown time.
//! - Pinned pages keep no file open.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use busbar_planted::{Bug, planted};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use crate::frame::HEADER;
use crate::group::Group;
use crate::log::GroupLog;
use crate::parts::place_in_segment;
use crate::segment::file::Segment;
use crate::segment::origin::Origin;
use crate::segment::reader::header_of;
use crate::segment::view::segment_of;
use crate::shared::Core;
use crate::types::{Entry, Part};
use crate::vfs::{Residency, VfsFile, VfsPipe, read_vec};

/// The length of [`Candidate::prefix`]: enough for the summaries of about 300 batches.
const PREFIX_BYTES: u64 = 8 << 10;
/// The buffer for the checksum, which must stay in a core's own cache.
const VERIFIED_BYTES: usize = 128 << 10;

/// Verified bytes that wait in pipes. Dropping them releases their pages.
#[derive(Default)]
pub struct Pinned {
    pipes: VecDeque<Pipe>,
}

struct Pipe {
    pipe: Box<dyn VfsPipe>,
    len: usize,
    _permit: OwnedSemaphorePermit,
}

impl Pinned {
    /// The number of bytes that are not sent yet.
    pub fn len(&self) -> usize {
        self.pipes.iter().map(|pipe| pipe.len).sum()
    }

    /// Whether all bytes are sent.
    pub fn is_empty(&self) -> bool {
        self.pipes.is_empty()
    }

    /// Passes the next bytes to a socket without waiting, and returns their number. After an error, none were sent.
    pub fn send(&mut self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        let Some(first) = self.pipes.front_mut() else { return Ok(0) };
        let sent = first.pipe.send(socket, first.len)?;
        first.len -= sent;
        self.pipes.pop_front_if(|first| first.len == 0);
        Ok(sent)
    }

    /// Copies the bytes that are not sent yet into memory.
    pub fn into_bytes(self) -> io::Result<Bytes> {
        let mut bytes = vec![0; self.len()];
        let mut filled = 0;
        for mut pipe in self.pipes {
            pipe.pipe.read_exact(&mut bytes[filled..][..pipe.len])?;
            filled += pipe.len;
        }
        Ok(bytes.into())
    }

    fn append(&mut self, core: &Core, file: &dyn VfsFile, mut bytes: Range<u64>) -> io::Result<()> {
        while !bytes.is_empty() {
            if let Some(last) = self.pipes.back_mut() {
                match last.pipe.fill(file, bytes.clone()) {
                    Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    Ok(added) => {
                        last.len += added;
                        bytes.start += added as u64;
                        continue;
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock && last.len > 0 => {}
                    Err(error) => return Err(error),
                }
            }

            let permit = Arc::clone(&core.pipes).try_acquire_owned().map_err(io::Error::other)?;
            let pipe = core.vfs.pipe().inspect_err(|error| report_refusal(core, error))?;
            self.pipes.push_back(Pipe { pipe, len: 0, _permit: permit });
        }
        Ok(())
    }
}

fn report_refusal(core: &Core, error: &io::Error) {
    if error.kind() != io::ErrorKind::Unsupported && !core.was_pipe_refused.swap(true, Relaxed) {
        tracing::warn!(
            %error,
            "the system refuses a pipe of 1 MiB, so records are copied: see fs.pipe-max-size and fs.pipe-user-pages-soft"
        );
    }
}

/// Bytes of a sealed segment that have a checksum, and seem to be in the page cache.
pub struct Candidate {
    file: Arc<dyn VfsFile>,
    place: Range<u64>,
    crc: u32,
    prefix: Vec<u8>,
}

impl Candidate {
    fn new(file: &Arc<dyn VfsFile>, place: Range<u64>, crc: u32) -> Option<Candidate> {
        // An ordinary read takes bytes from the disk more cheaply, and reads ahead.
        if file.residency(place.clone()) != Residency::Cached {
            return None;
        }
        let prefix = read_vec(&**file, place.start, PREFIX_BYTES.min(place.end - place.start) as usize).ok()?;
        Some(Candidate { file: Arc::clone(file), place, crc, prefix })
    }

    /// The first bytes, from which the caller learns what to pin. Those before the pinned range are verified with it.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// The number of all bytes.
    pub fn bytes(&self) -> usize {
        (self.place.end - self.place.start) as usize
    }

    /// The checksum of the prefix up to `from`, and of the file's bytes from there on.
    fn checksum(&self, from: usize, buffer: &mut [u8]) -> Option<u32> {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(self.prefix.get(..from)?);
        for pos in (self.place.start + from as u64..self.place.end).step_by(buffer.len()) {
            let len = buffer.len().min((self.place.end - pos) as usize);
            self.file.read_at(&mut buffer[..len], pos).ok().filter(|read| *read == len)?;
            hasher.update(&buffer[..len]);
        }
        Some(hasher.finalize())
    }
}

/// Collects pinned bytes of one log. Its methods may wait for the disk, if pages are evicted at that moment.
pub struct Pinner {
    log: GroupLog,
    pinned: Pinned,
}

impl Pinner {
    pub(crate) fn new(log: GroupLog) -> Pinner {
        Pinner { log, pinned: Pinned::default() }
    }

    /// Whether pinning `count` ranges of `bytes` together costs less than copying them.
    pub fn is_worthwhile(&self, count: usize, bytes: usize) -> bool {
        count > 0 && bytes / count >= self.log.core.options.pinned_bytes_min
    }

    /// A part of an entry, which must have the CRC-32 `crc`.
    pub fn part(&self, part: &Part, crc: u32) -> Option<Candidate> {
        let core = &self.log.core;
        let segment = self.immutable_segment(part.index)?;
        let opened = segment.opened(&core.store).ok()?;
        let end = segment.end(&core.store).ok()?;
        let frame_offset = opened.positions.read(&*core.vfs, &segment, &end, part.index)?;
        Candidate::new(&opened.file, place_in_segment(part, frame_offset, &end)?, crc)
    }

    /// An entry without its payload, and that payload.
    pub fn entry(&self, index: u64) -> Option<(Entry, Candidate)> {
        let core = &self.log.core;
        let segment = self.immutable_segment(index)?;
        let opened = segment.opened(&core.store).ok()?;
        let (header, frame_offset) = header_of(core, &segment, &opened, index)?;

        let start = frame_offset + HEADER as u64;
        let payload = Candidate::new(&opened.file, start..start + u64::from(header.len), header.payload_crc)?;
        Some((header.entry(Bytes::new()), payload))
    }

    /// Pins `range` of the candidate, and then verifies the whole candidate. The range must begin within the prefix. A
    /// failure gives up all that was pinned, because bytes can't be taken back from the end of a pipe.
    pub fn pin(mut self, candidate: &Candidate, range: Range<usize>) -> Option<Pinner> {
        assert!(range.end <= candidate.bytes(), "bytes beyond the checksum would be sent");
        let core = &self.log.core;
        let start = candidate.place.start;
        let appended = self.pinned.append(core, &*candidate.file, start + range.start as u64..start + range.end as u64);
        appended.inspect_err(|error| tracing::debug!(%error, "can't pin pages: the read makes a copy")).ok()?;

        let crc = candidate.checksum(range.start, core.buffers.lease(VERIFIED_BYTES).as_mut())?;
        // `TrustSectionBytes` is a deliberate bug for the simulator's self-test.
        (crc == candidate.crc || planted(Bug::TrustSectionBytes)).then_some(self)
    }

    /// All that was pinned, in order.
    pub fn finish(self) -> Pinned {
        self.pinned
    }

    fn immutable_segment(&self, index: u64) -> Option<Arc<Segment>> {
        let GroupLog { core, group } = &self.log;
        let (segment, _) = segment_of(core, group, index).ok()??;
        is_immutable(core, group, &segment).then_some(segment)
    }
}

/// Whether the segment's file takes no more entries and can't be recycled.
///
/// `hard.segment` is the journal's record of the group's newest segment, the only one that may still grow. A promoted
/// file (`Origin::Journal`) is a journal file that is hard-linked as a segment. The ring is the set of files that the
/// journal writes, and later overwrites.
pub(crate) fn is_immutable(core: &Core, group: &Group, segment: &Arc<Segment>) -> bool {
    if segment.is_immutable.load(Relaxed) {
        return true;
    }

    let is_sealed = match segment.origin {
        Origin::Written => group.inner.lock().hard.segment.is_some_and(|newest| newest.is_closed(segment.first)),
        // A promoted file is recycled if its segments are deleted before the file leaves the ring. So check first that
        // the file has left the ring, and then that the segment still exists.
        Origin::Journal { generation, .. } => {
            core.ring.find(generation as u32).is_none() && group.segments.contains(segment)
        }
    };
    segment.is_immutable.fetch_or(is_sealed, Relaxed);
    is_sealed
}
