//! The end of a group's core. openraft ends a core for good when one read or write of its storage fails, and what it has told
//! of itself stays as it was: a leader seems to lead on. Owns how that is noticed, and what the others are told. Starting
//! the group again is for whoever started it.
//!
//! The sign is that openraft drops the state machine: it does so however the core ends, and when only the task that
//! applies has ended, without which the core is of no use.

use std::time::Duration;

use busbar_proto::{
    LogIndex,
    peer::{self as wire, frame::Body},
};
use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _, errors::Fatal, vote::RaftLeaderId as _};

use super::divergence;
use crate::raft::{
    adapter::convert,
    handle::GroupHandle,
    network::{Links, link::Lane},
};

/// How long a core may take to say why it has ended.
const TOLD_WITHIN: Duration = Duration::from_secs(1);

impl GroupHandle {
    /// Why the group's core has ended by itself, or takes nothing more; `None` while it runs, and when it was stopped.
    pub fn failure(&self) -> Option<&str> {
        if self.pulse.is_overruled() {
            return Some(divergence::WHY);
        }
        if !self.ended.is_cancelled() {
            return None;
        }
        if let Some(known) = self.failure.get() {
            return Some(known);
        }
        let running = self.raft.metrics().borrow_watched().running_state.clone();
        let why = match running {
            Ok(()) => "it has panicked, or can't apply an entry: the lines before say more".to_owned(),
            Err(Fatal::Stopped) => return None,
            Err(fatal) => fatal.to_string(),
        };
        Some(self.failure.get_or_init(|| why))
    }

    /// Whether opening it again does not help: what its leader has lost lies in its segments, which are never cut.
    pub fn needs_rebuild(&self) -> bool {
        self.pulse.is_rooted()
    }

    /// Waits until the group's core has ended by itself; why. For ever when it is stopped. Cancel safe.
    pub async fn wait_failed(&self) -> &str {
        self.ended.cancelled().await;
        let mut metrics = self.raft.metrics();
        let told = async {
            while metrics.borrow_watched().running_state.is_ok() {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(TOLD_WITHIN, told).await;
        match self.failure() {
            Some(why) => why,
            None => std::future::pending().await,
        }
    }

    /// Where the core of a leader has ended: lets the other voters elect at once. They watch its node, which lives, and would
    /// leave the group to its own slow timers, or asleep. Nothing happens where another leads by now.
    pub fn trigger_election(&self, links: &Links) {
        let vote = self.pulse.vote();
        if !vote.is_committed() || *vote.leader_id().node_id() != self.node.get() {
            return;
        }
        let (voters, _) = self.members();
        for voter in voters.into_iter().filter(|voter| *voter != self.node) {
            // As if it had named an heir that does not come: itself.
            let message =
                wire::TransferLeader { from: Some(convert::vote_to_wire(&vote)), to: self.node.get(), last: None };
            links.get(voter, Lane::Control).notify(self.id, 0, Body::TransferLeader(message));
        }
    }

    /// What a leader has applied that has more, and has not got a majority for it yet, though one answers; `None` for all others.
    pub fn stalled_at(&self) -> Option<LogIndex> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let applied = metrics.last_applied.map(|at| at.index());
        let is_answered = metrics.last_quorum_acked.is_some_and(|at| at.into_inner().elapsed() < self.pulse.lease());
        let waits = self.leadership().is_self && is_answered && metrics.last_log_index > applied;
        waits.then(|| LogIndex::new(applied.unwrap_or_default()))
    }

    /// Whether the newest checkpoint can be read, as openraft does for a follower that needs it. If not, that ends the core.
    #[cfg(test)]
    pub(crate) async fn reads_checkpoint(&self) -> bool {
        self.raft.get_snapshot().await.is_ok()
    }
}
