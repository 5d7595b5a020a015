//! Decides when a Raft group's directory in the bucket must change, and changes it: new records, new log starts, erasure,
//! and the local retention that follows an upload. An idle group makes no request and no entry.
//!
//! A compacted log is uploaded like any other, and from time to time again in full. Invariant: its manifest has every
//! record that has superseded one that it lacks.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{catalog::Durability, remote::Manifest};
use busbar_proto::Offset;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{RemoteError, committed_id, report, report_result, writer::Writer};
use crate::{
    cluster::LocalNode,
    env::{BucketError, clock::Downtime},
    partition::{
        PartitionSet, Replica,
        remote::{RemoteJob, UploadSource},
    },
    remote::{Roots, Tree},
};

/// The shortest time between two checks.
const TICK: Duration = Duration::from_millis(50);
/// An upload begins at most this long before its records are due.
const UPLOAD_TIME: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);
/// Searches by time start again when the local start moves.
const LOCAL_TRIM_INTERVAL: Duration = Duration::from_millis(500);
/// The most objects between two commits, and how many of them are in flight.
const STEP_OBJECTS_MAX: usize = 16;
const PUTS_MAX: usize = 4;
/// A failure would discard all objects of a compacted log, because they are committed together.
const COMPACTED_PUT_ATTEMPTS: u32 = 4;
/// The most objects that are rewritten between two uploads.
const REWRITES_MAX: usize = 4;

pub(super) struct Uploader<'a> {
    node: &'a LocalNode,
    set: &'a Arc<PartitionSet>,
    replicas: Vec<Arc<Replica>>,
    writer: Option<Writer<'a>>,
    /// The set's applied bytes when the last complete upload began.
    uploaded_bytes: u64,
    committed_at: Instant,
    local_checked_at: Instant,
    /// Rewrites pause until then, after an object that can't be read.
    rewrite_at: Instant,
    waits_for_turn: bool,
    /// For an erasure in progress: when it began, and the log starts then. Later deletions must not prolong it.
    erasure: Option<(i64, Tree)>,
    /// The entries that compaction had changed when the log was last uploaded in full; `None` if that is not known.
    replaced_entries: Option<u64>,
    /// For a full upload in progress: when it began, and that count.
    replacement: Option<(i64, u64)>,
}

impl<'a> Uploader<'a> {
    pub(super) fn new(node: &'a LocalNode, set: &'a Arc<PartitionSet>) -> Self {
        let now = node.clock.now();
        Self {
            node,
            set,
            replicas: set.replicas(),
            writer: None,
            uploaded_bytes: set.group().machine().read().applied_bytes(),
            committed_at: now,
            local_checked_at: now,
            rewrite_at: now,
            waits_for_turn: false,
            erasure: None,
            replaced_entries: None,
            replacement: None,
        }
    }

    pub(super) async fn run(mut self) {
        let (mut applied, mut retry_delay) = (self.set.group().machine().watch(), RETRY_DELAY_MIN);
        self.find_oldest_pending().await;
        loop {
            applied.mark_unchanged();
            self.note_pending();
            let result = self.step().await;
            if !report_result(self.node, self.set, RemoteJob::Upload, &result) {
                (self.writer, self.replacement) = (None, None);
                tokio::time::sleep(retry_delay.min(self.delay())).await;
                retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
                continue;
            }
            retry_delay = RETRY_DELAY_MIN;
            if matches!(result, Ok(false)) {
                let idle = self.node.config.retention.check_interval_ms.duration();
                let idle = if self.waits_for_turn { idle.min(RETRY_DELAY_MIN) } else { idle };
                let wait = self.time_until_due().map_or(idle, |wait| wait.min(idle));
                let _ = tokio::time::timeout(wait, applied.changed()).await;
                tokio::time::sleep(TICK).await;
            }
        }
    }

    /// How long a change may wait for its upload.
    fn delay(&self) -> Duration {
        let own = self.set.config().remote.upload_within_ms.map(Duration::from_millis);
        upload_delay(own.unwrap_or(self.node.config.remote.upload_within_ms.duration()))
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

    fn has_pending(&self) -> bool {
        self.set.group().machine().read().partitions().any(|(_, it)| it.upload_start() < it.last_stable_offset())
    }

    fn note_pending(&self) {
        let (has_pending, mut status) = (self.has_pending(), self.set.remote().status.lock());
        status.pending_since_ms = status.pending_since_ms.or(Some(self.node.clock.unix_ms())).filter(|_| has_pending);
        status.is_replacing = self.replacement.is_some();
    }

    /// Does what is due. Returns whether there was anything.
    async fn step(&mut self) -> Result<bool, RemoteError> {
        let committed = self.committed().await?;
        let manifest = committed.as_ref().map(Tree::manifest);
        let new_bytes = self.set.group().machine().read().applied_bytes().wrapping_sub(self.uploaded_bytes);
        let is_full = new_bytes >= self.node.config.remote.object_bytes.get();
        let is_due = self.time_until_due().is_some_and(|wait| wait.is_zero() || is_full);
        let (rewrites, replaces) = manifest.map_or((false, false), |it| (self.must_rewrite(it), self.must_replace(it)));
        let turn = (rewrites && !replaces).then(|| self.node.remote.rewrites.try_acquire().ok()).flatten();
        self.waits_for_turn = rewrites && turn.is_none();
        if !(is_due || turn.is_some() || replaces || self.has_new_starts(manifest).await) {
            return Ok(false);
        }
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => Writer::claim(self.node, self.set).await?,
        };
        writer.take_log_starts();
        if replaces {
            self.replace(&mut writer).await?;
        } else if turn.is_some() {
            self.rewrite(&mut writer).await?;
        }
        drop(turn);
        self.upload(&mut writer).await?;
        self.writer = Some(writer);
        Ok(true)
    }

    /// The committed tree; `None` if a new manifest is needed in any case.
    async fn committed(&self) -> Result<Option<Tree>, BucketError> {
        let Some(id) = committed_id(self.set) else { return Ok(None) };
        let tree = match self.set.remote().tree(id).await {
            Err(BucketError::Missing(_) | BucketError::Damaged(_)) => return Ok(None),
            loaded => loaded?,
        };
        self.set.remote().status.lock().bytes = tree.manifest().bytes();
        Ok(Some(tree))
    }

    /// Whether a manifest is due without new records, because records were deleted or may leave the replicas.
    async fn has_new_starts(&mut self, manifest: Option<&Manifest>) -> bool {
        let (Some(manifest), now) = (manifest, self.node.clock.now()) else { return true };
        if now < self.committed_at + self.delay() || self.has_pending() {
            return false;
        }
        if self.set.bounds().into_iter().any(|(partition, start, _)| start > manifest.offsets_of(partition).start) {
            return true;
        }
        if now < self.local_checked_at + self.node.config.retention.check_interval_ms.duration() {
            return false;
        }
        let starts = self.local_starts().await;
        let moves = |(replica, start): (&Arc<Replica>, Offset)| {
            replica.read_state(|it| start.min(it.upload_start()) > it.local_start())
        };
        let has_moved = self.replicas.iter().zip(starts).any(moves);
        if !has_moved {
            self.local_checked_at = now;
        }
        has_moved
    }

    /// For each partition, the offset below which the replicas need not keep uploaded records.
    async fn local_starts(&self) -> Vec<Offset> {
        let (limits, mut starts) = (self.set.config().local_retention(), Vec::new());
        for replica in &self.replicas {
            let mut start = None;
            if let Some(keep_bytes) = limits.bytes {
                start = replica.log().start_by_size(keep_bytes).await;
            }
            if let Some(keep_ms) = limits.ms {
                start =
                    start.max(replica.log().start_by_age(self.node.clock.older_than(keep_ms, Downtime::Counts)).await);
            }
            starts.push(start.unwrap_or_default());
        }
        starts
    }

    async fn commit(&mut self, writer: &mut Writer<'_>) -> Result<(), RemoteError> {
        let now = self.node.clock.now();
        let interval = LOCAL_TRIM_INTERVAL.min(self.node.config.retention.check_interval_ms.duration());
        let mut local_starts = vec![Offset::ZERO; self.replicas.len()];
        if now >= self.local_checked_at + interval {
            (local_starts, self.local_checked_at) = (self.local_starts().await, now);
        }
        writer.commit(&local_starts).await?;
        self.committed_at = self.node.clock.now();
        Ok(())
    }

    /// Uploads all that is stable now, and commits.
    async fn upload(&mut self, writer: &mut Writer<'_>) -> Result<(), RemoteError> {
        let config = self.set.config();
        let (began_ms, bytes) = (self.node.clock.unix_ms(), self.set.group().machine().read().applied_bytes());
        loop {
            let (runs, manifest) = (self.set.compactor().activity().runs, writer.draft.tree().manifest());
            let source = |replica: &Arc<Replica>| {
                let offsets = manifest.offsets_of(replica.partition()).end..replica.log().stable_bounds().1;
                UploadSource::new(replica.clone(), offsets)
            };
            let mut sources: Vec<_> = self.replicas.iter().map(source).collect();
            if config.durability == Durability::Replicated {
                // The replicas sync what they have acknowledged within this time.
                tokio::time::sleep(2 * self.node.config.log.flush_interval_ms.duration()).await;
            }
            while !put_objects(writer, &mut sources, Roots::Current).await? {
                if !config.cleanup.compacts() {
                    self.commit(writer).await?;
                }
            }
            // A run that has begun meanwhile may have removed records for newer ones.
            if self.set.compactor().activity().runs == runs {
                break;
            }
        }
        self.commit(writer).await?;
        self.uploaded_bytes = bytes;
        let has_pending = self.has_pending();
        self.set.remote().status.lock().pending_since_ms = has_pending.then_some(began_ms);
        Ok(())
    }

    fn is_erasure_due(&self, manifest: &Manifest) -> bool {
        self.node.clock.unix_ms().abs_diff(manifest.erased_ms) >= self.node.config.retention.erase_within_ms.get() / 2
    }

    fn must_rewrite(&self, manifest: &Manifest) -> bool {
        let erases = self.is_erasure_due(manifest) && manifest.roots.iter().any(|root| manifest.has_deleted_in(root));
        (erases || self.erasure.is_some() || !manifest.sources.is_empty()) && self.node.clock.now() >= self.rewrite_at
    }

    async fn rewrite(&mut self, writer: &mut Writer<'_>) -> Result<(), RemoteError> {
        if self.erasure.is_none() && self.is_erasure_due(writer.draft.tree().manifest()) {
            self.erasure = Some((self.node.clock.unix_ms(), writer.draft.tree().clone()));
        }
        let erases = self.erasure.as_ref().map(|(_, tree)| tree.manifest());
        let (is_complete, damage) = writer.draft.rewrite(erases, REWRITES_MAX).await?;
        let ended = self.erasure.take_if(|_| is_complete);
        report(self.node, self.set, RemoteJob::Rewrite, damage.as_ref().map(|error| error as _));
        match (damage, ended) {
            (Some(_), _) if is_complete => self.rewrite_at = self.node.clock.now() + self.delay().max(RETRY_DELAY_MAX),
            (Some(BucketError::Unavailable(_)), _) => self.rewrite_at = self.node.clock.now() + RETRY_DELAY_MAX,
            (None, Some((began_ms, _))) => writer.draft.manifest_mut().erased_ms = began_ms,
            _ => {}
        }
        Ok(())
    }

    /// Whether the bucket should lose what compaction has removed from the log.
    fn must_replace(&self, manifest: &Manifest) -> bool {
        let (config, entries) = (self.set.config(), self.set.compactor().activity().entries);
        if !config.cleanup.compacts() || self.replacement.is_some() {
            return self.replacement.is_some();
        }
        // Before this replica was opened, compaction may have removed records until this long after the last one.
        let delete_ms = config.delete_retention_ms.unwrap_or(self.node.config.compaction.delete_retention_ms.get());
        let settle_ms = self.node.config.retention.erase_within_ms.get().saturating_add(delete_ms).saturating_mul(2);
        let settle_ms = settle_ms.saturating_add(config.times.min_compaction_lag_ms.unwrap_or(0));
        let newest_ms = self.set.partitions().iter().filter_map(|partition| manifest.last_append_ms(*partition)).max();
        let is_unsettled = newest_ms.is_some_and(|ms| ms.saturating_add_unsigned(settle_ms) > manifest.erased_ms);
        let is_stale = self.replaced_entries.map_or(entries > 0 || is_unsettled, |replaced| replaced != entries);
        is_stale && (self.is_erasure_due(manifest) || manifest.bytes() / 2 > self.set.group().log().size_bytes())
    }

    /// Uploads the next part of a compacted log again. When all is there, it takes the place of the earlier objects.
    async fn replace(&mut self, writer: &mut Writer<'_>) -> Result<(), RemoteError> {
        let began = (self.node.clock.unix_ms(), self.set.compactor().activity().entries);
        let (began_ms, entries) = *self.replacement.get_or_insert(began);
        self.set.remote().status.lock().is_replacing = true;
        let manifest = writer.draft.tree().manifest();
        let source = |replica: &Arc<Replica>| {
            let (partition, offsets) = (replica.partition(), manifest.offsets_of(replica.partition()));
            let staged = manifest.staged.iter().rev().find_map(|root| root.extent(partition)).map(|extent| extent.end);
            UploadSource::new(replica.clone(), offsets.start.max(staged.unwrap_or_default())..offsets.end)
        };
        let mut sources: Vec<_> = self.replicas.iter().map(source).collect();
        if !self.set.config().cleanup.compacts() {
            // Local retention may apply by now.
            writer.draft.manifest_mut().staged.clear();
            self.replacement = None;
        } else if put_objects(writer, &mut sources, Roots::Staged).await? {
            let manifest = writer.draft.manifest_mut();
            (manifest.roots, manifest.erased_ms) = (std::mem::take(&mut manifest.staged), began_ms);
            (self.replacement, self.replaced_entries) = (None, Some(entries));
        }
        Ok(())
    }
}

/// How long a change may wait, if it must be in the bucket `within` this time.
pub(super) fn upload_delay(within: Duration) -> Duration {
    within - (within / 2).min(UPLOAD_TIME)
}

/// Uploads the next objects of `sources`, and adds them to the draft. Returns whether those were the last.
async fn put_objects(writer: &mut Writer<'_>, sources: &mut [UploadSource], roots: Roots) -> Result<bool, RemoteError> {
    let (draft, attempts) =
        (&writer.draft, if writer.set.config().cleanup.compacts() { COMPACTED_PUT_ATTEMPTS } else { 1 });
    let objects = stream::try_unfold(&mut *sources, |sources| async move {
        if sources.iter().all(UploadSource::is_done) {
            return Ok::<_, RemoteError>(None);
        }
        let (mut object, reservation) = draft.begin_object().await;
        for source in sources.iter_mut() {
            source.fill(&mut object, draft.object_bytes()).await?;
        }
        let Some(object) = object.finish(0) else { return Ok(None) };
        let put = async move { Ok(draft.put(object, reservation, attempts).await?) };
        Ok(Some((put, sources)))
    });
    let parts: Vec<_> = objects.take(STEP_OBJECTS_MAX).try_buffered(PUTS_MAX).boxed().try_collect().await?;
    // A source has skipped what was deleted, and a merge must know that.
    writer.take_log_starts();
    for part in parts {
        writer.draft.push(roots, part).await?;
    }
    Ok(sources.iter().all(UploadSource::is_done))
}
