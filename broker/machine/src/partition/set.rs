//! The state machine of a Raft group with records: one [`PartitionMachine`] for each partition of its set.
//!
//! A *shared group* is a Raft group with several partitions.
//!
//! The partitions are independent. Each section of an entry is stored or rejected by its own partition, as a whole entry
//! is in a group with one partition.
//!
//! ```text
//! checkpoint = version u8 (128) | length, the checkpoint of an empty partition, for the applied position
//!              count, count x (partition, length, its checkpoint) | crc32 of all before, u32 big-endian
//! ```
//! A group that has applied no section has the checkpoint of a single partition.

use busbar_proto::{LogIndex, LogPosition, PartitionId, Term};
use bytes::{BufMut as _, Bytes, BytesMut};

use super::{
    Applied, EntryHead, Location, PartitionMachine, ProducerLimits, Sequencer, SlotMap,
    recent_locations::RecentLocations,
    set_entry::{Located, SetHead, Slot},
};
use crate::codec::{DecodeError, Reader, put_bytes, put_unsigned};

/// The most partitions that share a Raft group.
pub const SET_PARTITIONS_MAX: u32 = busbar_proto::limits::PARTITIONS_PER_SET_MAX;
/// The most producers in all tables of a shared group. It bounds the size of the group's checkpoint.
const SET_PRODUCERS_MAX: u32 = 1 << 20;

const WHAT: &str = "a shared group's checkpoint";
/// Far from the versions of a single partition's checkpoint, which has this byte in the same place.
const VERSION: u8 = 128;
/// The partition, the length and a checksum.
const PARTITION_BYTES_MIN: usize = 6;

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct SetApplied {
    /// The result of each section, in order.
    pub sections: Vec<Applied>,
    /// Whether the entry has trimmed the group's last record.
    pub is_emptied: bool,
}

/// The replicated state of the partitions that one Raft group holds.
#[derive(Clone, Debug, Default)]
pub struct SetMachine {
    /// The partition of a group that is not shared. In a shared group it stays empty, and only tracks the position.
    sole: PartitionMachine,
    /// The partitions of a shared group that have applied a section.
    shared: SlotMap<PartitionId, PartitionMachine>,
    /// The sum of the next offsets in `shared`.
    shared_records: u64,
    /// The index of a checkpoint that came from a peer. Not replicated.
    installed_at: Option<LogIndex>,
    /// See [`Self::applied_bytes`].
    applied_bytes: u64,
    recent: RecentLocations,
}

impl SetMachine {
    /// A group without records.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the committed entry at `at`, given its encoded head.
    ///
    /// # Errors
    /// The head is invalid. Nothing has changed.
    ///
    /// # Panics
    /// If `at` is not after the last applied entry.
    pub fn apply(&mut self, at: LogPosition, head: &[u8]) -> Result<SetApplied, DecodeError> {
        let sections = if SetHead::is_shared(head) {
            let (set_size, sections) = SetHead::decode_located(head)?;
            self.apply_sections(at, set_size, sections)
        } else {
            let head = EntryHead::decode(head)?;
            self.applied_bytes = self.applied_bytes.wrapping_add(head.body_bytes());
            vec![self.sole.apply(at, &head)]
        };

        let has_trimmed = sections.iter().any(|section| matches!(section, Applied::Trimmed { .. }));
        let is_emptied = has_trimmed && self.partitions().all(|(_, it)| it.local_start() == it.next_offset());
        Ok(SetApplied { sections, is_emptied })
    }

    /// Applies each section to its partition. `sections` also has the range of each section's bytes in the entry. The
    /// ranges of stored sections are kept for the index by which readers find a partition's records, so that the index
    /// need not read the entry again.
    fn apply_sections(&mut self, at: LogPosition, set_size: u32, sections: Located) -> Vec<Applied> {
        self.sole.advance(at);
        let mut results = Vec::with_capacity(sections.len());
        for (section, range) in sections {
            let machine = self.shared.get_or_insert_with(section.partition, || empty_partition(set_size));
            let applied = machine.apply(at, &section.head);
            self.applied_bytes = self.applied_bytes.wrapping_add(section.head.body_bytes());
            if let Applied::Stored { base_offset, next_offset, .. } = applied {
                self.shared_records = self.shared_records.saturating_add(next_offset.distance_from(base_offset));
                if let Some(location) = Location::of(&section, at.index, range, 0) {
                    self.recent.push(section.partition, location, set_size);
                }
            }
            results.push(applied);
        }
        results
    }

    /// The locations of all sections that were stored by the entry `from` and later ones, without their
    /// [`Location::bytes_before`]. `None` if some may be forgotten: only the last few are kept.
    pub fn locations_since(&self, from: LogIndex) -> Option<Vec<(PartitionId, Location)>> {
        self.recent.since(from)
    }

    /// Skips a blank or membership entry.
    ///
    /// # Panics
    /// If `at` is not after the last applied entry.
    pub fn advance(&mut self, at: LogPosition) {
        self.sole.advance(at);
    }

    /// The last entry applied; `None` before the first.
    pub fn applied(&self) -> Option<LogPosition> {
        self.sole.applied()
    }

    /// The state of one partition. It is empty if the partition has applied nothing.
    pub fn partition(&self, slot: Slot) -> &PartitionMachine {
        slot.and_then(|partition| self.shared.get(partition)).unwrap_or(&self.sole)
    }

    /// The partitions of a shared group that have applied a section; otherwise the only partition.
    pub fn partitions(&self) -> impl Iterator<Item = (Slot, &PartitionMachine)> {
        let sole = self.shared.is_empty().then_some((None, &self.sole));
        sole.into_iter().chain(self.shared.pairs().map(|(partition, machine)| (Some(partition), machine)))
    }

    /// The number of records that the group has ever stored. For a single partition, that is its high watermark.
    pub fn mark(&self) -> u64 {
        self.sole.next_offset().get().saturating_add(self.shared_records)
    }

    /// The length of the batches that were applied since this state was created or decoded. Not replicated.
    pub fn applied_bytes(&self) -> u64 {
        self.applied_bytes
    }

    /// A [`Sequencer`] for one of the group's `set_size` partitions, which must have no entry in flight.
    pub fn sequencer(&self, slot: Slot, set_size: u32, term: Term) -> Sequencer {
        let is_unused_shared = slot.is_some_and(|partition| self.shared.get(partition).is_none());
        if is_unused_shared {
            // The sequencer needs the producer limits that the partition will get with its first section.
            return Sequencer::new(&empty_partition(set_size), term);
        }
        Sequencer::new(self.partition(slot), term)
    }

    /// See [`PartitionMachine::forget_below`].
    pub fn forget_below(&mut self, index: LogIndex) {
        self.shared.values_mut().chain([&mut self.sole]).for_each(|machine| machine.forget_below(index));
    }

    /// See [`PartitionMachine::begin_after_checkpoint`].
    pub fn begin_after_checkpoint(&mut self) {
        self.shared.values_mut().chain([&mut self.sole]).for_each(PartitionMachine::begin_after_checkpoint);
        self.installed_at = self.applied().map(|at| at.index);
    }

    /// The index of the peer's checkpoint that this state began with. Up to there, the local log may still hold entries
    /// that were never committed.
    pub fn installed_at(&self) -> Option<LogIndex> {
        self.installed_at
    }

    /// Encodes the replicated state.
    pub fn encode(&self) -> Bytes {
        if self.shared.is_empty() {
            return self.sole.encode();
        }

        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        put_bytes(&mut out, &self.sole.encode());
        put_unsigned(&mut out, self.shared.keys().len() as u64);
        for (partition, machine) in self.shared.pairs() {
            put_unsigned(&mut out, partition.get().into());
            put_bytes(&mut out, &machine.encode());
        }

        let crc = crc32fast::hash(&out);
        out.put_u32(crc);
        out.freeze()
    }

    /// Decodes a checkpoint that fills all of `bytes`.
    ///
    /// # Errors
    /// The bytes are corrupt, have an unknown version, or violate an invariant.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let Some((body, crc)) = bytes.split_last_chunk().filter(|(body, _)| body.first() == Some(&VERSION)) else {
            // Any other version is the checkpoint of a single partition.
            return Ok(Self { sole: PartitionMachine::decode(bytes)?, ..Self::default() });
        };

        let found = u32::from_be_bytes(*crc);
        let computed = crc32fast::hash(body);
        if found != computed {
            return Err(DecodeError::Checksum { what: WHAT, found, computed });
        }
        Self::decode_shared(body)
    }

    /// Decodes a shared group's checkpoint without its checksum.
    fn decode_shared(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(WHAT, body);
        reader.version(VERSION)?;
        let mut set =
            Self { sole: PartitionMachine::decode(reader.bytes("position", usize::MAX)?)?, ..Self::default() };
        let count = reader.count("partition count", PARTITION_BYTES_MIN)?;
        if count == 0 {
            return Err(reader.invalid("partition count", count));
        }

        for _ in 0..count {
            let partition = PartitionId::new(reader.narrow("partition")?);
            let machine = PartitionMachine::decode(reader.bytes("partition's checkpoint", usize::MAX)?)?;
            let is_in_order = set.shared.keys().last().is_none_or(|last| *last < partition);
            if !is_in_order || !set.has_reached(&machine) {
                return Err(reader.invalid("partition", partition));
            }
            set.shared_records = set.shared_records.saturating_add(machine.next_offset().get());
            set.shared.get_or_insert_with(partition, || machine);
        }

        reader.finish()?;
        Ok(set)
    }

    /// Whether the group has applied the last entry that `partition` has applied. False if either has applied nothing.
    fn has_reached(&self, partition: &PartitionMachine) -> bool {
        let Some(partition_at) = partition.applied() else { return false };
        let Some(group_at) = self.applied() else { return false };
        partition_at.index <= group_at.index && partition_at.term <= group_at.term
    }
}

fn empty_partition(set_size: u32) -> PartitionMachine {
    let limits = ProducerLimits::default();
    let producers_max = limits.producers_max.min(SET_PRODUCERS_MAX / set_size.max(1));
    PartitionMachine::with_limits(ProducerLimits { producers_max, ..limits })
}
