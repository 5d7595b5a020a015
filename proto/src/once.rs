//! How a partition recognizes a publish by its idempotency key. A node and the in-memory broker share this rule.
//!
//! A batch is stored as the only batch of a *derived* producer, so the producer table is all the state that it needs.
//!
//! | kind | producer id | epoch | sequence |
//! |---|---|---|---|
//! | key id, from level 14 | a hash of the idempotency and record keys | 1 + growths | a hash of the records |
//! | content id | a hash of the idempotency key and the records | 0 | 0 |
//!
//! A client always builds its batch under the content id, which a node of any level can store. The node replaces it.

use crate::{
    Offset, ProducerEpoch, ProducerId, Reason, Refusal, Sequence,
    batch::{BatchHeader, ProducerState},
    v1::{self, publish_response::Acknowledged},
};

/// The lowest producer id that is derived from a hash. The cluster never allocates such an id.
pub const DERIVED_ID_MIN: ProducerId = ProducerId::new(1 << 62);
/// The most key ids of one request.
pub const IDS_MAX: usize = 1024;
/// How long a partition remembers an id, and so how long a split that has ended may hold a first copy.
pub const KEPT_MS: i64 = 7 * 24 * 60 * 60 * 1_000;

/// The ids under which a batch may be stored already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Once {
    key_ids: Vec<ProducerId>,
    content_id: ProducerId,
    content: Sequence,
    record_count: u32,
    growths: u32,
    is_lookup: bool,
    policy_revision: Option<u64>,
}

/// What a partition knows of a producer's last batch.
#[derive(Clone, Copy, Debug)]
pub struct EarlierBatch {
    /// The sequence of its first record.
    pub base_sequence: Sequence,
    /// The number of its records.
    pub record_count: u32,
    /// The offset of its first record.
    pub base_offset: Offset,
}

/// How a batch compares with the stored one that its response names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Match {
    /// It is that batch, or has the same records.
    Equal,
    /// It has the same idempotency key, and other records.
    Differs,
    /// A lookup has found no batch.
    Absent {
        /// Whether the partition remembers any id of a lower [epoch](Once::epoch).
        has_older_ids: bool,
    },
}

impl Once {
    /// Reads a request for the batch with this header. `bind` turns a key id into the producer id to store.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: there are too many ids, or the batch has no content id.
    pub fn new(request: &v1::Once, header: &BatchHeader, bind: impl Fn(i64) -> ProducerId) -> Result<Self, Refusal> {
        if request.ids.len() > IDS_MAX || header.producer_id < DERIVED_ID_MIN {
            let message = format!("`once` needs a producer id from {DERIVED_ID_MIN} on, and at most {IDS_MAX} ids");
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }
        Ok(Self {
            key_ids: request.ids.iter().copied().map(bind).collect(),
            content_id: header.producer_id,
            content: Sequence::new(request.content.cast_signed() & i32::MAX),
            record_count: header.record_count,
            growths: request.growths,
            is_lookup: request.is_lookup,
            policy_revision: request.policy_revision,
        })
    }

    /// The producer to store the batch under; `None` for a lookup.
    pub fn producer(&self) -> Option<ProducerState> {
        let id = *self.key_ids.first().filter(|_| !self.is_lookup)?;
        Some(ProducerState { id, epoch: self.epoch(), sequence: self.content })
    }

    /// The epoch of the ids that are stored now. Only an id with a lower one can be in another partition than its
    /// repetition.
    pub fn epoch(&self) -> ProducerEpoch {
        ProducerEpoch::new(i16::try_from(self.growths.saturating_add(1)).unwrap_or(i16::MAX))
    }

    /// The offset of the batch that has used the idempotency key. `last_batch` reads the producer table.
    pub fn find(&self, last_batch: impl Fn(ProducerId) -> Option<EarlierBatch>) -> Option<(Offset, Match)> {
        if let Some(first) = self.key_ids.iter().find_map(|id| last_batch(*id)) {
            let is_equal = first.base_sequence == self.content && first.record_count == self.record_count;
            return Some((first.base_offset, if is_equal { Match::Equal } else { Match::Differs }));
        }

        // A content id covers a whole list, of which the partition may have got another part before the topic grew.
        let first = last_batch(self.content_id).filter(|first| first.record_count == self.record_count)?;
        Some((first.base_offset, Match::Equal))
    }

    /// Checks that the client knows of each of the topic's `growths`, and of no other. Otherwise two clients could each
    /// look in the other's partition, find nothing, and both store the batch.
    ///
    /// # Errors
    /// `UNKNOWN_PARTITION`.
    pub fn check_growths(&self, growths: usize) -> Result<(), Refusal> {
        if self.growths as usize == growths {
            return Ok(());
        }
        Err(Refusal::new(Reason::UnknownPartition, "the topic has just grown: read its metadata again, and retry"))
    }

    /// Checks that the client knows of each change of a split, for the same reason. The node has the policies of
    /// `revision`, and `has_split_changed_since` tells whether a later revision than the given one concerns the topic.
    ///
    /// A lookup promises that no client with older policies stores the batch here afterwards. A node can keep that
    /// promise only if it has the client's policies itself.
    ///
    /// # Errors
    /// `OVERLOADED`, because the same request may succeed in a moment.
    pub fn check_splits(
        &self,
        revision: u64,
        has_split_changed_since: impl FnOnce(u64) -> bool,
    ) -> Result<(), Refusal> {
        let Some(known) = self.policy_revision else { return Ok(()) };
        let laggard = if known < revision && has_split_changed_since(known) {
            "the client"
        } else if known > revision && self.is_lookup {
            "the partition's leader"
        } else {
            return Ok(());
        };
        Err(Refusal::new(Reason::Overloaded, format!("a policy has just changed, and {laggard} does not have it yet")))
    }
}

impl Match {
    /// The response to a publish.
    pub fn acknowledge(self, base_offset: u64, duplicate: bool) -> Acknowledged {
        Acknowledged {
            base_offset,
            duplicate,
            differs: self == Self::Differs,
            is_absent: matches!(self, Self::Absent { .. }),
            has_older_ids: self == Self::Absent { has_older_ids: true },
        }
    }
}

/// The derived producer id with the low 62 bits of `hash`.
pub fn derived_id(hash: i64) -> ProducerId {
    ProducerId::new(DERIVED_ID_MIN.get() | (hash & i64::MAX))
}
