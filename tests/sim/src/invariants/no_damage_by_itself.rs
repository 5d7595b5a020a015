//! Where nothing has harmed a disk, nothing on it is damaged, whatever crashes there were: what had to come from another
//! replica was lost by this one.

use super::{Invariant, SeenNode};

/// `true`: bytes rot in this run.
pub(super) struct NoDamageByItself(pub(super) bool);

impl Invariant for NoDamageByItself {
    fn node(&mut self, seen: &SeenNode<'_>) -> Result<(), String> {
        let repaired = seen.machine.disk.engine().map_or(0, |engine| engine.stats().repaired);
        if repaired == 0 || self.0 {
            return Ok(());
        }
        Err(format!(
            "node {} had to get {repaired} entries from others, though nothing has harmed its disk",
            seen.node.id()
        ))
    }
}
