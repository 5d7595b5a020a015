//! Retiring: emptying the oldest journal file so that it can be used again.
//!
//! ```text
//!   oldest file ── committed entries, in long runs ──▶ segments, synced ──▶ Retired frame ─┐
//!               └─ entries not known to be committed ──▶ the journal's head, Carried frame ┤ all durable
//!                                                                                          ▼
//!                                                                        Freed frame ──▶ spare
//! ```
//!
//! Invariants: an entry leaves its file only after its new place is durable and the journal says so; a file becomes a
//! spare only after its Freed frame is durable; damaged bytes are carried as they are, and stay visibly damaged.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::time::{Duration, Instant};

use busbar_planted::{Bug, planted};
use bytes::Bytes;

use super::promote::promote;
use super::spares::{add_file, is_full, shrink};
use crate::frame::{FrameHeader, HEADER, Kind, decode};
use crate::group::Group;
use crate::group::slots::Slot;
use crate::group::state::GroupState;
use crate::journal::file::{JournalFile, file_name};
use crate::journal::queue::{Op, Pending, Relocated};
use crate::journal::reader::{Run, RunError};
use crate::options::Threading;
use crate::segment::direct_writer::DirectWriter;
use crate::segment::directory;
use crate::segment::writer::{UnsyncedWrites, append};
use crate::shared::Core;
use crate::types::{Entry, FlushCallback, GroupId};
use crate::vfs::read_vec;

/// With more groups than this in a file, a sync covers many files anyway.
const FEW_GROUPS: usize = 16;
/// What a group should have to be moved at a time: with less in the oldest file, those behind it are emptied along with it, as one
/// longer run is cheaper than several short ones. No more than that, as the next file is free the later for it.
const RUN_WANTED: u64 = 64 << 10;
/// What a step is divided by when there is time: the journal's next sync waits for the disk that much less.
const QUIET_STEP_PART: u64 = 4;
/// Entries taken from memory under one hold of the group's lock.
const CACHED_AT_ONCE: usize = 64;
/// Bytes carried in one operation.
const RELOCATE_STEP: usize = 1 << 20;

/// With [`Threading::Manual`]: runs the writer once, false when there is nothing it can do.
pub(crate) type Pump<'a> = Option<&'a mut dyn FnMut() -> bool>;

/// Empties the journal's oldest files.
pub(crate) struct Retirer {
    core: Arc<Core>,
    /// Segment writes that are not synced yet.
    unsynced: UnsyncedWrites,
    /// Writes long runs with direct I/O.
    direct_writer: DirectWriter,
    /// Time that the current retirement spent on pacing or on adding files.
    paused: Duration,
}

impl Retirer {
    pub(crate) fn new(core: Arc<Core>) -> Retirer {
        Retirer {
            core,
            unsynced: UnsyncedWrites::default(),
            direct_writer: DirectWriter::default(),
            paused: Duration::ZERO,
        }
    }

    /// Closes the segment that was last written with direct I/O, so that a job can delete or replace it.
    pub(crate) fn close_segment(&mut self) {
        self.direct_writer.forget();
    }

    /// Empties the oldest file; false when most of it had to be written again, so that going on with the next one at
    /// once would only turn the ring around.
    pub(crate) fn retire(&mut self, file: &Arc<JournalFile>, mut pump: Pump<'_>) -> io::Result<bool> {
        let began = Instant::now();
        self.paused = Duration::ZERO;
        self.sync_segments()?; // what an earlier attempt left
        let mut ids: Vec<GroupId> = file.groups.lock().iter().copied().collect();
        ids.sort_unstable();
        let groups: Vec<Arc<Group>> = {
            let known = self.core.groups.read();
            ids.iter().filter_map(|id| known.get(id).cloned()).collect()
        };
        self.barrier(Op::Barrier, &mut pump)?; // gives queued purges a chance to be durable
        if !self.core.ring.is_sealed(file.generation as u32) {
            return Ok(true); // an earlier attempt got as far as its Freed frame, and that was waiting for room
        }
        if promote(&self.core, &mut self.unsynced, file, &groups)? {
            self.sync_segments()?;
            file.file.drop_page_cache();
        }
        let many = groups.len() > FEW_GROUPS;
        let ahead = if many { (groups.len() as u64 * RUN_WANTED).div_ceil(file.bytes) as usize } else { 1 };
        for group in &groups {
            self.retire_group(group, file, ahead, many)?;
        }
        self.sync_segments()?;
        let mut relocated = 0;
        for group in &groups {
            relocated += self.relocate(group, file, &mut pump)?;
        }
        self.barrier(Op::Barrier, &mut pump)?; // by now every move above is durable and in the groups' slots
        self.await_drops(&groups, &mut pump)?;
        for group in &groups {
            let inner = group.inner.lock();
            let left = inner.slots.iter().find(|(_, slot)| slot.tag == file.generation as u32);
            assert!(left.is_none(), "nothing is left in a file that is given free");
        }
        let path = self.core.journal_dir().join(file_name(file.slot));
        file.is_shared.store(self.core.vfs.links(&path)? > 1, Relaxed);
        self.barrier(Op::Freed(file.generation), &mut pump)?;
        shrink(&self.core)?; // one of an old size gives its room on the disk to the next
        let gained = file.bytes.saturating_sub(relocated);
        self.core.ring.note_emptied(gained, began.elapsed().saturating_sub(self.paused));
        Ok(relocated < (file.bytes - file.start) / 2)
    }

    /// Waits until everything dropped so far is dropped durably: recovery would miss it otherwise. Those operations may
    /// themselves wait for room in the ring, behind others: then it gets one more file.
    fn await_drops(&self, groups: &[Arc<Group>], pump: &mut Pump<'_>) -> io::Result<()> {
        let removing = self.core.removing.lock().clone();
        let awaited = |group: &Arc<Group>| (Arc::clone(group), group.inner.lock().drops);
        let mut awaited: Vec<(Arc<Group>, u64)> = groups.iter().chain(&removing).map(awaited).collect();
        loop {
            awaited.retain(|(group, drops)| group.inner.lock().drops_durable < *drops);
            if awaited.is_empty() {
                return Ok(());
            }
            if self.core.ring.is_waiting() {
                add_file(&self.core)?;
            }
            self.barrier(Op::Barrier, pump)?;
        }
    }

    /// Queues an operation of the node, and waits until it and all before it are durable.
    fn barrier(&self, op: Op, pump: &mut Pump<'_>) -> io::Result<()> {
        let (done, durable) = completion();
        let pending = Pending::new(&self.core.node, op, 0).durable(Some(done));
        self.core.queue.push_urgent(pending).map_err(|_| closed())?;
        self.wait(&durable, pump)
    }

    /// Moves a group's committed entries into its segments: those in `file` and all before them, and those in the `ahead` oldest
    /// files. `many`: of many groups.
    fn retire_group(
        &mut self,
        group: &Arc<Group>,
        file: &Arc<JournalFile>,
        ahead: usize,
        many: bool,
    ) -> io::Result<()> {
        let core = Arc::clone(&self.core);
        let tag = file.generation as u32;
        let (mut from, end) = {
            let moved = directory::next_index(&core, group)?;
            let mut inner = group.inner.lock();
            let from = inner.slots.base.max(moved);
            let end = retirable_end(&inner, from, tag, |other| other == tag || core.ring.is_old(other, ahead));
            if end > from {
                inner.commit_below(end);
            }
            (from, end)
        };
        while from < end {
            if core.ring.is_stopping() {
                return Err(closed());
            }
            let step = self.step_bytes(many);
            let budget = step.saturating_sub(self.unsynced.bytes).max(1);
            let Some(run) = self.read_run(group, from, end, budget)? else { return Ok(()) };
            from += run.len() as u64;
            append(&core, group, &run, &mut self.unsynced, &mut self.direct_writer)?;
            if self.unsynced.bytes >= step {
                self.sync_segments()?;
            }
        }
        Ok(())
    }

    /// Fewer, larger syncs when speed counts more than smoothness, or when each covers many files anyway.
    fn step_bytes(&self, many_files: bool) -> u64 {
        let step = self.core.options.retire_step_bytes as u64;
        match self.core.ring.is_urgent() {
            true => 2 * step,
            false if many_files => step,
            false => (step / QUIET_STEP_PART).max(1),
        }
    }

    /// Makes what was written to segments durable, and has the journal say so.
    fn sync_segments(&mut self) -> io::Result<()> {
        if self.unsynced.ends.is_empty() {
            return Ok(());
        }
        let began = Instant::now();
        if !planted(Bug::RecycleEarly)
            && let Err(error) = self.unsynced.sync(&self.core)
        {
            self.core.poison("sync segments", &error);
            return Err(error);
        }
        let unsynced = std::mem::take(&mut self.unsynced);
        self.core.stats.retired_bytes.fetch_add(unsynced.bytes, Relaxed);
        let bytes = unsynced.bytes;
        for (group, end) in unsynced.ends {
            let inner = group.inner.lock();
            if inner.removed {
                continue;
            }
            let pending = Pending::new(&group, Op::Retired(end), inner.epoch);
            self.core.queue.push_urgent(pending).map_err(|_| closed())?;
        }
        self.pace(began.elapsed(), bytes)
    }

    /// A run for the segment, from memory as far as it is there, else gathered from as many places as it takes; `None`
    /// when its first entry is gone or damaged.
    fn read_run(&self, group: &Group, from: u64, end: u64, step: u64) -> io::Result<Option<Vec<(FrameHeader, Bytes)>>> {
        let (mut frames, mut bytes): (Vec<(FrameHeader, Bytes)>, u64) = (Vec::new(), 0);
        let mut next = from;
        // Gaps between entries count for the length of a read, not for the step: its rest is not worth reading for.
        while next < end && bytes < step / 4 * 3 + 1 {
            let cached = group.inner.lock().cached_run(next, end, CACHED_AT_ONCE, step - bytes);
            if !cached.is_empty() {
                next += cached.len() as u64;
                bytes += cached.iter().map(Entry::cost).sum::<usize>() as u64;
                let with_head = |entry: Entry| (FrameHeader::of_entry(Kind::Entry, group.id, &entry), entry.payload);
                frames.extend(cached.into_iter().map(with_head));
                continue;
            }
            let (run, lost) = {
                let inner = group.inner.lock();
                let lost = inner.slots.get(next).copied().filter(|slot| slot.is_lost() && inner.is_unrepairable(next));
                (Run::plan(&self.core, &inner, next, end, step - bytes), lost)
            };
            if let Some(slot) = lost {
                frames.push((damaged_header(group.id, next, &slot, &Bytes::new()), Bytes::new()));
                (next, bytes) = (next + 1, bytes + slot.size());
                continue;
            }
            let Some(run) = run else { break };
            match run.read(group) {
                Ok(part) if part.is_empty() => break,
                Ok(part) => {
                    next += part.len() as u64;
                    bytes += part.iter().map(|(head, _)| head.size()).sum::<u64>();
                    frames.extend(part);
                }
                Err(RunError::Io(error)) => return Err(error),
                Err(RunError::Bad(index)) if group.inner.lock().is_unrepairable(index) => {
                    let slot = run.slots[0];
                    let raw = read_raw(group, &run.file, index, &slot)?;
                    (next, bytes) = (next + 1, bytes + slot.size());
                    frames.push((raw.head, raw.payload));
                }
                Err(RunError::Bad(index)) => {
                    tracing::error!(group = %group.id, index, "entry is damaged in the journal; it is kept as it is");
                    group.inner.lock().damaged.insert(index);
                    break;
                }
            }
        }
        Ok(Some(frames).filter(|frames| !frames.is_empty()))
    }

    /// Keeps the disk free for the journal while there is time, and makes room when there is none.
    fn pace(&mut self, took: Duration, bytes: u64) -> io::Result<()> {
        let core = Arc::clone(&self.core);
        let (options, ring) = (&core.options, &core.ring);
        if options.drive == Threading::Manual || ring.is_stopping() {
            return Ok(());
        }
        let began = Instant::now();
        while ring.needs_file_now(options) {
            match add_file(&self.core) {
                Err(error) if is_full(&error) => break, // then emptying this one is all that helps
                added => added?,
            }
        }
        self.core.pace_after(took, bytes);
        self.paused += began.elapsed();
        Ok(())
    }

    /// Writes again, at the journal's head, what is left of a group in `file`; returns bytes.
    fn relocate(&self, group: &Arc<Group>, file: &Arc<JournalFile>, pump: &mut Pump<'_>) -> io::Result<u64> {
        let tag = file.generation as u32;
        let moved = directory::next_index(&self.core, group)?;
        let left: Vec<(u64, Slot)> = {
            let inner = group.inner.lock();
            inner.slots.iter().filter(|(index, s)| s.tag == tag && *index >= moved).map(|(i, s)| (i, *s)).collect()
        };
        let mut total = 0;
        let mut rest = left.as_slice();
        while !rest.is_empty() {
            let mut step = Vec::new();
            let mut bytes = 0;
            while let Some(((index, slot), others)) = rest.split_first() {
                if bytes > 0 && bytes + slot.len as usize > RELOCATE_STEP {
                    break;
                }
                bytes += slot.len as usize;
                total += slot.size();
                step.push(read_raw(group, file, *index, slot)?);
                rest = others;
            }
            self.write_relocated(group, step, tag, pump)?;
        }
        Ok(total)
    }

    fn write_relocated(
        &self,
        group: &Arc<Group>,
        mut step: Vec<Relocated>,
        tag: u32,
        pump: &mut Pump<'_>,
    ) -> io::Result<()> {
        let (done, written) = completion();
        {
            // Under the group's lock: what is truncated later is queued later, and wins.
            let inner = group.inner.lock();
            step.retain(|c| inner.slots.get(c.head.index).is_some_and(|s| s.tag == tag && s.term == c.head.term));
            if step.is_empty() {
                return Ok(());
            }
            let pending = Pending::new(group, Op::Relocate(step), inner.epoch).durable(Some(done));
            self.core.queue.push_urgent(pending).map_err(|_| closed())?;
        }
        self.wait(&written, pump)
    }

    /// Waits until an urgent operation is durable, making room for it when the ring has none.
    fn wait(&self, done: &Receiver<io::Result<()>>, pump: &mut Pump<'_>) -> io::Result<()> {
        let gone = || io::Error::new(io::ErrorKind::BrokenPipe, "the journal's writer is gone");
        loop {
            match (&mut *pump, self.core.options.drive) {
                (Some(pump), Threading::Manual) => match done.try_recv() {
                    Ok(result) => return result,
                    Err(TryRecvError::Disconnected) => return Err(gone()),
                    Err(TryRecvError::Empty) if pump() => continue,
                    Err(TryRecvError::Empty) => {}
                },
                _ => match done.recv_timeout(Duration::from_millis(20)) {
                    Ok(result) => return result,
                    Err(RecvTimeoutError::Disconnected) => return Err(gone()),
                    Err(RecvTimeoutError::Timeout) => {}
                },
            }
            if self.core.ring.is_urgent_lane_waiting() {
                add_file(&self.core)?;
            } else if pump.is_some() {
                return done.try_recv().unwrap_or_else(|_| Err(gone()));
            }
        }
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the log engine is closing")
}

/// Where the run of entries that can leave the journal ends, if it begins at `from`: everything up to the last durable
/// entry that is committed, or may move, in a file that `may_leave`, provided that something of it lies in the file with
/// this tag.
///
/// Nothing leaves while a purge is not yet durable: a segment that begins behind it would leave a hole if it got lost.
pub(crate) fn retirable_end(inner: &GroupState, from: u64, tag: u32, may_leave: impl Fn(u32) -> bool) -> u64 {
    if inner.drops != inner.drops_durable {
        return from;
    }
    let committed = inner.hard.committed.map_or(0, |at| at.index + 1);
    let limit = committed.max(inner.movable).min(inner.durable_next);
    let mut known: (HashSet<u32>, HashSet<u32>) = Default::default();
    let (mut end, mut needed) = (from, false);
    for (index, slot) in inner.slots.iter() {
        if index < from {
            continue;
        }
        // What is damaged waits here for a copy, and all behind it with it. But not for ever, or it would take the whole ring:
        // what nobody has moves on as it is, and may still be mended there.
        if index >= limit || (inner.damaged.contains(&index) && !inner.is_unrepairable(index)) {
            break;
        }
        needed |= slot.tag == tag;
        if !known.0.contains(&slot.tag) && !known.1.contains(&slot.tag) {
            let side = if may_leave(slot.tag) { &mut known.0 } else { &mut known.1 };
            side.insert(slot.tag);
        }
        if known.0.contains(&slot.tag) {
            end = index + 1;
        }
    }
    if needed { end } else { from }
}

/// What is known of an entry, with a checksum that its payload fails.
fn damaged_header(group: GroupId, index: u64, slot: &Slot, payload: &Bytes) -> FrameHeader {
    FrameHeader {
        len: payload.len() as u32,
        payload_crc: !crc32fast::hash(payload),
        term: slot.term,
        index,
        mark: slot.mark,
        time_ms: slot.time_ms,
        ..FrameHeader::bare(Kind::Relocated, group)
    }
}

/// An entry as it stands in its file. When it is damaged it stays damaged: the checksum is kept, or made to fail.
fn read_raw(group: &Group, file: &JournalFile, index: u64, slot: &Slot) -> io::Result<Relocated> {
    let bytes = Bytes::from(read_vec(&*file.file, slot.pos(), slot.size() as usize)?);
    let payload = bytes.slice(HEADER.min(bytes.len())..(HEADER + slot.len as usize).min(bytes.len()));
    let known = damaged_header(group.id, index, slot, &payload);
    let read = decode(&bytes, &file.salt(), slot.pos());
    let head = read.map(|read| read.head).filter(|h| h.group == group.id && h.index == index && h.term == slot.term);
    let head = head.filter(|head| head.len as usize == payload.len()).unwrap_or(known);
    let head = FrameHeader { kind: Kind::Relocated, ..head };
    Ok(Relocated { head, payload, from: file.generation as u32, repaired: false })
}

/// A callback and where its result arrives.
fn completion() -> (FlushCallback, Receiver<io::Result<()>>) {
    let (sender, receiver) = channel();
    (Box::new(move |result| drop(sender.send(result))), receiver)
}
