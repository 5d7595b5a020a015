//! The batches in which every record is the newest of its key, and none is a tombstone. Compaction leaves them as they
//! are, so it need not open them again and look up their keys.

use std::collections::BTreeMap;

use busbar_proto::{Offset, batch::BatchHeader};

use super::keyed::KeyedBatch;

/// A batch with fewer keys is not listed. So the list takes at most about a twentieth of the key map's memory.
const KEYS_MIN: usize = 16;

#[derive(Debug)]
struct LiveBatch {
    next_offset: Offset,
    /// A repair may replace the batch after the scan, with a copy that has other records left.
    crc: u32,
}

/// Some of the live batches, by base offset.
#[derive(Debug, Default)]
pub(super) struct LiveBatches(BTreeMap<Offset, LiveBatch>);

impl LiveBatches {
    /// Notes a batch that is live so far, and has this many `keys`.
    pub(super) fn insert(&mut self, batch: &KeyedBatch<'_>, keys: usize) {
        if keys >= KEYS_MIN
            && let Some(crc) = crc_of(batch)
        {
            self.0.insert(batch.summary.base_offset, LiveBatch { next_offset: batch.summary.next_offset(), crc });
        }
    }

    /// Forgets the batch of a superseded record.
    pub(super) fn remove(&mut self, offset: Offset) {
        if let Some((&base_offset, live)) = self.0.range(..=offset).next_back()
            && offset < live.next_offset
        {
            self.0.remove(&base_offset);
        }
    }

    pub(super) fn contains(&self, batch: &KeyedBatch<'_>) -> bool {
        self.0.get(&batch.summary.base_offset).is_some_and(|live| crc_of(batch) == Some(live.crc))
    }
}

fn crc_of(batch: &KeyedBatch<'_>) -> Option<u32> {
    BatchHeader::parse(batch.bytes).ok().map(|header| header.crc)
}
