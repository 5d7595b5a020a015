//! This node's progress in one stage of one erasure, and what it tells the catalog.
//!
//! Invariant: a clean report holds only for the copies that it was about. If a replica is copied, reopened or repaired
//! afterwards, or the node has restarted and can't tell, the erasure gets another round.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use busbar_machine::catalog::{
    Command, Erasure, ErasureCommand, ErasureStage, NodeReport, REMAINDER_DETAIL_BYTES_MAX, REMAINDERS_MAX, Remainder,
    RemainderKind,
};
use busbar_proto::{GroupId, NodeId, backoff::Backoff};
use busbar_storage::saved_torn_tails;
use tokio::time::Instant;

use crate::{
    cluster::{LocalNode, LocalReplica, erasures},
    controller::retention::erasure::PAUSE_FACTOR,
    env::clock::{deadline_after, timer_now},
    partition::{PartitionSet, erasure_pass::ErasurePass},
    raft::recovery::conflict::archive::Archive,
};

/// A removal begins this long after its round, because each further piece of a request begins another round.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);
/// How long a follower waits for the erasure's last records before it takes them for lost. If they still come, the
/// second scan finds them.
const WAIT_FOR_RECORDS: Duration = Duration::from_secs(3);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// A remainder tells the operator that waiting will not help. So a failure is reported only after this many attempts,
/// and a replica that is not ready only after this time.
const ATTEMPTS_BEFORE_REPORT: u32 = 8;
const WAIT_BEFORE_REPORT: Duration = Duration::from_secs(300);
/// How often the remainders of a report are looked at again.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Job {
    /// As of the stage's beginning.
    pub(super) erasure: Erasure,
    round: Round,
    /// One for each replica that is ready.
    pub(super) passes: BTreeMap<GroupId, ErasurePass>,
    /// Since when and why some replica is not ready.
    wait: Option<(Instant, String)>,
    /// Whether the steps that all replicas share have succeeded since the last one became ready.
    has_clean_files: bool,
    /// Why those steps have failed in the last attempt.
    failure: Option<String>,
    failed_attempts: u32,
    backoff: Backoff,
    /// No attempt begins for this job before this time.
    pub(super) due_at: Instant,
    check_at: Instant,
    attempted_ms: i64,
    reported: Option<NodeReport>,
}

/// What both stages of a round share.
#[derive(Default)]
struct Round {
    /// Each replica that a pass has read, with the number of its repairs from other copies.
    copies: BTreeMap<GroupId, (Weak<PartitionSet>, u64)>,
    /// Whether the catalog may have a clean report of this node.
    has_vouched: bool,
    needs_restart: bool,
}

impl Job {
    /// The job for the erasure's current round and stage, which may be the `earlier` one.
    pub(super) fn continued(earlier: Option<Self>, erasure: &Erasure, node: NodeId) -> Self {
        let mut round = match earlier.filter(|job| job.erasure.round == erasure.round) {
            Some(job) if job.erasure.stage == erasure.stage => return job,
            Some(job) => job.round,
            None => {
                let mut reports = erasure.removed.get(&node).into_iter().chain(erasure.verified.get(&node));
                Round { needs_restart: reports.any(|report| report.remains.is_empty()), ..Round::default() }
            }
        };
        round.needs_restart |= !erasure.is_open();

        let delay = if erasure.stage == ErasureStage::Removing { REMOVAL_DELAY } else { Duration::ZERO };
        Self {
            erasure: erasure.clone(),
            round,
            passes: BTreeMap::new(),
            wait: None,
            has_clean_files: false,
            failure: None,
            failed_attempts: 0,
            backoff: RETRY_BACKOFF,
            due_at: deadline_after(delay),
            check_at: timer_now(),
            attempted_ms: 0,
            reported: None,
        }
    }

    /// Begins a pass for each replica that is ready. `groups` has the local groups that may hold the records, each with
    /// whether the catalog assigns it to this node.
    pub(super) fn follow_replicas(&mut self, node: &LocalNode, groups: BTreeMap<GroupId, bool>) {
        let mut earlier = std::mem::take(&mut self.passes);
        let mut wait = None;
        for (group, is_assigned) in groups {
            let set = node.replicas.get(group).and_then(LocalReplica::into_set).filter(|it| !it.group().is_stopped());
            let is_known = self.round.copies.get(&group).is_some_and(|(known, repairs)| {
                let is_same = |set: &Arc<PartitionSet>| known.as_ptr() == Arc::as_ptr(set);
                set.as_ref().is_none_or(|set| is_same(set) && set.group().log().copied() == *repairs)
            });
            self.round.needs_restart |= self.round.has_vouched && !is_known;

            let why = match set {
                _ if !is_assigned => "is not deleted yet",
                None => "is not running",
                Some(set) => {
                    let pass = earlier.remove(&group).filter(|_| is_known).or_else(|| self.begin_pass(node, &set));
                    match pass {
                        Some(pass) => {
                            self.passes.insert(group, pass);
                            continue;
                        }
                        None => "has not caught up",
                    }
                }
            };
            wait = Some(format!("the replica of Raft group {group} {why}"));
        }

        // A replica that has left may have left its entries in the journal.
        self.has_clean_files &= wait.is_none() && earlier.is_empty();
        let since = self.wait.take().map_or_else(timer_now, |(since, _)| since);
        self.wait = wait.map(|why| (since, why));
    }

    fn begin_pass(&mut self, node: &LocalNode, set: &Arc<PartitionSet>) -> Option<ErasurePass> {
        let repairs = set.group().log().copied();
        let has_waited = self.wait.as_ref().is_some_and(|(since, _)| timer_now() >= *since + WAIT_FOR_RECORDS);
        let pass = ErasurePass::begin(set, &self.erasure, has_waited && has_whole_log(node, set))?;
        self.round.copies.insert(set.group_id(), (Arc::downgrade(set), repairs));
        Some(pass)
    }

    pub(super) fn has_work(&self) -> bool {
        let has_shared_work = !self.has_clean_files && self.wait.is_none();
        let is_open = !self.is_done() && !self.round.needs_restart;
        is_open && (has_shared_work || self.passes.values().any(ErasurePass::has_work))
    }

    fn is_done(&self) -> bool {
        self.reported.as_ref().is_some_and(|report| report.remains.is_empty())
    }

    /// Takes the result of the steps that all replicas share.
    pub(super) fn note_attempt(&mut self, result: &io::Result<()>, took: Duration, now_ms: i64) {
        self.failure = result.as_ref().err().map(ToString::to_string);
        self.has_clean_files = result.is_ok() && self.wait.is_none();
        self.attempted_ms = now_ms;
        self.check_at = timer_now();

        let has_match = self.passes.values().any(|pass| pass.records > 0);
        if self.erasure.stage == ErasureStage::Verifying && has_match {
            tracing::info!(erasure = self.erasure.id, "the second scan has found an erased record; removing it again");
            self.round.needs_restart = true;
        }

        if result.is_ok() && !self.passes.values().any(ErasurePass::has_work) {
            self.failed_attempts = 0;
            self.backoff = RETRY_BACKOFF;
            return;
        }
        // The first attempt does nearly all the work, so only the later ones owe a pause.
        let pause = if self.failed_attempts == 0 { Duration::ZERO } else { took * PAUSE_FACTOR };
        self.failed_attempts += 1;
        self.due_at = deadline_after(self.backoff.next_delay().max(pause));
    }

    /// Submits a restart or a report, if one is due. The next call repeats a submission that has failed.
    pub(super) async fn report(&mut self, node: &LocalNode) {
        let Erasure { id, round, stage, is_quiet, .. } = self.erasure;
        if self.round.needs_restart {
            // The erasure may close first, and must then stay unfinished here.
            node.erasures.set_finished(id, None);
            submit(node, ErasureCommand::Restart { id, round }).await;
            return;
        }
        if self.is_done() || timer_now() < self.check_at {
            return;
        }

        for pass in self.passes.values_mut() {
            pass.check_stuck().await;
        }
        let Some(mut remains) = self.remainders() else { return };
        if stage == ErasureStage::Verifying {
            let files = files_with_copies(node, &self.erasure).await;
            remains.extend(files.unwrap_or_else(|error| vec![remainder(RemainderKind::Failure, error.to_string())]));
        }

        if remains.is_empty() && (is_quiet || stage == ErasureStage::Verifying) {
            node.erasures.set_finished(id, Some(round));
            let saved = erasures::save(node).await;
            remains.extend(saved.err().map(|error| remainder(RemainderKind::Failure, error.to_string())));
        }
        self.round.has_vouched |= remains.is_empty();

        let report = self.report_with(remains);
        if self.reported.as_ref() != Some(&report) {
            if !submit(node, ErasureCommand::Report { id, round, stage, node: node.id(), report: report.clone() }).await
            {
                return;
            }
            let was_reported = self.reported.as_ref().is_some_and(|earlier| earlier.remains == report.remains);
            if let Some(first) = report.remains.first().filter(|_| !was_reported) {
                tracing::warn!(erasure = id, cause = first.detail, "this node may still have erased records");
            }
            self.reported = Some(report);
        }
        self.check_at = deadline_after(CHECK_INTERVAL);
    }

    /// What keeps the replicas from being clean. `None` while that may still pass by itself.
    fn remainders(&self) -> Option<Vec<Remainder>> {
        let mut remains = Vec::new();
        if self.failed_attempts >= ATTEMPTS_BEFORE_REPORT {
            remains.extend(self.failure.clone().map(|cause| remainder(RemainderKind::Failure, cause)));
            remains.extend(self.passes.values().filter_map(|pass| pass.failure.clone()));
        }
        if let Some((_, why)) = self.wait.as_ref().filter(|(since, _)| timer_now() >= *since + WAIT_BEFORE_REPORT) {
            remains.push(remainder(RemainderKind::Failure, why.clone()));
        }
        if remains.is_empty() && (self.has_work() || self.wait.is_some()) {
            return None;
        }

        remains.extend(self.passes.values().flat_map(ErasurePass::remainders));
        Some(remains)
    }

    fn report_with(&self, mut remains: Vec<Remainder>) -> NodeReport {
        // Apply would cut these too, but a command has a size limit.
        remains.truncate(REMAINDERS_MAX);
        for Remainder { detail, .. } in &mut remains {
            detail.truncate(detail.floor_char_boundary(REMAINDER_DETAIL_BYTES_MAX));
        }

        let mut report = NodeReport { remains, ..NodeReport::default() };
        for pass in self.passes.values() {
            let scan = report.scans.entry(pass.set.topic()).or_default();
            scan.at_ms = self.attempted_ms;
            scan.partitions += pass.partitions();
            scan.bytes += pass.bytes;
            scan.records += pass.records;
        }
        report
    }
}

/// Whether the leader reports the replica as in sync, and the replica has applied every entry that it has.
fn has_whole_log(node: &LocalNode, set: &PartitionSet) -> bool {
    let last = set.group().log().state().last.map(|at| at.index);
    let applied = set.group().machine().read().applied().map(|at| at.index.get());
    applied >= last && node.leaders.is_in_sync(set.group_id(), node.id()) == Some(true)
}

/// Returns whether the catalog has the command.
async fn submit(node: &LocalNode, command: ErasureCommand) -> bool {
    let submitted = node.catalog.submit(Command::Erasure(command)).await;
    submitted.inspect_err(|refusal| tracing::debug!(%refusal, "can't report on an erasure; retrying")).is_ok()
}

/// The files that the node keeps for an operator, and that may have records of the erasure.
async fn files_with_copies(node: &LocalNode, erasure: &Erasure) -> io::Result<Vec<Remainder>> {
    let engine = node.engine.clone();
    let files = node.files.clone();
    let data_dir = node.config.node.data_dir.clone();
    let listing = node.tasks.spawn_blocking(move || (saved_torn_tails(&engine), Archive::all(&files, &data_dir)));
    let (torn_tails, mut archives) = listing.await.map_err(io::Error::other)?;

    node.catalog.read(|catalog| {
        archives.retain(|archive| erasures::may_hold(catalog, erasure, GroupId::new(archive.description.group)));
    });
    let archives = archives.into_iter().map(|archive| (RemainderKind::Conflict, archive.dir));
    let paths = archives.chain(torn_tails?.into_iter().map(|path| (RemainderKind::TornTail, path)));
    Ok(paths.map(|(kind, path)| remainder(kind, path.display().to_string())).collect())
}

fn remainder(kind: RemainderKind, detail: String) -> Remainder {
    Remainder { kind, topic: None, partition: None, offsets: None, detail }
}
