//! Commits, fetches and deletes the offsets of a group for Kafka clients, which name partitions by their topic's name.
//!
//! Offsets are stored in the group's shard, and topics in the catalog. On one node, either may lag behind the other.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_machine::{
    catalog::{Access, Catalog, Operation, TopicKind},
    group::{
        Group, GroupShard, PartitionKey, Position,
        kafka::{
            Change, Committer, Identity, KafkaError, OFFSET_METADATA_BYTES_MAX, OffsetEntry, OffsetMetadata, Reply,
        },
    },
};
use busbar_macros::boxed;
use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, PartitionId, Reason, Refusal, TopicId};

use super::{
    GroupError, KafkaGroups,
    led_group::{LedGroup, unexpected},
};
use crate::{
    cluster::{
        losses,
        read_barrier::ReadWait,
        shard_topics::{show_undeleted, topic_updates},
    },
    controller::transactions::handover,
    groups::shard::no_leader,
    service::{
        RequestContext,
        audit::Changes,
        authorization::topics::is_visible,
        groups::{offset_changes::OffsetChanges, stored_offsets::require_resettable},
        transactions::InTransaction,
        validate,
    },
};

/// How long a commit waits for its topics to appear in the local catalog. They may have just been created.
const TOPIC_WAIT: Duration = Duration::from_millis(500);

/// A committed offset as Kafka clients see it.
#[derive(Clone, Debug)]
pub struct KafkaOffset {
    /// -1 if nothing is committed.
    pub offset: i64,
    pub metadata: OffsetMetadata,
}

impl KafkaOffset {
    pub fn of(position: Option<&Position>) -> Self {
        let offset = position.and_then(|position| i64::try_from(position.committed.as_ref()?.offset.get()).ok());
        let offset = offset.or_else(|| position?.negative_offset);
        let metadata = position.and_then(|position| position.metadata.clone());
        Self { offset: offset.unwrap_or(-1), metadata: metadata.unwrap_or_default() }
    }
}

/// Partitions by their topic's name, each with a value.
pub type ByTopic<T> = Vec<(String, Vec<(i32, T)>)>;

/// The result for each partition of a request, in order.
pub type Results<T> = ByTopic<Result<T, GroupError>>;

/// Replaces each partition's value. `map` gets the topic, the partition's number and the value.
fn map<T, U>(topics: ByTopic<T>, mut map: impl FnMut(&str, i32, T) -> U) -> ByTopic<U> {
    let map_topic = |(topic, partitions): (String, Vec<(i32, T)>)| {
        let partitions = partitions.into_iter().map(|(number, value)| (number, map(&topic, number, value))).collect();
        (topic, partitions)
    };
    topics.into_iter().map(map_topic).collect()
}

fn accepted<T>(results: &Results<T>) -> impl Iterator<Item = &T> {
    results.iter().flat_map(|(_, partitions)| partitions).filter_map(|(_, result)| result.as_ref().ok())
}

/// The topics in which some partition has not failed.
fn accepted_topics<T>(results: &Results<T>) -> impl Iterator<Item = &str> {
    let accepted = results.iter().filter(|(_, partitions)| partitions.iter().any(|(_, result)| result.is_ok()));
    accepted.map(|(topic, _)| topic.as_str())
}

/// Fails the partitions of the topics on which the caller lacks a right.
async fn authorize<T>(
    led: &LedGroup<'_>,
    topics: ByTopic<T>,
    access: fn(&str) -> Access<'_>,
) -> Result<Results<T>, GroupError> {
    let authorizer = &led.groups.authorizer;
    let mut denied = BTreeSet::new();
    for (topic, _) in &topics {
        // Confirming a denial takes time, and one confirmation brings all rules up to date.
        let checked = if denied.is_empty() {
            authorizer.require(led.context, access(topic)).await
        } else {
            authorizer.authorize(led.context, access(topic))
        };
        match checked {
            Err(refusal) if refusal.denies_access() => drop(denied.insert(topic.clone())),
            checked => checked?,
        }
    }

    Ok(map(topics, |topic, _, value| if denied.contains(topic) { Err(GroupError::TopicDenied) } else { Ok(value) }))
}

fn resolve(catalog: &Catalog, topic: &str, partition: i32) -> Result<PartitionKey, GroupError> {
    let topic = catalog.topics().by_name(topic).filter(|topic| topic.kind == TopicKind::Records);
    let found = topic.zip(u32::try_from(partition).ok()).filter(|(topic, number)| *number < topic.partition_count());
    let (topic, number) = found.ok_or(GroupError::UnknownPartition)?;
    Ok(PartitionKey { topic: topic.id, partition: PartitionId::new(number) })
}

/// Fails while a restore from a backup has yet to bring the group's offsets in `topics`. A client that is told of no
/// offset would reset its position, and its commit would win over the restored offset.
fn require_restored<T>(led: &LedGroup<'_>, topics: &Results<T>) -> Result<(), Refusal> {
    let is_pending = |catalog: &Catalog, name: &str| {
        let progress = catalog.topics().by_name(name).and_then(|topic| catalog.restores().running().get(&topic.id));
        progress.is_some_and(|progress| progress.shards_left.contains(&led.shard.partition()))
    };
    let is_restoring = led.groups.node.catalog.read(|catalog| {
        !catalog.restores().running().is_empty() && accepted_topics(topics).any(|name| is_pending(catalog, name))
    });
    if is_restoring {
        Err(Refusal::new(Reason::Overloaded, "the group's offsets are being restored: retry"))
    } else {
        Ok(())
    }
}

/// Commits the valid entries, all or none.
pub async fn commit(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    committer: Committer,
    topics: ByTopic<KafkaOffset>,
) -> Result<Results<()>, GroupError> {
    let led = groups.open(context, name, |name| Access::Group(name)).await?;
    commit_to(led, committer, topics, None).await
}

/// Like [`commit`], but the offsets take effect only if the transaction commits. A node that just was the group's
/// coordinator forwards them.
pub async fn commit_in_transaction(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    committer: Committer,
    topics: ByTopic<KafkaOffset>,
    transaction: InTransaction,
) -> Result<Results<()>, GroupError> {
    match groups.authorizer.require(context, Access::Transaction(transaction.id.as_str())).await {
        Err(refusal) if refusal.denies_access() => return Err(GroupError::TransactionDenied),
        checked => checked?,
    }

    groups.authorizer.require(context, Access::Group(name)).await?;
    let name = validate::group_name(name)?;
    let shard = match handover::recently_led(&groups.node, name.as_str()) {
        Some((shard, _)) => shard,
        None => groups.router.led_shard(&name)?,
    };

    let _running = shard.handover().lock().start_request();
    commit_to(LedGroup { groups, context, shard, name, staging: None }, committer, topics, Some(transaction)).await
}

/// Checks each partition on its own, and commits the valid ones in one command, whose outcome they share. With a
/// `transaction`, the group first becomes a participant, and the offsets are only staged.
#[boxed]
async fn commit_to(
    mut led: LedGroup<'_>,
    committer: Committer,
    topics: ByTopic<KafkaOffset>,
    transaction: Option<InTransaction>,
) -> Result<Results<()>, GroupError> {
    let groups = led.groups;
    led.touch(&committer.identity.member_id);
    let allowed = authorize(&led, topics, |topic| Access::Subscribe(topic)).await?;

    let knows_all_topics =
        |catalog: &Catalog| accepted_topics(&allowed).all(|topic| catalog.topics().by_name(topic).is_some());
    groups.node.catalog.wait_until(TOPIC_WAIT, knows_all_topics).await;
    require_restored(&led, &allowed)?;

    // Kafka stores negative offsets too. `Offset` is unsigned, so they travel beside the entries.
    let mut negative = BTreeMap::new();
    let entries = groups.node.catalog.read(|catalog| {
        map(allowed, |topic, partition, allowed| {
            let KafkaOffset { offset, metadata } = allowed?;
            let key = resolve(catalog, topic, partition)?;
            if metadata.text.len() > OFFSET_METADATA_BYTES_MAX {
                return Err(GroupError::OffsetMetadataTooLarge);
            }
            if offset < 0 {
                negative.insert(key, offset);
            }
            let metadata = Some(metadata).filter(|metadata| *metadata != OffsetMetadata::default());
            Ok(OffsetEntry { key, offset: u64::try_from(offset).ok().map(Offset::new), metadata })
        })
    });

    let valid: Vec<OffsetEntry> = accepted(&entries).cloned().collect();
    if valid.is_empty() {
        return Ok(with_outcome(entries, Ok(())));
    }

    // Kafka's tools reset a group by a commit without a member.
    if committer.generation < 0
        && let Err(refusal) = require_resettable(&led.shard, &led.name, valid.iter().map(|entry| entry.key))
    {
        return Ok(with_outcome(entries, Err(refusal.into())));
    }

    let partitions = valid.iter().map(|entry| (entry.key, Offset::ZERO)).collect();
    losses::record(&groups.node, &led.shard, &led.name, partitions).await;

    if let Some(transaction) = transaction {
        let enlisted = transaction.enlist(&groups.node, &led.shard, &led.name).await;
        match enlisted {
            Ok(staging) => led.staging = Some(staging),
            Err(refusal) => return Ok(with_outcome(entries, Err(refusal.into()))),
        }
    }

    // The offsets of a transaction are a consumer's progress, and never a reset.
    let may_be_reset = committer.generation < 0 && led.staging.is_none();
    let changes = if may_be_reset { changes_to_audit(&led, &valid) } else { None };
    let commit = propose_commit(&led, &committer, &valid, &negative);
    let outcome = match changes {
        Some(changes) => audited(&led, "group.commit", changes, commit).await,
        None => commit.await,
    };
    Ok(with_outcome(entries, outcome))
}

/// The values for the audit record of a commit without a member; `None` if it gets no record.
fn changes_to_audit(led: &LedGroup<'_>, entries: &[OffsetEntry]) -> Option<Changes> {
    let offsets =
        OffsetChanges::of_commit(&led.shard, &led.name, entries.iter().map(|entry| (entry.key, entry.offset)));
    if offsets.is_empty() {
        return None;
    }
    if offsets.rewinds() {
        return Some(offsets.audited(&led.groups.node));
    }

    let records_left = led.groups.authorizer.audit().admit_commit(led.context, led.name.as_str())?;
    let mut changes = offsets.audited(&led.groups.node);
    if records_left == 0 {
        changes.set("further advances by this client", "not recorded until it pauses");
    }
    Some(changes)
}

/// Runs a change of the group, and audits it.
async fn audited<T>(
    led: &LedGroup<'_>,
    action: &str,
    changes: Changes,
    change: impl Future<Output = Result<T, GroupError>>,
) -> Result<T, GroupError> {
    // The audit log takes only a `Refusal`, so the original error is kept aside.
    let mut original = None;
    let run = async {
        change.await.map_err(|error| match &*original.insert(error) {
            GroupError::Group(refusal) => refusal.clone(),
            other => Refusal::new(Reason::FailedPrecondition, other.to_string()),
        })
    };
    let audit = led.groups.authorizer.audit();
    let result = audit.record_changes(led.context, (action, led.name.as_str()), changes, run).await;
    result.map_err(|refusal| original.unwrap_or(GroupError::Group(refusal)))
}

/// Gives all valid entries the same `outcome`. The others keep their own errors.
fn with_outcome(entries: Results<OffsetEntry>, outcome: Result<(), GroupError>) -> Results<()> {
    map(entries, |_, _, entry| entry.and_then(|_| outcome.clone()))
}

/// Proposes a commit. The shard can't read the catalog, so the command brings the topics that are new to the shard.
async fn propose_commit(
    led: &LedGroup<'_>,
    committer: &Committer,
    valid: &[OffsetEntry],
    negative: &BTreeMap<PartitionKey, i64>,
) -> Result<(), GroupError> {
    let prepare = || {
        let is_new = |entry: &OffsetEntry| !led.shard.read().topics().contains_key(&entry.key.topic);
        let new: BTreeSet<TopicId> = valid.iter().filter(|entry| is_new(entry)).map(|entry| entry.key.topic).collect();
        let seen = if new.is_empty() {
            None
        } else {
            let seen = led.groups.node.catalog.read(|catalog| topic_updates(catalog, &led.shard.read(), [], new));
            Some(seen.ok_or_else(no_leader)?)
        };

        let committer = committer.clone();
        let entries = valid.to_vec();
        let change = if negative.is_empty() {
            Change::Commit { committer, entries }
        } else {
            Change::CommitWithNegative { committer, entries, negative: negative.clone() }
        };
        Ok((change, seen))
    };

    led.propose_with(prepare).await.map(drop)
}

/// The committed offsets of these partitions or, without `topics`, of all that the caller may see. A member of the
/// consumer protocol names itself and its epoch. With `require_stable`, no offset is outdated or has a pending one.
#[boxed]
pub async fn fetch(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    member: Option<(String, i32)>,
    topics: Option<ByTopic<()>>,
    require_stable: bool,
) -> Result<Results<KafkaOffset>, GroupError> {
    let led = groups.open(context, name, |name| Access::DescribeGroup(name)).await?;
    let wanted = match topics {
        Some(topics) => Some(authorize(&led, topics, |topic| Access::DescribeTopic(topic)).await?),
        None => None,
    };

    // The client may have learned of an added partition from a node whose catalog is ahead of this one.
    if wanted.as_ref().is_some_and(|wanted| groups.node.catalog.read(|catalog| exceeds_a_topic(catalog, wanted))) {
        groups.authorizer.before_read(ReadWait::WhileLed).await;
    }

    led.require_coordinator()?;
    if let Some(wanted) = &wanted {
        require_restored(&led, wanted)?;
    }
    show_undeleted(&groups.node, &led.shard, &led.name).await?;
    if require_stable {
        led.shard.read_barrier().await?;
    }

    groups.node.catalog.read(|catalog| {
        let shard = led.shard.read();
        let group = shard.group(&led.name);
        if let (Ok(consumer), Some((member_id, epoch))) = (Group::consumer(group), member)
            && consumer.member(&Identity { member_id, instance_id: None })?.epoch != epoch
        {
            return Err(KafkaError::StaleMemberEpoch.into());
        }

        // An offset is unstable while an open transaction may change it.
        let unstable: BTreeSet<PartitionKey> = match group {
            // `planted` enables a deliberate bug for the simulator's self-test.
            Some(group) if require_stable && !planted(Bug::IgnorePendingOffsets) => {
                group.pending().map(|(key, _)| key).collect()
            }
            _ => BTreeSet::new(),
        };

        let mut ids = topic_ids(catalog, &shard, group);
        if let Some(wanted) = wanted {
            return Ok(wanted_offsets(wanted, catalog, &shard, group, &ids, &unstable));
        }
        ids.retain(|topic, _| is_visible(&groups.authorizer, context, topic));
        Ok(all_offsets(group, &ids, &unstable))
    })
}

/// Whether a `wanted` partition is beyond the partitions of a known topic.
fn exceeds_a_topic(catalog: &Catalog, wanted: &Results<()>) -> bool {
    wanted.iter().any(|(name, partitions)| {
        let Some(topic) = catalog.topics().by_name(name) else { return false };
        partitions.iter().any(|(number, _)| i64::from(*number) >= i64::from(topic.partition_count()))
    })
}

/// The offsets of the `wanted` partitions. An unknown group, topic or partition has no offset, which is not an error.
fn wanted_offsets(
    wanted: Results<()>,
    catalog: &Catalog,
    shard: &GroupShard,
    group: Option<&Group>,
    ids: &BTreeMap<&str, TopicId>,
    unstable: &BTreeSet<PartitionKey>,
) -> Results<KafkaOffset> {
    map(wanted, |topic, partition, allowed| {
        allowed?;
        if let Some(group) = group
            && let Some(&id) = ids.get(topic)
            && let Ok(number) = u32::try_from(partition)
        {
            let key = PartitionKey { topic: id, partition: PartitionId::new(number) };
            let stored = offset_of(group, key, unstable)?;
            // The shard learns of a growth after the catalog, and a client that is told of no offset may skip records.
            let is_added = shard.awaits_start(group, key) && catalog.set_of(id, key.partition).is_some();
            return Ok(if is_added { KafkaOffset { offset: 0, ..stored } } else { stored });
        }
        Ok(KafkaOffset::of(None))
    })
}

/// All offsets of the group in the topics `ids`. A topic without any offset is left out.
fn all_offsets(
    group: Option<&Group>,
    ids: &BTreeMap<&str, TopicId>,
    unstable: &BTreeSet<PartitionKey>,
) -> Results<KafkaOffset> {
    let Some(group) = group else { return Vec::new() };
    let mut by_topic = Vec::new();
    for (&topic, &id) in ids {
        let offsets = committed(group, id, unstable);
        if !offsets.is_empty() {
            by_topic.push((topic.to_owned(), offsets));
        }
    }
    by_topic
}

/// The group's topics by name. The names are the shard's: the catalog of a new coordinator may lack a topic, and a
/// client that is told of no offset would skip records or read them again.
fn topic_ids<'a>(catalog: &Catalog, shard: &'a GroupShard, group: Option<&Group>) -> BTreeMap<&'a str, TopicId> {
    let is_deleted = |id| catalog.version() >= shard.catalog_version() && catalog.topics().by_id(id).is_none();
    let pending = group.into_iter().flat_map(Group::pending).map(|(key, _)| key.topic);
    // A group without a commit in a topic still starts its added partitions at offset 0.
    let followed = group.into_iter().flat_map(|group| shard.followed_topics(group));
    let followed = followed.filter_map(|name| Some(catalog.topics().by_name(name.as_str())?.id));
    let ids = group.into_iter().flat_map(Group::topics).chain(pending).chain(followed).filter(|id| !is_deleted(*id));
    ids.filter_map(|id| Some((shard.topics().get(&id)?.name.as_str(), id))).collect()
}

fn offset_of(group: &Group, key: PartitionKey, unstable: &BTreeSet<PartitionKey>) -> Result<KafkaOffset, GroupError> {
    if unstable.contains(&key) {
        Err(GroupError::UnstableOffset)
    } else {
        Ok(KafkaOffset::of(group.partitions().get(&key)))
    }
}

/// The partitions of a topic that have an offset.
fn committed(
    group: &Group,
    topic: TopicId,
    unstable: &BTreeSet<PartitionKey>,
) -> Vec<(i32, Result<KafkaOffset, GroupError>)> {
    let key = |number: i32| PartitionKey { topic, partition: PartitionId::new(number.cast_unsigned()) };
    let positions = group.partitions().range(key(0)..=key(i32::MAX));
    let committed = positions.filter(|(_, at)| at.committed.is_some() || at.negative_offset.is_some());
    let keys: BTreeSet<_> = committed.map(|(key, _)| key).chain(unstable.range(key(0)..=key(i32::MAX))).collect();
    keys.into_iter().map(|key| (key.partition.get().cast_signed(), offset_of(group, *key, unstable))).collect()
}

/// Deletes the offsets of topics that the group's members do not subscribe to.
#[boxed]
pub async fn delete(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    topics: ByTopic<()>,
) -> Result<Results<()>, GroupError> {
    let led = groups.open(context, name, |name| Access::OnGroup(Operation::Delete, name)).await?;
    let allowed = authorize(&led, topics, |topic| Access::Subscribe(topic)).await?;
    let resolved = groups.node.catalog.read(|catalog| {
        map(allowed, |topic, partition, allowed| allowed.and_then(|()| resolve(catalog, topic, partition)))
    });
    let keys: BTreeSet<PartitionKey> = accepted(&resolved).copied().collect();
    require_resettable(&led.shard, &led.name, keys.iter().copied())?;

    let changes = OffsetChanges::of_deletion(&led.shard, &led.name, |key| keys.contains(key)).audited(&groups.node);
    let delete = led.propose(Change::DeleteOffsets(keys.clone()));
    let results: BTreeMap<_, _> = match audited(&led, "group.delete_offsets", changes, delete).await? {
        Reply::Each(results) => keys.into_iter().zip(results).collect(),
        other => return Err(unexpected(&other)),
    };
    Ok(map(resolved, |_, _, key| Ok(results.get(&key?).copied().unwrap_or(Ok(()))?)))
}
