//! The part of the section index that is in the state store. Numbers in keys are big-endian.
//!
//! A *manifest* records the last indexed entry, and where each partition ends there.
//!
//! ```text
//! "ix" group(8) 'b' partition(4) next offset(8)   a block: the locations that end at that offset
//! "ix" group(8) 'm' !index(8)                     a manifest; the complement sorts the newest first
//! ```
//! Invariant: a manifest is written atomically with the blocks that lead up to it. So the index can continue from any
//! manifest, once everything after it is deleted.

use std::{
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use busbar_machine::partition::{Location, Manifest};
use busbar_proto::{GroupId, LogIndex, Offset, PartitionId};

use super::tail::Unstored;
use crate::env::{StateError, StateStore, Tasks, state::Pair};

/// The most locations in a block. A lookup reads a whole block.
const BLOCK_LOCATIONS: usize = 512;
/// A lookup joins short blocks up to this many locations, or a read and its prefetch would stop at each block's end.
const LOOKUP_LOCATIONS_MIN: usize = 64;

type Keys = RangeInclusive<Vec<u8>>;

/// The stored index of one group. All calls run on a blocking thread.
pub(super) struct Rows {
    prefix: Vec<u8>,
    store: Arc<dyn StateStore>,
    tasks: Tasks,
}

impl Rows {
    pub(super) fn new(group: GroupId, store: Arc<dyn StateStore>, tasks: Tasks) -> Self {
        Self { prefix: [&b"ix"[..], &group.get().to_be_bytes()].concat(), store, tasks }
    }

    /// Consecutive locations from the first that ends after `offset`; empty if there is none, or its block is damaged.
    pub(super) async fn locations(&self, partition: PartitionId, offset: Offset) -> Result<Vec<Location>, StateError> {
        let keys = self.block_keys(partition, offset.get() + 1..=u64::MAX);
        self.run(move |store| {
            let mut found = Vec::<Location>::new();
            store.visit(keys, &mut |_, row| {
                let block = Location::decode_block(row).unwrap_or_default();
                let Some(first) = block.first() else { return false };
                if found.last().is_some_and(|last| last.next_offset() != first.base_offset) {
                    return false;
                }

                found.extend(block.into_iter().filter(|location| location.next_offset() > offset));
                found.len() < LOOKUP_LOCATIONS_MIN
            })?;
            Ok(found)
        })
        .await
    }

    /// The blocks whose last record has one of `offsets`, except for damaged ones.
    pub(super) async fn blocks(
        &self,
        partition: PartitionId,
        offsets: Range<Offset>,
    ) -> Result<Vec<Vec<Location>>, StateError> {
        if offsets.is_empty() {
            return Ok(Vec::new());
        }

        let keys = self.block_keys(partition, offsets.start.get() + 1..=offsets.end.get());
        self.run(move |store| {
            let mut blocks = Vec::new();
            store.visit(keys, &mut |_, row| {
                blocks.extend(Location::decode_block(row).ok());
                true
            })?;
            Ok(blocks)
        })
        .await
    }

    /// The newest manifest below the entry `end`, unless it is damaged.
    pub(super) async fn manifest_below(&self, end: LogIndex) -> Result<Option<Manifest>, StateError> {
        let Some(last) = end.prev() else { return Ok(None) };
        let row = self.first_value(self.manifest_keys(0..=last.get())).await?;
        Ok(row.and_then(|row| Manifest::decode(&row).ok()))
    }

    pub(super) async fn append(&self, unstored: Unstored) -> Result<(), StateError> {
        self.replace(unstored, 0..0).await
    }

    /// Stores the rows, and deletes the manifests at the `outdated` entries in the same write.
    pub(super) async fn replace(&self, unstored: Unstored, outdated: Range<u64>) -> Result<(), StateError> {
        let Unstored { manifest, blocks } = unstored;
        let mut puts = vec![(self.manifest_key(manifest.at.index.get()), manifest.encode())];
        for (partition, locations) in &blocks {
            for block in locations.chunks(BLOCK_LOCATIONS) {
                let end = block[block.len() - 1].next_offset();
                puts.push((self.block_key(*partition, end.get()), Location::encode_block(block)));
            }
        }
        let deletes = (!outdated.is_empty()).then(|| self.manifest_keys(outdated.start..=outdated.end - 1));
        self.write(puts, deletes.into_iter().collect()).await
    }

    /// Deletes what was written after `kept`, or everything.
    pub(super) async fn truncate(&self, kept: Option<&Manifest>, partitions: &[PartitionId]) -> Result<(), StateError> {
        let obsolete = match kept {
            Some(kept) => self.manifest_keys(kept.at.index.next().get()..=u64::MAX),
            None => self.prefix.clone()..=[&self.prefix[..], &[u8::MAX]].concat(), // all of the group's keys
        };
        // Blocks are written with their manifest, so without a later manifest there are no later blocks either.
        if self.first_value(obsolete.clone()).await?.is_none() {
            return Ok(());
        }

        let mut deletes = vec![obsolete];
        if let Some(kept) = kept {
            for &partition in partitions {
                let listed = kept.ends.iter().find(|(known, _)| *known == partition);
                let kept_end = listed.map_or(0, |(_, end)| end.next_offset.get());
                deletes.push(self.block_keys(partition, kept_end + 1..=u64::MAX));
            }
        }
        self.write(Vec::new(), deletes).await
    }

    /// Deletes the blocks and manifests that describe only entries below `first`.
    pub(super) async fn purge(&self, first: LogIndex) -> Result<(), StateError> {
        let Some(last) = self.manifest_below(first).await? else { return Ok(()) };
        let blocks = last.ends.iter().map(|(partition, end)| self.block_keys(*partition, 0..=end.next_offset.get()));
        self.write(Vec::new(), blocks.chain([self.manifest_keys(0..=last.at.index.get())]).collect()).await
    }

    fn block_key(&self, partition: PartitionId, end: u64) -> Vec<u8> {
        [&self.prefix[..], b"b", &partition.get().to_be_bytes(), &end.to_be_bytes()].concat()
    }

    fn block_keys(&self, partition: PartitionId, ends: RangeInclusive<u64>) -> Keys {
        self.block_key(partition, *ends.start())..=self.block_key(partition, *ends.end())
    }

    fn manifest_key(&self, index: u64) -> Vec<u8> {
        [&self.prefix[..], b"m", &(!index).to_be_bytes()].concat()
    }

    fn manifest_keys(&self, indexes: RangeInclusive<u64>) -> Keys {
        self.manifest_key(*indexes.end())..=self.manifest_key(*indexes.start())
    }

    async fn first_value(&self, keys: Keys) -> Result<Option<Vec<u8>>, StateError> {
        self.run(move |store| {
            let mut first = None;
            store.visit(keys, &mut |_, value| {
                first = Some(value.to_vec());
                false
            })?;
            Ok(first)
        })
        .await
    }

    async fn write(&self, puts: Vec<Pair>, deletes: Vec<Keys>) -> Result<(), StateError> {
        self.run(move |store| store.write(&puts, &deletes)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn StateStore) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        let store = self.store.clone();
        self.tasks.spawn_blocking(move || call(&*store)).await.map_err(|error| StateError(error.to_string()))?
    }
}
