//! The records of a replica that are in the bucket: reading and searching them, and the state of their upload.
//!
//! The Raft log commits which manifest is current. A `Tree` is a manifest with the index below it.
//!
//! Invariant: a failure is never reported as an offset out of range, on which a consumer would skip records.

mod import;
mod reader;
mod retention;
mod source;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_machine::{
    catalog::TopicConfig,
    remote::{Manifest, ObjectId, RemoteState},
};
use busbar_proto::{Offset, PartitionId, Reason, Refusal};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(super) use self::reader::RemoteReader;
pub(crate) use self::{
    import::{import, skip_to},
    retention::{bytes_below, latest_time_ms, start_by_age, start_by_size},
    source::UploadSource,
};
use super::{PartitionSet, Replica};
use crate::{
    env::BucketError,
    remote::{Dir, Loss, MANIFESTS, SPARES, Tree, lost_ranges},
};

/// How long a client should wait after the bucket has failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// See [`within_download_time`].
const DOWNLOAD_TIME: Duration = Duration::from_secs(2);

/// The background work on a Raft group's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RemoteJob {
    Upload,
    /// Erasure, and copying from the source of a restore.
    Rewrite,
    Retention,
    Sweep,
    /// The restore of the group's records from another cluster's bucket.
    Restore,
    /// Uploading again what the bucket has lost. It fails while there are records that no replica has.
    Repair,
    /// Checking that the other nodes have the leader's bucket. While this fails, the replicas keep their records.
    SharedBucket,
}

impl RemoteJob {
    pub const ALL: [Self; 7] =
        [Self::Upload, Self::Rewrite, Self::Retention, Self::Sweep, Self::Restore, Self::Repair, Self::SharedBucket];

    pub fn name(self) -> &'static str {
        match self {
            Self::Upload => "upload",
            Self::Rewrite => "rewrite",
            Self::Retention => "retention",
            Self::Sweep => "sweep",
            Self::Restore => "restore",
            Self::Repair => "repair",
            Self::SharedBucket => "shared_bucket",
        }
    }
}

/// How the leader's work goes. It is the default on a follower.
#[derive(Clone, Debug, Default)]
pub struct RemoteStatus {
    /// Since when the oldest record that could be uploaded has waited, in milliseconds since the Unix epoch.
    pub pending_since_ms: Option<i64>,
    /// Like `pending_since_ms`, for the records that an open transaction holds back, or did until the last upload
    /// began.
    pub held_since_ms: Option<i64>,
    /// The length of the records in the bucket.
    pub bytes: u64,
    /// Why each job has failed, if its last attempt did.
    pub failures: BTreeMap<RemoteJob, String>,
    /// Whether a compacted log is being uploaded again. Tombstones stay meanwhile.
    pub is_replacing: bool,
    /// What the bucket has lost, and is not repaired yet.
    pub losses: Vec<Loss>,
    /// The last manifest that was reported as missing or damaged.
    pub last_lost_manifest: Option<ObjectId>,
    /// Whether a manifest is due because the committed one is lost, or a lost one is back.
    pub needs_manifest: bool,
    /// Whether the next upload is due at once, because a flush waits for it.
    pub is_hurried: bool,
    /// Whether the cluster has met another history, which may have replaced this one's manifest.
    pub awaits_take_over: bool,
}

impl RemoteStatus {
    /// How long the oldest record that is not in the bucket has waited; 0 without one.
    pub fn lag_ms(&self, now_ms: i64) -> u64 {
        let oldest_ms = self.pending_since_ms.into_iter().chain(self.held_since_ms).min();
        oldest_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms).max(0).unsigned_abs())
    }
}

/// One Raft group's place in the bucket.
pub struct RemoteLog {
    dir: Dir,
    /// The newest committed manifest that this replica has loaded or written.
    known: Mutex<Option<Tree>>,
    pub status: Mutex<RemoteStatus>,
    /// Wakes the uploader after another task has changed the status.
    pub(crate) changed: Notify,
    /// Has the sweeper look for losses at once, because a flush or a reader could not read the manifest.
    pub(crate) doubted: Notify,
}

impl RemoteLog {
    pub(super) fn new(dir: Dir) -> Self {
        Self { dir, known: Mutex::default(), status: Mutex::default(), changed: Notify::new(), doubted: Notify::new() }
    }

    /// Makes the next upload due at once.
    pub(crate) fn hurry(&self) {
        self.status.lock().is_hurried = true;
        self.changed.notify_one();
    }

    /// Waits for a call of [`Self::hurry`] that the uploader has not seen yet. Only the uploader may wait. Cancel safe.
    pub(crate) async fn hurried(&self) {
        while !std::mem::take(&mut self.status.lock().is_hurried) {
            self.changed.notified().await;
        }
    }

    /// Whether the leader's manifest is missing, lists lost objects, or has records below the log starts in `bounds`.
    pub(crate) fn is_manifest_outdated(&self, bounds: &[(PartitionId, Offset, Offset)]) -> bool {
        let Some(tree) = self.known.lock().clone() else { return true };
        let is_trimmed = manifest_has_deleted(tree.manifest(), bounds);

        let status = self.status.lock();
        is_trimmed || status.needs_manifest || status.losses.iter().any(|loss| tree.manifest().needs(&loss.part))
    }

    pub(crate) fn dir(&self) -> &Dir {
        &self.dir
    }

    /// Whether records may still be read from the source of a restore. An operator deletes the source once this is
    /// false, so it stays true until a manifest shows otherwise.
    pub fn reads_source(&self, config: &TopicConfig) -> bool {
        config.remote.was_restored()
            && config.moves_records_to_bucket()
            && self.known.lock().as_ref().is_none_or(|known| !known.manifest().sources.is_empty())
    }

    /// Remembers a committed manifest.
    pub(crate) fn remember(&self, tree: &Tree) {
        let mut known = self.known.lock();
        if known.as_ref().is_none_or(|known| known.manifest().id < tree.manifest().id) {
            *known = Some(tree.clone());
        }
    }

    /// The tree of a committed manifest. Cancel safe.
    pub(crate) async fn tree(&self, id: ObjectId) -> Result<Tree, BucketError> {
        if let Some(known) = self.known.lock().clone().filter(|known| known.manifest().id == id) {
            return Ok(known);
        }

        let tree = match Tree::open_cached(&self.dir, MANIFESTS, id).await {
            Err(loss @ (BucketError::Missing(_) | BucketError::Damaged(_))) => self.spare_tree(id, loss).await?,
            opened => opened?,
        };
        self.remember(&tree);
        Ok(tree)
    }

    /// Reads the spare of a lost manifest. If the spare is lost too, the error is the manifest's `loss`.
    async fn spare_tree(&self, id: ObjectId, loss: BucketError) -> Result<Tree, BucketError> {
        let tree = match Tree::open_cached(&self.dir, SPARES, id).await {
            Err(BucketError::Missing(_) | BucketError::Damaged(_)) => return Err(loss),
            opened => opened?,
        };

        // Only one copy is left, so a leader must not wait for the next sweep to report and replace the manifest.
        self.doubted.notify_one();
        Ok(tree)
    }
}

/// Whether a manifest still has records below the log starts in [`PartitionSet::bounds`].
pub(crate) fn manifest_has_deleted(manifest: &Manifest, bounds: &[(PartitionId, Offset, Offset)]) -> bool {
    bounds.iter().any(|&(partition, start, _)| start > manifest.offsets_of(partition).start)
}

/// The retained records that the bucket has lost and the leader does not have.
pub fn lost_records(set: &Arc<PartitionSet>) -> Vec<(PartitionId, Range<Offset>)> {
    let losses = set.remote().status.lock().losses.clone();
    lost_ranges(&losses, |partition| set.replica(partition).map(|replica| replica.remote_only()).unwrap_or_default())
}

/// Limits a read from the bucket whose request is also for other partitions. Its downloads go on, so a retry gets
/// further.
///
/// # Errors
/// The errors of `read`, or `OVERLOADED` after the time.
pub async fn within_download_time<T>(read: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    let is_slow =
        |_| Err(Refusal::new(Reason::Overloaded, "these records are in the bucket, and have not arrived yet: retry"));
    tokio::time::timeout(DOWNLOAD_TIME, read).await.unwrap_or_else(is_slow)
}

fn state(replica: &Replica) -> Option<RemoteState> {
    replica.read_state(|state| state.remote())
}

/// Runs `read` on a tree that has the replica's records below `end`. Cancel safe.
///
/// A cached tree of an earlier manifest is tried first, which saves a busy follower from loading each new manifest. But
/// objects of that tree may be deleted by now. So a missing or damaged object is an error only under the current
/// manifest.
pub(super) async fn with_tree<T, F: Future<Output = Result<T, BucketError>>>(
    replica: &Replica,
    end: Offset,
    read: impl Fn(Tree) -> F,
) -> Result<T, Refusal> {
    let remote = replica.set().remote();
    let covers = |tree: &Tree| tree.manifest().offsets_of(replica.partition()).end >= end;
    // After an erasure, an earlier tree may lead to a cached block that still has the records.
    let may_use_earlier = !replica.config().may_have_gaps();
    let mut cached = remote.known.lock().clone().filter(|tree| may_use_earlier && covers(tree));
    loop {
        let Some(current) = state(replica).filter(|state| state.end >= end).and_then(|state| state.manifest) else {
            // A new replica learns what is in the bucket as it catches up.
            let cause = format!("the records below offset {end} are not known to be in the bucket");
            return Err(refusal(replica, &BucketError::Unavailable(cause)));
        };

        let tried_id = cached.as_ref().map_or(current, |tree| tree.manifest().id);
        let loaded = match cached.take() {
            Some(tree) => Ok(tree),
            None => remote.tree(current).await,
        };
        let error = match loaded {
            Ok(tree) => match read(tree).await {
                Ok(found) => return Ok(found),
                Err(error) => error,
            },
            Err(error) => error,
        };

        // Only a newer manifest is worth another attempt, and not during an outage.
        let newest_id = state(replica).and_then(|state| state.manifest);
        let is_outdated = newest_id.is_some_and(|newest_id| newest_id > tried_id);
        if !is_outdated || matches!(error, BucketError::Unavailable(_)) {
            return Err(refusal(replica, &error));
        }

        // Evict the outdated tree, unless another reader has replaced it already.
        remote.known.lock().take_if(|known| known.manifest().id == tried_id);
    }
}

/// The retryable error for a reader. A follower may lag or have other credentials, so it sends the reader to its leader.
fn refusal(replica: &Replica, error: &BucketError) -> Refusal {
    if let Err(not_leader) = replica.require_leading() {
        tracing::debug!(group = %replica.group_id(), %error, "a follower can't read the bucket");
        return not_leader;
    }

    if let BucketError::Unavailable(cause) = error {
        let message = format!("these records are in the bucket, which is unavailable: {cause}");
        return Refusal::new(Reason::Overloaded, message).retry_after(RETRY_AFTER);
    }

    if replica.set().remote().status.lock().awaits_take_over {
        let message =
            "these records are in the bucket, which has another history: see `busbar cluster take-over-bucket`";
        return Refusal::new(Reason::Overloaded, message).retry_after(RETRY_AFTER);
    }

    let count = replica.set().remote().dir.store().damaged.fetch_add(1, Relaxed) + 1;
    if count.is_power_of_two() {
        tracing::error!(group = %replica.group_id(), %error, count, "records in the bucket can't be read");
    }

    Refusal::new(Reason::StorageCorrupt, format!("these records are only in the bucket, where {error}"))
        .retry_after(RETRY_AFTER)
}
