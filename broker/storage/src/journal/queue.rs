//! What waits for the journal's writer: two lanes of operations, bounded in bytes.
//!
//! The normal lane carries what callers ask for, in the order in which it took effect in memory. The urgent lane
//! carries what makes room in the ring (carried entries, segment ends, freed files): it is served first, because the
//! normal lane may be waiting for that very room.
//!
//! Invariant: for one group, the order in the normal lane is the order of the changes in [`crate::group::Inner`]
//! (operations are pushed while the group is locked).

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::frame::FrameHeader;
use crate::group::Group;
use crate::hard_state::SegmentEnd;
use crate::types::{Entry, FlushCallback, Position, Vote};

/// An entry to be written again at the journal's head.
#[derive(Debug)]
pub(crate) struct Relocated {
    /// As it stands in the old file, kind [`crate::frame::Kind::Carried`]; the payload crc is kept as it was, so that
    /// damage stays visible.
    pub(crate) head: FrameHeader,
    pub(crate) payload: Bytes,
    /// Tag of the file it is leaving.
    pub(crate) from: u32,
    /// It was damaged there, and is whole here.
    pub(crate) repaired: bool,
}

/// One change to be written.
#[derive(Debug)]
pub(crate) enum Op {
    Entries(Vec<Entry>),
    /// Last index kept, term and mark of it.
    Truncate(Option<u64>, (u64, u64)),
    Vote(Vote),
    /// Up to where, and whether all before it was durable when it was asked for.
    Purge(Position, bool),
    /// Whether the group lives on elsewhere.
    Remove(bool),
    Forget,
    Relocate(Vec<Relocated>),
    Retired(SegmentEnd),
    Freed(u64),
    /// Nothing: it is complete when all before it is durable.
    Barrier,
}

/// A queued operation.
pub(crate) struct Pending {
    pub(crate) group: Arc<Group>,
    pub(crate) op: Op,
    pub(crate) done: Option<FlushCallback>,
    /// Somebody waits for it to be durable.
    pub(crate) sync: bool,
    /// The group's cut epoch when it was queued.
    pub(crate) epoch: u64,
    /// How many of its entries are written.
    pub(crate) written: usize,
    pub(crate) bytes: usize,
}

impl Pending {
    pub(crate) fn new(group: &Arc<Group>, op: Op, epoch: u64) -> Pending {
        let bytes = match &op {
            Op::Entries(entries) => entries.iter().map(Entry::cost).sum(),
            Op::Relocate(entries) => entries.iter().map(|c| c.payload.len() + 160).sum(),
            _ => 160,
        };
        Pending { group: Arc::clone(group), op, done: None, sync: false, epoch, written: 0, bytes }
    }

    pub(crate) fn durable(self, done: Option<FlushCallback>) -> Pending {
        Pending { done, sync: true, ..self }
    }

    pub(crate) fn fail(self, error: &io::Error) {
        if let Some(done) = self.done {
            done(Err(clone_error(error)));
        }
    }

    /// Once this is durable, `other` needs not be written any more.
    fn absorb(&mut self, other: Pending) {
        self.bytes += other.bytes;
        let Some(others) = other.done else { return };
        let own = self.done.take();
        self.done = Some(Box::new(move |result| {
            others(result.as_ref().map_err(clone_error).copied());
            if let Some(own) = own {
                own(result);
            }
        }));
    }
}

/// Whether dropping everything up to `index` means the same before this as behind it.
fn purge_may_pass(before: &Pending, index: u64) -> bool {
    match &before.op {
        Op::Vote(_) => true,
        Op::Entries(entries) => entries.get(before.written).is_some_and(|next| next.index > index),
        _ => false,
    }
}

/// Takes out of a lane that is held up what gives room on the disk back and may pass what is before it: nobody needs what a
/// group had to write that is removed for good, what is purged lies before what is appended, and other groups' order is their
/// own.
pub(crate) fn take_space_freeing(lane: &mut VecDeque<Pending>) -> VecDeque<Pending> {
    let mut freeing = VecDeque::new();
    let frees_space = |pending: &Pending| matches!(pending.op, Op::Remove(_) | Op::Purge(..));
    let mut at = 0;
    while let Some(found) = (at..lane.len()).find(|found| frees_space(&lane[*found])) {
        at = found + 1;
        let group = Arc::clone(&lane[found].group);
        let before: Vec<usize> = (0..found).filter(|before| Arc::ptr_eq(&lane[*before].group, &group)).collect();
        let is_final_removal = matches!(lane[found].op, Op::Remove(false));
        let may_pass = match &lane[found].op {
            Op::Purge(upto, true) => before.iter().all(|before| purge_may_pass(&lane[*before], upto.index)),
            // All others speak of what their group has written before.
            _ => is_final_removal || before.is_empty(),
        };
        if !may_pass {
            continue;
        }
        let Some(mut pending) = lane.remove(found) else { break };
        at = found;
        if is_final_removal {
            for obsolete in before.iter().rev().filter_map(|before| lane.remove(*before)) {
                pending.absorb(obsolete);
            }
            at -= before.len();
        }
        freeing.push_back(pending);
    }
    freeing
}

/// The same error for one more receiver.
pub(crate) fn clone_error(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}

#[derive(Default)]
struct Lanes {
    urgent: VecDeque<Pending>,
    normal: VecDeque<Pending>,
    /// Groups whose committed position is newer than the journal's.
    dirty: Vec<Arc<Group>>,
    /// Bytes queued or being written.
    bytes: usize,
    /// Once set, callers' operations are refused.
    closed: bool,
    /// Once set, everything is refused: the writer is gone.
    writer_exited: bool,
    writer: Option<ThreadId>,
}

/// What one look at the queue brought.
#[derive(Default)]
pub(crate) struct Taken {
    pub(crate) urgent: VecDeque<Pending>,
    pub(crate) normal: VecDeque<Pending>,
    pub(crate) dirty: Vec<Arc<Group>>,
    pub(crate) closed: bool,
}

/// See the module.
pub(crate) struct Queue {
    lanes: Mutex<Lanes>,
    work: Condvar,
    space: Condvar,
    /// The same for those who wait without a thread: one is told at a time, and tells the next.
    capacity: Notify,
    limit: usize,
}

impl Queue {
    pub(crate) fn new(limit: usize) -> Queue {
        Queue { lanes: Mutex::default(), work: Condvar::new(), space: Condvar::new(), capacity: Notify::new(), limit }
    }

    /// Waits until the queue is below its cap; `Err` with the bytes queued when it stayed there. The writer's own
    /// thread never waits: a callback that appends must not wait for itself.
    pub(crate) fn admit(&self, wait: Duration) -> Result<(), usize> {
        let mut lanes = self.lanes.lock();
        if lanes.bytes < self.limit || lanes.writer == Some(std::thread::current().id()) {
            return Ok(());
        }
        let deadline = Instant::now() + wait;
        while lanes.bytes >= self.limit && !lanes.closed {
            if self.space.wait_until(&mut lanes, deadline).timed_out() {
                return Err(lanes.bytes);
            }
        }
        Ok(())
    }

    /// Waits until the queue is below its cap, or closed. Cancel safe.
    pub(crate) async fn wait_for_capacity(&self) {
        loop {
            let notified = self.capacity.notified();
            if self.has_capacity() {
                return;
            }
            notified.await;
        }
    }

    /// Whoever was let in has queued what it had: the next one may look.
    pub(crate) fn wake_next(&self) {
        if self.has_capacity() {
            self.capacity.notify_one();
        }
    }

    fn has_capacity(&self) -> bool {
        let lanes = self.lanes.lock();
        lanes.bytes < self.limit || lanes.closed
    }

    /// Queues a caller's operation; hands it back when the queue is closed. Call with the group locked.
    pub(crate) fn push(&self, pending: Pending) -> Result<(), Pending> {
        self.put(pending, false)
    }

    /// Queues an operation that makes room; hands it back when the queue is closed.
    pub(crate) fn push_urgent(&self, pending: Pending) -> Result<(), Pending> {
        self.put(pending, true)
    }

    fn put(&self, pending: Pending, urgent: bool) -> Result<(), Pending> {
        let mut lanes = self.lanes.lock();
        if lanes.writer_exited || (lanes.closed && !urgent) {
            return Err(pending);
        }
        lanes.bytes += pending.bytes;
        let lane = if urgent { &mut lanes.urgent } else { &mut lanes.normal };
        lane.push_back(pending);
        drop(lanes);
        self.work.notify_one();
        Ok(())
    }

    /// The group's committed position is to ride along with the next write.
    pub(crate) fn push_dirty(&self, group: Arc<Group>) {
        self.lanes.lock().dirty.push(group);
    }

    /// Everything queued; waits for something until `until` (for good when `None`) unless `wait` is false.
    pub(crate) fn take(&self, wait: bool, until: Option<Instant>) -> Taken {
        let mut lanes = self.lanes.lock();
        while wait && lanes.urgent.is_empty() && lanes.normal.is_empty() && !lanes.closed {
            match until {
                None => self.work.wait(&mut lanes),
                Some(until) if self.work.wait_until(&mut lanes, until).timed_out() => break,
                Some(_) => {}
            }
        }
        let idle = lanes.urgent.is_empty() && lanes.normal.is_empty() && !lanes.closed;
        Taken {
            urgent: std::mem::take(&mut lanes.urgent),
            normal: std::mem::take(&mut lanes.normal),
            dirty: if idle { Vec::new() } else { std::mem::take(&mut lanes.dirty) },
            closed: lanes.closed,
        }
    }

    /// Groups whose committed position is to be written, also when nothing else is.
    pub(crate) fn take_dirty(&self) -> Vec<Arc<Group>> {
        std::mem::take(&mut self.lanes.lock().dirty)
    }

    /// Sleeps until something happens to the queue, at most `wait`.
    pub(crate) fn wait_for_work(&self, wait: Duration) {
        let mut lanes = self.lanes.lock();
        if lanes.urgent.is_empty() {
            self.work.wait_for(&mut lanes, wait);
        }
    }

    /// `bytes` of what was taken are written, or failed.
    pub(crate) fn release(&self, bytes: usize) {
        let mut lanes = self.lanes.lock();
        lanes.bytes -= bytes;
        if lanes.bytes < self.limit {
            self.space.notify_all();
            self.capacity.notify_one();
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.lanes.lock().bytes
    }

    /// The writer is gone: refuses everything from now on, and hands out what is left.
    pub(crate) fn shut_down(&self) -> Vec<Pending> {
        let mut lanes = self.lanes.lock();
        (lanes.closed, lanes.writer_exited) = (true, true);
        self.space.notify_all();
        self.capacity.notify_waiters();
        let lanes = &mut *lanes;
        lanes.urgent.drain(..).chain(lanes.normal.drain(..)).collect()
    }

    /// Takes nothing more from callers; what is queued stays for the writer.
    pub(crate) fn close(&self) {
        self.lanes.lock().closed = true;
        self.work.notify_all();
        self.space.notify_all();
        self.capacity.notify_waiters();
    }

    /// Wakes the writer although nothing was queued: a file became free.
    pub(crate) fn wake(&self) {
        let _held = self.lanes.lock();
        self.work.notify_all();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lanes.lock().closed
    }

    pub(crate) fn set_writer(&self, thread: ThreadId) {
        self.lanes.lock().writer = Some(thread);
    }
}
