//! One Raft group's directory in the bucket, and what a restore would find there. It shares only the decoders with the
//! brokers. Objects never change, so each part is verified once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use anyhow::{Context as _, ensure};
use busbar_machine::remote::{Manifest, ObjectId, Part, PartKind, Place, decode_list, logged_batches};
use busbar_proto::{
    Offset, PartitionId,
    batch::{self, RecordView},
};
use bytes::Bytes;
use twox_hash::XxHash3_128;

/// A batch in the bucket.
#[derive(Debug)]
pub struct Batch {
    /// The offset after it.
    pub end: Offset,
    /// Its records. A marker has none.
    pub records: Vec<RecordView>,
    pub(super) stamped_ms: i64,
    pub(super) bytes: u64,
    hash: u128,
}

impl Batch {
    /// Whether it equals the `earlier` batch, or lacks only records below the `log_start` that lies inside that batch.
    pub(super) fn is_copy_of(&self, earlier: &Self, log_start: Offset) -> bool {
        if earlier.records.first().is_none_or(|first| first.offset >= log_start) {
            return self.hash == earlier.hash;
        }

        let is_retained = |record: &&RecordView| record.offset >= log_start;
        let retained = self.records.iter().filter(is_retained);
        self.end == earlier.end && retained.eq(earlier.records.iter().filter(is_retained))
    }
}

/// What a manifest restores.
#[derive(Debug, Default)]
pub(super) struct Restored {
    pub(super) manifest: Manifest,
    /// The retained batches of each partition.
    pub(super) batches: BTreeMap<PartitionId, Vec<Arc<Batch>>>,
    /// The objects that it needs, each with the kind and rank of its part.
    pub(super) objects: BTreeMap<ObjectId, (PartKind, u32)>,
    /// Whether those have deleted records too.
    pub(super) has_deleted: bool,
    /// How far each partition is covered.
    ends: BTreeMap<PartitionId, Offset>,
}

#[derive(Default)]
pub(super) struct Directory {
    pub(super) manifests: BTreeMap<ObjectId, Bytes>,
    pub(super) spares: BTreeSet<ObjectId>,
    pub(super) objects: BTreeMap<ObjectId, Object>,
    /// Of the newest manifest.
    pub(super) restored: Restored,
}

pub(super) struct Object {
    bytes: Bytes,
    /// The parts that are verified, by position and checksum.
    parts: BTreeMap<(u64, u32), Arc<Content>>,
}

enum Content {
    List(Vec<Part>),
    Block(Vec<Arc<Batch>>),
}

impl Directory {
    /// Stores or deletes an object.
    pub(super) fn write_object(&mut self, id: ObjectId, bytes: Option<Bytes>) -> anyhow::Result<()> {
        let Some(bytes) = bytes else {
            self.objects.remove(&id);
            let newest = self.restored.manifest.id;
            ensure!(!self.restored.objects.contains_key(&id), "it is deleted, but manifest {newest} needs it");
            return Ok(());
        };
        let stored = self.objects.entry(id).or_insert_with(|| Object { bytes: bytes.clone(), parts: BTreeMap::new() });
        ensure!(stored.bytes == bytes, "it is overwritten with other content");
        Ok(())
    }

    /// Stores or deletes a manifest's spare.
    pub(super) fn write_spare(&mut self, id: ObjectId, bytes: Option<Bytes>) -> anyhow::Result<()> {
        let Some(bytes) = bytes else {
            self.spares.remove(&id);
            ensure!(id != self.restored.manifest.id, "the spare of the newest manifest is deleted");
            return Ok(());
        };

        // A late upload may arrive after the manifest is swept.
        ensure!(
            self.manifests.get(&id).is_none_or(|manifest| *manifest == bytes),
            "the spare differs from its manifest"
        );
        self.spares.insert(id);
        Ok(())
    }

    /// Stores or deletes a manifest. If it is the newest, returns what the one before it restored.
    pub(super) fn write_manifest(&mut self, id: ObjectId, bytes: Option<Bytes>) -> anyhow::Result<Option<Restored>> {
        let newest = self.manifests.keys().next_back().copied();
        let Some(bytes) = bytes else {
            self.manifests.remove(&id);
            ensure!(Some(id) != newest, "the newest manifest is deleted");
            return Ok(None);
        };
        // An upload that seems slow is repeated.
        if let Some(before) = self.manifests.insert(id, bytes.clone()) {
            ensure!(before == bytes, "the manifest is overwritten with other content");
            return Ok(None);
        }
        if Some(id) < newest {
            return Ok(None);
        }
        let manifest = Manifest::decode(&bytes)?;
        let ends = manifest.offsets.iter().map(|(partition, offsets)| (*partition, offsets.start)).collect();
        let roots = manifest.roots.clone();
        let mut restored = Restored { manifest, ends, ..Restored::default() };
        roots.iter().try_for_each(|root| self.visit(root, &mut restored))?;
        for (partition, end) in &restored.ends {
            let offsets = restored.manifest.offsets_of(*partition);
            ensure!(*end == offsets.end, "partition {partition} has {offsets:?}, but its blocks end at {end}");
        }
        Ok(Some(std::mem::replace(&mut self.restored, restored)))
    }

    fn visit(&mut self, part: &Part, restored: &mut Restored) -> anyhow::Result<()> {
        if !restored.manifest.needs(part) {
            return Ok(());
        }
        restored.objects.entry(part.place.object).or_insert((part.kind, part.rank));
        restored.has_deleted |= restored.manifest.has_deleted_in(part);
        match (&*self.content(part).with_context(|| format!("its object {}", part.place.object))?, &part.extents[..]) {
            (Content::List(children), _) => {
                let end_of = |partition| part.extent(partition).map_or(Offset::ZERO, |extent| extent.end);
                let mut children = children.iter().filter_map(|child| child.clone().clipped(end_of));
                children.try_for_each(|child| self.visit(&child, restored))
            }
            (Content::Block(batches), [extent]) => {
                let start = extent.start.max(restored.manifest.offsets_of(extent.partition).start);
                let before = restored.ends.insert(extent.partition, extent.end);
                ensure!(before == Some(start), "{extent:?} follows offset {before:?}");
                let retained = batches.iter().filter(|batch| batch.end > start && batch.end <= extent.end);
                restored.batches.entry(extent.partition).or_default().extend(retained.cloned());
                Ok(())
            }
            (Content::Block(_), extents) => anyhow::bail!("a block has {} partitions", extents.len()),
        }
    }

    fn content(&mut self, part: &Part) -> anyhow::Result<Arc<Content>> {
        let place = part.place;
        let key = (part.place.position, part.place.crc);
        let object = self.objects.get_mut(&place.object).context("it is missing")?;
        if let Some(content) = object.parts.get(&key) {
            return Ok(content.clone());
        }
        ensure!(place.end() <= object.bytes.len() as u64, "it is too short");
        let bytes = object.bytes.slice(place.position as usize..place.end() as usize);
        ensure!(
            Place::of(place.object, place.position, std::slice::from_ref(&bytes)) == place,
            "a checksum does not match"
        );
        let content = match part.kind {
            PartKind::Block => Content::Block(batches_of(&bytes)?),
            PartKind::Footer | PartKind::Index => Content::List(decode_list(&bytes)?),
        };
        Ok(object.parts.entry(key).or_insert(Arc::new(content)).clone())
    }
}

fn batches_of(block: &Bytes) -> anyhow::Result<Vec<Arc<Batch>>> {
    let mut batches = Vec::new();
    for logged in logged_batches(block, Offset::ZERO..Offset::new(u64::MAX)) {
        let logged = logged?;
        let header = batch::verify_stored(&logged.batch)?;
        let end = logged.summary.next_offset();
        ensure!(header.next_offset() == end, "a batch ends at {}, and its summary at {end}", header.next_offset());
        let bytes = logged.body_bytes() as u64;
        let hash = XxHash3_128::oneshot(&logged.batch);
        let records = if logged.summary.is_marker() {
            Vec::new()
        } else {
            batch::records(logged.batch)?.collect::<Result<_, _>>()?
        };
        batches.push(Arc::new(Batch { end, records, stamped_ms: logged.stamped_ms, bytes, hash }));
    }
    Ok(batches)
}
