//! The checkpoint encoding of a shard's whole state.
//!
//! ```text
//!   version(1) catalog-version changes next-member claim-floor
//!   topics  [ id(16) name partitions ]
//!   groups  [ name generation last-claim idle-since
//!             members    [ id name instance topics session-timeout joins ]
//!             partitions [ id(16) partition holder claim target
//!                          committed?(1) [ offset state record-time claim number ] ] ]
//!   canaries: revision, and for each group [ member's version ] rule?(1) [ rule rollback?(1) [ rollback ] ]
//!   kafka    (see `kafka/snapshot.rs`)
//!   for each group: assignment-due?(1)
//!   transactions: raised-limits?(1) coordinator markers, and for each group its pending offsets
//!   queues: for each group queue?(1) [ queue ]
//!   lineage
//!   evicted-ids
//!   filters: for each group its filter, its patterns, and [ member's filter ]
//!   hidden: the hidden topics, and for each group its hidden offsets
//!   passes: for each partition of each group [ claim offset state end?(1) [ offset state ] ]
//!           then, if the claim floor is above 0, for each group: its claim at creation
//!   losses: for each partition of each group loss?(1) [ records end inexact-end [ start end ] unreadable ]
//! ```
//! Version 2 adds `number`, 3 `claim-floor`, 4 `canaries`, 5 `kafka` and free-text names, 6 `assignment-due` and the
//! raised limits, 7 `transactions`, 8 `queues`, and 9 `lineage`. The lowest version that holds the state is written, so
//! versions 4 and 5 appear only from feature level 3 on, 6 from level 5, 7 from level 6, 8 from level 7, and 9 from 9.
//! Version 10, from level 11, stands for the limits with reserves and adds `evicted-ids`. Version 11 stands for the
//! rules of level 14, and adds `filters`. Version 12 stands for those of level 15, and adds `hidden`,
//! `passes` and `losses`.
//!
//! Invariant: a decoded shard satisfies every invariant that can be checked from the bytes, and encodes to the same
//! bytes.

use busbar_proto::{ClaimId, CommitNumber, Generation, GroupName, MemberId, TopicId, limits};
use bytes::{BufMut as _, Bytes, BytesMut};

use super::{
    Group, GroupShard, IndexEntry, Markers, Member, Membership, Position, ShardLimits, Topic, canary,
    command::{NAME_BYTES_MAX, TOPIC_BYTES_MIN, any_group, committed, key, names, put_committed, put_key, put_names},
    filter, hidden,
    kafka::{self, KafkaGroup},
    loss, passes,
    pending::PendingOffsets,
    queue::Queue,
};
use crate::{
    codec::{DecodeError, Reader, put_bytes, put_signed, put_unsigned},
    field::Field,
    transaction::Coordinator,
};

const WHAT: &str = "a consumer group checkpoint";
const VERSION: u8 = 1;
const VERSION_WITH_NUMBERS: u8 = 2;
const VERSION_WITH_FLOOR: u8 = 3;
const VERSION_WITH_CANARIES: u8 = 4;
const VERSION_WITH_KAFKA: u8 = 5;
const VERSION_WITH_RAISED_LIMITS: u8 = 6;
const VERSION_WITH_TRANSACTIONS: u8 = 7;
const VERSION_WITH_QUEUES: u8 = 8;
const VERSION_WITH_LINEAGE: u8 = 9;
const VERSION_WITH_RESERVES: u8 = 10;
const VERSION_OF_LEVEL_14: u8 = 11;
const VERSION_OF_LEVEL_15: u8 = 12;
/// The shortest encodings. A declared count is refused if the remaining input is too short for it.
const GROUP_BYTES_MIN: usize = 7;
const MEMBER_BYTES_MIN: usize = 6;
const PARTITION_BYTES_MIN: usize = 21;

pub(super) fn encode(shard: &GroupShard) -> Bytes {
    let mut out = BytesMut::with_capacity(shard.bytes + 64);
    let version = lowest_version(shard);
    let is_numbered = version >= VERSION_WITH_NUMBERS;
    out.put_u8(version);
    put_unsigned(&mut out, shard.catalog_version);
    put_unsigned(&mut out, shard.changes);
    put_unsigned(&mut out, shard.next_member.get());
    if version >= VERSION_WITH_FLOOR {
        put_unsigned(&mut out, shard.claim_floor.get());
    }

    put_unsigned(&mut out, shard.topics.len() as u64);
    for (id, topic) in &shard.topics {
        out.put_slice(id.as_bytes());
        put_bytes(&mut out, topic.name.as_str().as_bytes());
        put_unsigned(&mut out, topic.partitions.into());
    }

    put_unsigned(&mut out, shard.groups.len() as u64);
    for (name, group) in &shard.groups {
        put_bytes(&mut out, name.as_str().as_bytes());
        put_group(&mut out, group, is_numbered);
    }

    if version >= VERSION_WITH_CANARIES {
        put_canaries(shard, &mut out);
    }
    if version >= VERSION_WITH_KAFKA {
        kafka::put_state(shard, &mut out);
    }
    if version >= VERSION_WITH_RAISED_LIMITS {
        shard.groups.values().for_each(|group| group.is_assignment_due().put(&mut out));
    }
    if version >= VERSION_WITH_TRANSACTIONS {
        (shard.limits != ShardLimits::INITIAL).put(&mut out);
        shard.transactions.put(&mut out);
        shard.markers.put(&mut out);
        shard.groups.values().for_each(|group| group.pending.put(&mut out));
    }
    if version >= VERSION_WITH_QUEUES {
        for group in shard.groups.values() {
            group.queue().is_some().put(&mut out);
            group.queue().iter().for_each(|queue| queue.put(&mut out));
        }
    }
    if version >= VERSION_WITH_LINEAGE {
        shard.lineage.put(&mut out);
    }
    if version >= VERSION_WITH_RESERVES {
        shard.transactions.evicted.put(&mut out);
    }
    if version >= VERSION_OF_LEVEL_14 {
        filter::put_state(shard, &mut out);
    }
    if version >= VERSION_OF_LEVEL_15 {
        hidden::put_state(shard, &mut out);
        passes::put_state(shard, &mut out);
        loss::put_state(shard, &mut out);
    }
    out.freeze()
}

/// The lowest format version that can represent the state.
///
/// Replicas run below the lowest level that serves clients, so that a dead node can be drained. They must then write
/// nothing that the old program can't read. The state that needs a newer version arises only at a level that has it.
fn lowest_version(shard: &GroupShard) -> u8 {
    if shard.limits.has_level_15 {
        return VERSION_OF_LEVEL_15;
    }
    if shard.limits.has_level_14 {
        return VERSION_OF_LEVEL_14;
    }
    if shard.limits.has_reserves {
        return VERSION_WITH_RESERVES;
    }
    if !shard.lineage.is_empty() {
        return VERSION_WITH_LINEAGE;
    }
    if shard.groups.values().any(|group| group.queue().is_some()) {
        return VERSION_WITH_QUEUES;
    }

    let has_pending = shard.groups.values().any(|group| !group.pending.is_empty());
    if has_pending || shard.transactions != Coordinator::default() || shard.markers != Markers::default() {
        return VERSION_WITH_TRANSACTIONS;
    }
    if shard.limits == ShardLimits::RAISED {
        return VERSION_WITH_RAISED_LIMITS;
    }

    let mut positions = shard.groups.values().flat_map(|group| group.partitions.values());
    if kafka::has_state(shard) {
        VERSION_WITH_KAFKA
    } else if has_canary_state(shard) {
        VERSION_WITH_CANARIES
    } else if shard.claim_floor.get() > 0 {
        VERSION_WITH_FLOOR
    } else if positions.any(|position| position.committed_number.get() > 0) {
        VERSION_WITH_NUMBERS
    } else {
        VERSION
    }
}

pub(super) fn decode(bytes: &[u8]) -> Result<GroupShard, DecodeError> {
    let mut reader = Reader::new(WHAT, bytes);
    let version = reader.byte("version")?;
    if !(VERSION..=VERSION_OF_LEVEL_15).contains(&version) {
        let found = version.into();
        let known = VERSION_OF_LEVEL_15.into();
        return Err(DecodeError::UnknownVersion { what: WHAT, found, known });
    }

    let is_numbered = version >= VERSION_WITH_NUMBERS;
    let mut shard = GroupShard {
        catalog_version: reader.unsigned("catalog version")?,
        changes: reader.unsigned("changes")?,
        next_member: MemberId::new(reader.unsigned("next member")?),
        ..GroupShard::new()
    };
    shard.final_offsets = super::FinalOffsets::after(shard.catalog_version);

    if version >= VERSION_WITH_FLOOR {
        shard.claim_floor = ClaimId::new(reader.unsigned("claim floor")?);
    }

    for _ in 0..reader.count("topics", TOPIC_BYTES_MIN)? {
        let id = TopicId::from_bytes(reader.array("topic id")?);
        let topic = Topic { name: reader.text("topic", NAME_BYTES_MAX)?, partitions: reader.narrow("partitions")? };
        ascending(&reader, "topic id", shard.topics.last_key_value().map(|(last, _)| last), &id)?;
        shard.bytes += topic.bytes();
        shard.topics.insert(id, topic);
    }

    for _ in 0..reader.count("groups", GROUP_BYTES_MIN)? {
        let name = any_group(&mut reader)?;
        ascending(&reader, "group", shard.groups.last_key_value().map(|(last, _)| last), &name)?;
        let group = read_group(&mut reader, &name, shard.next_member, is_numbered)?;
        shard.bytes += group.bytes();
        shard.groups.insert(name, group);
    }

    if version >= VERSION_WITH_CANARIES {
        read_canaries(&mut shard, &mut reader)?;
    }
    if version >= VERSION_WITH_KAFKA {
        kafka::read_state(&mut shard, &mut reader)?;
    }
    if version >= VERSION_WITH_RAISED_LIMITS {
        // This version implies the raised limits. Later ones have a flag, which `read_transactions` applies.
        shard.limits = ShardLimits::RAISED;
        shard.groups.values_mut().try_for_each(|group| read_assignment_due(&mut reader, group))?;
    }
    if version >= VERSION_WITH_TRANSACTIONS {
        read_transactions(&mut shard, &mut reader)?;
    }
    if version >= VERSION_WITH_QUEUES {
        read_queues(&mut shard, &mut reader)?;
    }
    if version >= VERSION_WITH_LINEAGE {
        shard.lineage = Field::get(&mut reader, "lineage")?;
    }
    // Reserves without the raised limits are invalid, and fail the check of the version below.
    if version >= VERSION_WITH_RESERVES && shard.limits == ShardLimits::RAISED {
        shard.limits = if version >= VERSION_OF_LEVEL_14 { ShardLimits::LEVEL_14 } else { ShardLimits::WITH_RESERVES };
        shard.transactions.evicted = reader.unsigned("evicted ids")?;
    }
    if version >= VERSION_OF_LEVEL_14 {
        filter::read_state(&mut shard, &mut reader)?;
    }
    if version >= VERSION_OF_LEVEL_15 && shard.limits == ShardLimits::LEVEL_14 {
        shard.limits = ShardLimits::LEVEL_15;
        hidden::read_state(&mut shard, &mut reader)?;
        passes::read_state(&mut shard, &mut reader)?;
        loss::read_state(&mut shard, &mut reader)?;
    }

    shard.groups.iter().for_each(|(name, group)| shard.index.add(name, IndexEntry::of(group)));
    // Each state has exactly one encoding.
    if version != lowest_version(&shard) {
        return Err(reader.invalid("version", version));
    }

    reader.finish()?;
    Ok(shard)
}

fn read_transactions(shard: &mut GroupShard, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    shard.limits = if reader.flag("raised limits")? { ShardLimits::RAISED } else { ShardLimits::INITIAL };
    shard.transactions = Field::get(reader, "coordinator")?;
    shard.markers = Field::get(reader, "markers")?;

    for group in shard.groups.values_mut() {
        shard.bytes -= group.bytes;
        for (key, all) in <PendingOffsets as Field>::get(reader, "pending offsets")? {
            if all.is_empty() {
                return Err(reader.invalid("pending offsets", "a partition has none"));
            }
            group.put_pending(key, all);
        }
        shard.bytes += group.bytes;
    }
    Ok(())
}

fn read_queues(shard: &mut GroupShard, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    for group in shard.groups.values_mut() {
        let Some(queue) = <Option<Queue> as Field>::get(reader, "queue")? else { continue };
        if group.kafka().is_some() || group.member_count() > 0 {
            return Err(reader.invalid("queue", "the group has another protocol"));
        }
        group.bytes += queue.bytes();
        shard.bytes += queue.bytes();
        group.membership = Membership::Queue(queue);
    }
    Ok(())
}

/// Whether a checkpoint needs [`put_canaries`]. Every canary has set the revision.
fn has_canary_state(shard: &GroupShard) -> bool {
    let mut members = shard.groups.values().flat_map(|group| group.members().values());
    shard.policies_revision > 0 || members.any(|member| !member.version.is_empty())
}

fn put_canaries(shard: &GroupShard, out: &mut BytesMut) {
    put_unsigned(out, shard.policies_revision);
    for group in shard.groups.values() {
        group.members().values().for_each(|member| put_bytes(out, member.version.as_bytes()));
        group.canary.put(out);
    }
}

fn read_canaries(shard: &mut GroupShard, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
    shard.policies_revision = reader.unsigned("policies revision")?;
    for group in shard.groups.values_mut() {
        shard.bytes -= group.bytes;
        if let Membership::Native(members) = &mut group.membership {
            for id in members.keys_where(|_| true) {
                let version = canary::version(reader)?;
                group.bytes += version.len();
                members.update(id, |member| member.version = version);
            }
        }
        group.set_canary(Field::get(reader, "canary")?);
        shard.bytes += group.bytes;
        if group.canary.is_some() && shard.policies_revision == 0 {
            return Err(reader.invalid("policies revision", 0));
        }
    }
    Ok(())
}

fn put_group(out: &mut BytesMut, group: &Group, is_numbered: bool) {
    let Group {
        generation,
        last_claim,
        claim_at_creation: _,
        claims_at_deletion: _,
        idle_since_ms,
        membership: _,
        partitions,
        by_member: _,
        has_stale_targets: _,
        canary: _,
        filter: _,
        patterns: _,
        pending: _,
        hidden: _,
        bytes: _,
    } = group;

    put_unsigned(out, generation.get());
    put_unsigned(out, last_claim.get());
    put_signed(out, *idle_since_ms);
    put_unsigned(out, group.members().len() as u64);
    for (id, Member { name, instance, topics, session_timeout_ms, joins, version: _, filter: _ }) in group.members() {
        put_unsigned(out, id.get());
        put_bytes(out, name.as_bytes());
        put_bytes(out, instance);
        put_names(out, topics);
        put_unsigned(out, *session_timeout_ms);
        put_unsigned(out, *joins);
    }

    put_unsigned(out, partitions.len() as u64);
    for (key, position) in partitions {
        let Position {
            holder,
            claim,
            target,
            committed,
            committed_claim,
            committed_number,
            metadata: _,
            negative_offset: _,
            passes: _,
            loss: _,
        } = position;
        put_key(out, key);
        put_unsigned(out, holder.map_or(0, MemberId::get));
        put_unsigned(out, claim.get());
        put_unsigned(out, target.map_or(0, MemberId::get));
        out.put_u8(u8::from(committed.is_some()));
        if let Some(committed) = committed {
            put_committed(out, committed);
            put_unsigned(out, committed_claim.get());
            if is_numbered {
                put_unsigned(out, committed_number.get());
            }
        }
    }
}

fn read_group(
    reader: &mut Reader<'_>,
    name: &GroupName,
    next_member: MemberId,
    is_numbered: bool,
) -> Result<Group, DecodeError> {
    let mut group = Group::new(name.as_str().len());
    let generation = Generation::new(reader.unsigned("generation")?);
    group.last_claim = ClaimId::new(reader.unsigned("last claim")?);
    group.idle_since_ms = reader.signed("idle since")?;

    for _ in 0..reader.count("members", MEMBER_BYTES_MIN)? {
        let id = MemberId::new(reader.unsigned("member")?);
        ascending(reader, "member", group.members().last_key_value().map(|(last, _)| last), &id)?;
        if id.get() == 0 || id >= next_member {
            return Err(reader.invalid("member", id));
        }
        let member = Member {
            name: reader.text("member name", NAME_BYTES_MAX)?,
            instance: Bytes::copy_from_slice(reader.bytes("instance", limits::MEMBER_INSTANCE_BYTES_MAX)?),
            topics: names(reader)?,
            session_timeout_ms: reader.unsigned("session timeout")?,
            joins: reader.unsigned("joins")?,
            version: String::new(),
            filter: None,
        };
        group.insert_member(id, member);
    }

    for _ in 0..reader.count("partitions", PARTITION_BYTES_MIN)? {
        let key = key(reader)?;
        ascending(reader, "partition", group.partitions.last_key_value().map(|(last, _)| last), &key)?;
        let position = read_position(reader, &group, is_numbered)?;
        group.bytes += position.bytes();
        group.by_member.link(key, [position.holder, position.target]);
        group.partitions.insert(key, position);
    }

    group.generation = generation;
    Ok(group)
}

fn read_assignment_due(reader: &mut Reader<'_>, group: &mut Group) -> Result<(), DecodeError> {
    if reader.flag("assignment due")? {
        match &mut group.membership {
            Membership::Native(members) if !members.is_empty() => group.has_stale_targets = true,
            Membership::Kafka(KafkaGroup::Consumer(consumer)) => consumer.has_stale_targets = true,
            _ => return Err(reader.invalid("assignment due", "the shard does not assign in this group")),
        }
    }
    Ok(())
}

fn read_position(reader: &mut Reader<'_>, group: &Group, is_numbered: bool) -> Result<Position, DecodeError> {
    let mut position = Position {
        holder: read_member(reader, group, "holder")?,
        claim: ClaimId::new(reader.unsigned("claim")?),
        target: read_member(reader, group, "target")?,
        ..Position::default()
    };
    if reader.flag("committed")? {
        position.committed = Some(committed(reader)?);
        position.committed_claim = ClaimId::new(reader.unsigned("committed claim")?);
        if is_numbered {
            position.committed_number = CommitNumber::new(reader.unsigned("commit number")?);
        }
    }

    let newest = position.claim.max(position.committed_claim);
    if newest > group.last_claim || (position.holder.is_some() && position.claim.get() == 0) {
        return Err(reader.invalid("claim", newest));
    }
    Ok(position)
}

fn read_member(reader: &mut Reader<'_>, group: &Group, field: &'static str) -> Result<Option<MemberId>, DecodeError> {
    match MemberId::new(reader.unsigned(field)?) {
        none if none.get() == 0 => Ok(None),
        member if group.members().contains_key(&member) => Ok(Some(member)),
        stranger => Err(reader.invalid(field, stranger)),
    }
}

/// Checks that keys are strictly ascending.
fn ascending<K: Ord>(reader: &Reader<'_>, field: &'static str, last: Option<&K>, next: &K) -> Result<(), DecodeError> {
    if last.is_none_or(|last| last < next) { Ok(()) } else { Err(reader.invalid(field, "out of order")) }
}
