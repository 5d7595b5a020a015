//! An operator's edits of a group. All of them need at least feature level 12.
//!
//! The state beside a committed offset is opaque to the shard. So the coordinator computes an edited commit, and the
//! shard stores it by compare-and-swap. A partition's *reader* is the member that holds the partition or, in a queue,
//! the partition's leader. The reader commits under a claim.

use std::collections::BTreeMap;

use busbar_proto::{ClaimId, CommitNumber, ErrorCode, GroupName, Refusal};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::{
    Committed, GroupShard, Loss, Outcome, PartitionKey, ResetEntry, TopicView, active, filter, loss,
    offsets::{check_committed, reset},
    state::GROUP_BYTES,
};

/// An operator's change of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Creates an empty group, unless the group exists.
    Create {
        /// The group.
        group: GroupName,
        /// The proposer's time, from which the group's expiry counts.
        now_ms: i64,
    },
    /// Replaces one partition's commit, and makes the partition's reader restart from the new commit.
    Replace(ReplaceCommit),
    /// Lets the time until the group expires start again. Needs feature level 13.
    PostponeExpiry {
        /// The group.
        group: GroupName,
        /// The proposer's time.
        now_ms: i64,
    },
    /// Like [`Command::Reset`](super::Command::Reset), but some partitions keep unfinished records. Needs feature
    /// level 14.
    Rewind {
        /// The group.
        group: GroupName,
        /// The entries, applied atomically.
        entries: Vec<ResetEntry>,
        /// Commits that are stored in place of an entry's offset. No compare-and-swap guards them: a state that a newer
        /// commit has overtaken only repeats some more records.
        kept: BTreeMap<PartitionKey, Committed>,
        /// Reset even if the group has members.
        force: bool,
        /// The proposer's view of the entries' topics.
        topics: TopicView,
    },
    /// Deletes a group, unless it was used since the proposer chose it. Needs feature level 14.
    Expire {
        /// The group.
        group: GroupName,
        /// The group must have had no member since before this time.
        before_ms: i64,
        /// Whether the group must have no offsets and no chosen filter. A reset sets offsets and no time.
        only_if_empty: bool,
    },
    /// Stores a group's filter, and creates the group if needed. Needs feature level 14.
    SetFilter {
        /// The group.
        group: GroupName,
        /// The filter's canonical text, which is empty for all records.
        text: String,
        /// The proposer's time, from which the group's expiry counts.
        now_ms: i64,
    },
    /// Stores what a trim or retention has taken from a group. The coordinator proposes it. Needs feature level 15.
    RecordLosses {
        /// The group.
        group: GroupName,
        /// Each partition's whole loss, which replaces one that has an earlier end.
        losses: BTreeMap<PartitionKey, Loss>,
    },
}

/// The arguments of [`Edit::Replace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaceCommit {
    /// The group.
    pub group: GroupName,
    /// The partition.
    pub key: PartitionKey,
    /// The [`Committed::digest`] of the commit from which the new one is derived.
    pub expected: Bytes,
    /// The new commit.
    pub committed: Committed,
    /// Replace even if the group has Kafka members, which must then all join again.
    pub force: bool,
}

fields!(ResetEntry { key, offset });
fields!(ReplaceCommit { group, key, expected, committed, force });
variants!(Edit {
    1 => Create { group, now_ms },
    2 => Replace(replacement),
    3 => PostponeExpiry { group, now_ms },
    4 => Rewind { group, entries, kept, force, topics },
    5 => Expire { group, before_ms, only_if_empty },
    6 => SetFilter { group, text, now_ms },
    7 => RecordLosses { group, losses },
});

impl Committed {
    /// Identifies the offset and the state. A command has no room for two of a queue's largest states.
    pub fn digest(&self) -> Bytes {
        let mut hasher = Sha256::new();
        hasher.update(self.offset.get().to_le_bytes());
        hasher.update(&self.state);
        Bytes::copy_from_slice(&hasher.finalize())
    }
}

pub(super) fn apply(shard: &mut GroupShard, edit: Edit) -> Result<Outcome, Refusal> {
    match edit {
        Edit::Create { group, now_ms } => create(shard, &group, now_ms),
        Edit::Replace(replacement) => replace(shard, replacement),
        Edit::SetFilter { group, text, now_ms } => filter::set(shard, &group, text, now_ms),
        Edit::RecordLosses { group, losses } => loss::record(shard, &group, losses),
        Edit::Rewind { group, entries, kept, force, topics } => reset(shard, &group, &entries, &kept, force, &topics),
        Edit::PostponeExpiry { group, now_ms } => {
            shard.require(&group)?;
            shard.change(&group, |group, _| group.idle_since_ms = group.idle_since_ms.max(now_ms));
            Ok(Outcome::Edited)
        }
        Edit::Expire { group: name, before_ms, only_if_empty } => {
            let is_due = shard.group(&name).is_some_and(|group| {
                group.is_idle() && group.idle_since_ms < before_ms && (!only_if_empty || group.is_empty())
            });
            if is_due {
                shard.remove_group(&name);
            }
            Ok(Outcome::IdleRemoved(is_due.into()))
        }
    }
}

fn create(shard: &mut GroupShard, name: &GroupName, now_ms: i64) -> Result<Outcome, Refusal> {
    if shard.group(name).is_none() {
        shard.check_room_for(name)?;
        shard.check_capacity(GROUP_BYTES + name.as_str().len())?;

        shard.ensure_group(name);
        shard.change(name, |group, _| group.idle_since_ms = now_ms);
    }
    Ok(Outcome::Edited)
}

fn replace(shard: &mut GroupShard, replacement: ReplaceCommit) -> Result<Outcome, Refusal> {
    let ReplaceCommit { group: name, key, expected, committed, force } = replacement;
    let group = shard.require(&name)?;
    let is_kafka = group.kafka().is_some();
    if is_kafka && group.member_count() > 0 && !force {
        return Err(active(&name, group.member_count(), "stop these Kafka clients first, or force them to join again"));
    }

    // The transaction's commit would undo the edit, and dropping its offsets would repeat its work.
    if group.pending.contains_key(&key) {
        return Err(ErrorCode::ConcurrentTransactions.refusal("an open transaction has offsets for this partition"));
    }

    let Some(current) = group.partitions.get(&key).and_then(|position| position.committed.clone()) else {
        return Ok(Outcome::EditOutdated);
    };
    if current.digest() != expected {
        // A busy reader always has a commit in flight, which would outdate every attempt. Fencing the reader lets the
        // next attempt through. A Kafka group's new commit has moved its offset, so that group is not stuck.
        if !is_kafka {
            restart_from(shard, &name, key, current);
        }
        return Ok(Outcome::EditOutdated);
    }

    check_committed(&committed, group.state_bytes_max())?;
    shard.check_offsets_fit(&name, committed.state.len().saturating_sub(current.state.len()))?;

    restart_from(shard, &name, key, committed);
    Ok(Outcome::Edited)
}

/// Stores a commit, and ends the reader's claim so that the reader can't overwrite the commit from its memory.
///
/// The claim 0 fences a queue's reader, whose commits must have the claim of the stored commit. `restart_readers` gives
/// a held partition a new claim, and removes all Kafka members so that they join and read the offsets again.
fn restart_from(shard: &mut GroupShard, name: &GroupName, key: PartitionKey, committed: Committed) {
    shard.change(name, |group, _| {
        group.set_committed(key, committed, (ClaimId::new(0), CommitNumber::new(0)));
        group.restart_readers(std::iter::once(key));
    });
}
