//! The table of erasures, and its limits.
//!
//! Invariants:
//! - Only a closed erasure loses its rule: when it is old, or when a newer one needs the room.
//! - An erasure that has begun may use a reserve beyond the limits. Otherwise a late copy could keep it open for good.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_proto::{Offset, PartitionId, Reason, Refusal, TopicId, limits};
use serde::{Deserialize, Serialize};

use super::{Erasure, ErasureId, ErasurePiece};
use crate::{
    catalog::{Room, refusal},
    partition::erasure::Salt,
};

/// Quiet erasures leave half of the table to those that an administrator asks for.
const QUIET_ITEMS_MAX: usize = limits::ERASURE_ITEMS_MAX / 2;
/// The broken histories of all topics together.
const ALL_BROKEN_HISTORIES_MAX: usize = 32 * limits::BROKEN_HISTORIES_MAX;

/// The open erasures, and the receipts of the closed ones. The serde names are stored data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Erasures {
    last_id: ErasureId,
    version: u64,
    forgotten: ErasureId,
    by_id: BTreeMap<ErasureId, Erasure>,
    broken_histories: BTreeMap<TopicId, BTreeSet<(PartitionId, Offset)>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    counts: BTreeMap<TopicId, u64>,
}

impl Erasures {
    /// The erasure with this id.
    pub fn get(&self, id: ErasureId) -> Option<&Erasure> {
        self.by_id.get(&id)
    }

    /// The erasure of a request.
    pub fn by_salt(&self, salt: Salt) -> Option<&Erasure> {
        self.iter().find(|erasure| erasure.salt == salt)
    }

    /// All erasures, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Erasure> {
        self.by_id.values()
    }

    /// Rises when a rule, a round or a stage changes, but not with a report.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The highest id whose rule is gone, without the quiet erasures; 0 = none. A disk from before that erasure can't
    /// be cleaned any more.
    pub fn forgotten(&self) -> ErasureId {
        self.forgotten
    }

    /// How often an erasure has hidden more records of a topic. The count outlives the rules, so that a client can't
    /// miss an erasure.
    pub fn count(&self, topic: TopicId) -> u64 {
        self.counts.get(&topic).copied().unwrap_or(0)
    }

    /// The records of a topic before which their key's history lacks an erased record.
    pub fn broken_histories(&self, topic: TopicId) -> Option<&BTreeSet<(PartitionId, Offset)>> {
        self.broken_histories.get(&topic)
    }

    /// Checks that an administrator's new erasure would be accepted.
    ///
    /// # Errors
    /// [`Reason::LimitReached`], naming the limit.
    pub fn check_room(&self, piece: &ErasurePiece) -> Result<(), Refusal> {
        let mut erasure = Erasure::new(self.next_id(), TopicId::from_bytes([0; 16]), Salt([0; 16]), false, 0);
        erasure.widen(piece.keys.clone(), piece.targets.clone());
        self.check(&erasure)
    }

    pub(in crate::catalog) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    pub(in crate::catalog) fn is_valid(&self) -> bool {
        self.by_id.iter().all(|(id, erasure)| *id == erasure.id && *id <= self.last_id && erasure.is_valid())
    }

    /// Skips ids that a lost part of the catalog may have given out.
    pub(in crate::catalog) fn skip_ids(&mut self, count: u32) {
        self.last_id += u64::from(count);
        self.version += u64::from(count);
    }

    pub(super) fn forget_histories(&mut self, topic: TopicId) {
        self.broken_histories.remove(&topic);
    }

    pub(in crate::catalog) fn forget_topic(&mut self, topic: TopicId) {
        self.forget_histories(topic);
        self.counts.remove(&topic);
    }

    pub(super) fn raise_count(&mut self, topic: TopicId) {
        *self.counts.entry(topic).or_default() += 1;
    }

    pub(super) fn next_id(&self) -> ErasureId {
        self.last_id + 1
    }

    /// The erasure, if it is still in this round. A change of its rule or stage must go through [`Self::store`].
    pub(super) fn in_round(&mut self, id: ErasureId, round: u32) -> Option<&mut Erasure> {
        self.by_id.get_mut(&id).filter(|erasure| erasure.round == round)
    }

    /// Checks the limits for a new or widened erasure.
    pub(super) fn check(&self, erasure: &Erasure) -> Result<(), Refusal> {
        let full = |message: String| Err(refusal(Reason::LimitReached, message));
        let is_new = erasure.id > self.last_id;
        let room = if is_new { Room::Limit } else { Room::Reserve };
        let others = || self.iter().filter(|other| other.is_open() && other.id != erasure.id);

        let keys_max = limits::ERASE_KEYS_MAX;
        if erasure.keys.len() > keys_max {
            return full(format!("an erasure may have {keys_max} keys: erase them in several requests"));
        }
        let ranges_max = limits::ERASE_RANGES_MAX;
        if erasure.ranges() > room.of(ranges_max) {
            return full(format!(
                "an erasure may have {ranges_max} ranges of offsets, with those of its copies: erase fewer at a time"
            ));
        }

        let open_max = limits::OPEN_ERASURES_MAX;
        if is_new && erasure.is_quiet && others().any(|other| other.is_quiet && other.topic == erasure.topic) {
            return full("the topic's last automatic erasure is still open".to_owned());
        }
        if is_new && !erasure.is_quiet && others().filter(|other| !other.is_quiet).count() >= open_max {
            return full(format!("the cluster has the maximum of {open_max} open erasures: wait until one is closed"));
        }

        let all: usize = others().chain([erasure]).map(Erasure::items).sum();
        let quiet: usize = others().chain([erasure]).filter(|it| it.is_quiet).map(Erasure::items).sum();
        if all > room.of(limits::ERASURE_ITEMS_MAX) || (erasure.is_quiet && quiet > room.of(QUIET_ITEMS_MAX)) {
            return full(format!(
                "the open erasures would have {all} keys, ranges and partitions, of at most {}: wait until one is \
                 closed, or erase less at a time",
                limits::ERASURE_ITEMS_MAX
            ));
        }
        Ok(())
    }

    /// Stores an erasure that is new, or has another rule, round or stage.
    pub(super) fn store(&mut self, mut erasure: Erasure) {
        self.by_id.remove(&erasure.id);
        let is_finished_quietly = |it: &Erasure| it.is_quiet && !it.is_open();
        let twin = self.iter().find(|other| is_finished_quietly(other) && other.topic == erasure.topic).map(|it| it.id);
        if is_finished_quietly(&erasure)
            && let Some(mut earlier) = twin.and_then(|id| self.by_id.remove(&id))
        {
            // The higher id stays, because a disk that lacks either erasure lacks that one.
            if earlier.id > erasure.id {
                std::mem::swap(&mut earlier, &mut erasure);
            }
            erasure.absorb(earlier);
        }

        self.last_id = self.last_id.max(erasure.id);
        self.version += 1;
        self.by_id.insert(erasure.id, erasure);
        self.make_room();
    }

    /// Drops the old rules. Returns whether there were any.
    pub(super) fn forget_expired(&mut self, now_ms: i64) -> bool {
        let expired: Vec<ErasureId> = self.iter().filter(|it| it.is_expired(now_ms)).map(|it| it.id).collect();
        for id in &expired {
            self.forget_rule(*id);
        }
        !expired.is_empty()
    }

    /// Adds broken histories. Returns whether any is new.
    pub(super) fn note_histories(&mut self, topic: TopicId, records: BTreeSet<(PartitionId, Offset)>) -> bool {
        let is_new =
            |record: &(PartitionId, Offset)| self.broken_histories(topic).is_none_or(|it| !it.contains(record));
        let has_new = records.iter().any(is_new);
        if has_new {
            self.broken_histories.entry(topic).or_default().extend(records);
        }
        has_new
    }

    pub(super) fn has_too_many_histories(&self, topic: TopicId) -> bool {
        let all: usize = self.broken_histories.values().map(BTreeSet::len).sum();
        all > ALL_BROKEN_HISTORIES_MAX
            || self.broken_histories(topic).map_or(0, BTreeSet::len) > limits::BROKEN_HISTORIES_MAX
    }

    /// Forgets closed erasures, oldest first, until the table is within its limits.
    fn make_room(&mut self) {
        let mut closed: Vec<&Erasure> = self.iter().filter(|erasure| !erasure.is_open()).collect();
        closed.sort_by_key(|erasure| erasure.closed_ms);

        let mut all: usize = self.iter().map(Erasure::items).sum();
        let mut quiet: usize = self.iter().filter(|erasure| erasure.is_quiet).map(Erasure::items).sum();
        let mut receipts = self.iter().filter(|erasure| !erasure.is_quiet).count();
        let mut forgotten = Vec::new();
        for erasure in closed {
            let loses_receipt = !erasure.is_quiet && receipts > limits::ERASURE_RECEIPTS_MAX;
            if loses_receipt || all > limits::ERASURE_ITEMS_MAX || (erasure.is_quiet && quiet > QUIET_ITEMS_MAX) {
                all -= erasure.items();
                quiet -= if erasure.is_quiet { erasure.items() } else { 0 };
                receipts -= usize::from(loses_receipt);
                forgotten.push((erasure.id, loses_receipt));
            }
        }

        for (id, loses_receipt) in forgotten {
            self.forget_rule(id);
            if loses_receipt {
                self.by_id.remove(&id);
            }
        }
    }

    fn forget_rule(&mut self, id: ErasureId) {
        let Some(erasure) = self.by_id.get_mut(&id) else { return };
        self.version += 1;
        if erasure.is_quiet {
            self.by_id.remove(&id);
        } else {
            erasure.keys = Arc::default();
            erasure.targets.clear();
            self.forgotten = self.forgotten.max(id);
        }
    }
}
