//! Computes the state of a group's machine at an entry that has no stored checkpoint, by replaying the log from the
//! checkpoint before it. A peer needs this when it has lost the checkpoint at the start of its log, because a later
//! checkpoint may lie beyond the end of that log.
//!
//! The replay uses a separate machine and never touches the one that readers see.

use std::io;

use busbar_storage::{GroupLog, ReadMode};
use openraft::entry::RaftEntry as _;

use crate::adapter::{
    applied_machine::Applier, checkpoint::Checkpoint, checkpoint_set::Checkpoints, convert,
    log_store::APPLY_READ_BYTES, state_machine::apply_entry,
};

/// The parts of a running group that a replay reads.
pub(crate) struct Replay<'a> {
    pub(crate) log: &'a GroupLog,
    pub(crate) checkpoints: &'a Checkpoints,
    pub(crate) applier: &'a dyn Applier,
    /// The index of the last entry that the group has applied.
    pub(crate) applied: Option<u64>,
}

impl Replay<'_> {
    /// The state at index `wanted`. `None` if that entry is not applied yet, or if entries before it are purged.
    pub(crate) async fn state_at(&self, wanted: u64) -> io::Result<Option<Checkpoint>> {
        let is_applied = self.applied.is_some_and(|applied| applied >= wanted);
        let base = self.checkpoints.newest_to(wanted)?;
        let mut next = base.as_ref().map_or(0, |row| row.at.index() + 1);
        if !is_applied || self.log.state().first.is_none_or(|first| first > next) {
            return Ok(None);
        }

        let machine = self.applier.new_empty();
        let mut at = None;
        let mut membership = Default::default();
        if let Some(row) = base {
            machine.restore(&row.state, row.installed).map_err(io::Error::other)?;
            at = Some(row.at);
            membership = row.membership;
        }

        while next <= wanted {
            let read = self.log.read(next, wanted + 1, APPLY_READ_BYTES, ReadMode::HeadOnly).await;
            for entry in read.map_err(io::Error::other)? {
                let entry = convert::entry_from_log(entry).map_err(io::Error::other)?;
                at = Some(entry.log_id());
                next = entry.log_id().index() + 1;
                apply_entry(&*machine, &mut membership, entry)?;
            }
        }

        Ok(at.map(|at| Checkpoint { at, membership, state: machine.encode(), installed: false }))
    }
}
