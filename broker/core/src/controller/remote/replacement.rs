//! Uploads a compacted log again in full, so that the bucket loses what compaction has removed.
//!
//! New objects are staged beside those that the manifest lists, and replace them all at once.
//!
//! Invariant: if the manifest lacks a superseded record, the manifest has the record that superseded it. Replacing only
//! a part could break that.

use std::sync::Arc;

use busbar_machine::remote::Manifest;

use super::{RemoteError, rewriter::is_erasure_due, writer::Writer};
use crate::{
    cluster::LocalNode,
    partition::{PartitionSet, Replica, remote::UploadSource},
    remote::Roots,
};

/// A full upload in progress.
#[derive(Clone, Copy)]
struct Run {
    began_ms: i64,
    /// How many entries compaction had changed at `began_ms`.
    changed_entries: u64,
}

pub(super) struct Replacement<'a> {
    node: &'a LocalNode,
    set: &'a Arc<PartitionSet>,
    run: Option<Run>,
    /// The last run that was complete; `None` if that was before this leader's time.
    last: Option<Run>,
}

impl<'a> Replacement<'a> {
    pub(super) fn new(node: &'a LocalNode, set: &'a Arc<PartitionSet>) -> Self {
        Self { node, set, run: None, last: None }
    }

    /// Forgets the run in progress, whose objects were in the draft of a writer that is gone.
    pub(super) fn abandon(&mut self) {
        self.set_run(None);
    }

    fn set_run(&mut self, run: Option<Run>) {
        self.run = run;
        self.set.remote().status.lock().is_replacing = run.is_some();
    }

    /// Whether the uploader should call `step`. A full upload also repairs `losses`, the objects that the bucket has
    /// lost, because the replicas keep all of a compacted log. *Erasure* is the promise that superseded records leave
    /// the bucket within `retention.erase_within_ms`. The manifest's `erased_ms` is when the last full upload began.
    pub(super) fn is_due(&self, manifest: &Manifest) -> bool {
        if self.run.is_some() {
            return true;
        }
        if !self.set.config().cleanup.compacts() {
            return false;
        }

        let has_losses = !self.set.remote().status.lock().losses.is_empty();
        // A full upload is costly, so it waits until erasure demands it, or most of the copy is obsolete.
        let is_worth =
            is_erasure_due(self.node, manifest) || manifest.bytes() / 2 > self.set.group().log().size_bytes();
        has_losses || (is_worth && self.is_stale(manifest))
    }

    /// Whether compaction may have removed records since the last full upload.
    fn is_stale(&self, manifest: &Manifest) -> bool {
        let changed_entries = self.set.compactor().activity().entries;
        if let Some(last) = self.last {
            return last.changed_entries != changed_entries;
        }

        // `changed_entries` counts only since the replica was opened. Before that, compaction may have removed records
        // until `settle_ms` after the last append, so a full upload from before that time may be stale.
        let config = self.set.config();
        let defaults = &self.node.config;
        let tombstone_ms = config.delete_retention_ms.unwrap_or(defaults.compaction.delete_retention_ms.get());
        let erasure_ms = defaults.retention.erase_within_ms.get().saturating_add(tombstone_ms).saturating_mul(2);
        let settle_ms = erasure_ms.saturating_add(config.times.min_compaction_lag_ms.unwrap_or(0));

        let newest_ms = self.set.partitions().iter().filter_map(|partition| manifest.last_append_ms(*partition)).max();
        changed_entries > 0 || newest_ms.is_some_and(|ms| ms.saturating_add_unsigned(settle_ms) > manifest.erased_ms)
    }

    /// Stages the next objects. Once the whole log is staged, the staged objects replace the earlier objects.
    pub(super) async fn step(&mut self, writer: &mut Writer<'_>) -> Result<(), RemoteError> {
        if !self.set.config().cleanup.compacts() {
            // The topic is no longer compacted, so local retention may have removed the rest.
            writer.draft.manifest_mut().staged.clear();
            self.abandon();
            return Ok(());
        }

        let changed_entries = self.set.compactor().activity().entries;
        let run = self.run.unwrap_or(Run { began_ms: self.node.clock.unix_ms(), changed_entries });
        self.set_run(Some(run));

        let manifest = writer.draft.tree().manifest();
        let source = |replica: Arc<Replica>| {
            let offsets = manifest.offsets_of(replica.partition());
            let staged_end = manifest.staged.iter().map(|root| root.end_of(replica.partition())).max();
            UploadSource::new(replica, offsets.start.max(staged_end.unwrap_or_default())..offsets.end)
        };
        let mut sources: Vec<_> = self.set.replicas().into_iter().map(source).collect();
        if !writer.put_objects(&mut sources, Roots::Staged).await? {
            return Ok(());
        }

        let manifest = writer.draft.manifest_mut();
        manifest.roots = std::mem::take(&mut manifest.staged);
        manifest.erased_ms = run.began_ms;
        self.set.remote().status.lock().losses.clear();
        self.last = Some(run);
        self.set_run(None);
        Ok(())
    }
}
