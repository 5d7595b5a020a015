//! Erasure: makes expired and superseded records leave the disk within `retention.erase_within_ms`.
//!
//! Retention and compaction alone free only sealed segments, which a quiet partition may never have. So each run purges
//! every log up to its start, has the log engine erase what is purged, and has compacted partitions compacted in full.
//! Shared groups are rewritten without the records below their partitions' log starts, and so is any entry in which a
//! partition starts.
//! A run is local to this node and wakes no hibernating partition.
//!
//! A group whose records have waited for their topic's maximum compaction lag gets an extra run, which leaves the
//! saved torn tails alone. So do the groups of a topic that an operator has trimmed.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_proto::LogIndex;
use busbar_storage::{Eraser, Removal};
use tokio::sync::{Mutex, Notify};

use super::{
    compaction::{compacted_replicas, compaction_options},
    key_indexes,
};
use crate::{
    cluster::LocalNode,
    env::clock::{deadline_after, timer_now},
    partition::{PartitionSet, partly_deleted::PartlyDeleted},
};

/// The latest time of the first run, so that frequent restarts do not postpone erasure forever.
const FIRST_RUN_AFTER: Duration = Duration::from_secs(600);
/// The time that a follower gets to apply a trim, because the request for an erasure can arrive first.
const TRIM_APPLY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for computing one partition's checkpoint at its log start.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often, and with what delay, the purges are checked. A leader delays its purge while a follower reads there.
const PURGE_CHECKS: u32 = 100;
const PURGE_CHECK_DELAY: Duration = Duration::from_millis(100);
/// The timeout for erasing the journal, which yields to publishes.
pub(super) const JOURNAL_TIMEOUT: Duration = Duration::from_secs(900);
/// Extra runs owe a pause of this many times their duration, so that no topic keeps the disk busy.
pub(super) const PAUSE_FACTOR: u32 = 3;
/// Extra runs may owe this much pause, a minute's worth of runs, so that one topic's occasional run delays no other
/// topic.
const PAUSE_OWED_MAX: Duration = Duration::from_secs(180);

/// Erases deleted records, twice within the configured time.
pub(crate) struct ErasureController {
    node: Arc<LocalNode>,
    /// Locked for one step at a time, so that a requested erasure does not wait for a whole run.
    eraser: Arc<Mutex<Eraser>>,
    /// Wakes compaction.
    sealed: Arc<Notify>,
}

impl ErasureController {
    pub(crate) fn new(node: Arc<LocalNode>, eraser: Arc<Mutex<Eraser>>, sealed: Arc<Notify>) -> Self {
        Self { node, eraser, sealed }
    }

    pub(crate) async fn run(self) {
        let interval = self.node.config.retention.erase_within_ms.duration() / 2;
        let check_interval = self.node.config.compaction.check_interval_ms.duration();
        let mut full_run_at = deadline_after(interval.min(FIRST_RUN_AFTER));
        let mut budget = RunBudget::default();

        loop {
            // A topic may have spent half of its time in the trash, so a whole interval would miss its deadline.
            if self.node.catalog.trash.take_removals() {
                full_run_at = full_run_at.min(deadline_after(interval / 2));
            }
            let waiting_since = timer_now();
            let check_at = deadline_after(check_interval.max(budget.pause()));
            // Producers wait for a full quota, so its run keeps only the pause.
            tokio::time::sleep_until(full_run_at.min(deadline_after(budget.pause()))).await;
            let needed = self.node.catalog.storage_quotas.needs_erasure.notified();
            let _ = tokio::time::timeout_at(full_run_at.min(check_at), needed).await;
            let began = timer_now();
            budget.paused(began - waiting_since);

            let is_full = began >= full_run_at;
            let sets = if is_full { self.node.replicas.sets() } else { sets_for_extra_run(&self.node).await };
            if (is_full || !sets.is_empty())
                && let Err(error) = self.erase(sets, is_full).await
            {
                tracing::warn!(%error, "some deleted records stay on the disk until the next erasure");
                self.node.metrics.incomplete_erasures.fetch_add(1, Relaxed);
            }

            if is_full {
                full_run_at = began + interval;
            } else {
                budget.ran(began.elapsed())
            }
        }
    }

    /// One run over `sets`: purges the logs, then erases the journal, the segments and the key indexes. A step that
    /// fails does not stop the later steps, and the first error is returned.
    async fn erase(&self, sets: Vec<Arc<PartitionSet>>, is_full: bool) -> io::Result<()> {
        let purge_result = purge_all(&sets).await;

        // Note the log starts first. Erasing the journal then moves the entries that set them into segments, after
        // which the records below these starts are safe to reclaim.
        for set in &sets {
            set.reclaimer().observe().await;
        }
        let mut eraser = self.eraser.lock().await;
        let journal_result = tokio::time::timeout(JOURNAL_TIMEOUT, eraser.erase_journal())
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the journal is too busy, or the disk is full")));
        let torn_tails_result = if is_full { eraser.erase_torn_tails().await } else { Ok(()) };
        drop(eraser);
        let segments_result = self.erase_segments(&sets).await;

        self.sealed.notify_one();
        let keys_result = Box::pin(key_indexes::erase(&self.node, &sets)).await;
        purge_result.and(journal_result).and(torn_tails_result).and(segments_result).and(keys_result)
    }

    /// Erases the deleted records in the segments of `sets`. Goes on after a failure, and returns the first error.
    async fn erase_segments(&self, sets: &[Arc<PartitionSet>]) -> io::Result<()> {
        // Find what each log needs. An entry in which a partition starts is *thinned*: it loses only some records.
        let mut removals = BTreeMap::new();
        let mut partly_deleted = Vec::new();
        for set in sets {
            let entries = PartlyDeleted::find(set).await;
            removals.insert(set.group().log().id(), removal(set, &entries).await);
            partly_deleted.push(entries);
        }

        // The engine erases what is purged, and seals the open segments that need a rewrite.
        let mut result = self.eraser.lock().await.erase_segments(&removals).await;

        // Only sealed segments can be rewritten, so thinning, compaction and reclaiming come last.
        for (set, entries) in sets.iter().zip(partly_deleted) {
            result = result.and(entries.erase(set).await);
            set.compactor().request_run();
            if let Some(Removal::Rewrites | Removal::RewritesTo(_)) = removals.get(&set.group().log().id()) {
                let (_, reclaim_result) = set.reclaimer().erase().await;
                result = result.and(reclaim_result);
            }
        }
        result
    }
}

/// Limits extra runs to a share of the time.
#[derive(Default)]
struct RunBudget {
    pause_owed: Duration,
}

impl RunBudget {
    fn ran(&mut self, time: Duration) {
        self.pause_owed += time * PAUSE_FACTOR;
    }

    fn paused(&mut self, time: Duration) {
        self.pause_owed = self.pause_owed.saturating_sub(time);
    }

    /// How long the next run must wait.
    fn pause(&self) -> Duration {
        self.pause_owed.saturating_sub(PAUSE_OWED_MAX)
    }
}

/// The groups that were trimmed, or whose compaction is overdue.
async fn sets_for_extra_run(local: &LocalNode) -> Vec<Arc<PartitionSet>> {
    let mut due = BTreeMap::new();
    for set in local.replicas.sets() {
        if set.take_erasure_request() {
            due.insert(set.group_id(), set);
        }
    }
    if !due.is_empty() {
        tokio::time::sleep(TRIM_APPLY_DELAY).await;
    }

    for set in compacted_replicas(local) {
        if set.compactor().needs_sealing(&compaction_options(local, &set)).await {
            due.insert(set.group_id(), set);
        }
    }
    due.into_values().collect()
}

/// How the set's records are deleted. Finding that out erases the deleted records of a shared group from the sealed
/// segments. A failure there is retried later in the run.
///
/// The log engine needs the answer for entries that a rewrite will change: the engine leaves those in sealed segments
/// and nowhere else, so that the rewrite removes the only copy.
async fn removal(set: &PartitionSet, partly_deleted: &PartlyDeleted) -> Removal {
    let (last_reclaimed, _) = set.reclaimer().erase().await;
    if set.config().cleanup.compacts() {
        return Removal::Rewrites;
    }
    match last_reclaimed.max(partly_deleted.last_entry()) {
        Some(last) => Removal::RewritesTo(last.get()),
        None => Removal::Purges,
    }
}

/// Purges each log exactly up to its start. Otherwise a purge ends at the last periodic checkpoint before it.
async fn purge_all(sets: &[Arc<PartitionSet>]) -> io::Result<()> {
    let mut waiting = Vec::new();
    let mut result = Ok(());
    for set in sets {
        match checkpoint_at_start(set).await {
            Ok(covered) => waiting.extend(covered.map(|covered| (set, covered))),
            Err(error) => result = Err(io::Error::other(format!("group {}: {error}", set.group_id()))),
        }
    }

    for _ in 0..PURGE_CHECKS {
        waiting.retain(|(set, covered)| !is_purged(set, *covered) && !set.group().is_stopped());
        if waiting.is_empty() {
            return result;
        }
        for (set, covered) in &waiting {
            // The retention controller makes the same call, and reports its failures.
            let _ = set.group().allow_purge_to(*covered).await;
        }
        tokio::time::sleep(PURGE_CHECK_DELAY).await;
    }
    Err(io::Error::other(format!("the logs of {} groups were not purged in time", waiting.len())))
}

/// Stores a checkpoint at the last entry that may be purged, and returns that entry if it is not purged yet.
async fn checkpoint_at_start(set: &PartitionSet) -> io::Result<Option<LogIndex>> {
    let covered = set.purgeable().await?.filter(|covered| !is_purged(set, *covered));
    if let Some(covered) = covered {
        tokio::time::timeout(CHECKPOINT_TIMEOUT, set.group().checkpoint_at(covered)).await??;
    }
    Ok(covered)
}

fn is_purged(set: &PartitionSet, index: LogIndex) -> bool {
    set.group().log().state().purged.is_some_and(|purged| purged.index >= index.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause after each of nine runs of ten seconds, in seconds.
    fn pauses(budget: &mut RunBudget) -> [u64; 9] {
        std::array::from_fn(|_| {
            budget.ran(Duration::from_secs(10));
            let pause = budget.pause();
            budget.paused(pause);
            pause.as_secs()
        })
    }

    #[test]
    fn only_sustained_runs_pause_and_an_idle_day_saves_up_one_minute() {
        let mut budget = RunBudget::default();
        assert_eq!(pauses(&mut budget), [0, 0, 0, 0, 0, 0, 30, 30, 30]);
        assert_eq!(pauses(&mut budget), [30; 9]);
        budget.paused(Duration::from_secs(86_400));
        assert_eq!(pauses(&mut budget), [0, 0, 0, 0, 0, 0, 30, 30, 30]);
    }
}
