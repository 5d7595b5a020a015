//! Decides when a Raft group's directory in the bucket must change, and changes it: new records, new log starts, repairs,
//! erasure, and the local retention that follows an upload. An idle group makes no request and no entry.
//!
//! The [`Writer`] prepares the next manifest as a draft, stores it, and commits its id through Raft.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::remote::{Manifest, Part};

use super::{
    RemoteError,
    backlog::Backlog,
    base::if_intact,
    committed_id,
    erasure::{Progress, Remover},
    history::{self, History, Owner},
    jobs::wait_to_retry,
    repair,
    replacement::Replacement,
    report_result,
    rewriter::Rewriter,
    writer::{Offsets, Writer},
};
use crate::{
    cluster::LocalNode,
    env::{BucketError, clock::Downtime},
    partition::{
        PartitionSet, Replica,
        remote::{RemoteJob, UploadSource, manifest_has_deleted},
    },
    remote::{Roots, Tree},
};

/// The shortest time between two checks.
const TICK: Duration = Duration::from_millis(50);
/// An upload begins at most this long before its records are due.
const UPLOAD_TIME: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);
/// The least time between two moves of the local starts, because each move restarts the searches by time.
const LOCAL_TRIM_INTERVAL: Duration = Duration::from_millis(500);

/// What is done before the new records are uploaded. Each is a short step of a longer job.
enum Chore {
    Erase,
    Replace,
    Repair(Part),
    Rewrite,
}

pub(super) struct Uploader<'a> {
    node: &'a LocalNode,
    set: &'a Arc<PartitionSet>,
    replicas: Vec<Arc<Replica>>,
    writer: Option<Writer<'a>>,
    backlog: Backlog<'a>,
    replacement: Replacement<'a>,
    rewriter: Rewriter<'a>,
    remover: Remover<'a>,
    /// The lost part whose objects the writer has staged.
    repairing: Option<Part>,
    /// The set's applied bytes when the last complete upload began.
    uploaded_bytes: u64,
    committed_at: Instant,
    local_checked_at: Instant,
    /// Whether a step has begun and not been committed.
    is_unfinished: bool,
    /// Whether a rewrite is due, but other groups hold all of the node's permits for rewrites.
    waits_for_turn: bool,
}

impl<'a> Uploader<'a> {
    pub(super) fn new(node: &'a LocalNode, set: &'a Arc<PartitionSet>, progress: &'a Progress) -> Self {
        let now = node.clock.now();
        Self {
            node,
            set,
            replicas: set.replicas(),
            writer: None,
            backlog: Backlog::new(node, set),
            replacement: Replacement::new(node, set),
            rewriter: Rewriter::new(node, set),
            remover: Remover::new(node, set, progress),
            repairing: None,
            uploaded_bytes: set.group().machine().read().applied_bytes(),
            committed_at: now,
            local_checked_at: now,
            is_unfinished: false,
            waits_for_turn: false,
        }
    }

    pub(super) async fn run(mut self) {
        let mut applied = self.set.group().machine().watch();
        let mut retry_delay = RETRY_DELAY_MIN;
        self.find_oldest_pending().await;
        loop {
            applied.mark_unchanged();
            self.note_pending();
            let result = self.step().await;
            report_result(self.node, self.set, RemoteJob::Upload, &result);
            self.set.remote().status.lock().awaits_take_over = matches!(result, Err(RemoteError::OtherHistory(_)));
            repair::show_lost_records(self.node, self.set);

            let Ok(has_worked) = result else {
                wait_to_retry(retry_delay.min(self.delay()), self.set.remote().hurried()).await;
                retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
                continue;
            };

            retry_delay = RETRY_DELAY_MIN;
            if !has_worked {
                tokio::select! {
                    biased;
                    _ = tokio::time::timeout(self.idle_time(), applied.changed()) => {}
                    () = self.set.remote().changed.notified() => {}
                }
                tokio::time::sleep(TICK).await;
            }
        }
    }

    /// How long a change may wait for its upload.
    fn delay(&self) -> Duration {
        let own = self.set.config().remote.upload_within_ms.map(Duration::from_millis);
        upload_delay(own.unwrap_or(self.node.config.remote.upload_within_ms.duration()))
    }

    fn idle_time(&self) -> Duration {
        let check = self.node.config.retention.check_interval_ms.duration();
        let check = if self.waits_for_turn { check.min(RETRY_DELAY_MIN) } else { check };
        self.time_until_due().map_or(check, |wait| wait.min(check))
    }

    fn time_until_due(&self) -> Option<Duration> {
        let since_ms = self.set.remote().status.lock().pending_since_ms?;
        Some(self.delay().saturating_sub(Duration::from_millis(self.node.clock.unix_ms().abs_diff(since_ms))))
    }

    /// Continues the wait that began under an earlier leader, or before remote storage was turned on.
    async fn find_oldest_pending(&mut self) {
        let mut oldest_ms = None;
        for replica in &self.replicas {
            let offsets = replica.read_state(|it| it.upload_start()..it.last_stable_offset());
            if !offsets.is_empty() {
                let found = UploadSource::new(replica.clone(), offsets).first_append_ms().await;
                oldest_ms = oldest_ms.into_iter().chain(found).min();
            }
        }
        self.set.remote().status.lock().pending_since_ms = oldest_ms.map(|ms| ms.min(self.node.clock.unix_ms()));
    }

    /// When the oldest open transaction stored its first record. No later record of its partition can be uploaded.
    fn held_since_ms(&self) -> Option<i64> {
        let machine = self.set.group().machine().read();
        machine.partitions().filter_map(|(_, state)| Some(state.open_transactions().next()?.since_ms)).min()
    }

    fn note_pending(&self) {
        let has_pending = self.set.has_records_to_upload();
        let held_since_ms = self.held_since_ms();
        let mut status = self.set.remote().status.lock();
        if has_pending {
            status.pending_since_ms.get_or_insert(self.node.clock.unix_ms());
            // The records of a transaction that has ended wait on until they are uploaded.
            status.held_since_ms = status.held_since_ms.or(held_since_ms);
        } else {
            status.pending_since_ms = None;
            status.held_since_ms = held_since_ms;
        }
    }

    /// If anything is due, does one step of a [`Chore`], uploads the new records and commits. Returns whether anything
    /// was due. The writer and its draft survive an outage of the bucket. Any other error calls for a new writer.
    async fn step(&mut self) -> Result<bool, RemoteError> {
        history::require_not_stopped(self.node)?;
        if self.writer.as_ref().is_some_and(Writer::is_take_over_due) {
            self.drop_writer();
        }

        let committed = self.committed().await?;
        self.find_chores(committed.as_ref()).await?;

        let manifest = committed.as_ref().map(Tree::manifest);
        self.backlog.update(manifest, self.delay());
        let mut chore = manifest.and_then(|manifest| self.next_chore(manifest));

        // A rewrite needs one of the node's permits. Without one it is put off, so that new records need not wait.
        let is_rewrite = matches!(chore, Some(Chore::Rewrite | Chore::Erase));
        let turn = if is_rewrite { self.node.remote.rewrites.try_acquire().ok() } else { None };
        self.waits_for_turn = is_rewrite && turn.is_none();
        if self.waits_for_turn {
            chore = None;
        }

        let has_work = self.is_due(manifest) || chore.is_some() || self.has_new_starts(manifest).await;
        if !has_work {
            return Ok(false);
        }

        self.is_unfinished = true;
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => Writer::claim(self.node, self.set).await?,
        };
        let mut result = self.do_chore(&mut writer, chore).await;
        drop(turn);
        if result.is_ok() {
            result = self.upload(&mut writer).await;
        }

        match &result {
            Ok(()) => {
                self.writer = Some(writer);
                self.is_unfinished = false;
                self.remover.committed();
            }
            Err(error) if error.is_outage() => self.writer = Some(writer),
            Err(_) => {
                drop(writer);
                self.drop_writer();
            }
        }
        result.map(|()| true)
    }

    /// Checks the objects that other jobs suspect of damage, and looks for deleted records in the bucket.
    async fn find_chores(&mut self, committed: Option<&Tree>) -> Result<(), BucketError> {
        let draft = self.writer.as_ref().map(|writer| writer.draft.tree());
        if let Some(newest) = draft.or(committed) {
            repair::examine_suspects(self.node, self.set, newest).await?;
        }
        if let Some(tree) = committed {
            self.rewriter.check_first_batches(tree).await;
        }
        Ok(())
    }

    fn drop_writer(&mut self) {
        self.writer = None;
        self.repairing = None;
        self.replacement.abandon();
        self.remover.abandon();
    }

    /// The committed tree; `None` if a new manifest is needed in any case.
    async fn committed(&self) -> Result<Option<Tree>, BucketError> {
        let Some(id) = committed_id(self.set) else { return Ok(None) };
        let Some(tree) = if_intact(self.set.remote().tree(id).await)? else { return Ok(None) };
        self.set.remote().status.lock().bytes = tree.manifest().bytes();
        Ok(Some(tree))
    }

    /// The most urgent chore. A repair that has begun is finished first.
    fn next_chore(&self, manifest: &Manifest) -> Option<Chore> {
        if let Some(lost) = &self.repairing {
            return Some(Chore::Repair(lost.clone()));
        }
        if self.remover.is_due() {
            return Some(Chore::Erase);
        }
        if self.replacement.is_due(manifest) {
            return Some(Chore::Replace);
        }
        if let Some(lost) = repair::next_repairable(self.set) {
            return Some(Chore::Repair(lost));
        }
        self.rewriter.is_due(manifest).then_some(Chore::Rewrite)
    }

    async fn do_chore(&mut self, writer: &mut Writer<'_>, chore: Option<Chore>) -> Result<(), RemoteError> {
        writer.take_deletions();
        if self.set.remote().status.lock().needs_manifest {
            repair::take_back_manifest(self.set, writer).await?;
            self.set.remote().status.lock().needs_manifest = false;
        }

        match chore {
            None => {}
            Some(Chore::Erase) => {
                // The objects of an unfinished replacement may have erased records too.
                writer.draft.manifest_mut().staged.clear();
                self.replacement.abandon();
                self.remover.step(writer).await?;
            }
            Some(Chore::Replace) => self.replacement.step(writer).await?,
            Some(Chore::Rewrite) => self.rewriter.step(writer, self.delay()).await?,
            Some(Chore::Repair(lost)) => {
                self.repairing = Some(lost.clone());
                if repair::step(self.set, writer, &lost).await? {
                    self.repairing = None;
                }
            }
        }
        Ok(())
    }

    /// Whether a manifest is due: for new records, a flush, an unfinished step, a lost manifest or a take-over of the
    /// bucket. Consumes a flush's request to hurry.
    fn is_due(&self, manifest: Option<&Manifest>) -> bool {
        let new_bytes = self.set.group().machine().read().applied_bytes().wrapping_sub(self.uploaded_bytes);
        let fills_object = new_bytes >= self.node.config.remote.object_bytes.get();
        let needs_manifest = self.set.remote().status.lock().needs_manifest;
        let is_hurried = std::mem::take(&mut self.set.remote().status.lock().is_hurried);
        self.time_until_due().is_some_and(|wait| wait.is_zero() || fills_object || is_hurried)
            || (is_hurried && manifest.is_some_and(|manifest| manifest_has_deleted(manifest, &self.set.bounds())))
            || self.is_unfinished
            || needs_manifest
            || History::new(self.node, Owner::Set(self.set)).is_take_over_due()
    }

    /// Whether a manifest is due without new records, because records were deleted or may leave the replicas.
    async fn has_new_starts(&mut self, manifest: Option<&Manifest>) -> bool {
        let Some(manifest) = manifest else { return true };
        let now = self.node.clock.now();
        if now < self.committed_at + self.delay() || self.set.has_records_to_upload() {
            return false;
        }
        if manifest_has_deleted(manifest, &self.set.bounds()) {
            return true;
        }
        if now < self.local_checked_at + self.node.config.retention.check_interval_ms.duration() {
            return false;
        }

        let starts = self.local_starts(manifest).await;
        let moves = |replica: &Arc<Replica>| {
            let start = starts.get(&replica.partition()).copied().unwrap_or_default();
            replica.read_state(|it| start.min(it.upload_start()) > it.local_start())
        };
        let has_moved = self.replicas.iter().any(moves);
        if !has_moved {
            self.local_checked_at = now;
        }
        has_moved
    }

    /// For each partition, the offset below which the replicas need not keep uploaded records.
    async fn local_starts(&self, manifest: &Manifest) -> Offsets {
        let mut starts = Offsets::new();
        // A bucket without the last manifest may be the wrong one.
        if manifest.placeholder().is_some() {
            return starts;
        }

        let limits = self.set.config().local_retention();
        for replica in &self.replicas {
            let mut start = None;
            if let Some(keep_bytes) = limits.bytes {
                start = replica.log().start_for_limit(keep_bytes, self.set.quota_needs_space()).await;
            }
            if let Some(keep_ms) = limits.ms {
                let before_ms = self.node.clock.older_than(keep_ms, Downtime::Counts);
                start = start.max(replica.log().start_by_age(before_ms).await);
            }
            starts.extend(start.map(|start| (replica.partition(), start)));
        }
        starts
    }

    async fn commit(&mut self, writer: &mut Writer<'_>) -> Result<(), RemoteError> {
        let now = self.node.clock.now();
        let interval = LOCAL_TRIM_INTERVAL.min(self.node.config.retention.check_interval_ms.duration());
        let mut local_starts = Offsets::new();
        if now >= self.local_checked_at + interval {
            local_starts = self.local_starts(writer.draft.tree().manifest()).await;
            self.local_checked_at = now;
        }

        writer.commit(&local_starts).await?;
        self.committed_at = self.node.clock.now();
        Ok(())
    }

    /// Uploads all that is stable now, or only the next object of a backlog, and commits.
    async fn upload(&mut self, writer: &mut Writer<'_>) -> Result<(), RemoteError> {
        // A compacted log is committed only whole. A prefix may lack both a record that compaction has removed and the
        // later record that superseded it.
        while self.backlog.put_next(writer).await? {
            if !self.set.config().cleanup.compacts() {
                // The records stay overdue, so the next step follows at once, and does any chore first.
                return self.commit(writer).await;
            }
        }

        let began_ms = self.node.clock.unix_ms();
        let held_since_ms = self.held_since_ms();
        let applied_bytes = self.set.group().machine().read().applied_bytes();

        let commits_parts = !self.set.config().cleanup.compacts();
        if commits_parts && self.has_uncommitted(writer.draft.tree().manifest()) {
            self.commit(writer).await?;
        }

        loop {
            let compactions = self.set.compactor().activity().runs;
            let manifest = writer.draft.tree().manifest();
            let source = |replica: &Arc<Replica>| {
                let offsets = manifest.offsets_of(replica.partition()).end..replica.log().stable_bounds().1;
                UploadSource::new(replica.clone(), offsets)
            };
            let mut sources: Vec<_> = self.replicas.iter().map(source).collect();
            while !writer.put_objects(&mut sources, Roots::Current).await? {
                if commits_parts {
                    self.commit(writer).await?;
                }
            }

            // A compaction during the upload may have removed records in favour of records beyond `sources`. Upload
            // these too.
            if self.set.compactor().activity().runs == compactions {
                break;
            }
        }

        self.commit(writer).await?;
        self.uploaded_bytes = applied_bytes;
        let has_pending = self.set.has_records_to_upload();
        let mut status = self.set.remote().status.lock();
        status.pending_since_ms = has_pending.then_some(began_ms);
        status.held_since_ms = held_since_ms;
        Ok(())
    }

    /// Whether an attempt that failed has left records in the draft.
    fn has_uncommitted(&self, draft: &Manifest) -> bool {
        let is_ahead = |it: &Arc<Replica>| draft.offsets_of(it.partition()).end > it.read_state(|it| it.upload_start());
        self.replicas.iter().any(is_ahead)
    }
}

/// How long a change may wait, if it must be in the bucket `within` this time.
pub(super) fn upload_delay(within: Duration) -> Duration {
    within - (within / 2).min(UPLOAD_TIME)
}
