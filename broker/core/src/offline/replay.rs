//! Computes the state of a stopped node's replica.

use busbar_proto::{GroupId, LogPosition};
use busbar_storage::InspectedLog;

use super::READ_BYTES;
use crate::{
    env::StateStore,
    raft::{
        Machine,
        adapter::{checkpoint, convert},
    },
};

/// The machine after the last entry of `log`, from the newest checkpoint on. That includes entries which are not marked
/// as committed: the stored commit index of a killed node is behind what it has acknowledged.
///
/// # Errors
/// A checkpoint or an entry is missing or damaged.
pub(super) fn replay<M: Machine>(log: &InspectedLog, store: Option<&dyn StateStore>) -> Result<M, String> {
    let state = log.state();
    let mut machine = M::default();
    let mut next = 0;
    let group = GroupId::new(log.id().0);
    let last = state.last.map(|at| at.index);

    if let Some(row) = store.and_then(|store| checkpoint::newest(store, group, last).ok()?) {
        machine.restore(&row.state, row.installed).map_err(|error| error.to_string())?;
        next = row.at.index() + 1;
    }

    // The entries that were purged must all be covered by the checkpoint. A log without a first entry is wholly purged.
    let end = last.map_or(0, |last| last + 1);
    let first_stored = state.first.unwrap_or(end);
    if first_stored > next {
        return Err("the checkpoint at the start of the log is missing".to_owned());
    }

    while next < end {
        for entry in log.read(next, end, READ_BYTES).map_err(|error| error.to_string())? {
            next = entry.index + 1;
            if convert::is_normal(entry.kind) {
                let head = entry.payload.get(..entry.head_len as usize).unwrap_or_default();
                machine.apply(LogPosition::new(entry.term, entry.index), head).map_err(|error| error.to_string())?;
            }
        }
    }
    Ok(machine)
}
