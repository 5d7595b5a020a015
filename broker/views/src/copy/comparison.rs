//! Compares a copy's target with its source, record by record.
//!
//! Each copy names its original, and both are in the same order, so one pass over the two partitions pairs them. Two
//! totals would not do: retention or compaction may change the source meanwhile, and a gap could hide a double.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hasher as _},
    ops::Range,
};

use busbar_client::{ConsumedRecord, internal::CopyScope};

use super::{Topics, groups::CopiedGroup};
use crate::{
    stored::{Reader, Readers, Stored},
    text::count,
};

#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// The selected records of the source.
    pub(super) originals: u64,
    /// All records of the target.
    pub(super) copies: u64,
    /// Originals without a copy.
    pub(super) missing: u64,
    /// The missing originals that come after the last copy of their partition.
    pub(super) newer: u64,
    /// Records of the target that are doubles, differ from their original, or are no copies of selected records.
    pub(super) unexpected: u64,
    /// The keys whose newest copy is a value that compaction has removed from the source. They were deleted there, and
    /// the tombstone was gone before it could be copied.
    pub(super) deleted_keys: u64,
    /// The stored size of the target's largest partition.
    pub(super) partition_bytes_max: u64,
    /// Records that their timestamp leaves out, although they lie between selected ones.
    pub(super) out_of_order: u64,
    /// The keys whose last copy is not their value in the source, because that is in another partition there.
    pub(super) misordered_keys: u64,
}

/// The selected records of one partition of the source.
pub(super) struct Originals<'a> {
    reader: Reader,
    scope: &'a CopyScope,
    /// Retention and trims explain the absence of records below this offset.
    start: u64,
    pub(super) count: u64,
    pub(super) out_of_order: u64,
}

impl<'a> Originals<'a> {
    pub(super) fn new(reader: Reader, scope: &'a CopyScope, selected: &Range<u64>) -> Self {
        Self { reader, scope, start: selected.start, count: 0, out_of_order: 0 }
    }

    pub(super) async fn next(&mut self) -> anyhow::Result<Option<ConsumedRecord>> {
        let mut left_out = 0;
        while let Some(record) = self.reader.next().await? {
            if self.scope.has_time(record.timestamp_ms()) {
                self.out_of_order += if self.count > 0 { left_out } else { 0 };
                self.count += 1;
                return Ok(Some(record));
            }
            left_out += 1;
        }
        Ok(None)
    }
}

impl Comparison {
    /// Compares `scope` with the `stored` offsets of the target, and translates the positions of `groups` on the way.
    pub(super) async fn run(
        topics: &Topics<'_>,
        scope: &CopyScope,
        stored: &[Range<u64>],
        groups: &mut [CopiedGroup],
    ) -> anyhow::Result<Self> {
        if scope.by_key {
            return Box::pin(super::by_key::compare(topics, scope, stored, groups)).await;
        }

        let total = stored.len() as u64;
        let progress = topics.reporter.step("comparing partitions", total);
        let mut comparison = Self::default();
        let mut source_readers = Readers::new(&topics.source, topics.from, &scope.offsets);
        let mut target_readers = Readers::new(&topics.target, topics.to, stored);
        for (partition, selected) in (0..stored.len() as u32).zip(&scope.offsets) {
            let originals = Originals::new(source_readers.take(partition).await?, scope, selected);
            let copies = target_readers.take(partition).await?;
            let orphans = comparison.add_partition(topics.from, originals, copies, groups).await?;
            if !orphans.is_empty() {
                // Retention may have removed the originals since the scope was found.
                let now = Stored::find(&topics.source, topics.from).await?;
                let start = now.offsets.get(partition as usize).map_or(0, |offsets| offsets.start);
                comparison.deleted_keys += orphans.into_iter().filter(|origin| *origin >= start).count() as u64;
            }
            progress.set(u64::from(partition) + 1, total);
        }
        Ok(comparison)
    }

    /// Fails if a read by key could return another record than the key's newest.
    pub(super) fn check_key_order(&self, from: &str, to: &str) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.misordered_keys == 0,
            "{to} has an older record last for {}, which {from} has in several partitions with timestamps that are \
             equal or go back: publish the current values to {from} again, and repeat the command",
            count(self.misordered_keys, "key")
        );
        Ok(())
    }

    /// Returns the origin of each key's newest copy, if that is a value whose original is gone.
    async fn add_partition(
        &mut self,
        source: &str,
        mut originals: Originals<'_>,
        mut copies: Reader,
        groups: &mut [CopiedGroup],
    ) -> anyhow::Result<Vec<u64>> {
        let scope = originals.scope;
        let mut original = originals.next().await?;
        let mut previous_origin = None;
        // Digests, because keys may be long.
        let mut deleted_keys = BTreeMap::new();
        while let Some(copy) = copies.next().await? {
            self.copies += 1;
            let origin = origin_within(scope, &copy, source).filter(|origin| Some(*origin) > previous_origin);
            let Some(origin) = origin else {
                self.unexpected += 1;
                continue;
            };
            previous_origin = Some(origin);
            groups.iter_mut().for_each(|group| group.pass((copy.partition(), origin), &copy));

            while original.as_ref().is_some_and(|original| original.offset() < origin) {
                self.missing += 1;
                original = originals.next().await?;
            }
            let paired = original.take_if(|original| original.offset() == origin);
            if paired.is_none() && origin >= originals.start && !copy.is_null() && !has_expired(&copy) {
                deleted_keys.extend(key_digest(&copy).map(|digest| (digest, origin)));
            } else if !deleted_keys.is_empty()
                && let Some(digest) = key_digest(&copy)
            {
                deleted_keys.remove(&digest);
            }
            if let Some(paired) = paired {
                self.unexpected += u64::from(!has_same_content(&paired, &copy));
                original = originals.next().await?;
            }
        }
        self.partition_bytes_max = self.partition_bytes_max.max(copies.stored_bytes());

        while original.is_some() {
            self.missing += 1;
            self.newer += 1;
            original = originals.next().await?;
        }
        self.originals += originals.count;
        self.out_of_order += originals.out_of_order;
        Ok(deleted_keys.into_values().collect())
    }
}

/// Whether the target deletes the copy's key as soon as it is compacted, so that it needs no tombstone of the source.
fn has_expired(copy: &ConsumedRecord) -> bool {
    let now_ms = || std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    copy.key_expires_at_ms().is_some_and(|at_ms| u128::from(at_ms.unsigned_abs()) <= now_ms())
}

/// The offset of a copy's original, if that is in the same partition and in `scope`.
fn origin_within(scope: &CopyScope, copy: &ConsumedRecord, source: &str) -> Option<u64> {
    let (partition, offset) = selected_origin(scope, copy, source)?;
    (partition == copy.partition()).then_some(offset)
}

/// The partition and the offset of a copy's original, if that is in `scope`.
pub(super) fn selected_origin(scope: &CopyScope, copy: &ConsumedRecord, source: &str) -> Option<(u32, u64)> {
    let (partition, offset) = CopyScope::origin(copy, source)?;
    (!scope.is_beyond(partition, offset) && scope.has_time(copy.timestamp_ms())).then_some((partition, offset))
}

pub(super) fn key_digest(record: &ConsumedRecord) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    hasher.write(record.key()?);
    Some(hasher.finish())
}

fn has_same_content(original: &ConsumedRecord, copy: &ConsumedRecord) -> bool {
    original.key() == copy.key()
        && original.value() == copy.value()
        && original.is_null() == copy.is_null()
        && original.timestamp_ms() == copy.timestamp_ms()
}
