//! A node keeps no more entries in memory than its tail cache allows, plus those queued for the disk. Source: the log
//! engine's `cache.rs`.

use super::{Invariant, NodeView};
use crate::disk::TAIL_CACHE_BYTES;

pub(super) struct CacheWithinBudget;

impl Invariant for CacheWithinBudget {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        let stats = seen.machine.disk.engine().map(|engine| engine.stats()).unwrap_or_default();
        let node = seen.node.id();
        let cached = stats.cache_bytes;
        let queued = stats.queue_bytes;
        if cached <= TAIL_CACHE_BYTES as u64 + queued {
            return Ok(());
        }
        Err(format!("node {node} has {cached} bytes of entries in memory, and only {queued} are queued for the disk"))
    }
}
