//! openraft's handle, for callers that may race with the stop of its core.
//!
//! openraft logs an error for each call that a stopped core drops, and for each result whose caller was cancelled.
//! Neither needs an operator. So calls end here once the stop has begun. Calls to a failed core still reach openraft.

use std::{future::poll_fn, ops::Deref, pin::pin, task::Poll};

use openraft::{
    RaftState,
    errors::{Fatal, RaftError},
    raft::{TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse},
};
use parking_lot::RwLock;
use tokio::sync::oneshot;

use super::{core_handle::RaftHandle, types::TypeConfig};

type VoteResult = Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>;

/// Wraps openraft's handle, and replaces some of its methods with guarded methods of the same name. Metrics and
/// triggers need no guard; any other call goes through [`GuardedRaft::call`].
pub(crate) struct GuardedRaft {
    raft: RaftHandle,
    /// Locked while a call is polled, so that the core can't stop between the check and the poll.
    is_closed: RwLock<bool>,
}

impl GuardedRaft {
    pub(crate) fn new(raft: RaftHandle) -> Self {
        Self { raft, is_closed: RwLock::new(false) }
    }

    /// Fails all calls from now on. The core must be stopped next, which wakes the waiting calls.
    pub(crate) fn close(&self) {
        *self.is_closed.write() = true;
    }

    /// Runs a call of openraft, unless the core is stopped first. Calls must not be nested.
    pub(crate) async fn call<F: Future>(&self, call: F) -> Result<F::Output, Fatal<TypeConfig>> {
        let mut call = pin!(call);
        poll_fn(|cx| {
            let is_closed = self.is_closed.read();
            if *is_closed { Poll::Ready(Err(Fatal::Stopped)) } else { call.as_mut().poll(cx).map(Ok) }
        })
        .await
    }

    /// Runs `read` on the core's state, in the core's task. Cancel safe.
    pub(crate) async fn with_raft_state<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
    ) -> Result<T, Fatal<TypeConfig>> {
        let (sender, result) = oneshot::channel();
        self.call(self.raft.external_request(move |state| drop(sender.send(read(state))))).await??;
        result.await.map_err(|_| Fatal::Stopped)
    }

    pub(crate) async fn vote(&self, request: VoteRequest<TypeConfig>) -> VoteResult {
        self.call(self.raft.vote(request)).await?
    }

    pub(crate) async fn pre_vote(&self, request: VoteRequest<TypeConfig>) -> VoteResult {
        self.call(self.raft.pre_vote(request)).await?
    }

    pub(crate) async fn handle_transfer_leader(
        &self,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Fatal<TypeConfig>> {
        self.call(self.raft.handle_transfer_leader(request)).await?
    }
}

impl Deref for GuardedRaft {
    type Target = RaftHandle;

    fn deref(&self) -> &RaftHandle {
        &self.raft
    }
}
