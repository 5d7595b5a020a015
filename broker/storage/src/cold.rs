//! Reads long parts or entries that are not in the page cache with direct I/O, one read ahead. Filling the page cache
//! costs several times as much CPU as the read itself, and only a second reader gains from it
//! (docs/internals/decisions/0009).
//!
//! A direct read leaves one page of its range in the page cache: the *witness*. If another reader comes while
//! the witness is there, the page cache would have saved its read. The group's next reads then go through it. A reader
//! that repeats its own read, because its response had no room for all of a part, does not count as another.
//!
//! Nothing here is verified. The caller checks each part, so an outdated or damaged buffer only costs another read.
//!
//! Limits:
//! - A partition with a Raft group of its own scans runs of short entries. The kernel then reads ahead, so some of its
//!   long entries go through the page cache too.
//! - What the first reader of a backlog has read before a second one starts comes from the disk twice.
//!
//! Rejected options:
//! - A backlog in the tail cache, verified once, needs no second read or checksum. But the copy into the socket costs
//!   as much: the rate is the same, in seven times the memory.
//! - Splicing a backlog from the disk saves the copy into the socket. But filling the page cache costs as much, and
//!   the kernel reads ahead over other partitions' sections.
//! - Direct reads of shorter sections cost as much in requests to the disk as they save.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::group::Group;
use crate::log::GroupLog;
use crate::segment::file::{Opened, Segment};
use crate::shared::Core;
use crate::vfs::Residency;

/// How much a group reads through the page cache, after each sign of a second reader or failed direct read.
const BUFFERED_BYTES: u64 = 512 << 20;
/// The most direct reads at a time. Each opens its file.
const READS_MAX: usize = 32;
/// A part that was read ahead has lost its reader, if it is still there after this many later requests to read ahead.
pub(crate) const STALE_AFTER: u64 = 2048;

/// What one reader keeps from one read to the next.
#[derive(Clone, Copy, Debug)]
pub struct ReaderState {
    pub(crate) residency: Residency,
    /// Tells this reader's direct reads from those of others. `None` until its first read that may be direct.
    id: Option<u64>,
}

impl ReaderState {
    /// The state of a new reader that expects this `residency` of its first parts.
    pub fn new(residency: Residency) -> ReaderState {
        ReaderState { residency, id: None }
    }

    /// Whether the previous read found its parts in the page cache.
    pub fn residency(&self) -> Residency {
        self.residency
    }
}

/// The direct reads of one reader's request. All methods block.
pub(crate) struct ColdReader {
    pub(crate) core: Arc<Core>,
    pub(crate) group: Arc<Group>,
    id: u64,
    planned: Vec<Weak<DirectRead>>,
    has_missed: bool,
}

impl ColdReader {
    pub(crate) fn new(log: &GroupLog, state: &mut ReaderState) -> ColdReader {
        let id = *state.id.get_or_insert_with(|| log.core.read_ahead.new_reader_id());
        let core = Arc::clone(&log.core);
        ColdReader { core, group: Arc::clone(&log.group), id, planned: Vec::new(), has_missed: false }
    }

    /// Whether any range was read directly, or is planned to be.
    pub(crate) fn has_missed(&self) -> bool {
        self.has_missed
    }

    /// Reads `place` with direct I/O. A range that must go through the page cache fails with what is known of its
    /// residency.
    pub(crate) fn read(&mut self, segment: &Segment, opened: &Opened, place: &Range<u64>) -> Result<Bytes, Residency> {
        let read = match opened.direct_reads.take(place) {
            Some(ahead) => ahead,
            None => Arc::new(self.route(segment, opened, place)?),
        };
        self.has_missed = true;

        read.bytes(&self.core).ok_or_else(|| {
            tracing::debug!(group = %self.group.id, "a direct read has failed: reading through the page cache");
            use_page_cache(&self.group);
            Residency::Missed
        })
    }

    /// Leaves `place` for [`Self::read_ahead`]. Fails like [`Self::read`].
    pub(crate) fn plan_ahead(
        &mut self,
        segment: &Segment,
        opened: &Arc<Opened>,
        place: &Range<u64>,
    ) -> Result<(), Residency> {
        if !opened.direct_reads.is_ahead_for(self.id, place) {
            let read = self.route(segment, opened, place)?;
            self.planned.extend(self.core.read_ahead.keep(opened, read));
        }
        self.has_missed = true;
        Ok(())
    }

    /// Makes the planned reads that their reader has not taken yet.
    pub(crate) fn read_ahead(self) {
        for read in self.planned.iter().filter_map(Weak::upgrade) {
            read.bytes(&self.core);
        }
    }

    /// Counts a read with the kernel's read-ahead toward [`BUFFERED_BYTES`]. A probe seldom finds such bytes missing.
    pub(crate) fn count_buffered(&self, bytes: u64) {
        let rest = |left: u64| (left > 0).then(|| left.saturating_sub(bytes));
        let _was_zero = self.group.buffered_backlog_bytes.try_update(Relaxed, Relaxed, rest);
    }

    /// Probes the page cache, and decides whether `place` is read directly.
    fn route(&self, segment: &Segment, opened: &Opened, place: &Range<u64>) -> Result<DirectRead, Residency> {
        let Self { core, group, id: reader, .. } = self;
        let len = place.end - place.start;
        // A short range is not worth a request of its own to the disk.
        if len < core.options.direct_run_bytes || !core.options.direct_io {
            return Err(Residency::Unknown);
        }

        let earlier = opened.direct_reads.earlier.lock().remove(&place.start);
        let is_repeat = earlier.is_some_and(|it| it.reader == *reader);
        // A reader that takes a part in many small pieces must not read all of that part from the disk for each piece.
        if is_repeat && earlier.is_some_and(|it| it.is_repeat) {
            return Err(Residency::Missed);
        }

        // `residency` probes the middle of a range, so the witness is elsewhere.
        let witness = place.start + len / 4;
        if !is_repeat && opened.file.residency(witness..witness + 1) != Residency::Missed {
            // The kernel's read-ahead may also end after the witness, but it has cached the pages before that too.
            let is_alone = || opened.file.residency(place.start..witness) == Residency::Missed;
            match opened.file.residency(place.clone()) {
                Residency::Missed if earlier.is_some() && is_alone() => use_page_cache(group),
                Residency::Missed => {}
                residency => return Err(residency),
            }
        }

        if group.buffered_backlog_bytes.try_update(Relaxed, Relaxed, |left| left.checked_sub(len)).is_ok() {
            return Err(Residency::Missed);
        }
        opened.file.prefetch(witness, 1);
        opened.direct_reads.earlier.lock().insert(place.start, EarlierRead { reader: *reader, is_repeat });
        Ok(DirectRead::new(segment, place.clone()))
    }
}

/// Sends the group's next reads through the page cache.
fn use_page_cache(group: &Group) {
    group.buffered_backlog_bytes.store(BUFFERED_BYTES, Relaxed);
}

/// One direct read. The first thread that needs the bytes reads them, and another waits for that thread.
#[derive(Debug)]
pub(crate) struct DirectRead {
    path: PathBuf,
    place: Range<u64>,
    bytes: OnceLock<Option<Bytes>>,
}

impl DirectRead {
    pub(crate) fn new(segment: &Segment, place: Range<u64>) -> DirectRead {
        DirectRead { path: segment.path.clone(), place, bytes: OnceLock::new() }
    }

    /// The bytes. `None` if the file system has no direct I/O, too many reads are running, or the read fails. Blocks.
    pub(crate) fn bytes(&self, core: &Core) -> Option<Bytes> {
        let read = || {
            let _descriptor = core.read_ahead.descriptors.try_acquire().ok()?;
            let durable = false;
            let file = core.vfs.open_direct(&self.path, durable)?;
            let bytes = core.buffers.read_aligned(&*file, self.place.clone())?;
            core.stats.direct_read_bytes.fetch_add(bytes.len() as u64, Relaxed);
            Some(bytes)
        };
        self.bytes.get_or_init(read).clone()
    }

    fn len(&self) -> u64 {
        self.place.end - self.place.start
    }
}

/// The direct reads of one open segment, by their starts. They go when the segment is deleted or rewritten.
#[derive(Debug, Default)]
pub(crate) struct DirectReads {
    ahead: Mutex<BTreeMap<u64, Arc<DirectRead>>>,
    /// About a thousand at most, because only long parts are read directly.
    earlier: Mutex<BTreeMap<u64, EarlierRead>>,
}

/// The last direct read of a range.
#[derive(Clone, Copy, Debug)]
struct EarlierRead {
    reader: u64,
    /// Whether the same reader made the read before that one too.
    is_repeat: bool,
}

impl DirectReads {
    /// Whether `place` is already read ahead for `reader`.
    fn is_ahead_for(&self, reader: u64, place: &Range<u64>) -> bool {
        let is_ahead = self.ahead.lock().contains_key(&place.start);
        is_ahead && self.earlier.lock().get(&place.start).is_some_and(|it| it.reader == reader)
    }

    /// Takes the read of `place`, if that was read ahead.
    fn take(&self, place: &Range<u64>) -> Option<Arc<DirectRead>> {
        self.ahead.lock().remove(&place.start).filter(|read| read.place == *place)
    }

    /// Drops a read that no reader has got, so that the next read of its range counts as the first.
    fn forget(&self, read: &DirectRead) {
        self.take(&read.place);
        self.earlier.lock().remove(&read.place.start);
    }
}

/// Bounds the memory and the file descriptors of all segments' direct reads.
pub(crate) struct ReadAheadBudget {
    bytes_max: u64,
    descriptors: Semaphore,
    requests: AtomicU64,
    readers: AtomicU64,
    kept: Mutex<Vec<Kept>>,
}

struct Kept {
    request: u64,
    opened: Weak<Opened>,
    read: Weak<DirectRead>,
}

impl ReadAheadBudget {
    pub(crate) fn new(bytes_max: usize) -> ReadAheadBudget {
        let (requests, readers, kept) = Default::default();
        ReadAheadBudget { bytes_max: bytes_max as u64, descriptors: Semaphore::new(READS_MAX), requests, readers, kept }
    }

    /// An id that no other reader of this engine has.
    fn new_reader_id(&self) -> u64 {
        self.readers.fetch_add(1, Relaxed)
    }

    /// Keeps `read` for the reader of its range, if there is room. Making room would drop the part that is needed next.
    /// The result is dead once the read is taken or dropped.
    pub(crate) fn keep(&self, opened: &Arc<Opened>, read: DirectRead) -> Option<Weak<DirectRead>> {
        let request = self.requests.fetch_add(1, Relaxed);
        let mut kept = self.kept.lock();
        for old in kept.extract_if(.., |old| old.read.strong_count() == 0 || old.request + STALE_AFTER <= request) {
            if let Some((opened, stale)) = old.opened.upgrade().zip(old.read.upgrade()) {
                opened.direct_reads.forget(&stale);
            }
        }

        let bytes: u64 = kept.iter().filter_map(|it| it.read.upgrade()).map(|read| read.len()).sum();
        if bytes + read.len() > self.bytes_max {
            opened.direct_reads.forget(&read);
            return None;
        }

        let read = Arc::new(read);
        let weak = Arc::downgrade(&read);
        opened.direct_reads.ahead.lock().insert(read.place.start, read);
        kept.push(Kept { request, opened: Arc::downgrade(opened), read: weak.clone() });
        Some(weak)
    }
}
