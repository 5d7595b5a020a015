//! Removes erased records from a Raft group's objects, and reports to the catalog that they are gone.
//!
//! ```text
//!   uploader: replaces the objects ─▶ commit ─▶ scan of a manifest ─▶ sweep around it, or a later one ─▶ report
//!                                                  └─ a match: the erasure's next round
//! ```
//! Invariant: after that sweep, each object is in the scanned manifest, or was written without the erased records, or
//! belongs to a manifest that was set aside. A report names the last kind as a remainder.
//!
//! All progress is in the leader's memory, so a new leader begins again unless the group has reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{
    catalog::{
        BucketReport, Catalog, Command, Erasure, ErasureCommand, ErasureId, ErasureStage, Pin, Remainder,
        RemainderKind, Scan,
    },
    remote::ObjectId,
};
use busbar_proto::Offset;
use parking_lot::Mutex;

use super::{
    RemoteError, committed_id, delete_delay,
    jobs::Retries,
    report,
    restore::source_dir,
    rewriter::{OBJECTS_MAX, PAUSE},
    writer::Writer,
};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{PartitionSet, remote::RemoteJob},
    remote::{DIVERGED, ErasureRules, Findings, OBJECTS, Scanner, Search},
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// An erasure, and one of its rounds.
type Round = (ErasureId, u32);

/// What the uploader and the sweeper of one group have done in one term.
#[derive(Default)]
pub(super) struct Progress {
    /// The rounds whose removal is committed.
    removed: Mutex<BTreeSet<Round>>,
    /// The last sweep that has deleted all garbage.
    sweep: Mutex<Option<Sweep>>,
}

#[derive(Clone)]
struct Sweep {
    /// Counts from 1.
    number: u64,
    around: ObjectId,
    /// The manifests that were set aside, whose objects stay.
    diverged: Vec<ObjectId>,
}

impl Progress {
    pub(super) fn note_sweep(&self, around: ObjectId, diverged: Vec<ObjectId>) {
        let mut last = self.sweep.lock();
        let number = last.as_ref().map_or(0, |sweep| sweep.number) + 1;
        *last = Some(Sweep { number, around, diverged });
    }
}

/// The open erasures that have a rule for the group, and wait for its objects.
fn awaiting<'a>(catalog: &'a Catalog, set: &'a PartitionSet) -> impl Iterator<Item = &'a Erasure> {
    catalog.erasures().iter().filter(move |erasure| {
        let target = erasure.targets.get(&set.topic());
        erasure.is_open()
            && target.is_some_and(|target| set.partitions().iter().any(|partition| target.contains_key(partition)))
            && erasure.buckets.get(&set.group_id()).is_none_or(|report| !report.remains.is_empty())
    })
}

/// The uploader's chore: one pass over the objects for all rounds that have begun since the last pass.
pub(super) struct Remover<'a> {
    node: &'a LocalNode,
    set: &'a PartitionSet,
    progress: &'a Progress,
    pass: Option<Pass>,
    paused_until: Instant,
}

struct Pass {
    rounds: Vec<Round>,
    search: Search,
    is_complete: bool,
}

impl<'a> Remover<'a> {
    pub(super) fn new(node: &'a LocalNode, set: &'a PartitionSet, progress: &'a Progress) -> Self {
        Self { node, set, progress, pass: None, paused_until: node.clock.now() }
    }

    pub(super) fn is_due(&self) -> bool {
        match &self.pass {
            Some(pass) => !pass.is_complete && self.node.clock.now() >= self.paused_until,
            None => self.set.has_erasures() && self.next_pass().is_some(),
        }
    }

    fn next_pass(&self) -> Option<Pass> {
        let removed = self.progress.removed.lock().clone();
        self.node.catalog.read(|catalog| {
            let new: Vec<_> = awaiting(catalog, self.set).filter(|it| !removed.contains(&(it.id, it.round))).collect();
            let rounds: Vec<Round> = new.iter().map(|erasure| (erasure.id, erasure.round)).collect();
            let search = Search::new(ErasureRules::of(new, self.set.topic(), self.set.partitions()));
            (!rounds.is_empty()).then_some(Pass { rounds, search, is_complete: false })
        })
    }

    /// Searches the next few objects. One that can't be read stays, and the scan reports it.
    pub(super) async fn step(&mut self, writer: &mut Writer<'_>) -> Result<(), RemoteError> {
        if self.pass.is_none() {
            self.pass = self.next_pass();
        }
        let Some(pass) = &mut self.pass else { return Ok(()) };

        // The draft must have the rules of all rounds in the pass.
        writer.take_deletions();
        let (is_complete, damage) = writer.draft.erase(&mut pass.search, OBJECTS_MAX).await?;
        pass.is_complete = is_complete;
        let source_outage = damage.filter(|error| matches!(error, BucketError::Unavailable(_)));
        report(self.node, self.set, RemoteJob::Rewrite, source_outage.as_ref().map(|error| error as _));
        if source_outage.is_some() {
            self.paused_until = self.node.clock.now() + PAUSE;
        }
        Ok(())
    }

    /// Notes that the writer has committed all steps so far.
    pub(super) fn committed(&mut self) {
        if let Some(pass) = self.pass.take_if(|pass| pass.is_complete) {
            self.progress.removed.lock().extend(pass.rounds);
        }
    }

    /// Forgets the pass, whose last steps were in the draft of a writer that is gone.
    pub(super) fn abandon(&mut self) {
        self.pass = None;
    }
}

/// Reports to each erasure that waits for the group. Without `progress`, the group has emptied its directory.
pub(super) async fn report_all(node: &LocalNode, set: &Arc<PartitionSet>, progress: Option<&Progress>) {
    let mut changes = set.erasure_changes();
    let mut checks = BTreeMap::<Round, Check<'_>>::new();
    let mut retries = Retries::of(format!("the erasure in the objects of {}", node.display_name(set.group_id())));
    loop {
        let mut open = BTreeMap::new();
        node.catalog.read(|catalog| {
            for erasure in awaiting(catalog, set) {
                let round = (erasure.id, erasure.round);
                open.insert(round, erasure.is_quiet || erasure.stage == ErasureStage::Verifying);
                checks.entry(round).or_insert_with(|| Check::new(node, set, erasure));
            }
        });
        checks.retain(|round, _| open.contains_key(round));
        if let Some(progress) = progress {
            let mut removed = progress.removed.lock();
            removed.retain(|round| open.contains_key(round));
            if open.keys().any(|round| !removed.contains(round)) {
                set.remote().changed.notify_one();
            }
        }

        let mut wait = CHECK_INTERVAL;
        for (round, check) in &mut checks {
            let is_report_due = open[round];
            if !is_report_due {
                continue;
            }
            match check.advance(progress).await {
                Ok(()) => retries.succeeded(),
                Err(error) => {
                    wait = wait.max(retries.failed(&error));
                    // If this fails too, the next attempt repeats it.
                    let _ = check.report_failure(error.to_string()).await;
                }
            }
        }

        if open.is_empty() && !set.has_erasures() {
            // The sender lives as long as the set.
            let _ = changes.changed().await;
        } else {
            tokio::time::sleep(wait).await;
        }
    }
}

/// The way to the report of one round.
struct Check<'a> {
    node: &'a LocalNode,
    set: &'a Arc<PartitionSet>,
    round: Round,
    /// `None` for a quiet erasure, which has no second scan, and is not held up by copies that it can't remove.
    rules: Option<ErasureRules>,
    scanner: Scanner,
    /// The scan that waits for its sweep.
    findings: Option<Findings>,
    /// The remainders of the last report. They are looked at again after a later sweep, and not before `recheck_at`.
    reported: Option<Vec<Remainder>>,
    reported_sweep: u64,
    recheck_at: Instant,
}

impl<'a> Check<'a> {
    fn new(node: &'a LocalNode, set: &'a Arc<PartitionSet>, erasure: &Erasure) -> Self {
        Self {
            node,
            set,
            round: (erasure.id, erasure.round),
            rules: (!erasure.is_quiet).then(|| ErasureRules::of([erasure], set.topic(), set.partitions())),
            scanner: Scanner::default(),
            findings: None,
            reported: None,
            reported_sweep: 0,
            recheck_at: node.clock.now(),
        }
    }

    /// Takes the steps that are possible now.
    async fn advance(&mut self, progress: Option<&Progress>) -> Result<(), RemoteError> {
        if self.node.clock.now() < self.recheck_at {
            return Ok(());
        }
        let Some(progress) = progress else { return self.finish(Vec::new()).await };

        let is_removed = progress.removed.lock().contains(&self.round);
        if is_removed && self.findings.is_none() {
            self.findings = self.scan().await?;
        }
        let Some(Findings { manifest, has_match, mut remains }) = self.findings.clone() else {
            return self.report_obstacle().await;
        };
        if has_match {
            let (id, round) = self.round;
            return self.submit(ErasureCommand::Restart { id, round }).await;
        }

        let sweep = progress.sweep.lock().clone();
        let Some(sweep) = sweep.filter(|sweep| sweep.around >= manifest && sweep.number > self.reported_sweep) else {
            return self.report_obstacle().await;
        };
        if let Some(id) = sweep.diverged.first().filter(|_| self.rules.is_some()) {
            let path = self.set.remote().dir().join(DIVERGED).join(id);
            remains.insert(0, remainder(RemainderKind::Diverged, path.to_string()));
        }

        self.finish(remains).await?;
        self.reported_sweep = sweep.number;
        self.findings = None;
        Ok(())
    }

    /// Scans the committed manifest. `None` if that has to be repeated.
    async fn scan(&mut self) -> Result<Option<Findings>, BucketError> {
        let Some(manifest) = committed_id(self.set) else { return Ok(None) };
        let Some(rules) = &self.rules else { return Ok(Some(Findings { manifest, ..Findings::default() })) };
        let tree = self.set.remote().tree(manifest).await?;
        let findings = self.scanner.scan(&tree, rules, &self.node.admission.unpacker).await?;

        // During a long scan, the sweep may delete an object that a later manifest has replaced.
        let has_damage = findings.remains.iter().any(|remainder| remainder.kind == RemainderKind::Damage);
        let may_be_swept = has_damage && committed_id(self.set) != Some(manifest);
        Ok((!may_be_swept).then_some(findings))
    }

    async fn finish(&mut self, mut remains: Vec<Remainder>) -> Result<(), RemoteError> {
        if let Some(source) = self.restore_source().await {
            remains.insert(0, source);
        }
        self.report(remains).await?;
        self.recheck_at = self.node.clock.now() + delete_delay(self.node);
        Ok(())
    }

    /// The directory from which the erased records were restored, while it has objects.
    async fn restore_source(&self) -> Option<Remainder> {
        let rules = self.rules.as_ref()?;
        let partitions = self.set.partitions();
        let has_erased = |pin: &Pin| {
            let mut restored = partitions.iter().zip(pin.offsets());
            restored.any(|(partition, range)| rules.unwanted(*partition).may_touch(Offset::ZERO..range.end))
        };
        let first = *partitions.first()?;
        let origin = self.node.catalog.read(|catalog| {
            let pin = catalog.restores().pins(self.set.topic()).and_then(|pins| pins.get(&first));
            catalog.restores().origin(self.set.topic()).filter(|_| pin.is_none_or(has_erased)).cloned()
        })?;

        let dir = source_dir(self.node, &origin).topic(origin.topic).set(first);
        match dir.join(OBJECTS).first_page(None).await {
            Ok(page) => (!page.objects.is_empty()).then(|| remainder(RemainderKind::RestoreSource, dir.to_string())),
            // A bucket that was deleted after the restore must not keep every erasure open for good.
            Err(error) => {
                tracing::warn!(%error, "the source of a restore can't be listed, and may still have erased records");
                None
            }
        }
    }

    /// Reports the failure of a job that the erasure waits for, if there is one.
    async fn report_obstacle(&mut self) -> Result<(), RemoteError> {
        let failures = self.set.remote().status.lock().failures.clone();
        let jobs = [RemoteJob::Upload, RemoteJob::Rewrite, RemoteJob::Sweep];
        let cause = jobs.iter().find_map(|job| failures.get(job)).cloned();
        match cause {
            Some(cause) => self.report_failure(cause).await,
            None => Ok(()),
        }
    }

    /// Reports a failure, unless the catalog has a remainder already: the causes of repeated attempts may differ.
    async fn report_failure(&mut self, cause: String) -> Result<(), RemoteError> {
        if self.reported.is_some() {
            return Ok(());
        }
        self.report(vec![remainder(RemainderKind::Failure, cause)]).await
    }

    async fn report(&mut self, mut remains: Vec<Remainder>) -> Result<(), RemoteError> {
        let topic = self.set.topic();
        for remainder in &mut remains {
            remainder.topic = Some(topic);
        }
        if self.reported.as_ref() == Some(&remains) {
            return Ok(());
        }

        let partitions = self.set.partitions().len() as u32;
        let scan = Scan { at_ms: self.node.clock.unix_ms(), partitions, bytes: self.scanner.bytes, records: 0 };
        let report = BucketReport { topic, scan, remains: remains.clone() };
        let (id, round) = self.round;
        self.submit(ErasureCommand::ReportBucket { id, round, group: self.set.group_id(), report }).await?;
        self.reported = Some(remains);
        Ok(())
    }

    async fn submit(&self, command: ErasureCommand) -> Result<(), RemoteError> {
        Ok(self.node.catalog.submit(Command::Erasure(command)).await.map(drop)?)
    }
}

fn remainder(kind: RemainderKind, detail: String) -> Remainder {
    Remainder { kind, topic: None, partition: None, offsets: None, detail }
}
