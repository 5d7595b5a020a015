//! Detects that the writes or syncs of the journal hang. A stalled node still sends heartbeats, so no peer would
//! replace it as a leader. The node therefore becomes unready, transfers its leaderships and sends its clients away.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_storage::LogEngine;

use crate::{
    cluster::{LocalNode, quorum::is_quorum},
    controller::placement::leadership::transfer_leaderships,
    raft::GroupHandle,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long work may wait for the journal while it completes none.
const STALL_AFTER: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub(in crate::controller) async fn detect_disk_stalls(node: Arc<LocalNode>) {
    let limit = STALL_AFTER + node.config.log.flush_interval_ms.duration();
    let mut journal = JournalWatch::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        // The journal of a full disk waits too, which `disk_pressure` handles.
        let is_stalled = journal.check(&node.engine) >= limit && !node.admission.disk.is_low();
        let was_stalled = node.is_disk_stalled.swap(is_stalled, Relaxed);
        if is_stalled && !was_stalled {
            tracing::warn!("the disk has completed no sync for {STALL_AFTER:?}: transferring leaderships");
        } else if was_stalled && !is_stalled {
            tracing::info!("the disk completes syncs again");
        }

        if is_stalled {
            let replicas = node.replicas.all();
            let mut groups: Vec<&GroupHandle> = replicas.iter().map(|replica| replica.group()).collect();
            groups.push(node.catalog.group());
            transfer_leaderships(&node, groups).await;
        }
    }
}

/// Whether the disk is stalled, and the other nodes can be a quorum. This node's catalog then misses their changes.
pub(super) fn is_left_behind(node: &LocalNode) -> bool {
    node.is_disk_stalled.load(Relaxed) && is_quorum(&node.catalog.group().members().0, |voter| voter != node.id())
}

#[derive(Default)]
struct JournalWatch {
    /// The journal's syncs and written bytes at the last check.
    progress: (u64, u64),
    /// Whether all entries were durable at that progress. It saves an idle node the scan of its logs.
    is_durable: bool,
    /// The time without progress. Counted in checks, so that a pause of the whole process does not count.
    waited: Duration,
}

impl JournalWatch {
    /// Returns how long work has waited without any progress.
    fn check(&mut self, engine: &LogEngine) -> Duration {
        let stats = engine.stats();
        let progress = (stats.syncs, stats.journal_bytes);
        if progress != self.progress {
            *self = Self { progress, ..Self::default() };
            return Duration::ZERO;
        }

        self.is_durable = self.is_durable || are_all_durable(engine);
        let is_idle = self.is_durable && stats.queue_bytes == 0;
        self.waited = if is_idle { Duration::ZERO } else { self.waited + CHECK_INTERVAL };
        self.waited
    }
}

fn are_all_durable(engine: &LogEngine) -> bool {
    engine.groups().into_iter().filter_map(|id| engine.find(id)).all(|log| {
        let state = log.state();
        state.first.is_none() || log.durable_index() >= state.last.map(|last| last.index)
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use busbar_storage::{GroupId, LogOptions, Threading, Vote, sim::SimVfs};

    use super::*;

    #[test]
    fn only_time_in_which_work_waits_without_progress_counts() {
        let options = LogOptions { file_bytes: 1 << 20, threading: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(SimVfs::new()), Path::new("/log"), options).unwrap();
        let log = engine.group(GroupId(1)).unwrap();
        let mut watch = JournalWatch::default();
        let mut checks = || [(); 3].map(|()| watch.check(&engine));
        engine.drive();
        assert_eq!(checks(), [Duration::ZERO; 3]);
        log.save_vote(Vote { term: 1, node: 1, committed: false }, Box::new(drop)).unwrap();
        assert_eq!(checks(), [1, 2, 3].map(|count| CHECK_INTERVAL * count));
        engine.drive();
        assert_eq!(checks(), [Duration::ZERO; 3]);
        engine.close();
    }
}
