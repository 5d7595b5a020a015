//! Replaces objects in the bucket with clean copies, a few at a time. An object is copied if it has deleted records
//! (erasure), if it is clipped, or if it is still in the source of a restore.
//!
//! Erasure thins the batches that have records below the log start.

use std::time::{Duration, Instant};

use busbar_machine::{
    partition::erasure::Unwanted,
    remote::{Manifest, OffsetRange, Part},
};
use busbar_proto::{Offset, PartitionId};

use super::{RemoteError, longest_wait, report, writer::Writer};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{PartitionSet, remote::RemoteJob},
    remote::{Tree, without_deleted},
};

/// The most objects that are rewritten between two uploads.
pub(super) const OBJECTS_MAX: usize = 4;
/// The least pause after an object that can't be read.
pub(super) const PAUSE: Duration = Duration::from_secs(15);
/// Uploads wait while first batches are checked, so no further check begins after this time.
const CHECK_TIME: Duration = Duration::from_millis(500);

/// An erasure in progress.
struct Erasure {
    began_ms: i64,
    /// The tree with the log starts at `began_ms`. Later deletions must not prolong the erasure.
    tree: Tree,
}

pub(super) struct Rewriter<'a> {
    node: &'a LocalNode,
    set: &'a PartitionSet,
    erasure: Option<Erasure>,
    paused_until: Instant,
    /// The partitions that [`Self::check_first_batches`] has yet to check.
    unchecked: Vec<PartitionId>,
    /// A partition whose first batch has deleted records that the manifest does not show.
    unthinned: Option<PartitionId>,
}

impl<'a> Rewriter<'a> {
    pub(super) fn new(node: &'a LocalNode, set: &'a PartitionSet) -> Self {
        let unchecked = set.partitions().to_vec();
        Self { node, set, erasure: None, paused_until: node.clock.now(), unchecked, unthinned: None }
    }

    /// Looks for deleted records that a leader before 0.5.0 has left in the bucket. Such a leader stored the whole batch
    /// at the log start, in an object that is listed as starting exactly there.
    pub(super) async fn check_first_batches(&mut self, tree: &Tree) {
        let began = self.node.clock.now();
        // A check that has begun goes on even if the erasure ends first.
        let has_begun = self.unchecked.len() < self.set.partitions().len();
        let is_due = began >= self.paused_until && (has_begun || is_erasure_due(self.node, tree.manifest()));
        // The objects of a restore's source are thinned when they are copied.
        if !is_due || !tree.manifest().sources.is_empty() {
            return;
        }

        while self.unthinned.is_none()
            && self.node.clock.now() < began + CHECK_TIME
            && let Some(&partition) = self.unchecked.last()
            && let Ok(_turn) = self.node.remote.rewrites.try_acquire()
        {
            match hides_deleted_records(self.node, tree, partition).await {
                Ok(true) => self.unthinned = Some(partition),
                Ok(false) => {}
                Err(BucketError::Unavailable(_)) => {
                    self.paused_until = self.node.clock.now() + PAUSE.min(longest_wait(self.node));
                    return;
                }
                Err(error) => tracing::warn!(%error, "an object can't be checked for deleted records"),
            }
            self.unchecked.pop();
        }
    }

    /// Copies the object in which a partition starts, which thins the first batch.
    ///
    /// `rewrite` copies the objects that have an offset below the given manifest's log start. This object is listed as
    /// beginning exactly at the log start, so the selection claims a start that is one higher.
    async fn rewrite_first_object(&self, writer: &mut Writer<'_>, partition: PartitionId) -> Result<(), RemoteError> {
        // This manifest only selects the object. The copy keeps all records from the draft's own log start on.
        let OffsetRange { start, end } = writer.draft.tree().manifest().offsets_of(partition);
        let offsets = [(partition, OffsetRange { start: start.advance(1), end })].into();
        let selection = Manifest { offsets, ..Manifest::default() };

        let (_, damage) = writer.draft.rewrite(Some(&selection), OBJECTS_MAX).await?;
        report(self.node, self.set, RemoteJob::Rewrite, damage.as_ref().map(|error| error as _));
        Ok(())
    }

    pub(super) fn is_due(&self, manifest: &Manifest) -> bool {
        let has_deleted = || manifest.roots.iter().any(|root| manifest.has_deleted_in(root));
        let erases = self.erasure.is_some()
            || self.unthinned.is_some()
            || (is_erasure_due(self.node, manifest) && has_deleted());
        // What is left of a lost object is clipped too, and can't be copied.
        let has_clipped =
            manifest.roots.iter().any(Part::is_clipped) && self.set.remote().status.lock().losses.is_empty();
        (erases || has_clipped || !manifest.sources.is_empty()) && self.node.clock.now() >= self.paused_until
    }

    /// Rewrites the next few objects, and records the time of an erasure that ends without damage.
    ///
    /// Each pass stores a manifest. A complete pass that leaves an unreadable object would repeat at once and in vain,
    /// so the rewriter then pauses for at least `upload_delay`, the time for which a change may wait.
    pub(super) async fn step(&mut self, writer: &mut Writer<'_>, upload_delay: Duration) -> Result<(), RemoteError> {
        if let Some(partition) = self.unthinned {
            self.rewrite_first_object(writer, partition).await?;
            self.unthinned = None;
            return Ok(());
        }

        if self.erasure.is_none() && is_erasure_due(self.node, writer.draft.tree().manifest()) {
            self.erasure = Some(Erasure { began_ms: self.node.clock.unix_ms(), tree: writer.draft.tree().clone() });
        }

        let erased_manifest = self.erasure.as_ref().map(|erasure| erasure.tree.manifest());
        let (is_complete, damage) = writer.draft.rewrite(erased_manifest, OBJECTS_MAX).await?;
        report(self.node, self.set, RemoteJob::Rewrite, damage.as_ref().map(|error| error as _));

        if !is_complete {
            // The pass goes on in the next step, after a pause if the bucket is down.
            if matches!(damage, Some(BucketError::Unavailable(_))) {
                self.paused_until = self.node.clock.now() + PAUSE;
            }
            return Ok(());
        }

        let ended_erasure = self.erasure.take();
        if damage.is_some() {
            self.paused_until = self.node.clock.now() + upload_delay.max(PAUSE);
        } else if let Some(erasure) = ended_erasure {
            writer.draft.manifest_mut().erased_ms = erasure.began_ms;
        }
        Ok(())
    }
}

/// Whether a partition's first batch has deleted records, although no root lists an offset below the log start.
async fn hides_deleted_records(node: &LocalNode, tree: &Tree, partition: PartitionId) -> Result<bool, BucketError> {
    let log_start = tree.manifest().offsets_of(partition).start;
    let mut extents = tree.manifest().roots.iter().filter_map(|root| root.extent(partition));
    if log_start == Offset::ZERO || !extents.any(|extent| extent.start == log_start) {
        return Ok(false);
    }

    let block = tree.block_at(partition, log_start).await?;
    let Some(first) = tree.batches(&block, log_start).await?.into_iter().next() else { return Ok(false) };
    let retained =
        without_deleted(&node.remote, &node.admission.unpacker, first.clone(), &Unwanted::below(log_start)).await;
    Ok(retained != Some(first))
}

/// Erasure runs twice within its limit, which leaves the other half for the sweeps.
pub(super) fn is_erasure_due(node: &LocalNode, manifest: &Manifest) -> bool {
    node.clock.unix_ms().abs_diff(manifest.erased_ms) >= node.config.retention.erase_within_ms.get() / 2
}
