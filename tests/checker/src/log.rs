//! The value at each offset, as far as acknowledgements and reads have shown it.
//!
//! ```text
//!   by_offset   0:17   1:18   3:19 read   3:20       an offset with two values, a gap at 2
//!   by_value    17:0   18:1   18:7 read   ...        a value at two offsets
//! ```

use crate::partition::Reads;

/// A value at an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) offset: u64,
    pub(crate) value: u64,
    /// Whether a reader received the value from this offset.
    pub(crate) is_read: bool,
}

/// All known (offset, value) pairs of a partition, sorted both ways.
#[derive(Debug)]
pub(crate) struct Log {
    by_offset: Vec<Slot>,
    by_value: Vec<Slot>,
}

impl Log {
    /// Builds the log from the reads and the acknowledged (offset, value) pairs.
    pub(crate) fn new(reads: Reads, acknowledged: impl Iterator<Item = (u64, u64)>) -> Self {
        let reads = reads.into_pairs().into_iter().map(|(offset, value)| Slot { offset, value, is_read: true });
        let mut by_offset: Vec<_> = reads.collect();
        by_offset.extend(acknowledged.map(|(offset, value)| Slot { offset, value, is_read: false }));
        by_offset.sort_by_key(|slot| (slot.offset, slot.value, !slot.is_read));
        // Of equal pairs, this keeps the first, which is the one that was read.
        by_offset.dedup_by_key(|slot| (slot.offset, slot.value));
        let mut by_value = by_offset.clone();
        by_value.sort_by_key(|slot| (slot.value, slot.offset));
        Self { by_offset, by_value }
    }

    /// For each offset, the slots of all its values.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = &[Slot]> {
        self.by_offset.chunk_by(|a, b| a.offset == b.offset)
    }

    /// For each value, its slots in offset order.
    pub(crate) fn values(&self) -> impl Iterator<Item = &[Slot]> {
        self.by_value.chunk_by(|a, b| a.value == b.value)
    }

    /// The slots of a value, in offset order.
    pub(crate) fn slots_of(&self, value: u64) -> &[Slot] {
        let start = self.by_value.partition_point(|slot| slot.value < value);
        let count = self.by_value[start..].iter().take_while(|slot| slot.value == value).count();
        &self.by_value[start..start + count]
    }

    /// Whether the value was read at any offset.
    pub(crate) fn is_read(&self, value: u64) -> bool {
        self.slots_of(value).iter().any(|slot| slot.is_read)
    }

    /// The first offset with a record strictly between `above` and `below`.
    pub(crate) fn first_between(&self, above: u64, below: u64) -> Option<u64> {
        let at = self.by_offset.partition_point(|slot| slot.offset <= above);
        self.by_offset.get(at).map(|slot| slot.offset).filter(|offset| *offset < below)
    }
}
