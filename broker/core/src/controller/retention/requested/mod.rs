//! Does this node's part of the erasures in the catalog, and reports it there.
//!
//! ```text
//!   Removing    queues ─▶ journal ─▶ seal ─▶ rewrite segments ─▶ indexes ─▶ promoted files ─▶ report
//!   Verifying   shards' logs ─▶ read the segments again ─▶ archives and torn tails ─▶ report, or restart at a match
//! ```
//! All erasures of a stage share an attempt. Each replica is rewritten before the promoted files are copied, so that no
//! segment is written twice. An attempt runs at full speed on an idle node, and yields to publishes on a busy one.

mod job;

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use busbar_machine::catalog::{ErasureId, ErasureStage};
use busbar_proto::{GroupId, LogIndex, TopicId};
use busbar_storage::{Eraser, Haste, Removal};
use tokio::{sync::Mutex, time::Instant};

use self::job::Job;
use super::{
    erasure::{JOURNAL_TIMEOUT, PAUSE_FACTOR},
    key_indexes,
    queues::wait_for_queues,
    shard_history,
};
use crate::{
    cluster::{LocalNode, erasures},
    env::clock::{deadline_after, timer_now},
    partition::{
        PartitionSet,
        erasure_pass::{self, ErasurePass},
    },
};

/// How often the replicas are compared with the jobs while there are any.
const TICK: Duration = Duration::from_millis(250);

/// Works on the erasures that are unfinished on this node.
pub(crate) struct RequestedErasures {
    node: Arc<LocalNode>,
    /// Shared with the periodic erasure, because the engine erases its journal for one caller at a time.
    eraser: Arc<Mutex<Eraser>>,
    jobs: BTreeMap<ErasureId, Job>,
    /// No quiet erasure starts an attempt before this time, so that those can't keep the disk busy.
    quiet_at: Instant,
}

impl RequestedErasures {
    pub(crate) fn new(node: Arc<LocalNode>, eraser: Arc<Mutex<Eraser>>) -> Self {
        Self { node, eraser, jobs: BTreeMap::new(), quiet_at: timer_now() }
    }

    pub(crate) async fn run(mut self) {
        self.node.catalog.trust.wait_usable().await;
        let mut changes = self.node.erasures.changes();
        loop {
            changes.mark_unchanged();
            self.follow_catalog();
            for job in self.jobs.values_mut() {
                job.report(&self.node).await;
            }

            if let Some(stage) = self.due_stage() {
                Box::pin(self.attempt(stage)).await;
            } else if self.jobs.is_empty() {
                // The sender lives as long as the node.
                let _ = changes.changed().await;
            } else {
                let _ = tokio::time::timeout(TICK, changes.changed()).await;
            }
        }
    }

    /// Keeps a job for each unfinished erasure, and a pass for each of its replicas that is ready.
    fn follow_catalog(&mut self) {
        let node = &*self.node;
        let mut earlier = std::mem::take(&mut self.jobs);
        let jobs = erasures::with_unfinished(node, |catalog, unfinished| {
            let mut jobs = Vec::new();
            if unfinished.is_empty() {
                return jobs;
            }

            let logs = node.engine.groups().into_iter().map(|group| (GroupId::new(group.0), false));
            let mut local: BTreeMap<GroupId, bool> = logs.collect();
            local.extend(catalog.placement().sets_on(node.id()).map(|set| (set.group, true)));
            for erasure in unfinished {
                let mut groups = local.clone();
                groups.retain(|group, _| erasures::may_hold(catalog, erasure, *group));
                jobs.push((Job::continued(earlier.remove(&erasure.id), erasure, node.id()), groups));
            }
            jobs
        });

        // The replicas' states are read only now, so that their locks never nest in the catalog's.
        for (mut job, groups) in jobs {
            job.follow_replicas(node, groups);
            self.jobs.insert(job.erasure.id, job);
        }
    }

    /// The stage of the job that has waited longest, so that no stream of new erasures starves a verification.
    fn due_stage(&self) -> Option<ErasureStage> {
        let now = timer_now();
        let is_due =
            |job: &&Job| job.has_work() && job.due_at <= now && (!job.erasure.is_quiet || self.quiet_at <= now);
        self.jobs.values().filter(is_due).min_by_key(|job| job.due_at).map(|job| job.erasure.stage)
    }

    async fn attempt(&mut self, stage: ErasureStage) {
        let node = &*self.node;
        let began = timer_now();
        let _haste = Haste::new(&node.engine);
        let mut jobs: Vec<&mut Job> =
            self.jobs.values_mut().filter(|job| job.erasure.stage == stage && job.has_work()).collect();

        let result = if stage == ErasureStage::Removing {
            remove(node, &self.eraser, &mut jobs).await
        } else {
            verify(node, &self.eraser, &mut jobs).await
        };

        let took = timer_now() - began;
        if jobs.iter().all(|job| job.erasure.is_quiet) {
            self.quiet_at = deadline_after(took * PAUSE_FACTOR);
        }
        for job in jobs {
            job.note_attempt(&result, took, node.clock.unix_ms());
        }
    }
}

/// Goes on after a failure. Returns the first one of the steps that all jobs share; each pass keeps its own.
async fn remove(node: &LocalNode, eraser: &Mutex<Eraser>, jobs: &mut [&mut Job]) -> io::Result<()> {
    let topics: Vec<TopicId> = jobs.iter().flat_map(|job| job.erasure.targets.keys().copied()).collect();
    let mut result = wait_for_queues(node, &topics).await.map_err(io::Error::other);

    let logs = logs_of(jobs);
    let removals = logs.iter().map(|(set, last)| (set.group().log().id(), Removal::RewritesTo(last.get()))).collect();
    let sealed = tokio::time::timeout(JOURNAL_TIMEOUT, seal(eraser, &logs, &removals)).await;
    sealed.unwrap_or_else(|_| Err(io::Error::other("the journal is too busy, or the disk is full")))?;

    let with_due_index = node.key_store.groups_with_due_index().await.map_err(io::Error::other)?;
    for (set, _) in &logs {
        let mut passes = passes_over(jobs, set.group_id());
        if !passes.is_empty() {
            erasure_pass::remove(set, &mut passes, with_due_index.contains(&set.group_id())).await;
        }
        // The passes leave the purged entries to the eraser, which needs a durable purge.
        result = result.and(set.group().log().wait_purge_durable().await);
    }

    let segments_result = eraser.lock().await.erase_segments(&removals).await;
    let sets: Vec<Arc<PartitionSet>> = logs.into_iter().map(|(set, _)| set).collect();
    result.and(segments_result).and(key_indexes::erase(node, &sets).await)
}

/// Leaves each log's entries, up to the given one, in sealed segments and not in the journal.
async fn seal(
    eraser: &Mutex<Eraser>,
    logs: &[(Arc<PartitionSet>, LogIndex)],
    removals: &BTreeMap<busbar_storage::GroupId, Removal>,
) -> io::Result<()> {
    for (set, last) in logs {
        // Only durable entries leave the journal. If a log is gone, its own pass fails.
        let _ = set.group().log().wait_durable(last.get()).await;
    }
    let mut eraser = eraser.lock().await;
    eraser.erase_journal().await?;
    eraser.close_segments(removals).await
}

async fn verify(node: &LocalNode, eraser: &Mutex<Eraser>, jobs: &mut [&mut Job]) -> io::Result<()> {
    let result = shard_history::erase(node, &mut *eraser.lock().await).await;
    for (set, _) in logs_of(jobs) {
        let mut passes = passes_over(jobs, set.group_id());
        if !passes.is_empty() {
            erasure_pass::verify(&set, &mut passes).await;
        }
    }
    result
}

/// Each replica that has a pass, with the last entry of any of its passes.
fn logs_of(jobs: &[&mut Job]) -> Vec<(Arc<PartitionSet>, LogIndex)> {
    let mut logs = BTreeMap::new();
    for (group, pass) in jobs.iter().flat_map(|job| &job.passes) {
        let (_, last) = logs.entry(*group).or_insert_with(|| (pass.set.clone(), pass.last));
        *last = pass.last.max(*last);
    }
    logs.into_values().collect()
}

/// The passes that have work in a group.
fn passes_over<'a>(jobs: &'a mut [&mut Job], group: GroupId) -> Vec<&'a mut ErasurePass> {
    jobs.iter_mut().filter_map(|job| job.passes.get_mut(&group)).filter(|pass| pass.has_work()).collect()
}
