//! purged <= checkpoint <= applied <= committed <= last. openraft relies on this: an entry is only purged once a
//! checkpoint covers it.

use super::{GroupView, Invariant};

pub(super) struct OrderOfPositions;

impl Invariant for OrderOfPositions {
    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        let at = seen.progress;
        let in_order = at.purged <= at.checkpoint && at.checkpoint <= at.applied && at.applied <= at.committed;
        let in_log = at.committed <= at.last;
        if in_order && in_log {
            return Ok(());
        }
        Err(format!("group {} on node {} is out of order: {at:?}", seen.group.id(), seen.node))
    }
}
