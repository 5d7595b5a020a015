//! Deletes the objects and manifests of a Raft group that nobody can need again.
//!
//! Every manifest after a committed one has only that one's objects, and newer ones. So whatever is older than a
//! committed manifest and not in it is garbage: replaced, expired, or left by a writer that failed. That holds on any
//! node and at any later time, so a sweep needs no fencing.

use std::collections::BTreeSet;

use busbar_machine::remote::{ObjectId, PartKind};
use busbar_planted::{Bug, planted};

use super::{DIVERGED, Dir, MANIFESTS, OBJECTS, Tree};
use crate::env::{BucketError, bucket::LIST_NAMES_MAX};

/// Sweeps around a manifest that was committed. Returns the number of objects that it needs. Cancel safe.
pub(crate) async fn sweep(committed: &Tree) -> Result<usize, BucketError> {
    let (dir, id) = (committed.dir(), committed.manifest().id);
    // Manifests go first, so that none is left without its objects.
    delete_if(&dir.join(MANIFESTS), |other| other < id).await?;
    let (mut needed, mut diverged) = (Needed::default(), Vec::new());
    needed.add(committed).await?;
    dir.join(DIVERGED).visit(|name| diverged.extend(name.parse::<ObjectId>())).await?;
    for id in diverged {
        match Tree::open(dir, DIVERGED, id).await {
            Ok(tree) => needed.add(&tree).await?,
            Err(error) => needed.add_unreadable(id, error)?,
        }
    }
    let is_garbage = |object| (object < id || planted(Bug::SweepNewObjects)) && !needed.contains(object);
    delete_if(&dir.join(OBJECTS), is_garbage).await?;
    needed.unreadable.map_or(Ok(needed.objects.len()), |(_, error)| Err(error))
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

async fn delete_if(dir: &Dir, is_garbage: impl Fn(ObjectId) -> bool) -> Result<(), BucketError> {
    let mut after = None;
    loop {
        let mut names = dir.list_after(after).await?;
        after = names.last().cloned().filter(|_| names.len() == LIST_NAMES_MAX);
        names.retain(|name| name.parse().is_ok_and(&is_garbage));
        dir.delete(&names).await?;
        if after.is_none() {
            return Ok(());
        }
    }
}
