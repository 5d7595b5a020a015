//! What a replay remembers of a dead letter while it checks whether the record still needs a replay. Keys and values
//! are kept as hashes, so that many candidates fit into memory.

use busbar_delivery::{
    dead_letter::stored_name,
    seal::is_kept,
    times::{self, DELIVER_AT, EXPIRES_AT, Times},
};
use twox_hash::XxHash3_128;

use super::record::{DeadLetterRecord, Origin};
use crate::patterns::resumable::partition_among;

/// Keys are routed by a hash of 31 bits, so a key's partition among this many is that hash.
const SLOTS: u32 = 1 << 31;

/// A dead letter's partition and offset in its own topic.
pub(super) type Position = (u32, u64);

/// A dead letter that a replay has selected.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) position: Position,
    pub(super) group: String,
    /// The original record's topic, partition and offset.
    pub(super) topic: String,
    pub(super) partition: u32,
    pub(super) offset: u64,
    pub(super) origin: Origin,
    /// The claim under which the group gave the record up, unless the origin is known only by its name.
    pub(super) claim: Option<u64>,
    /// The original's timestamp, or else the dead letter's.
    pub(super) timestamp_ms: i64,
    pub(super) times: Times,
    pub(super) key: Option<u128>,
    pub(super) is_tombstone: bool,
    /// See [`job_of`].
    pub(super) job: u128,
    /// The key's partition among [`SLOTS`].
    slot: u32,
}

impl Candidate {
    pub(super) fn of(letter: &DeadLetterRecord) -> Self {
        let metadata = letter.metadata();
        let time = |name| letter.header(&stored_name(name)).and_then(|text| times::parse(text));
        Self {
            position: letter.position(),
            group: metadata.group.clone(),
            topic: metadata.topic.clone(),
            partition: metadata.partition,
            offset: metadata.offset,
            origin: letter.origin(),
            claim: letter.claim().filter(|_| letter.origin().id().is_some()),
            timestamp_ms: metadata.timestamp_ms.unwrap_or_else(|| letter.timestamp_ms()),
            times: Times { due_ms: time(DELIVER_AT), expires_ms: time(EXPIRES_AT) },
            key: letter.original_key().map(|key| key_hash(key)),
            is_tombstone: letter.is_null(),
            job: job_of(letter),
            slot: partition_among(SLOTS, letter.original_key(), 0),
        }
    }

    /// The partition of the record's key in a topic with this many, which must be at least one.
    pub(super) fn partition_by_key(&self, partitions: u32) -> u32 {
        self.slot % partitions
    }
}

pub(super) fn key_hash(key: &[u8]) -> u128 {
    XxHash3_128::oneshot(key)
}

/// Identifies the group and the position of the original record.
pub(super) fn job_of(letter: &DeadLetterRecord) -> u128 {
    let metadata = letter.metadata();
    let position = [u64::from(metadata.partition), metadata.offset].map(u64::to_le_bytes);
    hash([metadata.group.as_bytes(), metadata.topic.as_bytes(), position.as_flattened()])
}

/// Identifies the original record, whichever group gave it up. The content counts too, so that a corrected or a forged
/// dead letter never stands in for another.
///
/// `None` without a timestamp, because an earlier topic of the same name may have had an equal record at that offset.
pub(super) fn record_of(letter: &DeadLetterRecord) -> Option<u128> {
    let metadata = letter.metadata();
    let position = [u64::from(metadata.partition), metadata.offset, metadata.timestamp_ms?.cast_unsigned()];
    let position = position.map(u64::to_le_bytes);
    let key = letter.original_key();
    let flags = [key.is_some(), letter.is_null(), metadata.is_replayable(), metadata.is_topic_deleted].map(u8::from);

    let key = key.map_or(&[][..], |key| &key[..]);
    let parts = [metadata.topic.as_bytes(), position.as_flattened(), &flags[..], key, &letter.value()[..]];
    let headers = letter.headers().filter(|(name, _)| is_kept(name));
    Some(hash(parts.into_iter().chain(headers.flat_map(|(name, value)| [name.as_bytes(), &value[..]]))))
}

/// Hashes each part alone first, so that the borders between the parts count.
pub(super) fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u128 {
    let hashes = Vec::from_iter(parts.into_iter().flat_map(|part| XxHash3_128::oneshot(part).to_le_bytes()));
    XxHash3_128::oneshot(&hashes)
}
