//! Without injected corruption no entry is ever damaged, whatever the crashes. A repair in such a run means that the
//! node itself lost data.

use super::{Invariant, NodeView};

/// The field is true if the run corrupts stored bytes.
pub(super) struct NoSpontaneousDamage(pub(super) bool);

impl Invariant for NoSpontaneousDamage {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        let repaired = seen.machine.disk.engine().map_or(0, |engine| engine.stats().repaired);
        if repaired == 0 || self.0 {
            return Ok(());
        }
        Err(format!("node {} repaired {repaired} entries, although no corruption was injected", seen.node.id()))
    }
}
