//! Work items that other parts of the engine queue for the maintenance thread. Data only: [`crate::maintenance`] runs them.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::RewriteError;
use crate::group::Group;
use crate::hard_state::SegmentEnd;
use crate::segment::file::Segment;
use crate::types::{Entry, RewriteFn, Rewritten};

/// Something to be done that is not about the ring.
#[derive(Debug)]
pub(crate) enum Job {
    /// A purge became durable: segments below it can go.
    Unlink(Arc<Group>),
    /// A removal became durable: all of the group's files can go.
    Remove(Arc<Group>),
    /// Bytes of a segment are to be as they were.
    PatchSegment(SegmentPatch),
    /// A segment that was written anew is to get its name.
    InstallSegment(NewSegment),
    /// Journal files that are segments may hardly be used any more.
    ReclaimSharedFiles,
}

/// Bytes to be written into a segment.
#[derive(Debug)]
pub(crate) struct SegmentPatch {
    pub(crate) group: Arc<Group>,
    pub(crate) segment: Arc<Segment>,
    pub(crate) pos: u64,
    pub(crate) bytes: Bytes,
    /// They are the file's last: what stands behind them belongs to nobody.
    pub(crate) is_end: bool,
    pub(crate) done: oneshot::Sender<io::Result<()>>,
}

/// A new segment that is whole, and waits for its name.
#[derive(Debug)]
pub(crate) struct NewSegment {
    pub(crate) group: Arc<Group>,
    pub(crate) segment: Arc<Segment>,
    pub(crate) end: SegmentEnd,
    pub(crate) files: [PathBuf; 2],
    pub(crate) done: oneshot::Sender<io::Result<()>>,
}

/// Somebody wants a segment rewritten.
pub(crate) struct RewriteRequest {
    pub(crate) group: Arc<Group>,
    pub(crate) first: u64,
    pub(crate) decide: RewriteFn,
    /// In place of entries that can't be read.
    pub(crate) copies: BTreeMap<u64, Entry>,
    /// `None`: it is to leave its journal file, and nobody waits for that.
    pub(crate) reply: Option<oneshot::Sender<Result<Rewritten, RewriteError>>>,
}

impl RewriteRequest {
    pub(crate) fn finish(self, result: Result<Rewritten, RewriteError>) {
        match (self.reply, result) {
            (Some(reply), result) => drop(reply.send(result)),
            (None, Err(error)) => tracing::debug!(%error, "a segment stays in its journal file"),
            (None, Ok(_)) => {}
        }
    }
}

/// Those that wait; `None` once nobody will look after them any more.
pub(crate) struct RewriteQueue(Mutex<Option<VecDeque<RewriteRequest>>>);

impl Default for RewriteQueue {
    fn default() -> RewriteQueue {
        RewriteQueue(Mutex::new(Some(VecDeque::new())))
    }
}

impl RewriteQueue {
    /// Whoever waits is told that it will not happen.
    pub(crate) fn close(&self) {
        self.0.lock().take();
    }

    /// A segment that is a journal file is to be written anew as it is, so that the file can go.
    pub(crate) fn push_copy_out(&self, group: Arc<Group>, first: u64) {
        self.push(RewriteRequest { group, first, decide: Box::new(|_| None), copies: BTreeMap::new(), reply: None });
    }

    pub(crate) fn push(&self, request: RewriteRequest) {
        if let Some(waiting) = &mut *self.0.lock() {
            waiting.push_back(request);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().as_ref().is_none_or(VecDeque::is_empty)
    }

    pub(crate) fn pop(&self) -> Option<RewriteRequest> {
        self.0.lock().as_mut()?.pop_front()
    }
}
