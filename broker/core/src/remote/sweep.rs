//! Deletes the objects and manifests of a Raft group that nobody can need again.
//!
//! Every manifest after a committed manifest lists only that manifest's objects, and newer objects. So whatever is
//! older than a committed manifest and not in it is garbage: replaced, expired, or left by a writer that failed. That
//! holds on any node and at any later time, so a sweep needs no fencing. But a copy of the cluster may still need such
//! objects, so the caller must just have checked that no copy writes here.

use std::collections::BTreeSet;

use busbar_machine::remote::{ObjectId, PartKind};
use busbar_planted::{Bug, planted};

use super::{DIVERGED, Inventory, MANIFESTS, OBJECTS, SPARES, Tree};
use crate::env::BucketError;

/// Deletes the listed manifests, spares (copies of manifests) and objects that `committed` makes garbage. The objects
/// of the manifests that were set aside in [`DIVERGED`] stay. Returns those manifests. Cancel safe.
pub(crate) async fn sweep(
    committed: &Tree,
    manifests: &[ObjectId],
    spares: &[ObjectId],
    objects: &Inventory,
) -> Result<Vec<ObjectId>, BucketError> {
    let dir = committed.dir();
    let committed_id = committed.manifest().id;

    // A placeholder stands for the records of a manifest that the bucket has lost. That manifest, or only its
    // predecessors, may come back with a restore of the bucket. So they all stay.
    let lost_manifest = committed.manifest().placeholder().map(|part| part.place.object);
    let is_obsolete = |id: &ObjectId| *id < committed_id && lost_manifest.is_none_or(|lost| *id > lost);
    // Manifests go first, so that none is left without its objects.
    for (subdir, listed) in [(SPARES, spares), (MANIFESTS, manifests)] {
        let old: Vec<_> = listed.iter().copied().filter(is_obsolete).collect();
        dir.join(subdir).delete(&old).await?;
    }

    let mut needed = Needed::default();
    needed.add(committed).await?;
    let diverged = dir.join(DIVERGED).names::<ObjectId>().await?;
    for &id in &diverged {
        match Tree::open(dir, DIVERGED, id).await {
            Ok(tree) => needed.add(&tree).await?,
            Err(error) => needed.add_unreadable(id, error)?,
        }
    }

    // `planted` enables a deliberate bug for the simulator's self-test.
    let is_garbage =
        |object: &ObjectId| (*object < committed_id || planted(Bug::SweepNewObjects)) && !needed.contains(*object);
    let garbage: Vec<_> = objects.ids().filter(is_garbage).collect();
    dir.join(OBJECTS).delete(&garbage).await?;
    // An unreadable index or manifest has protected all older objects, so the sweep is incomplete.
    match needed.unreadable {
        Some((_, error)) => Err(error),
        None => Ok(diverged),
    }
}

/// The objects that stay.
#[derive(Default)]
struct Needed {
    objects: BTreeSet<ObjectId>,
    /// The newest index or manifest that can't be read. It may list any older object.
    unreadable: Option<(ObjectId, BucketError)>,
}

impl Needed {
    fn contains(&self, object: ObjectId) -> bool {
        self.objects.contains(&object) || self.unreadable.as_ref().is_some_and(|(id, _)| object <= *id)
    }

    async fn add(&mut self, tree: &Tree) -> Result<(), BucketError> {
        let manifest = tree.manifest();
        let mut stack = [&manifest.roots[..], &manifest.staged].concat();
        while let Some(part) = stack.pop() {
            // Nothing below a source's part is in this directory, and the source may be gone.
            if part.place.source > 0 || !manifest.needs(&part) {
                continue;
            }
            self.objects.insert(part.place.object);
            if part.kind == PartKind::Index {
                match tree.children(&part).await {
                    Ok(children) => stack.extend(children),
                    Err(error) => self.add_unreadable(part.place.object, error)?,
                }
            }
        }
        Ok(())
    }

    fn add_unreadable(&mut self, id: ObjectId, error: BucketError) -> Result<(), BucketError> {
        if matches!(error, BucketError::Unavailable(_)) {
            return Err(error);
        }
        if self.unreadable.as_ref().is_none_or(|(known, _)| *known < id) {
            self.unreadable = Some((id, error));
        }
        Ok(())
    }
}
