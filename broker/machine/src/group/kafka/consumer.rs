//! The consumer protocol of KIP-848. Each change of members, subscriptions or topics starts an epoch with new targets.
//! A member reaches that epoch, in its own heartbeats, once it has given up the partitions that it must.
//!
//! ```text
//!   a partition:   free ──its target's heartbeat──▶ owned ──another target──▶ revoking ──the owner confirms──▶ free
//! ```
//! Invariants: a partition has at most one owner, and changes it only after the owner has confirmed that it gave the
//! partition up, or has been removed. Every owner and target is a member. A partition with neither is not stored.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{MemberId, TopicId, TopicName, limits};

use super::{Assignor, Client, Committer, Identity, KafkaError, assignors, successor};
use crate::group::{Canary, PartitionKey, Topic};

/// Upper bounds on the encoded size of a group, a member and a partition, without their texts.
const GROUP_BYTES: usize = 16;
const MEMBER_BYTES: usize = 64;
const SLOT_BYTES: usize = 52;

/// A member's heartbeat. A field that is `None` has not changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// Its ids.
    pub identity: Identity,
    /// The epoch that it is in, or one of this type's constants.
    pub epoch: i32,
    /// Where it runs.
    pub client: Client,
    /// Its rack.
    pub rack: Option<String>,
    /// How long it may take to give up partitions.
    pub rebalance_timeout_ms: Option<u32>,
    /// The topics that it names. They need not exist.
    pub topics: Option<BTreeSet<TopicName>>,
    /// Its regular expression; empty for none.
    pub regex: Option<String>,
    /// The topics that match its regular expression and that it may see, as the proposer found them.
    pub matched: Option<BTreeSet<TopicName>>,
    /// The assignor that it prefers.
    pub assignor: Option<Assignor>,
    /// The partitions that it reads.
    pub owned: Option<BTreeSet<PartitionKey>>,
}

impl Heartbeat {
    /// The member joins, and has no partitions.
    pub const JOIN: i32 = 0;
    /// The member leaves.
    pub const LEAVE: i32 = -1;
    /// A static member stops, and keeps its partitions until its session expires.
    pub const PAUSE: i32 = -2;

    /// Whether the member says that it reads none of these partitions.
    fn disowns<'a>(&self, mut keys: impl Iterator<Item = &'a PartitionKey>) -> bool {
        self.epoch == Self::JOIN || self.owned.as_ref().is_some_and(|owned| !keys.any(|key| owned.contains(key)))
    }
}

/// The response to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatReply {
    /// The member's epoch.
    pub epoch: i32,
    /// The partitions that it may read; `None` if it leaves. Each response has them, because the one before may have
    /// been lost, and librdkafka does not say so.
    pub assignment: Option<Vec<PartitionKey>>,
}

/// A member of a consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerMember {
    /// Its ids.
    pub identity: Identity,
    /// Where it runs.
    pub client: Client,
    /// Its rack.
    pub rack: Option<String>,
    /// How long it may take to give up partitions.
    pub rebalance_timeout_ms: u32,
    /// The topics that it names.
    pub topics: BTreeSet<TopicName>,
    /// Its regular expression, or empty.
    pub regex: String,
    /// The topics that match it.
    pub matched: BTreeSet<TopicName>,
    /// The assignor that it prefers.
    pub assignor: Option<Assignor>,
    /// The epoch that it has reached, or [`Heartbeat::PAUSE`].
    pub epoch: i32,
    /// The epoch before that, in which a member that has missed a response still is.
    pub previous_epoch: i32,
}

impl ConsumerMember {
    /// The topics that it subscribes to, by name or by regular expression.
    pub fn subscription(&self) -> impl Iterator<Item = &TopicName> {
        self.topics.union(&self.matched)
    }

    pub(in crate::group) fn subscribes(&self, topic: &TopicName) -> bool {
        self.topics.contains(topic) || self.matched.contains(topic)
    }

    /// Whether a heartbeat changes what the targets depend on.
    fn resubscribes(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.topics.as_ref().is_some_and(|topics| *topics != self.topics)
            || heartbeat.regex.as_ref().is_some_and(|regex| *regex != self.regex)
            || heartbeat.matched.as_ref().is_some_and(|matched| *matched != self.matched)
            || heartbeat.assignor.is_some_and(|assignor| Some(assignor) != self.assignor)
    }

    fn has_details_of(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.client == self.client
            && (heartbeat.rack.is_none() || heartbeat.rack == self.rack)
            && heartbeat.rebalance_timeout_ms.is_none_or(|timeout| timeout == self.rebalance_timeout_ms)
    }

    fn update(&mut self, heartbeat: &Heartbeat) {
        fn set<T: Clone>(field: &mut T, new: Option<&T>) {
            new.into_iter().for_each(|new| field.clone_from(new));
        }
        self.identity.member_id.clone_from(&heartbeat.identity.member_id);
        self.client.clone_from(&heartbeat.client);
        self.rack = heartbeat.rack.clone().or(self.rack.take());
        self.assignor = heartbeat.assignor.or(self.assignor);
        set(&mut self.rebalance_timeout_ms, heartbeat.rebalance_timeout_ms.as_ref());
        set(&mut self.topics, heartbeat.topics.as_ref());
        set(&mut self.regex, heartbeat.regex.as_ref());
        set(&mut self.matched, heartbeat.matched.as_ref());
    }

    pub(super) fn bytes(&self) -> usize {
        let topics: usize = self.topics.iter().chain(&self.matched).map(|topic| topic.as_str().len() + 2).sum();
        let texts = self.identity.bytes() + self.client.bytes() + self.rack.as_ref().map_or(0, String::len);
        MEMBER_BYTES + texts + self.regex.len() + topics
    }
}

/// The assignment of one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slot {
    /// The member that should read it.
    pub target: Option<MemberId>,
    /// The member that may be reading it.
    pub owner: Option<MemberId>,
    /// The epoch in which the owner got it.
    pub since_epoch: i32,
    /// Whether the owner has been told to give it up.
    pub is_revoking: bool,
}

/// A group of the consumer protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerGroup {
    /// The epoch of the targets.
    pub epoch: i32,
    /// The members, by their number in the shard.
    pub members: BTreeMap<MemberId, ConsumerMember>,
    /// The partitions that have a target or an owner.
    pub slots: BTreeMap<PartitionKey, Slot>,
    /// Whether the targets follow the group's canary; see [`Change::FollowCanary`](super::Change::FollowCanary).
    pub follows_canary: bool,
}

/// What the targets are computed from, besides the members.
#[derive(Clone, Copy)]
pub(in crate::group) struct Bounds<'a> {
    pub(in crate::group) topics: &'a BTreeMap<TopicId, Topic>,
    pub(in crate::group) canary: Option<&'a Canary>,
    /// New partitions that do not fit into this stay unassigned.
    pub(in crate::group) free_bytes: usize,
}

impl ConsumerGroup {
    /// The member that a request names.
    ///
    /// # Errors
    /// It is unknown or fenced.
    pub fn member(&self, identity: &Identity) -> Result<&ConsumerMember, KafkaError> {
        identity.find(self.identities()).map(|number| &self.members[&number])
    }

    /// The partitions that a member has been told to read.
    pub fn assignment(&self, number: MemberId) -> impl Iterator<Item = &PartitionKey> {
        self.slots.iter().filter(move |(_, slot)| slot.owner == Some(number) && !slot.is_revoking).map(|(key, _)| key)
    }

    /// Whether every member is in the group's epoch and has its targets.
    pub fn is_stable(&self) -> bool {
        self.members.values().all(|member| member.epoch == self.epoch)
            && self.slots.values().all(|slot| slot.owner == slot.target && !slot.is_revoking)
    }

    /// The assignor that most members prefer.
    pub fn assignor(&self) -> Assignor {
        let votes = |assignor| self.members.values().filter(|member| member.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    /// Whether a member waits for a partition that another must give up.
    pub fn is_waiting(&self, identity: &Identity) -> bool {
        let number = identity.find(self.identities()).ok();
        number.is_some() && self.slots.values().any(|slot| slot.target == number && slot.owner != number)
    }

    /// The epoch to handle a heartbeat in. A member that has missed its new epoch and lists no partitions need not be
    /// fenced: it got that epoch only after it had given up all that it had to.
    pub fn epoch_of(&self, heartbeat: &Heartbeat) -> i32 {
        let is_behind = |it: &&ConsumerMember| it.epoch > Heartbeat::JOIN && it.previous_epoch == heartbeat.epoch;
        match self.member(&heartbeat.identity).ok().filter(is_behind) {
            Some(member) if heartbeat.epoch > Heartbeat::JOIN && heartbeat.owned.is_none() => member.epoch,
            _ => heartbeat.epoch,
        }
    }

    /// The response to a heartbeat that would change nothing; `None` if it must be proposed.
    ///
    /// # Errors
    /// Those that applying it would give.
    pub fn answer(&self, heartbeat: &Heartbeat) -> Result<Option<HeartbeatReply>, KafkaError> {
        if heartbeat.epoch <= Heartbeat::JOIN {
            return Ok(None);
        }
        let number = self.check_epoch(heartbeat)?;
        let member = &self.members[&number];
        let is_idle = match self.is_revoking(number) {
            true => !heartbeat.disowns(self.revoking(number)),
            false => {
                let is_due = |slot: &Slot| match slot.owner {
                    None => slot.target == Some(number),
                    Some(owner) => owner == number && slot.target != Some(number),
                };
                member.epoch == self.epoch && !self.slots.values().any(is_due)
            }
        };
        let is_same = is_idle && member.has_details_of(heartbeat) && !member.resubscribes(heartbeat);
        Ok(is_same.then(|| self.reply(number)))
    }

    /// Applies a heartbeat. `unused` is the number for a new member.
    pub(super) fn heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        unused: MemberId,
        bounds: Bounds<'_>,
    ) -> Result<HeartbeatReply, KafkaError> {
        let number = match heartbeat.epoch {
            Heartbeat::JOIN => self.admit(heartbeat, unused)?,
            epoch if epoch < 0 => return self.depart(heartbeat, bounds),
            _ => self.check_epoch(heartbeat)?,
        };
        self.share_new_matches(number, heartbeat);
        let new = || ConsumerMember { identity: heartbeat.identity.clone(), ..ConsumerMember::default() };
        let member = self.members.entry(number).or_insert_with(new);
        let changes_version = self.follows_canary && member.client.version() != heartbeat.client.version();
        let starts_epoch = number == unused || changes_version || member.resubscribes(heartbeat);
        member.update(heartbeat);
        if heartbeat.epoch == Heartbeat::JOIN {
            member.epoch = Heartbeat::JOIN;
        }
        if starts_epoch {
            self.start_epoch(bounds);
        }
        self.reconcile(number, heartbeat);
        Ok(self.reply(number))
    }

    /// Adds the topics that newly match a member's regular expression to the others that have it, so that one epoch
    /// divides them. A member that may not see one drops it in its next heartbeat, before it is told of any partition.
    fn share_new_matches(&mut self, number: MemberId, heartbeat: &Heartbeat) {
        let is_same_regex = |member: &&ConsumerMember| heartbeat.regex.as_ref().is_none_or(|it| *it == member.regex);
        let (Some(member), Some(matched)) = (self.members.get(&number).filter(is_same_regex), &heartbeat.matched)
        else {
            return;
        };
        let (regex, new) = (member.regex.clone(), matched - &member.matched);
        for (_, other) in self.members.iter_mut().filter(|(it, other)| **it != number && other.regex == regex) {
            other.matched.extend(new.iter().cloned());
        }
    }

    /// The number of a joining member: its own if it has been fenced, or that of the static member that it replaces.
    fn admit(&self, heartbeat: &Heartbeat, unused: MemberId) -> Result<MemberId, KafkaError> {
        let same_id = Identity { instance_id: None, ..heartbeat.identity.clone() }.find(self.identities()).ok();
        match (heartbeat.identity.find_instance(self.identities()), same_id) {
            (Some(known), None) if self.members[&known].epoch == Heartbeat::PAUSE => Ok(known),
            (Some(known), _) if same_id != Some(known) => Err(KafkaError::UnreleasedInstanceId),
            (_, Some(known)) if self.members[&known].identity == heartbeat.identity => Ok(known),
            (_, Some(_)) => Err(KafkaError::FencedInstanceId),
            _ if self.members.len() >= limits::GROUP_MEMBERS_MAX => Err(KafkaError::GroupMaxSizeReached),
            _ => Ok(unused),
        }
    }

    fn check_epoch(&self, heartbeat: &Heartbeat) -> Result<MemberId, KafkaError> {
        let number = heartbeat.identity.find(self.identities())?;
        let member = &self.members[&number];
        let is_assigned = |key| self.slots.get(key).is_some_and(|slot| slot.owner == Some(number) && !slot.is_revoking);
        let has_missed_a_response = || {
            heartbeat.epoch == member.previous_epoch
                && member.epoch != Heartbeat::PAUSE
                && heartbeat.owned.as_ref().is_some_and(|owned| owned.iter().all(is_assigned))
        };
        match heartbeat.epoch == member.epoch || has_missed_a_response() {
            true => Ok(number),
            false => Err(KafkaError::FencedMemberEpoch),
        }
    }

    fn depart(&mut self, heartbeat: &Heartbeat, bounds: Bounds<'_>) -> Result<HeartbeatReply, KafkaError> {
        let number = heartbeat.identity.find(self.identities())?;
        if heartbeat.epoch == Heartbeat::PAUSE {
            self.members.entry(number).and_modify(|member| member.epoch = Heartbeat::PAUSE);
            self.release(|slot| slot.owner == Some(number) && slot.is_revoking);
        } else {
            self.remove(number);
            self.start_epoch(bounds);
        }
        Ok(HeartbeatReply { epoch: heartbeat.epoch, assignment: None })
    }

    /// Moves a member towards its targets.
    fn reconcile(&mut self, number: MemberId, heartbeat: &Heartbeat) {
        if self.is_revoking(number) && !heartbeat.disowns(self.revoking(number)) {
            return;
        }
        self.release(|slot| slot.owner == Some(number) && slot.is_revoking);
        for slot in self.slots.values_mut().filter(|slot| slot.owner == Some(number) && slot.target != Some(number)) {
            slot.is_revoking = true;
        }
        if self.is_revoking(number) && !heartbeat.disowns(self.revoking(number)) {
            return;
        }
        self.release(|slot| slot.owner == Some(number) && slot.is_revoking);
        for slot in self.slots.values_mut().filter(|slot| slot.owner.is_none() && slot.target == Some(number)) {
            (slot.owner, slot.since_epoch) = (Some(number), self.epoch);
        }
        if let Some(member) = self.members.get_mut(&number).filter(|member| member.epoch != self.epoch) {
            member.previous_epoch = std::mem::replace(&mut member.epoch, self.epoch);
        }
    }

    fn reply(&self, number: MemberId) -> HeartbeatReply {
        let assignment = Some(self.assignment(number).copied().collect());
        HeartbeatReply { epoch: self.members[&number].epoch, assignment }
    }

    /// Removes members, and returns the result for each.
    pub(super) fn leave(&mut self, leaving: &[Identity], bounds: Bounds<'_>) -> Vec<Result<(), KafkaError>> {
        let remove = |identity: &Identity| identity.find_leaving(self.identities()).map(|number| self.remove(number));
        let results: Vec<_> = leaving.iter().map(remove).collect();
        if results.iter().any(Result::is_ok) {
            self.start_epoch(bounds);
        }
        results
    }

    fn remove(&mut self, number: MemberId) {
        self.members.remove(&number);
        self.release(|slot| slot.owner == Some(number));
    }

    pub(super) fn clear(&mut self) {
        if !self.members.is_empty() {
            *self = Self { epoch: successor(self.epoch), follows_canary: self.follows_canary, ..Self::default() };
        }
    }

    fn release(&mut self, is_released: impl Fn(&Slot) -> bool) {
        self.slots.retain(|_, slot| {
            if is_released(slot) {
                *slot = Slot { target: slot.target, ..Slot::default() };
            }
            slot.owner.is_some() || slot.target.is_some()
        });
    }

    fn start_epoch(&mut self, bounds: Bounds<'_>) {
        self.set_targets(bounds);
        self.epoch = successor(self.epoch);
    }

    /// Starts an epoch if a change of topics or of the canary changes the targets, and returns whether it does.
    pub(in crate::group) fn follow_topics(&mut self, bounds: Bounds<'_>) -> bool {
        let has_changed = self.set_targets(bounds);
        if has_changed {
            self.epoch = successor(self.epoch);
        }
        has_changed
    }

    fn set_targets(&mut self, bounds: Bounds<'_>) -> bool {
        let mut targets = assignors::targets(self, bounds);
        let mut has_changed = false;
        self.slots.retain(|key, slot| {
            let target = targets.remove(key);
            has_changed |= std::mem::replace(&mut slot.target, target) != target;
            slot.owner.is_some() || target.is_some()
        });
        for (key, target) in targets.into_iter().take(bounds.free_bytes / SLOT_BYTES) {
            self.slots.insert(key, Slot { target: Some(target), ..Slot::default() });
            has_changed = true;
        }
        has_changed
    }

    /// Checks a commit. A member that has yet to learn its epoch may commit the partitions that it has had since.
    pub(super) fn check_commit(
        &self,
        committer: &Committer,
        mut keys: impl Iterator<Item = PartitionKey>,
    ) -> Result<(), KafkaError> {
        let number = Identity { instance_id: None, ..committer.identity.clone() }.find(self.identities())?;
        if !committer.has_epoch {
            return Err(KafkaError::UnsupportedVersion);
        }
        let (sent, epoch) = (committer.generation, self.members[&number].epoch);
        let has_kept = |key| self.slots.get(&key).is_some_and(|it| it.owner == Some(number) && it.since_epoch <= sent);
        match sent > 0 && (sent == epoch || (sent < epoch && keys.all(has_kept))) {
            true => Ok(()),
            false => Err(KafkaError::StaleMemberEpoch),
        }
    }

    fn revoking(&self, number: MemberId) -> impl Iterator<Item = &PartitionKey> {
        self.slots.iter().filter(move |(_, slot)| slot.owner == Some(number) && slot.is_revoking).map(|(key, _)| key)
    }

    fn is_revoking(&self, number: MemberId) -> bool {
        self.revoking(number).next().is_some()
    }

    fn identities(&self) -> impl Iterator<Item = (MemberId, &Identity)> {
        self.members.iter().map(|(number, member)| (*number, &member.identity))
    }

    pub(super) fn bytes(&self) -> usize {
        GROUP_BYTES + self.members.values().map(ConsumerMember::bytes).sum::<usize>() + self.slots.len() * SLOT_BYTES
    }

    /// Whether a decoded group keeps the invariants.
    pub(super) fn is_consistent(&self) -> bool {
        self.slots.values().all(|slot| {
            let mut members = slot.owner.iter().chain(&slot.target).peekable();
            members.peek().is_some() && members.all(|number| self.members.contains_key(number))
        })
    }
}

fields!(Heartbeat { identity, epoch, client, rack, rebalance_timeout_ms, topics, regex, matched, assignor, owned });
fields!(ConsumerMember {
    identity,
    client,
    rack,
    rebalance_timeout_ms,
    topics,
    regex,
    matched,
    assignor,
    epoch,
    previous_epoch
});
fields!(Slot { target, owner, since_epoch, is_revoking });
