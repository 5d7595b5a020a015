//! Reads what one manifest describes. Every byte is verified against the checksum in its parent. All reads are cancel
//! safe.
//!
//! A *place* is a range of bytes in an object, in this directory (source 0) or in the source of a restore.

use std::{ops::Range, sync::Arc};

use busbar_machine::{
    codec::DecodeError,
    remote::{Extent, LoggedBatch, Manifest, ObjectId, Part, PartKind, Place, decode_list, logged_batches},
};
use busbar_macros::boxed;
use busbar_proto::{Offset, PartitionId, Term};
use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;

use super::{
    Dir, MANIFESTS, OBJECTS,
    cache::{Key, Load},
};
use crate::env::BucketError;

/// The largest manifest. One of 256 partitions with a petabyte of history has 2 MiB.
const MANIFEST_BYTES_MAX: u64 = 16 << 20;
/// The size that a cached manifest counts for. The real size is not known in advance, and followers seldom read
/// manifests.
const MANIFEST_CACHE_BYTES: usize = 512 << 10;
/// A decoded list takes about this many times its stored length.
const LIST_EXPANSION: usize = 4;
/// The most downloads that one reader has ahead of its position.
const PREFETCH_PARTS_MAX: usize = 24;

/// One Raft group's records, as of one manifest. Cheap to clone.
#[derive(Clone)]
pub struct Tree {
    pub(super) dir: Dir,
    pub(super) manifest: Arc<Manifest>,
}

/// One partition's view of a part. A [`Tree`] returns only views of blocks.
#[derive(Clone, Copy, Debug)]
pub struct Block {
    place: Place,
    kind: PartKind,
    pub extent: Extent,
}

impl Block {
    /// The views of `parts`, which `parent` lists; without a parent they are the roots. The last comes first,
    /// so that a stack pops them in offset order. A view ends no later than its parent.
    fn all(parts: &[Part], partition: PartitionId, parent: Option<&Self>) -> impl Iterator<Item = Self> {
        let (source, end) = parent.map_or((0, Offset::new(u64::MAX)), |it| (it.place.source, it.extent.end));
        parts.iter().rev().filter_map(move |part| {
            let extent = part.extent(partition).filter(|extent| extent.start < end)?;
            let place = Place { source: part.place.source.saturating_add(source), ..part.place };
            Some(Self { place, kind: part.kind, extent: Extent { end: extent.end.min(end), ..*extent } })
        })
    }

    pub fn offsets(&self) -> Range<Offset> {
        self.extent.start..self.extent.end
    }
}

impl Tree {
    pub(crate) fn new(dir: Dir, manifest: Manifest) -> Self {
        Self { dir, manifest: Arc::new(manifest) }
    }

    /// The tree of one manifest in `subdir`, which is [`MANIFESTS`], [`super::SPARES`] or [`super::DIVERGED`].
    pub async fn open(dir: &Dir, subdir: &str, id: ObjectId) -> Result<Self, BucketError> {
        Ok(Self { dir: dir.clone(), manifest: load_manifest(dir.join(subdir), id).await? })
    }

    /// Like [`Self::open`], through the cache.
    pub(crate) async fn open_cached(dir: &Dir, subdir: &str, id: ObjectId) -> Result<Self, BucketError> {
        let subdir = dir.join(subdir);
        let key = (id, 0, 0, subdir.source().clone());
        let load = || load_manifest(subdir.clone(), id).boxed();
        let manifest = dir.store().manifests.get(key, MANIFEST_CACHE_BYTES, load).await?;
        Ok(Self { dir: dir.clone(), manifest })
    }

    pub fn dir(&self) -> &Dir {
        &self.dir
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The directory of the Raft group that has the object of `place`.
    pub(super) fn dir_of(&self, place: &Place) -> Result<Dir, BucketError> {
        let Some(at) = place.source.checked_sub(1) else { return Ok(self.dir.clone()) };
        match self.manifest.sources.get(at as usize) {
            Some(source) => Ok(Dir::new(self.dir.store().clone(), source.clone())),
            None => Err(self.damaged_manifest(format_args!("it lacks source {}", place.source))),
        }
    }

    /// The error for a manifest that contradicts itself.
    pub fn damaged_manifest(&self, cause: impl std::fmt::Display) -> BucketError {
        self.dir.damaged(&format!("{MANIFESTS}/{}", self.manifest.id), cause)
    }

    /// The error for a block whose content is wrong.
    pub fn damaged(&self, block: &Block, cause: impl std::fmt::Display) -> BucketError {
        self.dir_of(&block.place).map_or_else(|error| error, |dir| damaged(&dir, &block.place, cause))
    }

    #[boxed]
    async fn list(&self, place: &Place) -> Result<Arc<Vec<Part>>, BucketError> {
        let dir = self.dir_of(place)?;
        let bytes = length(place).saturating_mul(LIST_EXPANSION);
        dir.store().lists.get(key(&dir, place), bytes, || load_list(&dir, *place)).await
    }

    /// What a footer or an index lists, as the manifest would list it.
    pub(crate) async fn children(&self, part: &Part) -> Result<Vec<Part>, BucketError> {
        let child = |child: &Part| child.clone().seen_from(part.place.source).clipped(|it| part.end_of(it));
        Ok(self.list(&part.place).await?.iter().filter_map(child).collect())
    }

    /// Reads a footer or an index past the cache. Either is at the end of its object, so success shows that the object
    /// is not cut.
    pub(super) async fn probe(&self, part: &Part) -> Result<(), BucketError> {
        load_place(&self.dir_of(&part.place)?, &part.place).await.map(drop)
    }

    /// Checks every byte of the object that ends with a footer or an index, past the caches.
    #[boxed]
    pub(super) async fn verify(&self, part: &Part) -> Result<(), BucketError> {
        if part.kind == PartKind::Index {
            return self.probe(part).await;
        }

        let _memory = self.dir.store().reserve_object().await;
        self.download(part).await.map(drop)
    }

    /// Whether `wanted` may be below `part`.
    pub(super) fn may_list(&self, part: &Part, wanted: &Part) -> bool {
        let overlaps =
            |it: &Extent| part.extent(it.partition).is_some_and(|own| own.start < it.end && it.start < own.end);
        part.kind == PartKind::Index && self.manifest.needs(part) && wanted.extents.iter().any(overlaps)
    }

    /// The part in the place of `wanted`, as far as this tree uses it.
    pub(crate) async fn find_part(&self, wanted: &Part) -> Result<Option<Part>, BucketError> {
        let mut stack = self.manifest.roots.clone();
        while let Some(part) = stack.pop() {
            if part.place == wanted.place {
                return Ok(Some(part));
            }
            if self.may_list(&part, wanted) {
                stack.extend(self.children(&part).await?);
            }
        }
        Ok(None)
    }

    /// Visits a partition's parts in offset order, and descends into those that `enters`. Returns the first block that
    /// it enters. Deleted records are visited too.
    pub async fn find(
        &self,
        partition: PartitionId,
        mut enters: impl FnMut(&Extent) -> bool,
    ) -> Result<Option<Block>, BucketError> {
        let mut stack: Vec<Block> = Block::all(&self.manifest.roots, partition, None).collect();
        while let Some(part) = stack.pop() {
            if !enters(&part.extent) {
                continue;
            }
            if part.kind == PartKind::Block {
                return Ok(Some(part));
            }
            stack.extend(Block::all(&self.list(&part.place).await?, partition, Some(&part)));
        }
        Ok(None)
    }

    /// The block that covers `offset`, which must be retained.
    pub async fn block_at(&self, partition: PartitionId, offset: Offset) -> Result<Block, BucketError> {
        let found = self.find(partition, |extent| extent.end > offset).await?.filter(|it| it.extent.start <= offset);
        found.ok_or_else(|| self.damaged_manifest(format_args!("it lacks offset {offset} of partition {partition}")))
    }

    /// A block's bytes, for [`busbar_machine::remote::frames`]. They stay in the cache for a while, or until
    /// [`Self::release`].
    pub(crate) async fn load(&self, block: &Block) -> Result<Bytes, BucketError> {
        let dir = self.dir_of(&block.place)?;
        let place = block.place;
        dir.store().blocks.get(key(&dir, &place), length(&place), || load_block(&dir, place)).await
    }

    pub(crate) fn release(&self, block: &Block) {
        if let Ok(dir) = self.dir_of(&block.place) {
            dir.store().blocks.release(&key(&dir, &block.place));
        }
    }

    /// The batches of a block that end above `from`. The first may begin below it.
    #[boxed]
    pub async fn batches(&self, block: &Block, from: Offset) -> Result<Vec<LoggedBatch>, BucketError> {
        let bytes = self.load(block).await?;
        self.release(block);
        let batches: Result<_, _> = logged_batches(&bytes, from..block.extent.end).collect();
        batches.map_err(|error| self.damaged(block, error))
    }

    /// Starts to download about `bytes` of `offsets`, as far as the cache has room. It does not wait, so it finds
    /// more blocks in a later call, when their footers have arrived.
    pub fn prefetch(&self, partition: PartitionId, offsets: Range<Offset>, mut bytes: u64) {
        let mut stack: Vec<Block> = Block::all(&self.manifest.roots, partition, None).collect();
        let mut downloads = 0;
        while bytes > 0
            && downloads < PREFETCH_PARTS_MAX
            && let Some(part) = stack.pop()
        {
            if part.extent.end <= offsets.start || part.extent.start >= offsets.end {
                continue;
            }

            let place = part.place;
            let Ok(dir) = self.dir_of(&place) else { return };
            let store = dir.store();
            let key = key(&dir, &place);

            // A cache returns `None` if it has no room.
            if part.kind == PartKind::Block {
                let started = store.blocks.prefetch(&key, length(&place), || load_block(&dir, place));
                if started.is_none() {
                    return;
                }
            } else {
                let list_bytes = length(&place).saturating_mul(LIST_EXPANSION);
                let Some(cached) = store.lists.prefetch(&key, list_bytes, || load_list(&dir, place)) else { return };
                if let Some(children) = cached {
                    stack.extend(Block::all(&children, partition, Some(&part)));
                    continue;
                }
            }

            // A footer or an index that is still loading counts with all the records below it.
            bytes = bytes.saturating_sub(part.extent.bytes);
            downloads += 1;
        }
    }

    /// All blocks of the object that ends with `footer`, with one request and past the cache.
    pub async fn download(&self, footer: &Part) -> Result<Vec<(Block, Bytes)>, BucketError> {
        let dir = self.dir_of(&footer.place)?;
        let object = read_object(&dir, &footer.place, 0..footer.place.end()).await?;
        let part_of = |place: &Place| {
            let part = object.get(place.position as usize..place.end() as usize).unwrap_or_default();
            verified(&dir, place, object.slice_ref(part))
        };
        let listed = decode_list(&part_of(&footer.place)?).map_err(|error| damaged(&dir, &footer.place, error))?;

        let mut blocks = Vec::new();
        for extent in &footer.extents {
            let parent = Block { place: footer.place, kind: footer.kind, extent: *extent };
            let views: Vec<Block> = Block::all(&listed, extent.partition, Some(&parent)).collect();
            for block in views.into_iter().rev() {
                blocks.push((block, adapted(&dir, &block.place, part_of(&block.place)?)?));
            }
        }
        Ok(blocks)
    }

    /// A walk over the footers and indexes that have retained records.
    pub fn walk(&self) -> Walk<'_> {
        Walk { tree: self, stack: self.manifest.roots.iter().rev().cloned().collect() }
    }
}

/// See [`Tree::walk`]. Each index comes before what it lists, and each partition's offsets ascend.
pub struct Walk<'a> {
    tree: &'a Tree,
    stack: Vec<Part>,
}

impl Walk<'_> {
    /// The next part. After an error, which is an index that can't be read, the walk can go on.
    pub async fn next(&mut self) -> Result<Option<Part>, BucketError> {
        while let Some(part) = self.stack.pop() {
            if !self.tree.manifest.needs(&part) {
                continue;
            }
            if part.kind == PartKind::Index {
                self.stack.extend(self.tree.children(&part).await?.into_iter().rev());
            }
            return Ok(Some(part));
        }
        Ok(None)
    }
}

fn key(dir: &Dir, place: &Place) -> Key {
    (place.object, place.position, place.end(), dir.source().clone())
}

fn length(place: &Place) -> usize {
    place.length.try_into().unwrap_or(usize::MAX)
}

pub(super) fn object_name(place: &Place) -> String {
    format!("{OBJECTS}/{}", place.object)
}

fn damaged(dir: &Dir, place: &Place, cause: impl std::fmt::Display) -> BucketError {
    dir.suspects.add(place.object);
    dir.damaged(&object_name(place), format_args!("in bytes {} to {}, {cause}", place.position, place.end()))
}

fn verified(dir: &Dir, place: &Place, bytes: Bytes) -> Result<Bytes, BucketError> {
    if bytes.len() as u64 == place.length && crc32fast::hash(&bytes) == place.crc {
        Ok(bytes)
    } else {
        Err(damaged(dir, place, "the checksum does not match"))
    }
}

/// Gives the batches of another cluster the leader epoch 0. A Kafka consumer would take an epoch above its leader's
/// epoch for a sign that records were lost.
fn adapted(dir: &Dir, place: &Place, block: Bytes) -> Result<Bytes, BucketError> {
    if place.source == 0 {
        return Ok(block);
    }

    let mut out = BytesMut::with_capacity(block.len());
    for batch in logged_batches(&block, Offset::ZERO..Offset::new(u64::MAX)) {
        let batch = batch.map_err(|error: DecodeError| damaged(dir, place, error))?;
        LoggedBatch { epoch: Term::new(0), ..batch }.put_frame(&mut out);
    }
    Ok(out.freeze())
}

async fn load_manifest(dir: Dir, id: ObjectId) -> Result<Arc<Manifest>, BucketError> {
    let name = id.to_string();
    match Manifest::decode(&dir.get(&name, MANIFEST_BYTES_MAX).await?) {
        Ok(manifest) if manifest.id == id => Ok(Arc::new(manifest)),
        Ok(other) => Err(dir.damaged(&name, format_args!("it has the content of manifest {}", other.id))),
        Err(error) => Err(dir.damaged(&name, error)),
    }
}

/// The error for the records that a placeholder stands for.
pub(super) fn lost_manifest(dir: &Dir, id: ObjectId) -> BucketError {
    BucketError::Missing(format!("{} is missing or damaged", dir.join(MANIFESTS).join(id)))
}

/// Reads a range of the object that has `place`.
async fn read_object(dir: &Dir, place: &Place, range: Range<u64>) -> Result<Bytes, BucketError> {
    let read = dir.get_range(&object_name(place), range).await;
    if matches!(read, Err(BucketError::Missing(_) | BucketError::Damaged(_))) {
        dir.suspects.add(place.object);
    }
    read
}

async fn load_place(dir: &Dir, place: &Place) -> Result<Bytes, BucketError> {
    if let Some(id) = place.lost_manifest() {
        return Err(lost_manifest(dir, id));
    }
    verified(dir, place, read_object(dir, place, place.position..place.end()).await?)
}

fn load_list(dir: &Dir, place: Place) -> Load<Arc<Vec<Part>>> {
    let dir = dir.clone();
    Box::pin(async move {
        decode_list(&load_place(&dir, &place).await?).map(Arc::new).map_err(|error| damaged(&dir, &place, error))
    })
}

fn load_block(dir: &Dir, place: Place) -> Load<Bytes> {
    let dir = dir.clone();
    Box::pin(async move { adapted(&dir, &place, load_place(&dir, &place).await?) })
}
