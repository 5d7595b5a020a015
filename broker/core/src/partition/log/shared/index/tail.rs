//! The *tail* is the part of the section index that is in memory: the locations that are not stored yet.

use busbar_machine::partition::{IndexEnd, Location, Manifest, SlotMap};
use busbar_proto::{LogIndex, LogPosition, Offset, PartitionId};

/// The most locations that one lookup returns.
const LOOKUP_MAX: usize = 1024;

/// The newest locations of all partitions of a group.
#[derive(Default)]
pub(super) struct Tail {
    /// How often the index was discarded, or its bytes were counted again.
    generation: u64,
    is_damaged: bool,
    /// The last indexed entry.
    at: Option<LogPosition>,
    partitions: SlotMap<PartitionId, PartitionTail>,
    /// The number of locations here, and the bytes of their sections.
    size: (usize, u64),
}

#[derive(Default)]
struct PartitionTail {
    /// Locations with consecutive offsets.
    locations: Vec<Location>,
    end: IndexEnd,
    /// The entry of the last section that was added.
    last_index: Option<LogIndex>,
    /// The section at the log start, as last looked up. Retention asks for it at every check.
    first_retained: Option<Location>,
}

/// What one write adds to the stored index.
pub(super) struct Unstored {
    pub(super) manifest: Manifest,
    pub(super) blocks: Vec<(PartitionId, Vec<Location>)>,
}

impl Tail {
    /// Continues a stored index.
    pub(super) fn resume(&mut self, manifest: Manifest) {
        self.at = Some(manifest.at);
        let tail = |(partition, end)| (partition, PartitionTail { end, ..Default::default() });
        self.partitions = manifest.ends.into_iter().map(tail).collect();
    }

    /// Discards everything.
    pub(super) fn clear(&mut self) {
        *self = Self { generation: self.generation + 1, ..Self::default() };
    }

    /// Forgets what was derived from the stored byte counts.
    pub(super) fn note_recounted(&mut self) {
        self.generation += 1;
        self.partitions.values_mut().for_each(|tail| tail.first_retained = None);
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    /// Marks the index as damaged, unless `generation` is outdated. Returns whether this call has set the mark.
    pub(super) fn set_damaged(&mut self, generation: u64) -> bool {
        generation == self.generation && !std::mem::replace(&mut self.is_damaged, true)
    }

    /// The first entry that is not indexed.
    pub(super) fn next_index(&self) -> LogIndex {
        self.at.map_or_else(LogIndex::default, |at| at.index.next())
    }

    pub(super) fn end(&self, partition: PartitionId) -> IndexEnd {
        self.partitions.get(partition).map(|tail| tail.end).unwrap_or_default()
    }

    /// The number of locations that are not stored, and the bytes of their sections.
    pub(super) fn size(&self) -> (usize, u64) {
        self.size
    }

    /// If the partition's sections end before `next`, and one of the `damaged` entries may have the rest, adds a
    /// location in that entry. Reading it fails like reading the entry, or has the index built again after a repair.
    ///
    /// The index's builder skips entries that it can't read. This location covers the offsets that were in them, so
    /// that the gap is not taken for a purge and the earlier locations stay.
    pub(super) fn push_unreadable(
        &mut self,
        partition: PartitionId,
        next: Offset,
        appended_ms: i64,
        damaged: &[LogIndex],
    ) {
        if damaged.is_empty() {
            return;
        }

        let tail = self.partitions.get_or_insert_with(partition, PartitionTail::default);
        let base_offset = tail.end.next_offset;
        if base_offset >= next {
            return;
        }

        // The missing records can only be in an entry after the partition's last section. `damaged` ascends.
        let earlier_count = match tail.last_index {
            Some(last_index) => damaged.partition_point(|index| *index <= last_index),
            None => 0,
        };
        let Some(&index) = damaged.get(earlier_count) else { return };

        let unreadable = Location {
            index,
            base_offset,
            record_count: next.distance_from(base_offset),
            appended_ms,
            // The timestamps are unknown, so no search by time may skip these records.
            latest_time_ms: i64::MAX,
            start: 0,
            bytes: 0,
            crc: 0,
            bytes_before: 0,
        };
        self.push(partition, unreadable);
    }

    /// Adds a partition's next section, and counts its bytes.
    pub(super) fn push(&mut self, partition: PartitionId, location: Location) {
        let tail = self.partitions.get_or_insert_with(partition, PartitionTail::default);
        if location.base_offset < tail.end.next_offset {
            return; // it was added as unreadable
        }

        let location = Location { bytes_before: tail.end.bytes, ..location };
        tail.last_index = Some(location.index);
        if location.base_offset > tail.end.next_offset {
            // The entries in the gap were purged, and so were the entries of all earlier locations.
            tail.locations.clear();
        }

        tail.locations.push(location);
        tail.end = IndexEnd { next_offset: location.next_offset(), bytes: location.bytes_through() };
        self.size = (self.size.0 + 1, self.size.1 + u64::from(location.bytes));
    }

    /// Records that all sections up to the entry at `at` were added.
    pub(super) fn advance(&mut self, at: LogPosition) {
        self.at = Some(at);
    }

    /// The section that has `offset` and some after it; `None` if it is not here.
    pub(super) fn locations(&self, partition: PartitionId, offset: Offset) -> Option<Vec<Location>> {
        let all = &self.partitions.get(partition)?.locations;
        let rest = if all.last()?.base_offset <= offset {
            // most readers follow the end
            &all[all.len() - 1..]
        } else {
            &all[all.partition_point(|location| location.next_offset() <= offset)..]
        };
        (rest[0].base_offset..rest[0].next_offset())
            .contains(&offset)
            .then(|| rest[..rest.len().min(LOOKUP_MAX)].to_vec())
    }

    pub(super) fn first_retained(&self, partition: PartitionId, log_start: Offset) -> Option<Location> {
        let known = self.partitions.get(partition)?.first_retained;
        known.filter(|first| (first.base_offset..first.next_offset()).contains(&log_start))
    }

    pub(super) fn set_first_retained(&mut self, generation: u64, partition: PartitionId, first: Location) {
        if let Some(tail) = self.partitions.get_mut(partition).filter(|_| generation == self.generation) {
            tail.first_retained = Some(first);
        }
    }

    /// A copy of the locations; `None` if there are none.
    pub(super) fn unstored(&self) -> Option<Unstored> {
        let at = self.at.filter(|_| self.size.0 > 0)?;
        let ends = self.partitions.pairs().map(|(partition, tail)| (partition, tail.end)).collect();
        let tails = self.partitions.pairs().filter(|(_, tail)| !tail.locations.is_empty());
        let blocks = tails.map(|(partition, tail)| (partition, tail.locations.clone())).collect();
        Some(Unstored { manifest: Manifest { at, ends }, blocks })
    }

    /// Drops the locations up to the entry `stored`.
    pub(super) fn drop_stored(&mut self, stored: LogIndex) {
        self.size = (0, 0);
        for tail in self.partitions.values_mut() {
            // This frees the old allocation, so that a partition that has gone quiet holds no memory.
            tail.locations = tail.locations.iter().copied().filter(|location| location.index > stored).collect();
            let bytes: u64 = tail.locations.iter().map(|location| u64::from(location.bytes)).sum();
            self.size = (self.size.0 + tail.locations.len(), self.size.1 + bytes);
        }
    }
}
