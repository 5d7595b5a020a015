//! The tombstone of a removed replica: its last log id and its vote.
//!
//! A partition can move away from a node and later return, and the new replica starts without a log. It would vote for
//! any candidate, and twice in one term. But a voter that was offline all that time still counts this node as a voter,
//! and lacks the entries that were committed with this node's acknowledgement. The two would elect a second leader, and
//! acknowledge records that are lost as soon as the other nodes learn of it.
//!
//! That second leader can also be this node. The entries that it receives start with old memberships, which make it a
//! voter, perhaps the only one, until it reaches the entry that removed it.
//!
//! ```text
//!   log removed ──▶ tombstone ──▶ new replica without a log ──▶ log reaches the tombstone: restriction ends
//!                                 (refuses candidates behind the tombstone, does not campaign)
//! ```
//! Invariant: until its log reaches the tombstone, a replica votes as if it still had the removed log, and does not
//! lead.
//!
//! The log engine stores tombstones with the votes ([`busbar_storage::LogEngine::leave_group`]), and starts the next
//! log with the tombstone's vote. None of this is in the state store, which may be lost at any time.

use std::{io, sync::Arc, time::Duration};

use busbar_env::StateStore;
use busbar_proto::GroupId;
use busbar_storage::{GroupLog, LogEngine, OpenError, Position};

use super::rollback::{Phase, catch_up::CatchUp};
use crate::{
    adapter::{checkpoint, convert},
    core_handle::CoreHandle,
    types::LogId,
};

/// How often, and how many times, a returning replica looks whether the files of its earlier log are deleted.
const REMOVAL_POLL: Duration = Duration::from_millis(100);
const REMOVAL_POLLS_MAX: u32 = 50;

/// Restricts the votes and campaigns of a replica until its log has reached its tombstone, and while it catches up
/// after a rollback.
pub(crate) struct VoteRestriction {
    core: Arc<CoreHandle>,
    /// The last entry of the removed log, if there was one.
    tombstone: Option<Position>,
    catch_up: Arc<CatchUp>,
}

impl VoteRestriction {
    pub(crate) fn new(core: Arc<CoreHandle>, tombstone: Option<Position>, catch_up: Arc<CatchUp>) -> Self {
        Self { core, tombstone, catch_up }
    }

    /// Whether this node had a log of the group before, which was removed.
    pub(crate) fn has_tombstone(&self) -> bool {
        self.tombstone.is_some()
    }

    /// Whether this replica may lack entries that it has acknowledged.
    pub(crate) fn is_active(&self) -> bool {
        self.catch_up.phase() != Phase::Current || (self.has_tombstone() && self.last() < self.tombstone)
    }

    fn last(&self) -> Option<Position> {
        self.core.last_log_id().as_ref().map(convert::position)
    }

    /// The log end with which to refuse a candidate whose log ends at `candidate_last`. `None` leaves the vote to Raft.
    pub(crate) fn blocking_position(&self, candidate_last: Option<&LogId>) -> Option<Position> {
        // The floor is the last entry that this replica may have acknowledged and then lost.
        let floor = match self.catch_up.phase() {
            // The node was restored from an older copy, and does not know its floor yet. All candidates are refused.
            Phase::Surveying => return Some(self.last().max(self.tombstone).unwrap_or_default()),
            Phase::CatchingUp(surveyed_floor) => surveyed_floor.max(self.tombstone)?,
            Phase::Current => self.tombstone?,
        };

        let candidate_has_floor = candidate_last.is_some_and(|last| convert::position(last) >= floor);
        // Once this log has reached the floor, Raft's own comparison of the logs is enough.
        let replica_has_floor = self.last().is_some_and(|last| last >= floor);
        if candidate_has_floor || replica_has_floor { None } else { Some(floor) }
    }

    /// Lets the core campaign by itself only once the restriction has ended. openraft would campaign earlier,
    /// and at once if the entries received so far name no other voter.
    pub(crate) fn update_elections(&self) {
        self.core.timers().allow_campaigns(!self.is_active());
    }
}

/// Opens the log of a replica that is about to start.
///
/// Checkpoints are deleted after their log, so they can remain if the node is killed in between. A new log would treat
/// the last checkpoint as sent by the leader, and lack all earlier records. So leftover checkpoints are deleted before
/// the new log starts.
///
/// # Errors
/// The log can't be opened now, or the state store can't be written.
pub fn open_log(engine: &LogEngine, store: &dyn StateStore, group: GroupId) -> io::Result<GroupLog> {
    let id = busbar_storage::GroupId(group.get());
    if engine.replica_tombstone_of(id).is_some() {
        checkpoint::delete_all(store, group).map_err(io::Error::other)?;
    }
    engine.group(id).map_err(io::Error::other)
}

/// Like [`open_log`], but waits a few seconds while the files of the group's earlier log are being deleted. That is
/// normal for a partition that returns soon after it has left.
///
/// # Errors
/// As for [`open_log`].
pub async fn open_log_after_removal(
    engine: &LogEngine,
    store: &dyn StateStore,
    group: GroupId,
) -> io::Result<GroupLog> {
    let is_being_deleted = |error: &io::Error| {
        matches!(error.get_ref().and_then(|cause| cause.downcast_ref::<OpenError>()), Some(OpenError::Removed(_)))
    };
    for _ in 0..REMOVAL_POLLS_MAX {
        match open_log(engine, store, group) {
            Err(error) if is_being_deleted(&error) => {}
            opened => return opened,
        }
        tokio::time::sleep(REMOVAL_POLL).await;
    }
    open_log(engine, store, group)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use busbar_env::state::MemoryState;
    use busbar_storage::{Entry, LogOptions, Threading, Vote, sim::SimVfs, vfs::real::RealVfs};
    use bytes::Bytes;

    use super::*;
    use crate::{adapter::checkpoint::Checkpoint, types::StoredMembership};

    const GROUP: GroupId = GroupId::new(7);

    fn open(vfs: &SimVfs) -> LogEngine {
        let options = LogOptions { file_bytes: 1 << 20, threading: Threading::Manual, ..LogOptions::default() };
        LogEngine::open(Arc::new(vfs.clone()), Path::new("/log"), options).unwrap().0
    }

    /// An engine whose replica had a log up to 2/9, voted in term 4, and was then removed.
    fn engine_with_tombstone(vfs: &SimVfs) -> LogEngine {
        let engine = open(vfs);
        let log = open_log(&engine, &MemoryState::default(), GROUP).unwrap();
        assert_eq!(log.replica_tombstone(), None, "the group was never on this node");
        let entry = |index| Entry { term: 2, index, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
        log.append((0..=9).map(entry).collect(), Box::new(drop)).unwrap();
        log.save_vote(Vote { term: 4, node: 3, committed: true }, Box::new(drop)).unwrap();
        engine.leave_group(busbar_storage::GroupId(7)).unwrap();
        engine.drive();
        engine
    }

    #[tokio::test]
    async fn a_replica_that_returns_at_once_waits_for_its_old_files() {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), dir.path(), options).unwrap();
        let store = MemoryState::default();
        // The engine's thread deletes the files after `leave_group` has returned.
        for _ in 0..4 {
            drop(open_log_after_removal(&engine, &store, GROUP).await.unwrap());
            engine.leave_group(busbar_storage::GroupId(GROUP.get())).unwrap();
        }
    }

    /// Otherwise the node could vote twice in one term, and elect a candidate that lacks entries it had acknowledged.
    #[test]
    fn the_tombstone_survives_the_loss_of_the_state_store() {
        let vfs = SimVfs::new();
        engine_with_tombstone(&vfs).close();
        let engine = open(&vfs);
        let lost = MemoryState::default();
        let log = open_log(&engine, &lost, GROUP).unwrap();
        assert_eq!(log.replica_tombstone(), Some(Position { term: 2, index: 9 }));
        assert_eq!(log.read_vote(), Some(Vote { term: 4, node: 3, committed: false }));
        engine.close();
    }

    /// Otherwise the replica would lack all records up to the checkpoint.
    #[test]
    fn a_new_log_starts_without_the_checkpoints_of_the_removed_log() {
        let vfs = SimVfs::new();
        let engine = engine_with_tombstone(&vfs);
        let store = MemoryState::default();
        let install = || {
            let at = convert::log_id(2, 8);
            let membership = StoredMembership::default();
            let state = Bytes::new();
            checkpoint::save(&store, GROUP, &Checkpoint { at, membership, state, installed: true }).unwrap();
        };
        let is_installed = || checkpoint::newest(&store, GROUP, None).unwrap().is_some();
        install();
        let log = open_log(&engine, &store, GROUP).unwrap();
        assert!(!is_installed());
        install();
        log.save_vote(Vote { term: 5, node: 3, committed: true }, Box::new(drop)).unwrap();
        engine.close();
        let engine = open(&vfs);
        let log = open_log(&engine, &store, GROUP).unwrap();
        assert!(is_installed(), "a checkpoint of the new log is kept");
        assert_eq!(
            log.replica_tombstone(),
            Some(Position { term: 2, index: 9 }),
            "the log is still behind the tombstone"
        );
        engine.close();
    }
}
