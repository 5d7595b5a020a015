//! The state of a group's machine as of an entry for which no checkpoint is stored: that of the checkpoint before it, and the
//! entries since. For a peer that has lost the one at its log's start: a later one may lie behind the end of that log.
//!
//! Owns nothing, and never touches the machine that others read.

use std::{io, time::Duration};

use busbar_proto::{LogIndex, peer as wire};
use busbar_storage::ReadMode;
use openraft::entry::RaftEntry as _;

use crate::raft::{
    adapter::{checkpoint::Checkpoint, convert, log_store::APPLY_READ_BYTES, state_machine::apply_entry},
    group::GroupError,
    handle::GroupHandle,
};

/// How long that may take. The peer waits for three times as long, and what is stored may do for it.
const REPLAYED_WITHIN: Duration = Duration::from_secs(3);

impl GroupHandle {
    /// The state as of `at`, for a peer that has lost its checkpoint there; where that can't be told any more, or not soon, the
    /// oldest one stored for a later entry. Cancel safe.
    ///
    /// # Errors
    /// The state store can't be read.
    pub async fn checkpoint_for(&self, at: LogIndex) -> Result<Option<wire::Checkpoint>, GroupError> {
        let stored = self.checkpoint_from(at)?;
        if stored.as_ref().and_then(|row| row.last).is_some_and(|last| last.index == at.get()) {
            return Ok(stored);
        }
        let replayed = tokio::time::timeout(REPLAYED_WITHIN, self.replay_to(at.get())).await;
        match replayed.unwrap_or_else(|late| Err(late.into())) {
            Ok(replayed) => Ok(replayed.map(|row| row.to_wire()).or(stored)),
            Err(error) => {
                tracing::debug!(group = %self.id, %at, %error, "the state there can't be told");
                Ok(stored)
            }
        }
    }

    /// `None` if it is not applied yet, or if entries before it are gone.
    async fn replay_to(&self, wanted: u64) -> io::Result<Option<Checkpoint>> {
        let is_applied = self.progress().applied.is_some_and(|applied| applied.index.get() >= wanted);
        let base = self.checkpoints.newest_to(wanted)?;
        let mut next = base.as_ref().map_or(0, |row| row.at.index() + 1);
        if !is_applied || self.log.state().first.is_none_or(|first| first > next) {
            return Ok(None);
        }
        let machine = self.applier.anew();
        let (mut at, mut membership) = (None, Default::default());
        if let Some(row) = base {
            machine.restore(&row.state, row.installed).map_err(io::Error::other)?;
            (at, membership) = (Some(row.at), row.membership);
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
