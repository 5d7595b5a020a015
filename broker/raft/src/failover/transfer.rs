//! Tracks the leader transfer that one replica has started. [`super::election`] steps in if the target does not take
//! over.

use std::sync::Arc;

use busbar_proto::NodeId;
use openraft::errors::Fatal;
use parking_lot::Mutex;

use crate::{
    core_handle::CoreHandle,
    types::{RaftVote, TypeConfig},
};

/// The leader's side of a leader transfer.
pub(crate) struct LeaderTransfer {
    core: Arc<CoreHandle>,
    /// This replica's vote when it last started a transfer.
    started_under: Mutex<Option<RaftVote>>,
}

impl LeaderTransfer {
    pub(crate) fn new(core: Arc<CoreHandle>) -> Self {
        Self { core, started_under: Mutex::default() }
    }

    /// Starts a transfer to `target`. The leader accepts no proposals from then on.
    pub(crate) async fn start(&self, target: NodeId) -> Result<(), Fatal<TypeConfig>> {
        *self.started_under.lock() = Some(self.core.vote());
        self.core.raft().trigger().transfer_leader(target.get()).await
    }

    /// Whether this replica has started a transfer and is still the leader.
    pub(crate) fn is_pending(&self) -> bool {
        let started_under = *self.started_under.lock();
        started_under.is_some_and(|vote| self.core.is_leader() && vote == self.core.vote())
    }
}
