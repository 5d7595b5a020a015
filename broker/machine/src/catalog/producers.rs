//! Producer ids, and named producers: which instance holds each name, and which epochs are valid.
//!
//! ```text
//!   claim by A     epoch 0    [A]
//!   renewal by A   epoch 1    [A A]        A may use both epochs
//!   claim by B     epoch 2     . . [B]     A's epochs are fenced
//! ```
//! Invariants: each pair of producer id and epoch goes to one instance only. The epochs of an id only increase. Each id
//! belongs to one name.
//!
//! A duplicate claim (a retry or a delayed copy) changes nothing: each instance sends a random instance id, and the
//! catalog remembers the last few replaced instances.
//!
//! The table is bounded. When it is full, a name that has not been used for a long time is evicted. A later claim of
//! that name gets a new id, so it does not fence an instance that still writes under the old one.
//!
//! The owner of a name is the principal that last claimed it. An outbox relay needs no ACL rule for its names. But a
//! claim fences the name's holder and allows reading its records, so without a rule a principal gets only a name that
//! is unused or its own. That is checked at apply, because two principals may claim a new name at the same time.
//! Deleting a user releases the user's names. A released name keeps its id, so that a relay resumes where it stopped.

use std::collections::BTreeMap;

use busbar_proto::{ErrorCode, ProducerEpoch, ProducerId, Reason, Refusal, TopicName, limits};
use serde::{Deserialize, Serialize};

use super::{Applied, Changed, FeatureLevel, Outcome, PrincipalTag, ensure, refusal};
use crate::{
    capacity::{self, Occupancy, Size, Tenancy, Usage, with_reserve},
    codec::DecodeError,
};

/// Producer ids that one command may allocate.
pub const PRODUCER_IDS_PER_BLOCK_MAX: u32 = 1_000_000;
/// Number of replaced instances that are remembered for each name.
const FORMER_INSTANCES_MAX: usize = 4;
/// The names that one principal may have without a rule. Without a limit it could fill the table of names.
const NAMES_PER_OWNER_MAX: usize = 1_000;
/// The instance id of a claim that names no instance. Such a claim never counts as a retry.
const NO_INSTANCE: u64 = 0;
const NAMES_LIMIT: Size = Size { entries: limits::NAMED_PRODUCERS_MAX, bytes: usize::MAX };

/// The owners by producer id. An id is never reused, so an evicted name does not keep its owner. `None` marks a
/// released name. A name without an entry was claimed without credentials, and may still be in use.
pub(super) type Owners = BTreeMap<ProducerId, Option<PrincipalTag>>;

/// The producer ids that are allocated, and the table of named producers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producers {
    next_id: ProducerId,
    by_name: BTreeMap<String, NamedProducer>,
    /// Includes retired ids.
    names: BTreeMap<ProducerId, String>,
    owners: Owners,
    occupancy: Occupancy<String>,
}

impl Producers {
    /// The next producer id to allocate.
    pub fn next_id(&self) -> ProducerId {
        self.next_id
    }

    /// Every named producer, by name.
    pub fn named(&self) -> impl ExactSizeIterator<Item = &NamedProducer> {
        self.by_name.values()
    }

    /// The named producer with this current or retired id.
    pub fn by_id(&self, id: ProducerId) -> Option<&NamedProducer> {
        self.by_name.get(self.names.get(&id)?)
    }

    /// The producers whose last recorded use was before a time, oldest first.
    pub fn unused_before(&self, before_ms: i64) -> impl Iterator<Item = &NamedProducer> {
        self.occupancy.idle_before(before_ms).filter_map(|name| self.by_name.get(name))
    }

    /// The oldest names that are unused since `before_ms`, as far as their owners have over half of the names that a
    /// principal gets without a rule. A claim beyond that limit is denied before it could evict one.
    pub fn surplus(&self, before_ms: i64) -> Vec<String> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for owner in self.named().filter_map(|producer| self.owner(producer.id)) {
            *counts.entry(owner.as_str()).or_default() += 1;
        }

        let mut surplus = Vec::new();
        for producer in self.unused_before(before_ms) {
            let count = self.owner(producer.id).and_then(|owner| counts.get_mut(owner.as_str()));
            if let Some(count) = count.filter(|count| **count > NAMES_PER_OWNER_MAX / 2) {
                *count -= 1;
                surplus.push(producer.name.clone());
            }
        }
        surplus
    }

    /// Forgets the names of [`Self::surplus`], and returns whether there were any.
    pub(super) fn forget_surplus(&mut self, before_ms: i64) -> bool {
        let surplus = self.surplus(before_ms);
        surplus.iter().for_each(|name| self.forget(name));
        !surplus.is_empty()
    }

    /// Records a use of these producers. Returns whether anything has changed.
    pub(super) fn keep(&mut self, ids: &[ProducerId], now_ms: i64) -> bool {
        let mut is_changed = false;
        for id in ids {
            if let Some(known) = self.names.get(id).and_then(|name| self.by_name.get_mut(name)) {
                is_changed |= known.claimed_ms < now_ms;
                known.note_use(now_ms, &mut self.occupancy);
            }
        }
        is_changed
    }

    pub(super) fn usage(&self, now_ms: i64) -> Usage {
        let expired = self.occupancy.idle_before(now_ms.saturating_sub(limits::PRODUCER_NAME_KEPT_MS)).count();
        Usage { table: "producer_names", used: self.by_name.len() - expired, limit: NAMES_LIMIT.entries }
    }

    pub(super) fn new() -> Self {
        Self {
            next_id: ProducerId::new(1),
            by_name: BTreeMap::new(),
            names: BTreeMap::new(),
            owners: Owners::new(),
            occupancy: Occupancy::default(),
        }
    }

    /// The producers of a snapshot.
    pub(super) fn restore(next_id: ProducerId, named: Vec<NamedProducer>, owners: Owners) -> Result<Self, DecodeError> {
        let mut restored = Self { next_id, owners, ..Self::new() };
        for producer in named {
            let name = producer.name.clone();
            ensure(restored.restore_one(producer), "named producer", name)?;
        }
        Ok(restored)
    }

    /// The arguments of [`Self::restore`].
    pub(super) fn stored(&self) -> (ProducerId, Vec<NamedProducer>, Owners) {
        (self.next_id, self.named().cloned().collect(), self.owners.clone())
    }

    fn owner(&self, id: ProducerId) -> Option<&PrincipalTag> {
        self.owners.get(&id)?.as_ref()
    }

    /// Whether the name is the principal's, or is unused or released and the principal may have another.
    pub(super) fn is_available(&self, name: &str, principal: &PrincipalTag) -> bool {
        let is_own = |id: ProducerId| self.owner(id) == Some(principal);
        let is_released = |id: ProducerId| self.owners.get(&id).is_some_and(Option::is_none);
        match self.by_name.get(name) {
            Some(producer) if !is_released(producer.id) => is_own(producer.id),
            _ => self.named().filter(|producer| is_own(producer.id)).count() < NAMES_PER_OWNER_MAX,
        }
    }

    /// Lets other principals claim the names of `principal`.
    pub(super) fn release_names_of(&mut self, principal: &PrincipalTag) {
        for owner in self.owners.values_mut().filter(|owner| owner.as_ref() == Some(principal)) {
            *owner = None;
        }
    }

    pub(super) fn allocate_block(&mut self, count: u32) -> Result<Applied, Refusal> {
        if !(1..=PRODUCER_IDS_PER_BLOCK_MAX).contains(&count) {
            let message =
                format!("can't allocate {count} producer ids at once: ask for 1 to {PRODUCER_IDS_PER_BLOCK_MAX}");
            return Err(refusal(Reason::InvalidArgument, message));
        }
        let start = allocate_ids(&mut self.next_id, count)?;
        Ok(Changed(Outcome::ProducerIds { start, count }))
    }

    /// Leaves the next `count` ids unused.
    pub(super) fn skip_ids(&mut self, count: u32) -> Result<(), Refusal> {
        allocate_ids(&mut self.next_id, count).map(drop)
    }

    /// Leaves the ids below `floor` unused.
    pub(super) fn skip_to(&mut self, floor: ProducerId) {
        self.next_id = self.next_id.max(floor);
    }

    /// Gives a name to an instance, with an epoch that fences the previous holder. A claim by the holder is a retry or
    /// a renewal. A late claim by a replaced instance is refused, because that claim would fence the successor.
    pub(super) fn claim(&mut self, name: String, claim: Claim) -> Result<Applied, Refusal> {
        check(&name)?;
        let Claim { instance, renews, now_ms, level } = claim;
        let Some(known) = self.by_name.get_mut(&name) else {
            if renews.is_some() {
                return Err(evicted(&name));
            }
            self.make_room(&name, now_ms, level)?;
            return self.insert(name, instance, now_ms);
        };

        let is_holder = instance != NO_INSTANCE && instance == known.instance;
        if is_holder {
            let is_renewed = known.renew(renews)?;
            return Ok(Applied::changed_if(is_renewed, known.outcome()));
        }

        // Only an instance that has held the name asks for a renewal.
        let was_replaced = renews.is_some() || known.former.contains(&instance);
        if was_replaced {
            return Err(known.fenced());
        }

        // A new instance takes over with the next epoch, or with a new id if the epochs are exhausted.
        let (id, epoch) = match after(known.epoch) {
            Some(epoch) => (known.id, epoch),
            None => (allocate_ids(&mut self.next_id, 1)?, ProducerEpoch::new(0)),
        };
        if id != known.id {
            // The old id stays known as retired, so that its writers are fenced. A name keeps only one retired id.
            if let Some(retired_earlier) = known.retired {
                self.names.remove(&retired_earlier);
            }
            known.retired = Some(known.id);
            self.names.insert(id, name);
        }

        known.replace(instance);
        known.id = id;
        known.epoch = epoch;
        known.oldest_epoch = epoch;
        known.note_use(now_ms, &mut self.occupancy);
        Ok(Changed(known.outcome()))
    }

    /// Like [`Self::claim`], and makes `owner` the owner of the name.
    pub(super) fn claim_for(
        &mut self,
        owner: PrincipalTag,
        may_take_over: bool,
        name: String,
        claim: Claim,
    ) -> Result<Applied, Refusal> {
        if !may_take_over && !self.is_available(&name, &owner) {
            let message = format!("the producer name {name:?} needs an ACL rule: another principal has claimed it");
            return Err(ErrorCode::PermissionDenied.refusal(message));
        }

        let applied = self.claim(name, claim)?;
        // A repeated claim changes nothing, and so does not change the owner either.
        if let Changed(Outcome::ProducerClaimed { id, .. }) = &applied {
            self.owners.insert(*id, Some(owner));
            if self.owners.len() > limits::NAMED_PRODUCERS_MAX {
                // Drop the owners of evicted names and of retired ids.
                let current = |id: &ProducerId| self.by_name.get(self.names.get(id)?);
                self.owners.retain(|id, _| current(id).is_some_and(|producer| producer.id == *id));
            }
        }
        Ok(applied)
    }

    fn insert(&mut self, name: String, instance: u64, now_ms: i64) -> Result<Applied, Refusal> {
        let id = allocate_ids(&mut self.next_id, 1)?;
        let epoch = ProducerEpoch::new(0);
        let former = Vec::new();
        let retired = None;
        self.names.insert(id, name.clone());

        let named = NamedProducer {
            name: name.clone(),
            id,
            epoch,
            oldest_epoch: epoch,
            instance,
            former,
            claimed_ms: now_ms,
            retired,
        };

        let outcome = named.outcome();
        self.occupancy.add(&name, named.tenancy());
        self.by_name.insert(name, named);
        Ok(Changed(outcome))
    }

    /// Inserts a producer from a snapshot; `false` if it violates an invariant.
    fn restore_one(&mut self, producer: NamedProducer) -> bool {
        let NamedProducer { name, id, epoch, oldest_epoch, former, retired, .. } = &producer;
        let has_valid_epochs = oldest_epoch.get() >= 0 && oldest_epoch <= epoch;
        let is_bounded = former.len() <= FORMER_INSTANCES_MAX && self.by_name.len() < with_reserve(NAMES_LIMIT.entries);
        self.occupancy.add(name, producer.tenancy());

        for id in std::iter::once(*id).chain(*retired) {
            let is_allocated = id > ProducerId::new(0) && id < self.next_id;
            if !is_allocated {
                return false;
            }
            let other_name = self.names.insert(id, name.clone());
            if other_name.is_some() {
                return false;
            }
        }

        if !has_valid_epochs || !is_bounded || check(name).is_err() {
            return false;
        }
        let namesake = self.by_name.insert(name.clone(), producer);
        namesake.is_none()
    }

    /// Evicts expired names while the table is full, and checks that a new one may be added.
    ///
    /// A *family* is the names with a common start, and stands for one application. From feature level 11, large
    /// families lose their names first, and small families may use a *reserve* beyond the table's limit.
    fn make_room(&mut self, name: &str, now_ms: i64, level: FeatureLevel) -> Result<(), Refusal> {
        let has_reserve = level >= FeatureLevel::V11;
        let before_ms = now_ms.saturating_sub(limits::PRODUCER_NAME_KEPT_MS);
        let mut has_room = self.by_name.len() < NAMES_LIMIT.entries;
        while self.by_name.len() >= NAMES_LIMIT.entries {
            let preferred = if has_reserve { self.occupancy.oldest_of_large_families(before_ms) } else { None };
            let oldest = preferred.or_else(|| self.occupancy.idle_before(before_ms).next());
            let Some(oldest) = oldest.cloned() else { break };
            self.forget(&oldest);
            // The new name takes the place of the evicted one, even if the table is still above its limit.
            has_room = true;
        }

        if has_room || (has_reserve && self.occupancy.admits(name, NAMES_LIMIT)) {
            return Ok(());
        }
        Err(capacity::no_room("the cluster's producers", name, "all were used within a week, so reuse names"))
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    /// Gives a producer another name, with its id, epochs and owner. It replaces a producer of that name, which wrote to
    /// an earlier topic. Nothing changes if the name is invalid, because no client could claim it.
    pub(super) fn rename(&mut self, from: &str, to: String) {
        let Some(producer) = self.by_name.get(from).filter(|_| check(&to).is_ok()).cloned() else { return };
        self.forget(from);
        self.forget(&to);

        for id in std::iter::once(producer.id).chain(producer.retired) {
            self.names.insert(id, to.clone());
        }
        self.occupancy.add(&to, producer.tenancy());
        self.by_name.insert(to.clone(), NamedProducer { name: to, ..producer });
    }

    fn forget(&mut self, name: &str) {
        let Some(gone) = self.by_name.remove(name) else { return };
        self.occupancy.remove(&gone.name, gone.tenancy());
        self.names.remove(&gone.id);
        if let Some(retired) = gone.retired {
            self.names.remove(&retired);
        }
    }
}

/// A producer that an application has named.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedProducer {
    /// The producer's name.
    pub name: String,
    /// The current producer id. It changes when its epochs are exhausted.
    pub id: ProducerId,
    /// The newest allocated epoch.
    pub epoch: ProducerEpoch,
    /// The first epoch of the instance that holds the name. Invariant: `oldest_epoch <= epoch`.
    pub oldest_epoch: ProducerEpoch,
    /// The random id of that instance; 0 = none.
    instance: u64,
    /// The ids of the replaced instances, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former: Vec<u64>,
    /// When the name was last claimed or known to write, in milliseconds since the Unix epoch.
    claimed_ms: i64,
    /// The previous producer id, whose epochs are exhausted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retired: Option<ProducerId>,
}

impl NamedProducer {
    /// If this id and epoch belong to a replaced instance, returns the oldest valid epoch.
    pub fn replaces(&self, id: ProducerId, epoch: ProducerEpoch) -> Option<ProducerEpoch> {
        (id != self.id || epoch < self.oldest_epoch).then_some(self.oldest_epoch)
    }

    /// The producer's last recorded use, in milliseconds since the Unix epoch.
    pub fn used_ms(&self) -> i64 {
        self.claimed_ms
    }

    fn tenancy(&self) -> Tenancy {
        Tenancy { bytes: 0, idle_since_ms: Some(self.claimed_ms) }
    }

    fn note_use(&mut self, now_ms: i64, occupancy: &mut Occupancy<String>) {
        occupancy.remove(&self.name, self.tenancy());
        self.claimed_ms = self.claimed_ms.max(now_ms);
        occupancy.add(&self.name, self.tenancy());
    }

    fn outcome(&self) -> Outcome {
        Outcome::ProducerClaimed { id: self.id, epoch: self.epoch }
    }

    fn fenced(&self) -> Refusal {
        let Self { name, oldest_epoch, .. } = self;
        let message = format!(
            "another instance of producer {name:?} took over with epoch {oldest_epoch}: close this one, or give each \
             instance a name of its own"
        );
        refusal(Reason::ProducerFenced, message)
    }

    /// Handles a claim from the instance that holds the name. Returns whether anything changed.
    fn renew(&mut self, renews: Option<ProducerEpoch>) -> Result<bool, Refusal> {
        // A later epoch is already allocated: the response was lost, or another partition caused the renewal.
        if renews != Some(self.epoch) {
            return Ok(false);
        }
        self.epoch = after(self.epoch).ok_or_else(|| {
            let message = format!("producer {:?} has exhausted its epochs: create the producer again", self.name);
            refusal(Reason::FailedPrecondition, message)
        })?;
        Ok(true)
    }

    /// Another instance takes over.
    fn replace(&mut self, instance: u64) {
        let before = std::mem::replace(&mut self.instance, instance);
        if before != NO_INSTANCE {
            self.former.insert(0, before);
            self.former.truncate(FORMER_INSTANCES_MAX);
        }
    }
}

/// An instance's request for a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) instance: u64,
    /// Set if the instance holds the name and needs an epoch after this one.
    pub(super) renews: Option<ProducerEpoch>,
    pub(super) now_ms: i64,
    pub(super) level: FeatureLevel,
}

/// Allocates `count` producer ids and returns the first. Ids are never reused.
fn allocate_ids(next: &mut ProducerId, count: u32) -> Result<ProducerId, Refusal> {
    let start = *next;
    let Some(end) = start.get().checked_add(count.into()) else {
        return Err(refusal(Reason::LimitReached, "the cluster has no producer id left: start a new cluster"));
    };
    *next = ProducerId::new(end);
    Ok(start)
}

fn after(epoch: ProducerEpoch) -> Option<ProducerEpoch> {
    epoch.get().checked_add(1).map(ProducerEpoch::new)
}

/// Producer names follow the rules for topic names.
fn check(name: &str) -> Result<(), Refusal> {
    match name.parse::<TopicName>() {
        Ok(_) => Ok(()),
        Err(error) => {
            let shown: String = name.chars().take(limits::TOPIC_NAME_BYTES_MAX).collect();
            let message = format!("{shown:?} is not a valid producer name; the rules for topic names apply: {error}");
            Err(refusal(Reason::InvalidName, message))
        }
    }
}

fn evicted(name: &str) -> Refusal {
    let message =
        format!("the name of producer {name:?} expired because it was not used for a long time: create it again");
    refusal(Reason::ProducerFenced, message)
}
