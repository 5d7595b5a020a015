//! How far the log of a Raft group may be purged.

use busbar_machine::partition::SetMachine;
use busbar_proto::{LogIndex, Offset};
use busbar_storage::ReadError;

use super::PartitionLog;
use crate::raft::Group;

/// The last entry that none of the group's `logs` needs, or `None`.
///
/// The Raft log is also the message log, so an entry stays while any of the group's partitions retains a record in it.
/// `local_start` is a partition's first offset on this replica, and is zero until records are removed here.
pub(in crate::partition) async fn purgeable(
    group: &Group<SetMachine>,
    logs: &[PartitionLog],
) -> Result<Option<LogIndex>, ReadError> {
    // Read this before the search, so that entries written meanwhile are not purged.
    let applied = group.machine().applied().at.index;
    if group.machine().read().partitions().all(|(_, state)| state.local_start() == Offset::ZERO) {
        return Ok(None);
    }

    let mut first: Option<LogIndex> = None;
    for log in logs {
        let Some(needed) = log.first_needed(applied).await? else { continue };
        if first.is_none_or(|first| needed < first) {
            first = Some(needed);
        }
    }
    Ok(last_purgeable(applied, first))
}

/// The last index that may be purged: before `first`, the first entry with a retained record, and never beyond the
/// applied index. Later entries may still be replaced.
fn last_purgeable(applied: LogIndex, first: Option<LogIndex>) -> Option<LogIndex> {
    let Some(first) = first else { return Some(applied) };
    let last_unneeded = first.prev()?;
    Some(last_unneeded.min(applied))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_purged_up_to_its_start_and_not_beyond_the_applied_index() {
        for (applied, first, want, why) in [
            (9, Some(4), Some(3), "entry 4 has a retained record"),
            (9, None, Some(9), "no record is retained, and entry 10 is not known yet"),
            (9, Some(12), Some(9), "entries 10 and 11 may be replaced by some with records"),
            (9, Some(0), None, "nothing may be purged"),
        ] {
            let got = last_purgeable(LogIndex::new(applied), first.map(LogIndex::new));
            assert_eq!(got, want.map(LogIndex::new), "{why}");
        }
    }
}
