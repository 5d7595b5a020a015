//! Detects a restored replica that would bring deleted keys back.
//!
//! The replicas remove a tombstone once all of them have reported that they hold no older record of its key. A restore
//! undoes that: the replica has the old record again, and the leader sends it a log without the tombstone. So a
//! restored replica does not accept a tombstone horizon that its copy lacks. It is removed and copied again, as a new
//! replica is. Until that copy is complete, the group has one replica fewer.
//!
//! Nothing is stored. After a restart the replica is still in doubt, because its log ends before that horizon.
//!
//! A restored replica is in doubt until it has caught up.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use busbar_proto::GroupId;
use busbar_storage::GroupLog;
use openraft::{EntryPayload, raft::AppendEntriesRequest};

use super::{Phase, Rollback};
use crate::{
    core_handle::CoreHandle,
    types::{LogId, TypeConfig},
};

/// The failure reason of a restored replica that may have missed tombstones.
pub(crate) const REASON: &str =
    "it was restored from an older copy, and may hold keys whose tombstones the other replicas have removed";

pub(crate) struct MissedTombstones {
    group: GroupId,
    core: Arc<CoreHandle>,
    rollback: Arc<Rollback>,
    is_horizon: fn(&[u8]) -> bool,
    /// The rollback epoch in which the replica started without records. Until the next rollback, such a replica has
    /// only the entries that its leaders sent.
    empty_in_epoch: Option<u64>,
    is_detected: AtomicBool,
}

impl MissedTombstones {
    pub(crate) fn new(
        core: Arc<CoreHandle>,
        log: &GroupLog,
        rollback: Arc<Rollback>,
        is_horizon: fn(&[u8]) -> bool,
    ) -> Self {
        // The entry at index 0 is the first membership.
        let empty_in_epoch = log.state().last.is_none_or(|last| last.index == 0).then(|| rollback.epoch());
        let group = GroupId::new(log.id().0);
        Self { group, core, rollback, is_horizon, empty_in_epoch, is_detected: AtomicBool::new(false) }
    }

    /// Whether the replica must be copied again.
    pub(crate) fn is_detected(&self) -> bool {
        self.is_detected.load(Ordering::Acquire)
    }

    /// Returns whether the replica may handle `request`. Call it after the check for a conflict: the log of another
    /// history must be kept.
    pub(crate) async fn admits(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        if self.may_hold_restored_records()
            && let Some(horizon) = self.last_horizon_in(request)
        {
            let Some(would_append) = Box::pin(self.would_append(request, horizon)).await else { return false };
            self.is_detected.fetch_or(would_append, Ordering::AcqRel);
        }
        !self.is_detected()
    }

    fn may_hold_restored_records(&self) -> bool {
        let is_in_doubt = self.rollback.phase(self.group) != Phase::Current;
        is_in_doubt && self.empty_in_epoch != Some(self.rollback.epoch())
    }

    /// Whether the core would accept `request`, and `horizon` would be new to the log. `None` if the core has stopped.
    async fn would_append(&self, request: &AppendEntriesRequest<TypeConfig>, horizon: LogId) -> Option<bool> {
        let vote = request.vote;
        let previous = request.prev_log_id;
        let asked = self.core.raft().with_raft_state(move |state| {
            let has_entry = |id: LogId| match state.log_ids.get(id.index()) {
                Some(local_id) => local_id == id,
                // An unknown entry before the end of the log was purged, so the replica has had it.
                None => state.log_ids.last().is_some_and(|last| id.index() <= last.index()),
            };
            let accepts_request = vote >= *state.vote_ref() && previous.is_none_or(has_entry);
            accepts_request && !has_entry(horizon)
        });
        asked.await.ok()
    }

    fn last_horizon_in(&self, request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
        request.entries.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Normal(proposal) => {
                (self.is_horizon)(proposal.payload.get(..proposal.head_len as usize)?).then_some(entry.log_id)
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        })
    }
}
