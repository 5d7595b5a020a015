//! The read path: from memory if the entries are cached, otherwise with one large read of a journal file or a segment.
//!
//! ```text
//!   read(from) ─▶ plan (group locked, no I/O) ─▶ cached entries ─▶ done, no await
//!                                            └▶ journal run / segment ─▶ blocking pool ─▶ verify ─▶ entries
//! ```
//!
//! A journal file may be recycled between the plan and the read. The file's frames then fail their checks, and the read
//! is planned again. Only a second failure at the same location counts as damage. Entries are slices of the read
//! buffer.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::cold::{ColdReader, ReaderState};
use crate::cold_entries;
use crate::error::ReadError;
use crate::frame::FrameHeader;
use crate::group::Group;
use crate::group::slots::Slot;
use crate::group::state::GroupState;
use crate::journal::reader::{RUN_MAX, Run, RunError};
use crate::log::GroupLog;
use crate::segment::file::Segment;
use crate::segment::reader::{ReadRange, read as read_segment};
use crate::segment::view::{SegmentView, corrupt, gone, segment_view};
use crate::shared::Core;
use crate::types::{Entry, ReadMode};
use crate::vfs::Residency;

/// A read returns from the blocking pool after this many entries, because it cannot be cancelled there.
const ENTRIES_PER_BLOCKING_CALL: usize = 64;

/// Where to read the entries from.
#[derive(Debug)]
enum Plan {
    Memory(Vec<Entry>),
    Journal(Run),
    /// The entries' journal file was recycled: plan again.
    Moved,
    Segments,
}

/// Fails unless entry `index` is in the log.
pub(crate) fn check_readable(group: &Group, inner: &GroupState, index: u64) -> Result<(), ReadError> {
    if inner.removed {
        return Err(ReadError::Gone { group: group.id, why: "it was removed".to_owned() });
    }
    if index < inner.hard.first {
        return Err(ReadError::Purged { first: inner.hard.first });
    }
    if index >= inner.hard.next {
        return Err(ReadError::BeyondEnd { next: inner.hard.next });
    }
    Ok(())
}

/// Chooses the source of the first entry in `range`. The newest entries, from `cache_base` on, are in memory. Entries
/// from `slots.base` on have a slot, which is their location in the journal that all groups share. Older entries have
/// moved to the group's own segment files.
fn plan(core: &Core, group: &Group, range: ReadRange) -> Result<Plan, ReadError> {
    let inner = group.inner.lock();
    check_readable(group, &inner, range.from)?;

    if range.from >= inner.cache_base() {
        return Ok(Plan::Memory(cached(&inner, range)));
    }

    if range.from >= inner.slots.base {
        if inner.slots.get(range.from).is_some_and(Slot::is_lost) {
            let location = "an unknown location (no journal file holds it)".to_owned();
            return Err(ReadError::Corrupt { group: group.id, index: range.from, location });
        }

        let is_too_long = |slot: &Slot| range.mode == ReadMode::Full && slot.len as usize > range.bytes;
        if !range.at_least_one && inner.slots.get(range.from).is_some_and(is_too_long) {
            return Ok(Plan::Memory(Vec::new()));
        }
        let to = range.to.min(inner.cache_base());
        return Ok(Run::plan(core, &inner, range.from, to, disk_bytes(range)).map_or(Plan::Moved, Plan::Journal));
    }

    Ok(Plan::Segments)
}

/// The disk budget of a read. For heads, reading through the bodies is cheaper than many small reads.
fn disk_bytes(range: ReadRange) -> u64 {
    if range.mode == ReadMode::HeadOnly { RUN_MAX } else { range.bytes as u64 }
}

pub(crate) fn cached(inner: &GroupState, range: ReadRange) -> Vec<Entry> {
    let skip = (range.from - inner.cache_base()) as usize;
    let count = usize::try_from(range.to - range.from).unwrap_or(usize::MAX);

    let mut bytes = 0;
    let mut entries = Vec::new();
    for entry in inner.cache.iter().skip(skip).take(count) {
        let size = if range.mode == ReadMode::HeadOnly { entry.head_len as usize } else { entry.payload.len() };
        if !entries.is_empty() && bytes + size > range.bytes {
            break;
        }
        bytes += size;
        entries.push(if range.mode == ReadMode::HeadOnly { entry.head_only() } else { entry.clone() });
    }
    entries
}

/// A read that is assembled from several parts.
struct PartialRead {
    rest: ReadRange,
    entries: Vec<Entry>,
    is_done: bool,
}

impl PartialRead {
    fn new(range: ReadRange) -> PartialRead {
        PartialRead { rest: range, entries: Vec::new(), is_done: range.from >= range.to }
    }

    /// Adds a part. An error after the first part only ends the result early.
    fn add(&mut self, part: Result<Vec<Entry>, ReadError>) -> Result<(), ReadError> {
        self.is_done = true; // for each early return
        let part = match part {
            Err(_) if !self.entries.is_empty() => return Ok(()),
            part => part?,
        };

        let size: usize = part.iter().map(|entry| entry.payload.len()).sum();
        if !self.entries.is_empty() && (part.is_empty() || size > self.rest.bytes) {
            return Ok(()); // its first entry alone exceeds the remaining budget
        }

        self.rest.from += part.len() as u64;
        self.rest.bytes = self.rest.bytes.saturating_sub(size);
        self.entries.extend(part);
        self.rest.at_least_one = self.entries.is_empty();
        self.is_done = self.rest.bytes == 0 || self.rest.from >= self.rest.to;
        Ok(())
    }

    /// Reads many runs in one call on the blocking pool. When many groups write, each entry is a run of its own, and
    /// the thread switch costs more than the read.
    fn read_from_disk(mut self, core: &Arc<Core>, group: &Arc<Group>) -> Result<PartialRead, ReadError> {
        let enough = self.entries.len() + ENTRIES_PER_BLOCKING_CALL;
        while !self.is_done && self.entries.len() < enough {
            let part = read_disk(core, group, self.rest);
            self.add(part)?;
        }
        Ok(self)
    }
}

/// Runs `read`, and runs it again after each successful repair of the damage that it hit.
pub(crate) async fn read_with_repair<T, F: Future<Output = Result<T, ReadError>>>(
    log: &GroupLog,
    read: impl Fn() -> F,
) -> Result<T, ReadError> {
    let mut repaired = None;
    loop {
        let error = match read().await {
            Err(error @ ReadError::Corrupt { .. }) => error,
            other => return other,
        };
        let ReadError::Corrupt { index, .. } = error else { return Err(error) };
        // An entry that is still damaged after its repair means that the disk loses writes there, so give up. The
        // repair's future is boxed, so that ordinary reads reserve no space for it.
        if repaired == Some(index) || !Box::pin(try_repair(log, index)).await {
            return Err(error);
        }
        repaired = Some(index);
    }
}

async fn try_repair(log: &GroupLog, index: u64) -> bool {
    match log.repair(index).await {
        Ok(repaired) => !repaired.missing.iter().any(|missing| missing.contains(&index)),
        Err(error) => {
            tracing::debug!(%error, index, "a read hit a damaged entry and the repair failed");
            false
        }
    }
}

/// Like [`GroupLog::read`], but does not try to repair damage.
pub(crate) async fn read_without_repair(
    log: &GroupLog,
    from: u64,
    to_exclusive: u64,
    max_bytes: usize,
    mode: ReadMode,
) -> Result<Vec<Entry>, ReadError> {
    finish(log, PartialRead::new(ReadRange::new(from..to_exclusive, max_bytes, mode))).await
}

/// Like [`GroupLog::read_in_order`], but does not try to repair damage.
pub(crate) async fn read_in_order(
    log: &GroupLog,
    indexes: Range<u64>,
    max_bytes: usize,
    state: &mut ReaderState,
) -> Result<Vec<Entry>, ReadError> {
    let range = ReadRange::new(indexes, max_bytes, ReadMode::Full);
    let reading = PartialRead::new(range);
    let previous = std::mem::take(&mut state.residency);
    if !log.core.options.direct_io || !is_in_segment(&log.group, range.from) {
        return finish(log, reading).await;
    }

    let mut cold = ColdReader::new(log, state);
    let first_call = move || {
        if let Some(entries) = cold_entries::read(&mut cold, range, previous) {
            return Ok((PartialRead { entries, is_done: true, ..reading }, Some(cold)));
        }

        // Reading the other entries in the same call saves a change of threads.
        let reading = reading.read_from_disk(&cold.core, &cold.group)?;
        cold.count_buffered(reading.entries.iter().map(|entry| entry.payload.len() as u64).sum());
        Ok((reading, None))
    };
    let (reading, cold) = log.run_blocking(first_call).await?;

    if let Some(cold) = cold.filter(ColdReader::has_missed) {
        state.residency = Residency::Missed;
        log.start_blocking(move || cold.read_ahead());
    }
    finish(log, reading).await
}

fn is_in_segment(group: &Group, index: u64) -> bool {
    let inner = group.inner.lock();
    check_readable(group, &inner, index).is_ok() && index < inner.slots.base.min(inner.cache_base())
}

/// Adds the remaining parts to a read.
async fn finish(log: &GroupLog, mut reading: PartialRead) -> Result<Vec<Entry>, ReadError> {
    while !reading.is_done {
        match plan(&log.core, &log.group, reading.rest) {
            Ok(Plan::Memory(part)) => reading.add(Ok(part))?,
            Ok(_) => {
                let core = Arc::clone(&log.core);
                let group = Arc::clone(&log.group);
                reading = log.run_blocking(move || reading.read_from_disk(&core, &group)).await?;
            }
            Err(error) => reading.add(Err(error))?,
        }
    }
    Ok(reading.entries)
}

/// Reads entries from wherever they are now, and plans again whenever they have moved or were purged meanwhile. Blocks.
pub(crate) fn read_disk(core: &Arc<Core>, group: &Arc<Group>, range: ReadRange) -> Result<Vec<Entry>, ReadError> {
    let mut last_failure: Option<(u64, u64)> = None;
    loop {
        let run = match plan(core, group, range)? {
            Plan::Memory(entries) => return Ok(entries),
            Plan::Segments => match read_segments(core, group, range)? {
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
            Ok(frames) => return Ok(take(frames, range)),
            Err(RunError::Io(source)) => return Err(ReadError::Io { group: group.id, source }),
            Err(RunError::Bad(index)) => {
                // After a recycled file, the next plan points elsewhere. Failing twice in one place is damage.
                let generation = run.file.generation;
                let pos = run.slots[0].pos();
                if last_failure == Some((generation, pos)) {
                    let location = format!("journal generation {generation} at byte {pos}");
                    group.inner.lock().damaged.insert(index);
                    return Err(ReadError::Corrupt { group: group.id, index, location });
                }
                last_failure = Some((generation, pos));
            }
        }
    }
}

fn take(frames: Vec<(FrameHeader, Bytes)>, range: ReadRange) -> Vec<Entry> {
    let mut bytes = 0;
    let mut entries = Vec::with_capacity(frames.len());
    for (head, payload) in frames {
        let entry = head.entry(payload);
        let entry = if range.mode == ReadMode::HeadOnly { entry.head_only() } else { entry };
        if !entries.is_empty() && bytes + entry.payload.len() > range.bytes {
            break;
        }
        bytes += entry.payload.len();
        entries.push(entry);
    }
    entries
}

/// Reads from segments. Returns `None` if the entries were purged meanwhile.
fn read_segments(core: &Core, group: &Arc<Group>, range: ReadRange) -> Result<Option<Vec<Entry>>, ReadError> {
    let Some((segment, range)) = locate(core, group, range)? else { return Ok(None) };
    match read_segment(core, &segment, range) {
        Ok(entries) => Ok(Some(entries)),
        Err(_) if group.inner.lock().hard.first > range.from => Ok(None),
        Err(error) => Err(corrupt(group, range.from, error)),
    }
}

/// The segment in which `range` starts, and that segment's part of the range. `None` if the entries are purged.
pub(crate) fn locate(
    core: &Core,
    group: &Arc<Group>,
    range: ReadRange,
) -> Result<Option<(Arc<Segment>, ReadRange)>, ReadError> {
    let SegmentView { segments, first, .. } = segment_view(core, group)?;
    if range.from < first {
        return Ok(None);
    }

    let at = segments.partition_point(|segment| segment.first <= range.from);
    let Some(segment) = at.checked_sub(1).and_then(|at| segments.get(at)) else {
        return Err(gone(group, range.from));
    };
    let next = segments.get(at).map_or(u64::MAX, |next| next.first);
    Ok(Some((Arc::clone(segment), ReadRange { to: range.to.min(next), ..range })))
}
