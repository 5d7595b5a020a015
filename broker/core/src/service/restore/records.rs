//! Pins one Raft group of a restore to a manifest, and finds out which records the manifest lacks. Nothing is written.
//!
//! The source cluster may still be running, and its sweep deletes old manifests and objects.

use busbar_machine::{
    catalog::{ObjectCheck, Pin},
    remote::{Manifest, ObjectId},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{PartitionId, ops};

use crate::{
    env::BucketError,
    remote::{DIVERGED, Dir, Loss, MANIFESTS, Tree, find_losses, lost_ranges, newest_tree, ranges_text},
};

/// How often a group is pinned again because a running source has swept its manifest during the check.
const ATTEMPTS_MAX: usize = 4;
/// The earlier writers whose last manifests are compared with the pinned one.
const WRITERS_MAX: usize = 4;

/// One Raft group of the source.
pub(super) struct SourceSet<'a> {
    pub(super) dir: Dir,
    pub(super) topic: &'a str,
    pub(super) members: &'a [PartitionId],
}

/// One Raft group of the source, as it will be restored.
pub(super) struct PinnedSet {
    pub(super) pin: Pin,
    /// The bytes of its records, if this request has pinned them.
    pub(super) bytes: u64,
    pub(super) partitions: Vec<ops::RestoredPartition>,
    /// The records of its manifest that can't be read.
    pub(super) lost: Option<String>,
    /// What else makes the restore incomplete.
    pub(super) warnings: Vec<String>,
}

impl SourceSet<'_> {
    fn name(&self) -> String {
        format!("topic {}, partition {}", self.topic, self.members[0])
    }

    /// Pins the newest readable manifest, and checks its objects. A group without any manifest is pinned as empty, but
    /// one with only damaged manifests is an error.
    pub(super) async fn pin(&self, check: ObjectCheck) -> Result<PinnedSet, BucketError> {
        for _ in 0..ATTEMPTS_MAX {
            let newest = newest_tree(&self.dir).await?;
            let Some(tree) = newest.found else {
                return match newest.damage.into_iter().next() {
                    Some(damage) => Err(damage),
                    None => Ok(self.pinned(None)),
                };
            };

            // The planted bug is deliberate, for the simulator's self-test.
            let losses = if planted(Bug::RestoreUnchecked) { Vec::new() } else { find_losses(&tree, check).await? };
            let ids = self.dir.join(MANIFESTS).names::<ObjectId>().await?;
            // A sweep deletes a manifest before its objects. So missing objects are lost only if the manifest is still
            // there. Otherwise try again with a newer manifest.
            if !losses.is_empty() && !ids.contains(&tree.manifest().id) {
                continue;
            }

            let mut pinned = self.pinned(Some(tree.manifest()));
            pinned.lost = lost_text(tree.manifest(), &losses);
            pinned.warnings.extend(newest.damage.iter().map(|damage| format!("{damage}; an older manifest is used")));
            pinned.warnings.extend(self.ahead_of(tree.manifest(), &ids).await?);
            return Ok(pinned);
        }
        Err(BucketError::Unavailable(format!("the objects in {} are replaced faster than they are checked", self.dir)))
    }

    /// The group with the pin that an earlier request has given it.
    pub(super) async fn with_pin(&self, pin: &Pin) -> PinnedSet {
        let tree = match pin.manifest() {
            // The manifest is needed only for the times in the report.
            Some(id) => Tree::open(&self.dir, MANIFESTS, id).await.ok(),
            None => None,
        };
        let partitions = self.partitions(pin, tree.as_ref().map(Tree::manifest));
        PinnedSet { pin: pin.clone(), bytes: 0, partitions, lost: None, warnings: Vec::new() }
    }

    fn pinned(&self, manifest: Option<&Manifest>) -> PinnedSet {
        let offsets =
            self.members.iter().map(|partition| manifest.map(|it| it.offsets_of(*partition)).unwrap_or_default());
        let pin = Pin::new(manifest.map(|manifest| manifest.id), offsets);
        let mut warnings = Vec::new();
        if manifest.is_none() {
            warnings.push(format!("{} has no manifest in {}, so it is restored empty", self.name(), self.dir));
        }
        let bytes = manifest.map_or(0, Manifest::bytes);
        PinnedSet { partitions: self.partitions(&pin, manifest), pin, bytes, lost: None, warnings }
    }

    fn partitions(&self, pin: &Pin, manifest: Option<&Manifest>) -> Vec<ops::RestoredPartition> {
        let mut partitions = Vec::new();
        for (partition, range) in self.members.iter().zip(pin.offsets()) {
            let mut entry = ops::RestoredPartition::default();
            entry.partition = partition.get();
            entry.start_offset = range.start.get();
            entry.end_offset = range.end.get();
            entry.newest_record_at_ms = manifest.and_then(|it| it.last_append_ms(*partition)).unwrap_or_default();
            entry.manifest_written_at_ms = manifest.map_or(0, |manifest| manifest.written_ms);
            partitions.push(entry);
        }
        partitions
    }

    /// A warning if an earlier writer got further than the `pinned` manifest, as when two histories wrote at once.
    async fn ahead_of(&self, pinned: &Manifest, ids: &[ObjectId]) -> Result<Option<String>, BucketError> {
        // Each writer has its own epoch, and `ids` is sorted.
        let last_of_each_writer = ids.chunk_by(|a, b| a.epoch == b.epoch).filter_map(<[_]>::last);
        let earlier: Vec<_> = last_of_each_writer.filter(|id| id.epoch < pinned.id.epoch).copied().collect();

        for id in earlier.into_iter().rev().take(WRITERS_MAX) {
            let other = match Tree::open(&self.dir, MANIFESTS, id).await {
                Ok(tree) => tree,
                Err(outage @ BucketError::Unavailable(_)) => return Err(outage),
                Err(_) => continue,
            };
            if other.manifest().offsets.iter().any(|(partition, it)| it.end > pinned.offsets_of(*partition).end) {
                let manifest = self.dir.join(MANIFESTS).join(id);
                return Ok(Some(format!("{}: {manifest} has later offsets, which are left out", self.name())));
            }
        }
        Ok(None)
    }

    /// A warning if the group has manifests that were set aside.
    ///
    /// `DIVERGED` keeps manifests whose records the current one may lack. For example, a copy of the source that went
    /// on separately may have written to the same bucket, and a take-over sets that history's newest manifest aside.
    pub(super) async fn diverged(&self) -> Result<Option<String>, BucketError> {
        let dir = self.dir.join(DIVERGED);
        let has_any = !dir.names::<ObjectId>().await?.is_empty();
        Ok(has_any.then(|| {
            format!(
                "{}: {dir} has records that were set aside, and are left out; `busbar log export --remote URL --topic \
                 {} --diverged` prints them",
                self.name(),
                self.topic
            )
        }))
    }
}

fn lost_text(manifest: &Manifest, losses: &[Loss]) -> Option<String> {
    let first = losses.first()?;
    let ranges = lost_ranges(losses, |partition| {
        let offsets = manifest.offsets_of(partition);
        offsets.start..offsets.end
    });
    Some(format!("the {} can't be read: {}", ranges_text(&ranges), first.error))
}
