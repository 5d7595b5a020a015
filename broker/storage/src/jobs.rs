//! Work items queued for the maintenance thread. This module holds only their data; [`crate::maintenance`] runs them.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockWriteGuard, oneshot};

use crate::error::RewriteError;
use crate::group::Group;
use crate::hard_state::SegmentEnd;
use crate::segment::file::Segment;
use crate::types::{Entry, RewriteFn, RewriteReport};

/// A maintenance task that does not concern the ring.
#[derive(Debug)]
pub(crate) enum Job {
    /// A purge became durable: delete the segments below the log's new start.
    Unlink(Arc<Group>),
    /// A removal became durable: delete all of the group's files.
    Remove(Arc<Group>),
    /// Restore damaged bytes of a segment.
    PatchSegment(SegmentPatch),
    /// Give a rebuilt segment its final name.
    InstallSegment(NewSegment),
    /// Check whether shared files have become mostly unused.
    ReclaimSharedFiles,
    /// Remove everything that was written so far from the journal's files.
    EraseJournal(oneshot::Sender<()>),
    /// Close the newest segment of each group.
    CloseSegments(Vec<Arc<Group>>, oneshot::Sender<()>),
}

/// Bytes to be written into a segment.
#[derive(Debug)]
pub(crate) struct SegmentPatch {
    pub(crate) group: Arc<Group>,
    pub(crate) segment: Arc<Segment>,
    pub(crate) pos: u64,
    pub(crate) bytes: Bytes,
    /// The bytes end the file, so the file is truncated after them.
    pub(crate) is_end: bool,
    pub(crate) done: oneshot::Sender<io::Result<()>>,
}

/// A rebuilt segment that is complete and synced, but still has its temporary name.
#[derive(Debug)]
pub(crate) struct NewSegment {
    pub(crate) group: Arc<Group>,
    pub(crate) segment: Arc<Segment>,
    pub(crate) end: SegmentEnd,
    pub(crate) files: [PathBuf; 2],
    pub(crate) done: oneshot::Sender<io::Result<()>>,
}

/// Neighbouring segments that are merged into one segment.
pub(crate) struct Merge {
    pub(crate) inputs: Vec<Arc<Segment>>,
    /// The write lock on the group's segment boundaries. The request holds the lock, and not the caller, because a
    /// merge may still complete after its caller was cancelled.
    pub(crate) _boundaries: OwnedRwLockWriteGuard<()>,
}

/// A request to rewrite a segment.
pub(crate) struct RewriteRequest {
    pub(crate) group: Arc<Group>,
    pub(crate) first: u64,
    pub(crate) decide: RewriteFn,
    /// Replacements for unreadable entries.
    pub(crate) copies: BTreeMap<u64, Entry>,
    /// The request copies a segment out of a promoted file. The copy is written although no payload changes.
    pub(crate) is_copy_out: bool,
    pub(crate) merge: Option<Merge>,
    /// Receives the result. `None` if no caller waits for the rewrite.
    pub(crate) reply: Option<oneshot::Sender<Result<RewriteReport, RewriteError>>>,
}

impl RewriteRequest {
    /// An unchanged copy of a promoted segment, so that its file can be deleted.
    pub(crate) fn copy_out(group: Arc<Group>, first: u64) -> RewriteRequest {
        let decide = Box::new(|_: &Entry| None);
        let copies = BTreeMap::new();
        RewriteRequest { group, first, decide, copies, is_copy_out: true, merge: None, reply: None }
    }

    /// An unchanged copy of several segments into one file.
    pub(crate) fn merge(group: Arc<Group>, merge: Merge) -> RewriteRequest {
        let copy = RewriteRequest::copy_out(group, merge.inputs[0].first);
        RewriteRequest { is_copy_out: false, merge: Some(merge), ..copy }
    }

    pub(crate) fn finish(self, result: Result<RewriteReport, RewriteError>) {
        drop(self.merge); // before the reply, so that the caller can take the lock again
        match (self.reply, result) {
            (Some(reply), result) => drop(reply.send(result)),
            (None, Err(error)) => tracing::debug!(%error, "cannot copy a segment out of its shared journal file"),
            (None, Ok(_)) => {}
        }
    }
}

/// The pending rewrites, or `None` once the queue is closed.
pub(crate) struct RewriteQueue(Mutex<Option<VecDeque<RewriteRequest>>>);

impl Default for RewriteQueue {
    fn default() -> RewriteQueue {
        RewriteQueue(Mutex::new(Some(VecDeque::new())))
    }
}

impl RewriteQueue {
    /// Drops all pending rewrites, which fails their callers, and rejects new ones.
    pub(crate) fn close(&self) {
        self.0.lock().take();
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
