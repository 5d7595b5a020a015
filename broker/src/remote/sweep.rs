//! Deletes the objects and manifests of a Raft group that nobody can need again.
//!
//! Every manifest after a committed one has only that one's objects, and newer ones. So whatever is older than a
//! committed manifest and not in it is garbage: replaced, expired, or left by a writer that failed. That holds on any
//! node and at any later time, so a sweep needs no fencing.

use std::collections::BTreeSet;

use busbar_machine::remote::ObjectId;
use busbar_planted::{Bug, planted};

use super::{DIVERGED, Dir, MANIFESTS, OBJECTS, Tree};
use crate::env::{BucketError, bucket::LIST_NAMES_MAX};

/// Sweeps around a manifest that was committed. Returns the number of objects that it needs. Cancel safe.
pub(crate) async fn sweep(committed: &Tree) -> Result<usize, BucketError> {
    let (dir, id) = (committed.dir(), committed.manifest().id);
    // Manifests go first, so that none is left without its objects.
    delete_if(&dir.join(MANIFESTS), |other| other < id).await?;
    let (mut needed, mut diverged) = (BTreeSet::new(), Vec::new());
    add_objects(committed, &mut needed).await?;
    dir.join(DIVERGED).visit(|name| diverged.extend(name.parse::<ObjectId>())).await?;
    for id in diverged {
        add_objects(&Tree::open(dir, DIVERGED, id).await?, &mut needed).await?;
    }
    let is_garbage = |object| (object < id || planted(Bug::SweepNewObjects)) && !needed.contains(&object);
    delete_if(&dir.join(OBJECTS), is_garbage).await?;
    Ok(needed.len())
}

async fn add_objects(tree: &Tree, needed: &mut BTreeSet<ObjectId>) -> Result<(), BucketError> {
    let mut walk = tree.walk();
    walk.stack.extend(tree.manifest().staged.iter().cloned());
    loop {
        // Nothing below a source's part is in this directory, and the source may be gone.
        while walk.stack.pop_if(|part| part.place.source > 0 || !tree.manifest().needs(part)).is_some() {}
        let Some(part) = walk.next().await? else { return Ok(()) };
        needed.insert(part.place.object);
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
