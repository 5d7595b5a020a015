//! What a replica stands for whose log was removed here: the last entry that it had, and its vote.
//!
//! A partition may come back to a node that it was moved away from, and its replica begins there without a log. So it would
//! vote for anybody, and twice in one term. But a voter that was away all the while still takes this node for one of the voters,
//! and lacks what was agreed on with this node's word since. The two of them would elect a leader beside the one that there is,
//! and acknowledge records that are lost as soon as the others hear of it.
//!
//! That leader may as well be this node: what it is fed begins with the members of long ago. Until it has come to its own removal
//! they make it a voter, perhaps the only one.
//!
//! ```text
//!   log removed ──▶ pledge: its last entry ──▶ opened anew, without a log ──▶ fed by its leader up to there: redeemed
//!                           and its vote         votes for nobody who has less, and does not stand for election
//! ```
//! Invariant: until its own log is as long again, a replica votes as if it still had the one that was removed, and leads nobody.
//!
//! The log engine keeps pledges where it keeps votes ([`busbar_storage::LogEngine::leave_group`]), and begins the next log with the
//! vote. Nothing of this is in the state store, which may be lost at any time.

use std::{io, sync::Arc};

use busbar_proto::GroupId;
use busbar_storage::{GroupLog, LogEngine, Position};

use crate::{
    env::StateStore,
    raft::{
        adapter::{checkpoint, convert},
        core_handle::CoreHandle,
        types::LogId,
    },
};

/// Restricts the votes and campaigns of a replica until its log has reached its tombstone.
pub(crate) struct VoteRestriction {
    core: Arc<CoreHandle>,
    /// The last entry of the removed log, if there was one.
    tombstone: Option<Position>,
}

impl VoteRestriction {
    pub(crate) fn new(core: Arc<CoreHandle>, tombstone: Option<Position>) -> Self {
        Self { core, tombstone }
    }

    /// Whether this node had a log of the group before, which was removed.
    pub(crate) fn has_tombstone(&self) -> bool {
        self.tombstone.is_some()
    }

    /// Whether this replica's log is still behind the tombstone.
    pub(crate) fn is_active(&self) -> bool {
        self.core.last_log_id().as_ref().map(convert::position) < self.tombstone
    }

    /// The tombstone's position, if it forbids a vote for a candidate whose log ends at `last`.
    pub(crate) fn blocking_position(&self, last: Option<&LogId>) -> Option<Position> {
        self.tombstone.filter(|tombstone| last.map(convert::position) < Some(*tombstone) && self.is_active())
    }

    /// Lets the core campaign by itself only once the log has reached the tombstone. openraft would campaign earlier,
    /// and at once if the entries received so far name no other voter.
    pub(crate) fn update_elections(&self) {
        if self.has_tombstone() {
            self.core.raft().runtime_config().elect(!self.is_active());
        }
    }
}

/// The log of a replica that is about to be started.
///
/// Checkpoints go after the log, and may stay when the node is killed in between. A new log would take the last one for what its
/// leader had sent, and be without all records before that: so they go before it begins.
///
/// # Errors
/// The log can't be had now, or the state store can't be written.
pub(crate) fn open_log(engine: &LogEngine, store: &dyn StateStore, group: GroupId) -> io::Result<GroupLog> {
    let id = busbar_storage::GroupId(group.get());
    if engine.replica_tombstone_of(id).is_some() {
        checkpoint::forget_all(store, group).map_err(io::Error::other)?;
    }
    engine.group(id).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use busbar_storage::{Entry, LogOptions, Threading, Vote, sim::SimVfs};
    use bytes::Bytes;

    use super::*;
    use crate::{
        env::state::MemoryState,
        raft::{adapter::checkpoint::Checkpoint, types::StoredMembership},
    };

    const GROUP: GroupId = GroupId::new(7);

    fn open(vfs: &SimVfs) -> LogEngine {
        let options = LogOptions { file_bytes: 1 << 20, drive: Threading::Manual, ..LogOptions::default() };
        LogEngine::open(Arc::new(vfs.clone()), Path::new("/log"), options).unwrap().0
    }

    /// A node with a log up to 2/9 that has voted in term 4, and then is removed.
    fn engine_with_tombstone(vfs: &SimVfs) -> LogEngine {
        let engine = open(vfs);
        let log = open_log(&engine, &MemoryState::default(), GROUP).unwrap();
        assert_eq!(log.replica_tombstone(), None, "it was never here");
        let entry = |index| Entry { term: 2, index, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
        log.append((0..=9).map(entry).collect(), Box::new(drop)).unwrap();
        log.save_vote(Vote { term: 4, node: 3, committed: true }, Box::new(drop)).unwrap();
        engine.leave_group(busbar_storage::GroupId(7)).unwrap();
        engine.drive();
        engine
    }

    /// It would vote a second time in a term in which it has voted, and elect whoever lacks what it had acknowledged.
    #[test]
    fn the_tombstone_survives_the_loss_of_the_state_store() {
        let vfs = SimVfs::new();
        engine_with_tombstone(&vfs).close();
        let (engine, lost) = (open(&vfs), MemoryState::default());
        let log = open_log(&engine, &lost, GROUP).unwrap();
        assert_eq!(log.replica_tombstone(), Some(Position { term: 2, index: 9 }));
        assert_eq!(log.read_vote(), Some(Vote { term: 4, node: 3, committed: false }));
        engine.close();
    }

    /// Else it would lack all records up to the checkpoint.
    #[test]
    fn a_new_log_starts_without_the_checkpoints_of_the_removed_log() {
        let vfs = SimVfs::new();
        let (engine, store) = (engine_with_tombstone(&vfs), MemoryState::default());
        let install = || {
            let (at, membership, state) = (convert::log_id(2, 8), StoredMembership::default(), Bytes::new());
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
        assert!(is_installed(), "its leader has sent another one since");
        assert_eq!(log.replica_tombstone(), Some(Position { term: 2, index: 9 }), "and it is not as long again");
        engine.close();
    }
}
