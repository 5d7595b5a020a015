//! Committed offsets: commit, reset, and deletion of groups.

use busbar_planted::{Bug, planted};
use busbar_proto::{ClaimId, CommitNumber, GroupName, MemberId, Offset, Reason, Refusal, limits};

use super::{
    Command, CommitEntry, Committed, Group, GroupShard, IndexEntry, Membership, Outcome, PartitionKey, ResetEntry,
    TopicView, refusal,
    state::{OFFSETS_BYTES_MAX, POSITION_BYTES},
};

/// The largest offset that a log can have.
const OFFSET_MAX: u64 = i64::MAX as u64;

impl GroupShard {
    pub(super) fn commit(
        &mut self,
        name: &GroupName,
        member: MemberId,
        number: CommitNumber,
        entries: Vec<CommitEntry>,
    ) -> Result<Outcome, Refusal> {
        self.require_member(name, member)?;
        let results = entries.into_iter().map(|entry| self.commit_one(name, member, number, entry));
        Ok(Outcome::Committed(results.collect()))
    }

    fn commit_one(
        &mut self,
        name: &GroupName,
        member: MemberId,
        number: CommitNumber,
        entry: CommitEntry,
    ) -> Result<(), Refusal> {
        if let Some(grown) = self.check_commit(name, member, number, &entry)? {
            self.check_offsets_fit(name, grown)?;
            let CommitEntry { held, committed } = entry;
            self.change(name, |group, _| group.set_committed(held.key, committed, (held.claim, number)));
        }
        Ok(())
    }

    /// The bytes that a valid commit adds; `None` if it is to be ignored.
    pub(super) fn check_commit(
        &self,
        name: &GroupName,
        member: MemberId,
        number: CommitNumber,
        entry: &CommitEntry,
    ) -> Result<Option<usize>, Refusal> {
        let CommitEntry { held, committed } = entry;
        let group = self.require(name)?;
        let position =
            group.partitions.get(&held.key).filter(|_| group.holds(member, held) || planted(Bug::StaleCommit));
        let Some(position) = position else {
            let message = format!(
                "claim {} to partition {} of topic {} is stale: the partition was reassigned, drop its local state",
                held.claim, held.key.partition, held.key.topic
            );
            return Err(refusal(Reason::StaleClaim, message));
        };
        // A delayed commit. Ignore it even at the same offset, because its state is older than the stored one.
        if number.get() > 0 && position.committed_claim == held.claim && position.committed_number >= number {
            return Ok(None);
        }
        check_committed(committed, limits::COMMIT_STATE_BYTES_MAX)?;
        let before = position.committed.as_ref();
        if let Some(before) = before.filter(|_| position.committed_claim == held.claim)
            && committed.offset < before.offset
        {
            let message = format!(
                "offset {} is below {}, which is already committed: only a reset moves a group backwards",
                committed.offset, before.offset
            );
            return Err(refusal(Reason::OffsetOutOfRange, message));
        }
        Ok(Some(committed.state.len().saturating_sub(before.map_or(0, |before| before.state.len()))))
    }

    pub(super) fn check_offsets_fit(&self, name: &GroupName, grown: usize) -> Result<(), Refusal> {
        if grown > 0 {
            self.check_capacity(grown)?;
        }
        if grown > self.require(name)?.room_for_offsets() {
            let message = format!(
                "the offsets of group '{name}' would exceed {OFFSETS_BYTES_MAX} bytes: keep less state beside them"
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(())
    }

    pub(super) fn reset(
        &mut self,
        name: &GroupName,
        entries: &[ResetEntry],
        force: bool,
        seen: &TopicView,
    ) -> Result<Outcome, Refusal> {
        self.check_view(seen)?;
        let group = self.require(name)?;
        if group.member_count() > 0 && !force {
            return Err(active(name, group.member_count(), "stop them first, or force it"));
        }
        let new = entries.iter().filter(|entry| !group.partitions.contains_key(&entry.key)).count();
        if group.partitions.len() + new > limits::GROUP_PARTITIONS_MAX {
            let message = format!("group '{name}' may have at most {} partitions", limits::GROUP_PARTITIONS_MAX);
            return Err(refusal(Reason::LimitReached, message));
        }
        let topics: usize = seen.known.iter().map(|topic| topic.name.as_str().len() + 32).sum();
        self.check_capacity(new * POSITION_BYTES + topics)?;
        for entry in entries {
            self.check_target(entry, seen)?;
        }
        self.apply_view(seen);
        self.change(name, |group, _| {
            for ResetEntry { key, offset } in entries {
                let committed = Committed { offset: *offset, state: bytes::Bytes::new(), record_time_ms: 0 };
                group.take_pending(*key);
                group.set_committed(*key, committed, (ClaimId::new(0), CommitNumber::new(0)));
            }
            group.restart_readers(entries.iter().map(|entry| entry.key));
        });
        Ok(Outcome::Reset)
    }

    pub(super) fn check_target(&self, entry: &ResetEntry, seen: &TopicView) -> Result<(), Refusal> {
        let PartitionKey { topic, partition } = entry.key;
        let updated = seen.known.iter().find(|known| known.id == topic).map(|known| known.partitions);
        let known = updated.or_else(|| self.topics.get(&topic).map(|known| known.partitions));
        match known.filter(|_| !seen.gone.contains(&topic)) {
            None => Err(refusal(Reason::UnknownTopic, format!("no topic has the id {topic}"))),
            Some(partitions) if partition.get() >= partitions => {
                let message =
                    format!("topic {topic} has {partitions} partitions, so partition {partition} does not exist");
                Err(refusal(Reason::UnknownPartition, message))
            }
            Some(_) => check_offset(entry.offset),
        }
    }

    pub(super) fn delete(&mut self, name: &GroupName) -> Result<Outcome, Refusal> {
        let members = self.require(name)?.member_count();
        if members > 0 {
            return Err(active(name, members, "stop them first"));
        }
        self.remove_group(name);
        Ok(Outcome::Deleted)
    }

    /// Deletes the groups that have had no member since before `before_ms`.
    pub(super) fn remove_idle(&mut self, before_ms: i64) -> Outcome {
        let idle: Vec<GroupName> = self.names_idle_before(before_ms).cloned().collect();
        for name in &idle {
            self.remove_group(name);
        }
        Outcome::IdleRemoved(idle.len())
    }

    /// The groups that have had no member since before `before_ms`, oldest first.
    pub fn names_idle_before(&self, before_ms: i64) -> impl Iterator<Item = &GroupName> {
        self.index.occupancy.idle_before(before_ms)
    }

    /// The command that deletes idle groups, if there are any.
    pub fn idle_before(&self, before_ms: i64) -> Option<Command> {
        self.names_idle_before(before_ms).next().map(|_| Command::RemoveIdle { before_ms })
    }

    pub(super) fn remove_group(&mut self, name: &GroupName) {
        if let Some(gone) = self.groups.remove(name) {
            self.index.remove(name, IndexEntry::of(&gone));
            self.bytes -= gone.bytes();
            self.changes += 1;
            self.claim_floor = self.claim_floor.max(gone.last_claim);
        }
    }
}

impl Group {
    /// Makes the members read the offsets of these partitions again.
    pub(super) fn restart_readers(&mut self, keys: impl Iterator<Item = PartitionKey>) {
        let is_held = |key: &PartitionKey| self.partitions.get(key).is_some_and(|held| held.holder.is_some());
        let held: Vec<PartitionKey> = keys.filter(is_held).collect();
        self.free(&held);
        // A Kafka member reads its offsets only when it gets a partition.
        if let Some(mut kafka) = self.kafka().filter(|kafka| kafka.member_count() > 0).cloned() {
            kafka.clear();
            self.set_membership(Membership::Kafka(kafka));
            // A reset has no time. The coordinator gives the group one.
            self.idle_since_ms = i64::MAX;
        }
    }
}

/// Checks the offset's range and the state's size.
///
/// # Errors
/// [`Reason::OffsetOutOfRange`], [`Reason::InvalidArgument`].
pub(super) fn check_committed(committed: &Committed, most: usize) -> Result<(), Refusal> {
    check_offset(committed.offset)?;
    let found = committed.state.len();
    if found > most {
        let message = format!("the state beside an offset has {found} bytes, at most {most} are allowed");
        return Err(refusal(Reason::InvalidArgument, message));
    }
    Ok(())
}

fn check_offset(offset: Offset) -> Result<(), Refusal> {
    match offset.get() <= OFFSET_MAX {
        true => Ok(()),
        false => Err(refusal(
            Reason::OffsetOutOfRange,
            format!("{offset} is not a valid offset: the largest is {OFFSET_MAX}"),
        )),
    }
}

fn active(name: &GroupName, members: usize, advice: &str) -> Refusal {
    refusal(Reason::GroupActive, format!("group '{name}' has members ({members}): {advice}"))
}
