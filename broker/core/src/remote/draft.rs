//! The next manifest of a Raft group, and the uploads that change it.
//!
//! The top parts of a manifest's tree are its *roots*. A part is *clipped* if the manifest uses only its beginning, and
//! *foreign* if it is still in the source of a restore. *Staged* roots are an unfinished replacement.
//!
//! Roots are joined like the digits of a counter: sixteen of one rank become one of the next. Small objects are merged
//! into one, and others get an index. So a manifest grows with the logarithm of the history, and a quiet partition does
//! not leave an object for each minute.
//!
//! Invariant: a manifest lists only objects of its predecessor, and newer objects. The deletion of garbage relies on
//! that.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use busbar_machine::{
    partition::erasure::Unwanted,
    remote::{Extent, Manifest, NewObject, ObjectId, ObjectWriter, Part, PartKind, Place, encode_list, logged_batches},
};
use busbar_planted::{Bug, bound, planted};
use busbar_proto::{Offset, PartitionId};
use futures::future::{BoxFuture, try_join_all};

use super::{ErasureRules, Search, Tree, store::Reservation, tree::object_name, without_deleted};
use crate::{admission::unpacker::Unpacker, env::BucketError};

/// How many roots are joined.
const FANOUT: usize = 16;

/// One of a manifest's lists of roots.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Roots {
    Current,
    Staged,
}

/// A manifest that one writer changes and stores, again and again. A request that fails leaves it valid, with all that
/// was stored before.
pub(crate) struct Draft {
    tree: Tree,
    epoch: u64,
    numbers: AtomicU64,
    unpacker: Unpacker,
    /// The erased records, which no new object may have.
    pub(crate) erasures: ErasureRules,
}

/// The retained records of some objects, as one object that is not stored yet.
struct Retained {
    writer: ObjectWriter,
    reservation: Reservation,
    /// Whether a batch has lost records.
    is_thinned: bool,
}

/// The progress of [`Draft::rewrite`].
struct Rewrite<'a> {
    /// The manifest whose deleted records are to be erased from the objects.
    erases: Option<&'a Manifest>,
    /// The search for erased records that the rewrite continues.
    search: Option<Search>,
    objects_left: usize,
    /// An object that can't be read, and stays as it is.
    damage: Option<BucketError>,
}

impl Draft {
    /// A draft that continues `base`. No other writer of the group may ever have `epoch`. Number 0 stands for its claim.
    pub(crate) fn new(base: Tree, epoch: u64, unpacker: Unpacker) -> Self {
        Self { tree: base, epoch, numbers: AtomicU64::new(1), unpacker, erasures: ErasureRules::default() }
    }

    pub(crate) fn tree(&self) -> &Tree {
        &self.tree
    }

    pub(crate) fn manifest_mut(&mut self) -> &mut Manifest {
        Arc::make_mut(&mut self.tree.manifest)
    }

    fn roots_mut(&mut self, roots: Roots) -> &mut Vec<Part> {
        let manifest = self.manifest_mut();
        if roots == Roots::Current { &mut manifest.roots } else { &mut manifest.staged }
    }

    fn next_id(&self) -> ObjectId {
        ObjectId { epoch: self.epoch, number: self.numbers.fetch_add(1, Relaxed) }
    }

    /// The size at which an object is full.
    pub(crate) fn object_bytes(&self) -> u64 {
        self.tree.dir.store().object_bytes
    }

    /// Waits for memory, and begins an object.
    pub(crate) async fn begin_object(&self) -> (ObjectWriter, Reservation) {
        let reservation = self.tree.dir.store().reserve_object().await;
        (ObjectWriter::new(self.next_id()), reservation)
    }

    /// Stores an object, and returns its footer.
    pub(crate) async fn put(&self, object: NewObject, mut memory: Reservation) -> Result<Part, BucketError> {
        memory.shrink_to(object.part.place.end());
        match self.tree.dir.put(&object_name(&object.part.place), object.chunks).await {
            // `planted` enables a deliberate bug for the simulator's self-test.
            Err(error) if !planted(Bug::TrustFailedUpload) => Err(error),
            _ => Ok(object.part),
        }
    }

    /// Deletes a partition's records below `start`.
    pub(crate) fn trim(&mut self, partition: PartitionId, start: Offset) {
        let offsets = self.manifest_mut().offsets.entry(partition).or_default();
        offsets.start = offsets.start.max(start);
        offsets.end = offsets.end.max(start);
    }

    /// Adds a stored object after all others.
    pub(crate) fn push(&mut self, roots: Roots, part: Part) {
        for extent in part.extents.iter().filter(|_| roots == Roots::Current) {
            let offsets = self.manifest_mut().offsets.entry(extent.partition).or_default();
            offsets.end = offsets.end.max(extent.end);
        }
        self.roots_mut(roots).push(part);
    }

    /// Joins each full run of roots of one rank, oldest first.
    pub(crate) async fn join_roots(&mut self, roots: Roots) -> Result<(), BucketError> {
        let fanout = bound(FANOUT, 3);
        loop {
            let list = self.roots_mut(roots);
            let is_run = |parts: &[Part]| parts.iter().all(|part| part.rank == parts[0].rank);
            let Some(at) = list.windows(fanout).position(is_run) else { return Ok(()) };

            let run = list[at..at + fanout].to_vec();
            let joined = self.join(&run, run[0].rank.saturating_add(1)).await?;
            self.roots_mut(roots).splice(at..at + fanout, joined);
        }
    }

    /// Merges or indexes consecutive `parts` into one part; `None` if they have no retained record.
    async fn join(&self, parts: &[Part], rank: u32) -> Result<Option<Part>, BucketError> {
        let parts: Vec<Part> = parts.iter().filter(|part| self.tree.manifest.needs(part)).cloned().collect();
        let are_own_objects = parts.iter().all(|part| part.kind == PartKind::Footer && !part.has_foreign);
        if are_own_objects && parts.iter().map(Part::bytes).sum::<u64>() <= self.object_bytes() {
            match self.copy(&parts, rank).await {
                // Use an index instead, so that uploads continue. The failed read has made the object a suspect.
                Err(BucketError::Missing(_) | BucketError::Damaged(_)) => {}
                merged => return merged,
            }
        }
        self.put_index(parts, rank).await
    }

    async fn put_index(&self, parts: Vec<Part>, rank: u32) -> Result<Option<Part>, BucketError> {
        if parts.is_empty() {
            return Ok(None);
        }

        let list = vec![encode_list(&parts)];
        let place = Place::of(self.next_id(), 0, &list);
        self.tree.dir.put(&object_name(&place), list).await?;
        Ok(Some(Part::parent(place, PartKind::Index, rank, &parts)))
    }

    /// Stores the retained records of consecutive objects as one; `None` if they have none.
    async fn copy(&self, footers: &[Part], rank: u32) -> Result<Option<Part>, BucketError> {
        self.put_retained(self.read_retained(footers).await?, rank).await
    }

    async fn read_retained(&self, footers: &[Part]) -> Result<Retained, BucketError> {
        let (mut writer, reservation) = self.begin_object().await;
        let mut is_thinned = false;
        let mut blocks = try_join_all(footers.iter().map(|footer| self.tree.download(footer))).await?.concat();
        blocks.sort_by_key(|(block, _)| block.extent.partition);

        for (block, bytes) in blocks {
            let Extent { partition, end, .. } = block.extent;
            let log_start = self.tree.manifest.offsets_of(partition).start;
            let start = block.extent.start.max(log_start);
            if start < end {
                let unwanted = Unwanted { log_start, ..self.erasures.unwanted(partition) };
                writer.seek(partition, start);
                for batch in logged_batches(&bytes, start..end) {
                    let batch = batch.map_err(|error| self.tree.damaged(&block, error))?;
                    let stored = batch.batch.clone();
                    let retained = without_deleted(self.tree.dir.store(), &self.unpacker, batch, &unwanted).await;
                    is_thinned |= retained.as_ref().is_none_or(|retained| retained.batch != stored);
                    if let Some(retained) = retained {
                        writer.push(&retained);
                    }
                }
                writer.skip_to(end);
            }
        }
        Ok(Retained { writer, reservation, is_thinned })
    }

    async fn put_retained(&self, retained: Retained, rank: u32) -> Result<Option<Part>, BucketError> {
        let Some(object) = retained.writer.finish(rank) else { return Ok(None) };
        self.put(object, retained.reservation).await.map(Some)
    }

    /// The staged roots as one part, which is to take the place of a part of this rank.
    pub(crate) async fn join_staged(&self, rank: u32) -> Result<Option<Part>, BucketError> {
        match &self.tree.manifest.staged[..] {
            [only] => Ok(Some(Part { rank, ..only.clone() })),
            staged => self.put_index(staged.to_vec(), rank).await,
        }
    }

    /// Stores an object that covers the offsets of `lost` without any record.
    ///
    /// A restore puts this object in the place of a loss that the operator has accepted, so that readers pass the
    /// offsets instead of failing.
    pub(crate) async fn put_gap(&self, lost: &Part) -> Result<Option<Part>, BucketError> {
        let (mut writer, reservation) = self.begin_object().await;
        for extent in &lost.extents {
            writer.seek(extent.partition, extent.start);
            writer.skip_to(extent.end);
        }
        let Some(object) = writer.finish(lost.rank) else { return Ok(None) };
        self.put(object, reservation).await.map(Some)
    }

    /// Puts parts with the same offsets in the place of `lost`, and stores the indexes above it anew.
    pub(crate) async fn replace(&mut self, lost: &Part, with: &[Part]) -> Result<(), BucketError> {
        let roots = self.replace_in(self.tree.manifest.roots.clone(), lost, with).await?;
        self.manifest_mut().roots = roots;
        Ok(())
    }

    fn replace_in<'a>(
        &'a self,
        parts: Vec<Part>,
        lost: &'a Part,
        with: &'a [Part],
    ) -> BoxFuture<'a, Result<Vec<Part>, BucketError>> {
        Box::pin(async move {
            let mut result = Vec::new();
            for part in parts {
                if part.place == lost.place {
                    result.extend_from_slice(with);
                } else if self.tree.may_list(&part, lost) {
                    let before = self.tree.children(&part).await?;
                    let after = self.replace_in(before.clone(), lost, with).await?;
                    result.extend(if after == before { Some(part) } else { self.put_index(after, part.rank).await? });
                } else {
                    result.push(part);
                }
            }
            Ok(result)
        })
    }

    /// Replaces up to `objects_max` objects that are in another cluster's directory, or have records that the manifest
    /// `erases` has deleted. The newest go first, because a source that still runs merges those soonest. Returns whether
    /// it got to the end, and an object that can't be read.
    pub(crate) async fn rewrite(
        &mut self,
        erases: Option<&Manifest>,
        objects_max: usize,
    ) -> Result<(bool, Option<BucketError>), BucketError> {
        self.rewrite_roots(&mut Rewrite { erases, search: None, objects_left: objects_max, damage: None }).await
    }

    /// Like [`Self::rewrite`], and also reads the next objects that `search` wants. Each is replaced only if it has an
    /// erased record. After an error, neither the draft nor the search has changed.
    pub(crate) async fn erase(
        &mut self,
        search: &mut Search,
        objects_max: usize,
    ) -> Result<(bool, Option<BucketError>), BucketError> {
        let mut run = Rewrite { erases: None, search: Some(search.clone()), objects_left: objects_max, damage: None };
        let result = self.rewrite_roots(&mut run).await?;
        if let Some(advanced) = run.search {
            *search = advanced;
        }
        Ok(result)
    }

    async fn rewrite_roots(&mut self, run: &mut Rewrite<'_>) -> Result<(bool, Option<BucketError>), BucketError> {
        let roots = self.rewrite_all(self.tree.manifest.roots.clone(), run).await?;
        self.manifest_mut().roots = roots;
        Ok((run.objects_left > 0, run.damage.take()))
    }

    /// Returns `parts` with the due parts rewritten, and without the parts that have no retained record. An unreadable
    /// part stays, and is noted in `run`. Only an outage at one of this cluster's own parts is an error.
    fn rewrite_all<'a>(
        &'a self,
        parts: Vec<Part>,
        run: &'a mut Rewrite<'_>,
    ) -> BoxFuture<'a, Result<Vec<Part>, BucketError>> {
        Box::pin(async move {
            let mut result = Vec::new();
            for part in parts.into_iter().rev().filter(|part| self.tree.manifest.needs(part)) {
                let has_erased_records = |erases: &Manifest| erases.has_deleted_in(&part);
                let is_searched = run.search.as_ref().is_some_and(|search| search.wants(&part));
                let is_due = part.has_foreign || is_searched || run.erases.is_some_and(has_erased_records);
                // A clipped part is rewritten even beyond the limit, because a new index above it would hide the
                // clipping.
                let must_rewrite = part.is_clipped() || (is_due && run.objects_left > 0);
                if !must_rewrite {
                    result.push(part);
                    continue;
                }

                match self.rewrite_one(&part, run).await {
                    Ok(rewritten) => result.extend(rewritten),
                    Err(error) => {
                        if matches!(error, BucketError::Unavailable(_)) {
                            let is_in_own_directory = part.place.source == 0;
                            if is_in_own_directory {
                                return Err(error);
                            }
                            // The outage of a source ends the rewrite, but must not stop this cluster's uploads.
                            run.objects_left = 0;
                        }
                        run.damage.get_or_insert(error);
                        result.push(part);
                    }
                }
            }

            result.reverse();
            Ok(result)
        })
    }

    /// Copies an object, or rewrites the parts below an index. `None` if no retained record is left.
    async fn rewrite_one(&self, part: &Part, run: &mut Rewrite<'_>) -> Result<Option<Part>, BucketError> {
        if part.kind != PartKind::Index {
            let retained = self.read_retained(std::slice::from_ref(part)).await?;
            let is_changed =
                retained.is_thinned || part.has_foreign || part.is_clipped() || self.tree.manifest.has_deleted_in(part);
            let copied = if is_changed || run.search.is_none() {
                self.put_retained(retained, part.rank).await?
            } else {
                Some(part.clone())
            };

            // Beyond the limit, the rewrite has left out newer parts.
            if let Some(search) = run.search.as_mut().filter(|_| run.objects_left > 0) {
                search.pass(part);
            }
            run.objects_left = run.objects_left.saturating_sub(1);
            return Ok(copied);
        }

        let before = self.tree.children(part).await?;
        let after = self.rewrite_all(before.clone(), run).await?;
        if after == before && !part.is_clipped() {
            Ok(Some(part.clone()))
        } else {
            self.put_index(after, part.rank).await
        }
    }

    /// Gives the manifest a new id, and returns the id. The manifest must not change again before it is stored.
    pub(crate) fn seal(&mut self, applied: (u64, u64), now_ms: i64) -> ObjectId {
        let id = self.next_id();
        let before = self.tree.manifest.clone();
        let manifest = self.manifest_mut();
        manifest.id = id;
        manifest.applied = applied;
        manifest.written_ms = now_ms;

        manifest.roots.retain(|root| before.needs(root));
        if manifest.roots.iter().all(|root| !root.has_foreign) {
            manifest.sources.clear();
        }
        id
    }

    /// Stores the sealed manifest in `subdir`, which is [`super::MANIFESTS`] or [`super::SPARES`].
    pub(crate) async fn store(&self, subdir: &str) -> Result<(), BucketError> {
        let manifest = &self.tree.manifest;
        self.tree.dir.join(subdir).put(&manifest.id.to_string(), vec![manifest.encode()]).await
    }
}
