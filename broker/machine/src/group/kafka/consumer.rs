//! The consumer protocol of KIP-848. Each change of members, subscriptions or topics starts an epoch with new targets.
//! A member reaches that epoch, in its own heartbeats, once it has given up the partitions that it must. A large group
//! gets its new targets in a further epoch, for many changes at once.
//!
//! A member's `number` is its internal id.
//!
//! ```text
//!   a partition:   free ──its target's heartbeat──▶ owned ──another target──▶ revoking ──the owner confirms──▶ free
//! ```
//! Invariants: a partition has at most one owner, and changes it only after the owner has confirmed that it gave the
//! partition up, or has been removed. Every owner and target is a member. A partition with neither is not stored.

use std::collections::BTreeMap;

use busbar_proto::{MemberId, TopicId, TopicName};

use super::{
    Assignor, ClassicJoin, Committer, ConsumerIndex, ConsumerMember, Heartbeat, HeartbeatReply, Identity, KafkaError,
    assignors, identity::Identities, successor,
};
use crate::group::{Canary, Index, Indexed, PartitionKey, PartitionsByMember, ShardLimits, Topic};

/// Upper bounds on the encoded size of a group without its members, and of a partition.
const GROUP_BYTES: usize = 16;
const SLOT_BYTES: usize = 52;

/// The assignment of one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AssignmentSlot {
    /// The member that should read the partition.
    pub target: Option<MemberId>,
    /// The member that may be reading the partition.
    pub owner: Option<MemberId>,
    /// The epoch in which the owner got the partition.
    pub since_epoch: i32,
    /// Whether the owner has been told to give the partition up.
    pub is_revoking: bool,
}

impl AssignmentSlot {
    /// The slot after its owner has given it up.
    fn released(self) -> Self {
        Self { target: self.target, ..Self::default() }
    }
}

impl Index<PartitionKey, AssignmentSlot> for PartitionsByMember {
    fn add(&mut self, key: PartitionKey, slot: &AssignmentSlot) {
        self.link(key, [slot.owner, slot.target]);
    }

    fn remove(&mut self, key: PartitionKey, slot: &AssignmentSlot) {
        self.unlink(key, [slot.owner, slot.target]);
    }
}

/// A group of the consumer protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerGroup {
    /// The epoch of the targets.
    pub epoch: i32,
    /// The members, by their number in the shard.
    pub members: Indexed<MemberId, ConsumerMember, ConsumerIndex>,
    /// The partitions that have a target or an owner.
    pub slots: Indexed<PartitionKey, AssignmentSlot, PartitionsByMember>,
    /// Whether the targets follow the group's canary; see [`Change::FollowCanary`](super::Change::FollowCanary).
    pub follows_canary: bool,
    /// Whether members have changed since the targets were computed.
    pub has_stale_targets: bool,
}

/// What the targets are computed from, besides the members.
#[derive(Clone, Copy)]
pub(in crate::group) struct Bounds<'a> {
    pub(in crate::group) topics: &'a BTreeMap<TopicId, Topic>,
    pub(in crate::group) canary: Option<&'a Canary>,
    /// New partitions that do not fit into this stay unassigned.
    pub(in crate::group) free_bytes: usize,
    pub(in crate::group) limits: ShardLimits,
}

impl ConsumerGroup {
    /// The member that a request names.
    ///
    /// # Errors
    /// The member is unknown or fenced.
    pub fn member(&self, identity: &Identity) -> Result<&ConsumerMember, KafkaError> {
        identity.find(self.identities()).map(|number| &self.members[&number])
    }

    /// The partitions that a member owns or is the target of, in order.
    pub fn slots_of(&self, number: MemberId) -> impl Iterator<Item = (&PartitionKey, &AssignmentSlot)> {
        self.slots.index().of(number).map(move |key| (key, &self.slots[key]))
    }

    /// A copy for a caller who may see only some of the topics that the members name.
    pub fn with_topics(&self, is_visible: impl Fn(&TopicName) -> bool) -> Self {
        let mut copy = self.clone();
        for number in self.members.keys_where(|member| !member.topics.iter().all(&is_visible)) {
            copy.members.update(number, |member| member.topics.retain(&is_visible));
        }
        copy
    }

    /// The partitions that a member has been told to read.
    pub fn assignment(&self, number: MemberId) -> impl Iterator<Item = &PartitionKey> {
        self.slots_of(number)
            .filter(move |(_, slot)| slot.owner == Some(number) && !slot.is_revoking)
            .map(|(key, _)| key)
    }

    /// Whether every member is in the group's epoch and has its targets.
    pub fn is_stable(&self) -> bool {
        !self.has_stale_targets
            && self.members.values().all(|member| member.epoch == self.epoch)
            && self.slots.values().all(|slot| slot.owner == slot.target && !slot.is_revoking)
    }

    /// The assignor that most members prefer.
    pub fn assignor(&self) -> Assignor {
        let votes = |assignor| self.members.values().filter(|member| member.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    /// Whether a member waits for its first targets, or for a partition that another must give up.
    pub fn is_waiting(&self, identity: &Identity) -> bool {
        let Ok(number) = identity.find(self.identities()) else { return false };
        (self.has_stale_targets && self.slots_of(number).next().is_none())
            || self.slots_of(number).any(|(_, slot)| slot.owner != Some(number))
    }

    /// The epoch to handle a heartbeat in. A member that has missed its new epoch and lists no partitions need not be
    /// fenced: it got that epoch only after it had given up all that it had to.
    pub fn epoch_of(&self, heartbeat: &Heartbeat) -> i32 {
        let Ok(member) = self.member(&heartbeat.identity) else { return heartbeat.epoch };
        // The epochs up to `JOIN` are signals: to join, to leave or to pause.
        let are_real_epochs = member.epoch > Heartbeat::JOIN && heartbeat.epoch > Heartbeat::JOIN;
        let has_missed_epoch = are_real_epochs && heartbeat.epoch == member.previous_epoch;
        if has_missed_epoch && heartbeat.owned.is_none() { member.epoch } else { heartbeat.epoch }
    }

    /// Adds a member's assignment to the partitions that it lists with all other fields, and returns whether any lacked.
    ///
    /// In such a heartbeat, librdkafka lists the assignment that it last acknowledged, while it may be about to read a
    /// newer one. So that list must not confirm a revocation that the same heartbeat starts.
    pub fn complete_list(&self, heartbeat: &mut Heartbeat) -> bool {
        let repeats_all_fields = heartbeat.epoch > Heartbeat::JOIN && heartbeat.rebalance_timeout_ms.is_some();
        let Ok(number) = heartbeat.identity.find(self.identities()) else { return false };
        let Some(owned) = heartbeat.owned.as_mut().filter(|_| repeats_all_fields) else { return false };

        let listed = owned.len();
        owned.extend(self.assignment(number));
        owned.len() > listed
    }

    /// The response to a heartbeat that would change nothing; `None` if it must be proposed.
    ///
    /// # Errors
    /// The errors that applying the heartbeat would give.
    pub fn answer(&self, heartbeat: &Heartbeat) -> Result<Option<HeartbeatReply>, KafkaError> {
        if heartbeat.epoch <= Heartbeat::JOIN {
            return Ok(None);
        }

        let number = self.check_epoch(heartbeat)?;
        let member = &self.members[&number];
        let is_idle = if self.is_revoking(number) {
            !heartbeat.disowns(self.revoking(number))
        } else {
            !self.has_step_due(number)
        };

        let is_same = is_idle && member.has_details_of(heartbeat) && !member.resubscribes(heartbeat);
        Ok(is_same.then(|| self.reply(number)))
    }

    /// Whether a member has an epoch to reach, a free target to take, or a partition that is no longer its target.
    pub(super) fn has_step_due(&self, number: MemberId) -> bool {
        let is_due = |slot: &AssignmentSlot| match slot.owner {
            None => slot.target == Some(number),
            Some(owner) => owner == number && slot.target != Some(number),
        };
        self.members[&number].epoch != self.epoch || self.slots_of(number).any(|(_, slot)| is_due(slot))
    }

    /// Applies a heartbeat. `unused` is the number for a new member.
    pub(super) fn heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        unused: MemberId,
        bounds: Bounds<'_>,
    ) -> Result<HeartbeatReply, KafkaError> {
        let number = match heartbeat.epoch {
            Heartbeat::JOIN => self.admit(heartbeat, unused, bounds.limits)?,
            epoch if epoch < 0 => return self.depart(heartbeat, bounds),
            _ => self.check_epoch(heartbeat)?,
        };
        Ok(self.advance(number, heartbeat, None, bounds))
    }

    /// Adds or updates an accepted member. `classic` is the join that the heartbeat stands for, if any.
    pub(super) fn advance(
        &mut self,
        number: MemberId,
        heartbeat: &Heartbeat,
        classic: Option<ClassicJoin>,
        bounds: Bounds<'_>,
    ) -> HeartbeatReply {
        self.share_new_matches(number, heartbeat);
        let new = || ConsumerMember { identity: heartbeat.identity.clone(), ..ConsumerMember::default() };
        let mut member = self.members.get(&number).cloned().unwrap_or_else(new);
        let changes_version = self.follows_canary && member.client.version() != heartbeat.client.version();
        let starts_epoch = !self.members.contains_key(&number) || changes_version || member.resubscribes(heartbeat);
        member.update(heartbeat);
        member.classic = classic;
        if heartbeat.epoch == Heartbeat::JOIN {
            member.epoch = Heartbeat::JOIN;
        }
        if self.members.get(&number) != Some(&member) {
            self.members.set(number, Some(member));
        }
        if starts_epoch {
            self.start_epoch(bounds);
            let may_change_canary_side = changes_version && bounds.canary.is_some();
            self.drop_stale_targets(number, may_change_canary_side, bounds);
        }

        self.reconcile(number, heartbeat);
        self.reply(number)
    }

    /// Adds the topics that newly match a member's regular expression to the others that have it, so that one epoch
    /// divides them. A member that may not see one drops it in its next heartbeat, before it is told of any partition.
    fn share_new_matches(&mut self, number: MemberId, heartbeat: &Heartbeat) {
        let Some(member) = self.members.get(&number) else { return };
        let Some(matched) = &heartbeat.matched else { return };
        let changes_regex = heartbeat.regex.as_ref().is_some_and(|regex| *regex != member.regex);
        if changes_regex {
            return;
        }

        let regex = member.regex.clone();
        let new = matched - &member.matched;
        if new.is_empty() {
            return;
        }

        let lacking = self.members.keys_where(|other| other.regex == regex && !new.is_subset(&other.matched));
        for other in lacking.into_iter().filter(|other| *other != number) {
            self.members.update(other, |other| other.matched.extend(new.iter().cloned()));
        }
    }

    /// The number of a joining member: its own if it has been fenced, or that of the static member that it replaces.
    fn admit(&self, heartbeat: &Heartbeat, unused: MemberId, limits: ShardLimits) -> Result<MemberId, KafkaError> {
        let by_member_id = Identity { instance_id: None, ..heartbeat.identity.clone() }.find(self.identities()).ok();
        let by_instance_id = heartbeat.identity.find_instance(self.identities());

        // A known member joins again, and must keep its instance id.
        if let Some(number) = by_member_id {
            if by_instance_id.is_some_and(|other| other != number) {
                return Err(KafkaError::UnreleasedInstanceId);
            }
            if self.members[&number].identity != heartbeat.identity {
                return Err(KafkaError::FencedInstanceId);
            }
            return Ok(number);
        }

        // A static member has restarted with a new member id. Its predecessor must have said that it has stopped,
        // except in the classic protocol, where a static member sends no LeaveGroup.
        if let Some(number) = by_instance_id {
            let predecessor = &self.members[&number];
            let may_be_replaced = predecessor.epoch == Heartbeat::PAUSE || predecessor.classic.is_some();
            return if may_be_replaced { Ok(number) } else { Err(KafkaError::UnreleasedInstanceId) };
        }

        if self.members.len() >= limits.members {
            return Err(KafkaError::GroupMaxSizeReached(limits.members));
        }
        Ok(unused)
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

        if member.classic.is_none() && (heartbeat.epoch == member.epoch || has_missed_a_response()) {
            Ok(number)
        } else {
            Err(KafkaError::FencedMemberEpoch)
        }
    }

    fn depart(&mut self, heartbeat: &Heartbeat, bounds: Bounds<'_>) -> Result<HeartbeatReply, KafkaError> {
        let number = heartbeat.identity.find(self.identities())?;
        if heartbeat.epoch == Heartbeat::PAUSE && self.members[&number].classic.is_none() {
            self.members.update(number, |member| member.epoch = Heartbeat::PAUSE);
            self.release_revoked(number);
        } else {
            self.remove(number);
            self.start_epoch(bounds);
            let drops_all = true;
            self.drop_stale_targets(number, drops_all, bounds);
        }
        Ok(HeartbeatReply { epoch: heartbeat.epoch, assignment: None })
    }

    /// Moves a member towards its targets.
    ///
    /// Two members must never read one partition. So a member first confirms that it has given up the partitions that
    /// have another target. Only then does the member take its free targets and reach the group's epoch.
    fn reconcile(&mut self, number: MemberId, heartbeat: &Heartbeat) {
        // Finish the revocation that an earlier heartbeat has started.
        if self.may_still_read_revoked(number, heartbeat) {
            return;
        }
        self.release_revoked(number);

        // Start the next revocation. This heartbeat may show that those partitions are given up already.
        self.revoke_lost_targets(number);
        if self.may_still_read_revoked(number, heartbeat) {
            return;
        }
        self.release_revoked(number);

        self.take_free_targets(number);
        let epoch = self.epoch;
        if self.members[&number].epoch != epoch {
            self.members.update(number, |member| {
                member.previous_epoch = member.epoch;
                member.epoch = epoch;
            });
        }
    }

    /// Whether a member must give up partitions, and this heartbeat does not confirm that it has.
    fn may_still_read_revoked(&self, number: MemberId, heartbeat: &Heartbeat) -> bool {
        self.is_revoking(number) && !heartbeat.disowns(self.revoking(number))
    }

    fn revoke_lost_targets(&mut self, number: MemberId) {
        self.change_slots(number, |slot| {
            (slot.target != Some(number)).then_some(AssignmentSlot { is_revoking: true, ..slot })
        });
    }

    fn take_free_targets(&mut self, number: MemberId) {
        let since_epoch = self.epoch;
        self.change_slots(number, |slot| {
            slot.owner.is_none().then_some(AssignmentSlot { owner: Some(number), since_epoch, ..slot })
        });
    }

    fn reply(&self, number: MemberId) -> HeartbeatReply {
        let assignment = Some(self.assignment(number).copied().collect());
        HeartbeatReply { epoch: self.members[&number].epoch, assignment }
    }

    /// Removes members, and returns the result for each.
    pub(super) fn leave(&mut self, leaving: &[Identity], bounds: Bounds<'_>) -> Vec<Result<(), KafkaError>> {
        let mut results = Vec::new();
        let mut removed = Vec::new();
        for identity in leaving {
            match identity.find_leaving(self.identities()) {
                Ok(number) => {
                    self.remove(number);
                    removed.push(number);
                    results.push(Ok(()));
                }
                Err(error) => results.push(Err(error)),
            }
        }

        if !removed.is_empty() {
            self.start_epoch(bounds);
        }
        let drops_all = true;
        for number in removed {
            self.drop_stale_targets(number, drops_all, bounds);
        }
        results
    }

    fn remove(&mut self, number: MemberId) {
        self.members.set(number, None);
        self.change_slots(number, |slot| (slot.owner == Some(number)).then(|| slot.released()));
    }

    pub(super) fn clear(&mut self) {
        if !self.members.is_empty() {
            *self = Self { epoch: successor(self.epoch), follows_canary: self.follows_canary, ..Self::default() };
        }
    }

    fn release_revoked(&mut self, number: MemberId) {
        self.change_slots(number, |slot| (slot.owner == Some(number) && slot.is_revoking).then(|| slot.released()));
    }

    /// Replaces each of a member's slots for which `change` returns a new value.
    fn change_slots(&mut self, number: MemberId, change: impl Fn(AssignmentSlot) -> Option<AssignmentSlot>) {
        let changed = self.slots_of(number).filter_map(|(key, slot)| Some((*key, change(*slot)?))).collect();
        self.set_slots(changed);
    }

    fn set_slots(&mut self, slots: Vec<(PartitionKey, AssignmentSlot)>) {
        for (key, slot) in slots {
            self.slots.set(key, (slot.owner.is_some() || slot.target.is_some()).then_some(slot));
        }
    }

    /// Starts an epoch after a change of members. A large group keeps its stale targets until the coordinator proposes
    /// `Command::Assign`, so that many joins cost one run of the assignor.
    pub(super) fn start_epoch(&mut self, bounds: Bounds<'_>) {
        self.has_stale_targets = true;
        if self.members.len() <= bounds.limits.members_assigned_at_once {
            self.set_targets(bounds);
        }
        self.epoch = successor(self.epoch);
    }

    /// While the group waits for new targets, takes from a member the targets in topics that the member does not
    /// subscribe to, or `all` targets.
    fn drop_stale_targets(&mut self, number: MemberId, all: bool, bounds: Bounds<'_>) {
        if !self.has_stale_targets {
            return;
        }

        let member = self.members.get(&number).filter(|_| !all);
        let keeps = |key: &PartitionKey| {
            member.zip(bounds.topics.get(&key.topic)).is_some_and(|(member, topic)| member.subscribes(&topic.name))
        };
        let lost = self.slots_of(number).filter(|(key, slot)| slot.target == Some(number) && !keeps(key));
        let changed = lost.map(|(key, slot)| (*key, AssignmentSlot { target: None, ..*slot })).collect();
        self.set_slots(changed);
    }

    /// Starts an epoch if the topics, the canary or the members call for other targets, and returns whether they do.
    pub(in crate::group) fn follow_topics(&mut self, bounds: Bounds<'_>) -> bool {
        let has_changed = self.set_targets(bounds);
        if has_changed {
            self.epoch = successor(self.epoch);
        }
        has_changed
    }

    fn set_targets(&mut self, bounds: Bounds<'_>) -> bool {
        let mut targets = assignors::targets(self, bounds);
        let mut changed = Vec::new();
        for (key, slot) in self.slots.iter() {
            let target = targets.remove(key);
            if target != slot.target {
                changed.push((*key, AssignmentSlot { target, ..*slot }));
            }
        }

        let new = targets.into_iter().take(bounds.free_bytes / SLOT_BYTES);
        changed.extend(
            new.map(|(key, target)| (key, AssignmentSlot { target: Some(target), ..AssignmentSlot::default() })),
        );

        let has_changed = !changed.is_empty();
        self.set_slots(changed);
        self.has_stale_targets = false;
        has_changed
    }

    /// Checks a commit. A member that has yet to learn its epoch may commit the partitions that it has had since.
    pub(super) fn check_commit(
        &self,
        committer: &Committer,
        mut keys: impl Iterator<Item = PartitionKey>,
    ) -> Result<(), KafkaError> {
        let number = Identity { instance_id: None, ..committer.identity.clone() }.find(self.identities())?;
        let is_classic = self.members[&number].classic.is_some();
        if !committer.has_epoch && !is_classic {
            return Err(KafkaError::UnsupportedVersion);
        }

        let sent = committer.generation;
        let epoch = self.members[&number].epoch;
        let has_kept = |key| self.slots.get(&key).is_some_and(|it| it.owner == Some(number) && it.since_epoch <= sent);
        if sent > 0 && (sent == epoch || (sent < epoch && keys.all(has_kept))) {
            Ok(())
        } else if is_classic {
            Err(KafkaError::IllegalGeneration)
        } else {
            Err(KafkaError::StaleMemberEpoch)
        }
    }

    fn revoking(&self, number: MemberId) -> impl Iterator<Item = &PartitionKey> {
        self.slots_of(number)
            .filter(move |(_, slot)| slot.owner == Some(number) && slot.is_revoking)
            .map(|(key, _)| key)
    }

    pub(super) fn is_revoking(&self, number: MemberId) -> bool {
        self.revoking(number).next().is_some()
    }

    pub(super) fn identities(&self) -> &Identities {
        &self.members.index().identities
    }

    pub(super) fn bytes(&self) -> usize {
        GROUP_BYTES + self.members.index().bytes + self.slots.len() * SLOT_BYTES
    }

    /// Whether a decoded group keeps the invariants.
    pub(super) fn is_consistent(&self) -> bool {
        self.slots.values().all(|slot| {
            let mut members = slot.owner.iter().chain(&slot.target).peekable();
            members.peek().is_some() && members.all(|number| self.members.contains_key(number))
        })
    }
}

fields!(AssignmentSlot { target, owner, since_epoch, is_revoking });
