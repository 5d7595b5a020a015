//! The read path: memory when the entries are there, else one large read of a journal file or a segment.
//!
//! ```text
//!   read(from) ─▶ plan (group locked, no I/O) ─▶ cached entries ─▶ done, no await
//!                                            └▶ journal run / segment ─▶ blocking pool ─▶ verify ─▶ entries
//! ```
//!
//! A journal file may be recycled between the plan and the read. Its frames then fail their checks, the plan is made
//! again, and only the same failure at the same place is damage. Entries are slices of the buffer they were read into.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::ReadError;
use crate::frame::{HEADER, Kind, decode};
use crate::group::{Inner, Slot};
use crate::journal::ring::JournalFile;
use crate::log::GroupLog;
use crate::options::Threading;
use crate::segment::Segment;
use crate::segment::fault::{corrupt, gone};
use crate::segment::reader::{Want, read as read_segment, term_of};
use crate::shared::{Core, Group};
use crate::types::{Entry, ReadMode};
use crate::vfs::read_vec;

/// Most bytes of one read from disk.
const RUN_MAX: u64 = 4 << 20;
/// A run may read over so many bytes of other groups between two of its entries.
const GAP_MAX: u64 = 16 << 10;
/// With so many entries a read comes back from the blocking pool, where it can't be cancelled.
const VISIT_ENTRIES: usize = 64;

/// Consecutive entries in one journal file.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) file: Arc<JournalFile>,
    pub(crate) first: u64,
    pub(crate) slots: Vec<Slot>,
}

/// Where entries are to be taken from.
#[derive(Debug)]
enum Plan {
    Memory(Vec<Entry>),
    Journal(Run),
    /// The journal file is not the entries' place any more: look again.
    Moved,
    Segments,
}

/// A journal run could not be read.
#[derive(Debug)]
pub(crate) enum RunFault {
    /// The frame of this entry is not there, or not intact.
    Bad(u64),
    Io(std::io::Error),
}

impl Run {
    /// The run of journal entries from `from`, as long as they are close together, in one file, below `to` and
    /// `bytes`; `None` when the file is gone from the ring.
    pub(crate) fn plan(core: &Core, inner: &Inner, from: u64, to: u64, bytes: u64) -> Option<Run> {
        let first = *inner.slots.get(from)?;
        let file = core.ring.find(first.tag)?;
        let mut slots = vec![first];
        let mut end = first.pos() + first.size();
        for index in from + 1..to.min(inner.slots.end()) {
            let Some(slot) = inner.slots.get(index) else { break };
            let near = slot.tag == first.tag && slot.pos() >= end && slot.pos() - end <= GAP_MAX;
            if !near || slot.pos() + slot.size() - first.pos() > bytes.min(RUN_MAX) {
                break;
            }
            end = slot.pos() + slot.size();
            slots.push(*slot);
        }
        Some(Run { file, first: from, slots })
    }

    /// Reads and checks the run; what was read before a bad frame is returned.
    pub(crate) fn read(&self, group: &Group) -> Result<Vec<(crate::frame::Head, Bytes)>, RunFault> {
        let Some((first, last)) = self.slots.first().zip(self.slots.last()) else { return Ok(Vec::new()) };
        let (start, end) = (first.pos(), last.pos() + last.size());
        let bytes = read_vec(&*self.file.file, start, (end - start) as usize).map_err(RunFault::Io)?;
        let (bytes, place) = (Bytes::from(bytes), self.file.place());
        let mut frames = Vec::with_capacity(self.slots.len());
        for (index, slot) in (self.first..).zip(&self.slots) {
            let at = (slot.pos() - start) as usize;
            let read = bytes.get(at..).and_then(|b| decode(b, &place, slot.pos())).filter(|read| {
                let (h, kind) = (&read.head, read.head.kind);
                let is_it = matches!(kind, Kind::Entry | Kind::Carried) && h.group == group.id;
                is_it && h.index == index && h.term == slot.term && h.len == slot.len
            });
            let payload = at + HEADER..at + HEADER + slot.len as usize;
            match read {
                Some(read) if bytes.get(payload.clone()).map(crc32fast::hash) == Some(read.head.payload_crc) => {
                    frames.push((read.head, bytes.slice(payload)));
                }
                _ if frames.is_empty() => return Err(RunFault::Bad(index)),
                _ => break,
            }
        }
        Ok(frames)
    }
}

fn plan(core: &Core, group: &Group, want: Want) -> Result<Plan, ReadError> {
    let inner = group.inner.lock();
    if inner.removed {
        return Err(ReadError::Gone { group: group.id, why: "it was removed".to_owned() });
    }
    if want.from < inner.now.first {
        return Err(ReadError::Purged { first: inner.now.first });
    }
    if want.from >= inner.now.next {
        return Err(ReadError::BeyondEnd { next: inner.now.next });
    }
    if want.from >= inner.cache_base() {
        return Ok(Plan::Memory(cached(&inner, want)));
    }
    if want.from >= inner.slots.base {
        if inner.slots.get(want.from).is_some_and(Slot::is_lost) {
            let place = "no journal file has it".to_owned();
            return Err(ReadError::Corrupt { group: group.id, index: want.from, place });
        }
        let to = want.to.min(inner.cache_base());
        return Ok(Run::plan(core, &inner, want.from, to, disk_bytes(want)).map_or(Plan::Moved, Plan::Journal));
    }
    Ok(Plan::Segments)
}

/// Heads are small: reading bodies over is cheaper than many reads.
fn disk_bytes(want: Want) -> u64 {
    if want.mode == ReadMode::HeadOnly { RUN_MAX } else { want.bytes as u64 }
}

fn cached(inner: &Inner, want: Want) -> Vec<Entry> {
    let skip = (want.from - inner.cache_base()) as usize;
    let count = usize::try_from(want.to - want.from).unwrap_or(usize::MAX);
    let mut bytes = 0;
    let mut entries = Vec::new();
    for entry in inner.cache.iter().skip(skip).take(count) {
        let size = if want.mode == ReadMode::HeadOnly { entry.head_len as usize } else { entry.payload.len() };
        if !entries.is_empty() && bytes + size > want.bytes {
            break;
        }
        bytes += size;
        entries.push(if want.mode == ReadMode::HeadOnly { entry.head_only() } else { entry.clone() });
    }
    entries
}

/// One read, part by part.
struct Reading {
    rest: Want,
    entries: Vec<Entry>,
    is_over: bool,
}

impl Reading {
    fn new(want: Want) -> Reading {
        Reading { rest: want, entries: Vec::new(), is_over: want.from >= want.to }
    }

    /// A failure behind the first part only ends the result.
    fn add(&mut self, part: Result<Vec<Entry>, ReadError>) -> Result<(), ReadError> {
        self.is_over = true;
        let part = match part {
            Err(_) if !self.entries.is_empty() => return Ok(()),
            part => part?,
        };
        let size: usize = part.iter().map(|entry| entry.payload.len()).sum();
        if !self.entries.is_empty() && size > self.rest.bytes {
            return Ok(()); // its first entry alone is more than what is left of the budget
        }
        self.rest.from += part.len() as u64;
        self.rest.bytes = self.rest.bytes.saturating_sub(size);
        self.entries.extend(part);
        self.is_over = self.rest.bytes == 0 || self.rest.from >= self.rest.to;
        Ok(())
    }

    /// Where many groups write, each entry is a run of its own, and the way to another thread and back takes longer than
    /// reading it. So one visit reads many.
    fn go_on_disk(mut self, core: &Arc<Core>, group: &Arc<Group>) -> Result<Reading, ReadError> {
        let enough = self.entries.len() + VISIT_ENTRIES;
        while !self.is_over && self.entries.len() < enough {
            self.add(read_disk(core, group, self.rest))?;
        }
        Ok(self)
    }
}

impl GroupLog {
    /// Entries `from..to_exclusive`, contiguous from `from`: as many as exist and as their payloads (heads, for
    /// [`ReadMode::HeadOnly`]) fit into `max_bytes`, but at least one. Uncommitted and not yet durable entries are
    /// read like any other. Cached entries are returned without awaiting. Cancel safe.
    ///
    /// # Errors
    /// [`ReadError::Purged`], [`ReadError::BeyondEnd`]; [`ReadError::Corrupt`] when the entry at `from` is damaged, and no
    /// intact copy was found ([`crate::LogEngine::set_repair_source`]).
    /// Damage behind it ends the result, and is the error of the read that begins there.
    pub async fn read(
        &self,
        from: u64,
        to_exclusive: u64,
        max_bytes: usize,
        mode: ReadMode,
    ) -> Result<Vec<Entry>, ReadError> {
        self.mending(|| self.read_as_is(from, to_exclusive, max_bytes, mode)).await
    }

    /// Reads once more when what was damaged could be mended.
    pub(crate) async fn mending<T, F: Future<Output = Result<T, ReadError>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<T, ReadError> {
        let mut repaired = None;
        loop {
            let error = match read().await {
                Err(error @ ReadError::Corrupt { .. }) => error,
                other => return other,
            };
            let ReadError::Corrupt { index, .. } = error else { return Err(error) };
            // Mended and still damaged: the disk does not keep what is written there.
            if repaired == Some(index) || !self.is_mended(index).await {
                return Err(error);
            }
            repaired = Some(index);
        }
    }

    async fn is_mended(&self, index: u64) -> bool {
        match self.repair(index).await {
            Ok(repaired) => !repaired.missing.iter().any(|missing| missing.contains(&index)),
            Err(error) => {
                tracing::debug!(%error, index, "a read meets damage");
                false
            }
        }
    }

    /// As [`GroupLog::read`], but damage stays.
    pub(crate) async fn read_as_is(
        &self,
        from: u64,
        to_exclusive: u64,
        max_bytes: usize,
        mode: ReadMode,
    ) -> Result<Vec<Entry>, ReadError> {
        let mut reading = Reading::new(Want { from, to: to_exclusive, bytes: max_bytes, mode });
        while !reading.is_over {
            match plan(&self.core, &self.group, reading.rest) {
                Ok(Plan::Memory(part)) => reading.add(Ok(part))?,
                Ok(_) => {
                    let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
                    reading = self.off_thread(move || reading.go_on_disk(&core, &group)).await?;
                }
                Err(error) => reading.add(Err(error))?,
            }
        }
        Ok(reading.entries)
    }

    /// As [`GroupLog::read`], but only from memory; `None` when the entry at `from` is not there.
    pub fn try_read_cached(
        &self,
        from: u64,
        to_exclusive: u64,
        max_bytes: usize,
        mode: ReadMode,
    ) -> Option<Vec<Entry>> {
        let inner = self.group.inner.lock();
        let held = from >= inner.cache_base() && from < inner.now.next && from < to_exclusive;
        held.then(|| cached(&inner, Want { from, to: to_exclusive, bytes: max_bytes, mode }))
    }

    /// The term of an entry, also of one whose payload is damaged. Cancel safe.
    pub async fn term_of(&self, index: u64) -> Result<u64, ReadError> {
        let known = {
            let inner = self.group.inner.lock();
            if index < inner.now.first {
                return Err(ReadError::Purged { first: inner.now.first });
            }
            if inner.unsure.contains(&index) {
                let place = "no journal file has it".to_owned();
                return Err(ReadError::Corrupt { group: self.id(), index, place });
            }
            inner.term_at(index)
        };
        if let Some(term) = known {
            return Ok(term);
        }
        let read = || {
            let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
            self.off_thread(move || match segment_of(&core, &group, index)? {
                Some((segment, _)) => term_of(&core, &segment, index).map_err(|f| corrupt(&group, index, f)),
                None => Err(gone(&group, index)),
            })
        };
        self.mending(read).await
    }

    /// Runs a disk read where it may block.
    pub(crate) async fn off_thread<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        if self.core.options.drive == Threading::Manual {
            return read();
        }
        match tokio::runtime::Handle::try_current() {
            Err(_) => read(),
            Ok(runtime) => {
                let gone = |error: tokio::task::JoinError| ReadError::Gone { group: self.id(), why: error.to_string() };
                runtime.spawn_blocking(read).await.map_err(gone)?
            }
        }
    }
}

/// The segments that hold something, as they were at one moment.
pub(crate) struct Past {
    pub(crate) segments: Vec<Arc<Segment>>,
    /// The log's first index.
    pub(crate) first: u64,
    /// Everything below was moved into segments.
    pub(crate) end: u64,
}

pub(crate) fn history(core: &Core, group: &Arc<Group>) -> Result<Past, ReadError> {
    let end = group.inner.lock().slots.base; // first: segments that come meanwhile do no harm
    let segments = group.history.segments(core, group).map_err(|source| ReadError::Io { group: group.id, source })?;
    let inner = group.inner.lock();
    let newest = inner.now.segment.map(|end| end.first);
    let first = inner.now.first;
    let purged = segments.iter().skip(1).take_while(|next| next.first <= first).count();
    let known = segments.into_iter().skip(purged);
    let known = known.filter(|segment| newest.is_some_and(|newest| segment.first <= newest));
    Ok(Past { segments: known.collect(), first, end })
}

fn read_disk(core: &Arc<Core>, group: &Arc<Group>, want: Want) -> Result<Vec<Entry>, ReadError> {
    let mut failed: Option<(u64, u64)> = None;
    loop {
        let run = match plan(core, group, want)? {
            Plan::Memory(entries) => return Ok(entries),
            Plan::Segments => match read_history(core, group, want)? {
                Some(entries) => return Ok(entries),
                None => continue,
            },
            Plan::Moved => {
                std::thread::yield_now();
                continue;
            }
            Plan::Journal(run) => run,
        };
        match run.read(group) {
            Ok(frames) => return Ok(take(frames, want)),
            Err(RunFault::Io(source)) => return Err(ReadError::Io { group: group.id, source }),
            Err(RunFault::Bad(index)) => {
                let here = (run.file.generation, run.slots[0].pos());
                if failed == Some(here) {
                    let place = format!("journal generation {} at byte {}", here.0, here.1);
                    group.inner.lock().damaged.insert(index);
                    return Err(ReadError::Corrupt { group: group.id, index, place });
                }
                failed = Some(here);
            }
        }
    }
}

fn take(frames: Vec<(crate::frame::Head, Bytes)>, want: Want) -> Vec<Entry> {
    let mut bytes = 0;
    let mut entries = Vec::with_capacity(frames.len());
    for (head, payload) in frames {
        let entry = head.entry(payload);
        let entry = if want.mode == ReadMode::HeadOnly { entry.head_only() } else { entry };
        if !entries.is_empty() && bytes + entry.payload.len() > want.bytes {
            break;
        }
        bytes += entry.payload.len();
        entries.push(entry);
    }
    entries
}

/// `None` when the entries are not in segments any more (purged meanwhile).
fn read_history(core: &Core, group: &Arc<Group>, want: Want) -> Result<Option<Vec<Entry>>, ReadError> {
    let Past { segments, first, .. } = history(core, group)?;
    if want.from < first {
        return Ok(None);
    }
    let at = segments.partition_point(|segment| segment.first <= want.from);
    let Some(segment) = at.checked_sub(1).and_then(|at| segments.get(at)) else {
        return Err(gone(group, want.from));
    };
    let next = segments.get(at).map_or(u64::MAX, |next| next.first);
    match read_segment(core, segment, Want { to: want.to.min(next), ..want }) {
        Ok(entries) => Ok(Some(entries)),
        Err(_) if group.inner.lock().now.first > want.from => Ok(None),
        Err(fault) => Err(corrupt(group, want.from, fault)),
    }
}

/// The segment that entry `index` is in, and whether nothing will be added to it any more.
pub(crate) fn segment_of(
    core: &Core,
    group: &Arc<Group>,
    index: u64,
) -> Result<Option<(Arc<Segment>, bool)>, ReadError> {
    let segments = history(core, group)?.segments;
    let at = segments.partition_point(|segment| segment.first <= index);
    Ok(at
        .checked_sub(1)
        .and_then(|found| segments.get(found))
        .map(|segment| (Arc::clone(segment), at < segments.len())))
}
