//! Copies the objects that have deleted records or another history's, or are still in the source of a restore, a few at a time.

use std::time::{Duration, Instant};

use busbar_machine::remote::{Manifest, Part};

use super::{RemoteError, report, writer::Writer};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{PartitionSet, remote::RemoteJob},
    remote::Tree,
};

/// The most objects that are rewritten between two uploads.
const OBJECTS_MAX: usize = 4;
/// The least pause after an object that can't be read.
const PAUSE: Duration = Duration::from_secs(15);

/// An erasure in progress.
struct Erasure {
    began_ms: i64,
    /// It has the log starts of that time. Later deletions must not prolong the erasure.
    tree: Tree,
}

pub(super) struct Rewriter<'a> {
    node: &'a LocalNode,
    set: &'a PartitionSet,
    erasure: Option<Erasure>,
    paused_until: Instant,
}

impl<'a> Rewriter<'a> {
    pub(super) fn new(node: &'a LocalNode, set: &'a PartitionSet) -> Self {
        Self { node, set, erasure: None, paused_until: node.clock.now() }
    }

    pub(super) fn is_due(&self, manifest: &Manifest) -> bool {
        let has_deleted = || manifest.roots.iter().any(|root| manifest.has_deleted_in(root));
        let erases = self.erasure.is_some() || (is_erasure_due(self.node, manifest) && has_deleted());
        // What is left of a lost object is clipped too, and can't be copied.
        let has_clipped =
            manifest.roots.iter().any(Part::is_clipped) && self.set.remote().status.lock().losses.is_empty();
        (erases || has_clipped || !manifest.sources.is_empty()) && self.node.clock.now() >= self.paused_until
    }

    /// `upload_delay` is how long a change may wait. Each pass ends in a manifest, so futile ones come no oftener.
    pub(super) async fn step(&mut self, writer: &mut Writer<'_>, upload_delay: Duration) -> Result<(), RemoteError> {
        if self.erasure.is_none() && is_erasure_due(self.node, writer.draft.tree().manifest()) {
            self.erasure = Some(Erasure { began_ms: self.node.clock.unix_ms(), tree: writer.draft.tree().clone() });
        }
        let erases = self.erasure.as_ref().map(|erasure| erasure.tree.manifest());
        let (is_complete, damage) = writer.draft.rewrite(erases, OBJECTS_MAX).await?;
        let ended = self.erasure.take_if(|_| is_complete);
        report(self.node, self.set, RemoteJob::Rewrite, damage.as_ref().map(|error| error as _));
        match (damage, ended) {
            (Some(_), _) if is_complete => self.paused_until = self.node.clock.now() + upload_delay.max(PAUSE),
            (Some(BucketError::Unavailable(_)), _) => self.paused_until = self.node.clock.now() + PAUSE,
            (None, Some(erasure)) => writer.draft.manifest_mut().erased_ms = erasure.began_ms,
            _ => {}
        }
        Ok(())
    }
}

/// Erasure runs twice within its limit, which leaves the other half for the sweeps.
pub(super) fn is_erasure_due(node: &LocalNode, manifest: &Manifest) -> bool {
    node.clock.unix_ms().abs_diff(manifest.erased_ms) >= node.config.retention.erase_within_ms.get() / 2
}
