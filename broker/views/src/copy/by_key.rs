//! Compares a source with a target that has each copy in the partition of its key.
//!
//! A partition of the target may have copies from all partitions of the source, so no single pass pairs them. The first
//! pass notes the source's offsets, at one bit each, and adds up a digest of each record. The second takes the copies
//! away again.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    ops::Range,
};

use busbar_client::{
    ConsumedRecord,
    internal::{CopyScope, LastRecord},
    partition_of_key,
};

use super::{
    Topics,
    comparison::{Comparison, Originals, key_digest, selected_origin},
    groups::CopiedGroup,
};
use crate::stored::{Readers, Stored};

/// The originals of one partition whose copies have not been found.
#[derive(Default)]
struct Unpaired {
    /// 64 offsets in each entry.
    bits: BTreeMap<u64, u64>,
    digest: u64,
    /// The offset behind the newest original that a copy names.
    copied_end: u64,
}

impl Unpaired {
    fn add(&mut self, original: &ConsumedRecord) {
        let offset = original.offset();
        *self.bits.entry(offset / 64).or_default() |= 1 << (offset % 64);
        self.digest = self.digest.wrapping_add(digest(offset, original));
    }

    /// Returns whether the source has the original at `offset`.
    fn pair(&mut self, offset: u64, copy: &ConsumedRecord) -> bool {
        self.copied_end = self.copied_end.max(offset + 1);
        let bit = 1 << (offset % 64);
        let Some(bits) = self.bits.get_mut(&(offset / 64)).filter(|bits| **bits & bit != 0) else { return false };
        *bits &= !bit;
        self.digest = self.digest.wrapping_sub(digest(offset, copy));
        true
    }

    fn offsets(&self) -> impl Iterator<Item = u64> {
        let entries = self.bits.iter().filter(|(_, bits)| **bits != 0);
        entries.flat_map(|(&at, &bits)| (0..64).filter(move |bit| (bits >> bit) & 1 == 1).map(move |bit| at * 64 + bit))
    }
}

/// What the copies of one key have shown so far.
struct Key {
    /// The partition that the key has in the source.
    home: u32,
    /// The original of the last copy, which a read by key returns.
    last: LastRecord,
    /// The key's last records in the source's other partitions.
    others: Vec<LastRecord>,
    /// The origin of the last copy, if that is a value whose original is gone.
    orphan: Option<(u32, u64)>,
}

impl Key {
    fn add(&mut self, original: LastRecord) {
        let previous = std::mem::replace(&mut self.last, original);
        if previous.partition != original.partition {
            self.others.retain(|other| other.partition != original.partition);
            self.others.push(previous);
        }
    }

    /// Whether the key has another value in the target than a table of the source gives it.
    fn is_misordered(&self) -> bool {
        let in_source = LastRecord::value_among(self.others.iter().copied().chain([self.last]), self.home);
        in_source != Some(self.last).filter(|last| !last.is_null)
    }
}

/// See [`Comparison::run`].
pub(super) async fn compare(
    topics: &Topics<'_>,
    scope: &CopyScope,
    stored: &[Range<u64>],
    groups: &mut [CopiedGroup],
) -> anyhow::Result<Comparison> {
    let partitions = stored.len() as u64;
    let progress = topics.reporter.step("comparing partitions", 2 * partitions);
    let mut comparison = Comparison::default();

    let mut sources = Vec::new();
    let mut source_readers = Readers::new(&topics.source, topics.from, &scope.offsets);
    for (partition, selected) in (0..).zip(&scope.offsets) {
        let mut originals = Originals::new(source_readers.take(partition).await?, scope, selected);
        let mut unpaired = Unpaired::default();
        while let Some(original) = originals.next().await? {
            unpaired.add(&original);
        }
        comparison.originals += originals.count;
        comparison.out_of_order += originals.out_of_order;
        sources.push(unpaired);
        progress.set(u64::from(partition) + 1, 2 * partitions);
    }

    // Retention may have removed originals since the scope was found.
    let retained = Stored::find(&topics.source, topics.from).await?.offsets;
    let is_retained =
        |&(partition, offset): &(u32, u64)| retained.get(partition as usize).is_some_and(|it| offset >= it.start);

    let mut target_readers = Readers::new(&topics.target, topics.to, stored);
    for target in 0..stored.len() as u32 {
        let mut copies = target_readers.take(target).await?;
        let mut previous_origins = BTreeMap::new();
        let mut keys = BTreeMap::new();
        while let Some(copy) = copies.next().await? {
            comparison.copies += 1;
            let origin = selected_origin(scope, &copy, topics.from);
            let origin = origin.filter(|(partition, offset)| Some(offset) > previous_origins.get(partition));
            let (Some((partition, offset)), Some(key)) = (origin, key_digest(&copy)) else {
                comparison.unexpected += 1;
                continue;
            };
            previous_origins.insert(partition, offset);
            groups.iter_mut().for_each(|group| group.pass((partition, offset), &copy));

            let is_paired = sources[partition as usize].pair(offset, &copy);
            let last = LastRecord { partition, timestamp_ms: copy.timestamp_ms(), is_null: copy.is_null() };
            let home = copy.key().map_or(0, |key| partition_of_key(key, sources.len() as u32));
            let key = keys.entry(key).or_insert(Key { home, last, others: Vec::new(), orphan: None });
            key.add(last);
            key.orphan = (!is_paired && !copy.is_null()).then_some((partition, offset));
        }

        comparison.misordered_keys += keys.values().filter(|key| key.is_misordered()).count() as u64;
        comparison.deleted_keys += keys.values().filter_map(|key| key.orphan).filter(is_retained).count() as u64;
        comparison.partition_bytes_max = comparison.partition_bytes_max.max(copies.stored_bytes());
        progress.set(partitions + u64::from(target) + 1, 2 * partitions);
    }

    for unpaired in &sources {
        let missing = unpaired.offsets().count() as u64;
        comparison.missing += missing;
        comparison.newer += unpaired.offsets().filter(|offset| *offset >= unpaired.copied_end).count() as u64;
        // The digest shows only that some copy differs from its original.
        comparison.unexpected += u64::from(missing == 0 && unpaired.digest != 0);
    }
    Ok(comparison)
}

fn digest(offset: u64, record: &ConsumedRecord) -> u64 {
    let mut hasher = DefaultHasher::new();
    (offset, record.key(), record.value(), record.is_null(), record.timestamp_ms()).hash(&mut hasher);
    hasher.finish()
}
