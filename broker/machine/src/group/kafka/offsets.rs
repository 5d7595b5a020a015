//! The offsets that Kafka clients commit. Unlike a native commit, one may go backwards or beyond the log's end, and
//! needs no member while the group has none.
//!
//! Invariant: while a group has members, only a member in the current generation or epoch commits, or a
//! transaction that names no member.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{ClaimId, CommitNumber, GroupName, Offset, limits};
use bytes::Bytes;

use super::{
    ClassicGroup, Identity, KafkaError, KafkaGroup, OFFSET_METADATA_BYTES_MAX, Phase, Reply,
    apply::{check_room, store},
    embedded,
};
use crate::{
    group::{
        Committed, Group, GroupShard, PartitionKey, Position,
        pending::{self, Pending},
        state::{OFFSETS_BYTES_MAX, POSITION_BYTES},
    },
    transaction::TransactionRef,
};

/// Upper bound on the encoded size of an [`OffsetMetadata`] and its key, without its text.
const METADATA_BYTES: usize = 32;

/// The sender of a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committer {
    /// The sender's ids, if it is a member.
    pub identity: Identity,
    /// The sender's generation or member epoch; negative without a member.
    pub generation: i32,
    /// Whether the request's version allows for a member epoch.
    pub has_epoch: bool,
}

/// What a Kafka client stores beside an offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetMetadata {
    /// The leader epoch of the last record that it has read, or -1.
    pub leader_epoch: i32,
    /// The client's own text.
    pub text: String,
}

impl Default for OffsetMetadata {
    fn default() -> Self {
        Self { leader_epoch: -1, text: String::new() }
    }
}

impl OffsetMetadata {
    pub(in crate::group) fn bytes(&self) -> usize {
        METADATA_BYTES + self.text.len()
    }
}

/// The commit for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetEntry {
    /// The partition.
    pub key: PartitionKey,
    /// The next offset to read. `None` removes the committed one.
    pub offset: Option<Offset>,
    /// What is stored beside the offset.
    pub metadata: Option<OffsetMetadata>,
}

fields!(Committer { identity, generation, has_epoch });
fields!(OffsetMetadata { leader_epoch, text });
fields!(OffsetEntry { key, offset, metadata });

/// Commits all `entries` or none, and creates the group if needed. With a `transaction`, the offsets stay pending until
/// the transaction's marker arrives. `negative` has the values that a client has committed in place of offsets, such as
/// -2.
pub(super) fn commit(
    shard: &mut GroupShard,
    name: &GroupName,
    committer: &Committer,
    entries: Vec<OffsetEntry>,
    negative: &BTreeMap<PartitionKey, i64>,
    now_ms: i64,
    transaction: Option<TransactionRef>,
) -> Result<Reply, KafkaError> {
    let entries: BTreeMap<PartitionKey, OffsetEntry> = entries.into_iter().map(|entry| (entry.key, entry)).collect();
    let group = shard.groups.get(name);
    check_committer(group, committer, &entries, transaction.is_some())?;
    if entries.keys().any(|key| !shard.topics.contains_key(&key.topic)) {
        return Err(KafkaError::StaleTopics);
    }

    // The entries are checked with or without a transaction. Pending offsets replace nothing, so they count in full.
    let mut added_bytes = checked_growth(group, &entries, negative)?;
    let mut staged = Vec::new();
    if transaction.is_some() {
        for (key, entry) in &entries {
            staged.push((*key, Pending::Kafka { entry: entry.clone(), negative: negative.get(key).copied(), now_ms }));
        }
        added_bytes = staged.iter().map(|(_, pending)| pending.bytes()).sum();
    }

    // Only a new group becomes a Kafka group. A native one stays native.
    let new_group = group.is_none().then(|| KafkaGroup::Classic(ClassicGroup::default()));
    check_room(shard, name, added_bytes + new_group.as_ref().map_or(0, KafkaGroup::bytes))?;
    if added_bytes > group.map_or(OFFSETS_BYTES_MAX, Group::room_for_offsets) {
        return Err(KafkaError::LimitReached("a group's offsets and their metadata exceed 12 MiB"));
    }

    if let Some(new_group) = new_group {
        store(shard, name, new_group, now_ms);
    }

    shard.change(name, |group, _| {
        group.idle_since_ms = now_ms;
        if let Some(transaction) = transaction {
            return pending::stage(group, transaction, staged);
        }
        for (key, entry) in entries {
            // Drop the older offsets of open transactions, whose markers would overwrite this commit.
            group.take_pending(key);
            set_offset(group, entry, negative.get(&key).copied(), now_ms);
        }
    });
    Ok(Reply::Done)
}

/// Stores or removes a checked offset, for a commit or a transaction's marker. The claim and the commit number order
/// the commits of native members. A Kafka commit has neither, and stores 0 for both.
pub(in crate::group) fn set_offset(group: &mut Group, entry: OffsetEntry, negative: Option<i64>, now_ms: i64) {
    let OffsetEntry { key, offset, metadata } = entry;
    let Some(offset) = offset else {
        group.remove_position(key);
        if negative.is_some() {
            group.position(key).negative_offset = negative;
            group.set_metadata(key, Some(metadata.unwrap_or_default()));
        }
        return;
    };

    // The client does not send its record's time. The record is no newer than the first commit after it.
    let same = group.position(key).committed.as_ref().filter(|committed| committed.offset == offset);
    let record_time_ms = same.map_or(now_ms, |committed| committed.record_time_ms);
    let committed = Committed { offset, state: Bytes::new(), record_time_ms };
    group.set_committed(key, committed, (ClaimId::new(0), CommitNumber::new(0)));
    group.set_metadata(key, metadata);
    // A Kafka client may commit any offset, so the group has not read all that lies below it.
    group.set_passes(key, Vec::new());
}

fn check_committer(
    group: Option<&Group>,
    committer: &Committer,
    entries: &BTreeMap<PartitionKey, OffsetEntry>,
    is_transactional: bool,
) -> Result<(), KafkaError> {
    // Before KIP-447 a transaction names no member, and only its producer's epoch fences it.
    let Identity { member_id, instance_id } = &committer.identity;
    let is_unnamed = is_transactional && member_id.is_empty() && instance_id.is_none();
    let is_open = |group: &Group| group.member_count() == 0 || (is_unnamed && group.kafka().is_some());
    if committer.generation < 0 && group.is_none_or(is_open) {
        return Ok(());
    }

    let missing = if committer.has_epoch { KafkaError::GroupIdNotFound } else { KafkaError::IllegalGeneration };
    match group.ok_or(missing)?.kafka().ok_or(KafkaError::UnknownMemberId)? {
        KafkaGroup::Consumer(consumer) => consumer.check_commit(committer, entries.keys().copied()),
        KafkaGroup::Classic(classic) => {
            classic.check_member(&committer.identity, committer.generation)?;
            // A member commits before it joins again, but not before it has its new assignment.
            if classic.phase == Phase::Syncing && !is_transactional {
                Err(KafkaError::RebalanceInProgress)
            } else {
                Ok(())
            }
        }
    }
}

/// Checks the entries' sizes and the group's number of partitions. Returns the bytes that storing the entries adds.
fn checked_growth(
    group: Option<&Group>,
    entries: &BTreeMap<PartitionKey, OffsetEntry>,
    negative: &BTreeMap<PartitionKey, i64>,
) -> Result<usize, KafkaError> {
    let mut bytes_before = 0;
    let mut bytes_after = 0;
    let mut new_partitions = 0;
    for entry in entries.values() {
        let is_too_long = entry.metadata.as_ref().is_some_and(|it| it.text.len() > OFFSET_METADATA_BYTES_MAX);
        if is_too_long || entry.offset.is_some_and(|offset| i64::try_from(offset.get()).is_err()) {
            return Err(KafkaError::LimitReached("an offset or its metadata is too large"));
        }
        let position = group.and_then(|group| group.partitions.get(&entry.key));
        bytes_before += position.map_or(0, Position::bytes);

        let is_removal = entry.offset.is_none() && !negative.contains_key(&entry.key);
        if is_removal {
            continue;
        }
        // A negative value is always stored with metadata.
        let default_metadata_bytes = if entry.offset.is_some() { 0 } else { METADATA_BYTES };
        bytes_after += POSITION_BYTES + entry.metadata.as_ref().map_or(default_metadata_bytes, OffsetMetadata::bytes);
        new_partitions += usize::from(position.is_none());
    }

    // A partition with only a pending offset has reserved its place.
    let other_partitions = |group: &Group| {
        let is_only_pending = |key: &&PartitionKey| !group.partitions.contains_key(key) && !entries.contains_key(key);
        group.partitions.len() + group.pending.keys().filter(is_only_pending).count()
    };
    if new_partitions > 0 && group.map_or(0, other_partitions) + new_partitions > limits::GROUP_PARTITIONS_MAX {
        return Err(KafkaError::LimitReached("a group has offsets in at most 10,000 partitions"));
    }
    Ok(bytes_after.saturating_sub(bytes_before))
}

/// Deletes the offsets of topics that no member subscribes to.
pub(super) fn delete(
    shard: &mut GroupShard,
    name: &GroupName,
    keys: &BTreeSet<PartitionKey>,
) -> Result<Reply, KafkaError> {
    let group = shard.groups.get(name).ok_or(KafkaError::GroupIdNotFound)?;
    let subscribed: BTreeSet<String> = match group.kafka() {
        Some(KafkaGroup::Classic(classic)) if !classic.members.is_empty() => {
            // Unless the members' metadata can be read, any topic may be in use.
            let protocols = classic.members.values().flat_map(|member| &member.join.protocols);
            let topics: Option<Vec<_>> = protocols.map(|protocol| embedded::topics(&protocol.metadata)).collect();
            let topics = topics.filter(|_| classic.protocol_type == embedded::CONSUMER);
            topics.ok_or(KafkaError::NonEmptyGroup)?.into_iter().flatten().collect()
        }
        _ => group.subscriptions().map(ToString::to_string).collect(),
    };

    let has_level_15 = shard.limits.has_level_15;
    let results = shard.change(name, |group, topics| {
        let delete = |key: &PartitionKey| {
            if topics.get(&key.topic).is_some_and(|topic| subscribed.contains(topic.name.as_str()))
                || group.partitions.get(key).is_some_and(|position| position.holder.is_some())
            {
                return Err(KafkaError::GroupSubscribedToTopic);
            }
            if has_level_15 {
                group.note_offset_deletion(key.topic);
            }
            group.remove_position(*key);
            group.take_pending(*key);
            Ok(())
        };
        keys.iter().map(delete).collect()
    });
    Ok(Reply::Each(results.unwrap_or_default()))
}
