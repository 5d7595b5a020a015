//! A shard's commands and their encoding as Raft entries.
//!
//! ```text
//!   version(1) kind(1) fields in order; integers are varints, texts and bytes have a length prefix
//! ```
//! Invariants: a command with an unknown version or kind is an error and is never partly applied. Equal commands have
//! equal bytes.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{ClaimId, CommitNumber, GroupName, MemberId, Offset, PartitionId, TopicId, TopicName, limits};
use bytes::{BufMut as _, Bytes, BytesMut};

use super::{
    CanaryRollback, CanaryRule, Committed, Edit, PartitionKey, PendingCommand, RestoreGroup, canary,
    kafka::KafkaCommand, queue::QueueCommand,
};
use crate::{
    codec::{DecodeError, Reader, put_bytes, put_signed, put_unsigned},
    field::Field,
    remote::Announcement,
    transaction::TransactionCommand,
};

const WHAT: &str = "a consumer group command";
const VERSION: u8 = 1;
/// A topic id, a partition and one more integer.
const HELD_BYTES_MIN: usize = 18;
const TOPIC_ID_BYTES: usize = 16;
/// A topic id, a name of one byte with its length, and a partition count.
pub(super) const TOPIC_BYTES_MIN: usize = TOPIC_ID_BYTES + 3;
pub(super) const NAME_BYTES_MAX: usize = limits::TOPIC_NAME_BYTES_MAX;

/// A member joins, or reconnects on a new stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// The group.
    pub group: GroupName,
    /// The member's id; `None` for a new member.
    pub member: Option<MemberId>,
    /// The member's name, or empty.
    pub name: String,
    /// The random id of the client instance.
    pub instance: Bytes,
    /// The topics to subscribe to.
    pub topics: BTreeSet<TopicName>,
    /// The session timeout in milliseconds.
    pub session_timeout_ms: u64,
    /// The proposer's view of those topics.
    pub seen: TopicView,
}

/// A member with a stated filter or with matched topics joins, or changes its topics while it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    /// The member. It may have no topic, or as many as a group has partitions.
    pub join: Join,
    /// The version that the member names, or empty.
    pub version: String,
    /// The canonical text of the member's filter, which is empty for all records. Needs feature level 14.
    pub filter: Option<String>,
    /// What the member has asked for, if that has patterns. Encoded only beside a filter.
    pub patterns: Vec<String>,
    /// For a change: the member's join count, which stays. So the change can't affect a later stream of the member.
    pub joins: Option<u64>,
    /// The topics that get a start offset committed where the group has no offset, before they are assigned.
    pub started: BTreeSet<TopicId>,
    /// Their start offsets, unless those are 0. Any entry needs feature level 15.
    pub starts: BTreeMap<PartitionKey, Offset>,
}

/// The proposer's view of topics in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicView {
    /// The catalog's version.
    pub catalog_version: u64,
    /// New or changed topics.
    pub known: Vec<TopicInfo>,
    /// Deleted topics.
    pub gone: Vec<TopicId>,
}

/// One topic of a [`TopicView`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicInfo {
    /// The topic's id.
    pub id: TopicId,
    /// The topic's name.
    pub name: TopicName,
    /// How many partitions the topic has.
    pub partitions: u32,
}

/// A member's claim on a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldClaim {
    /// The partition.
    pub key: PartitionKey,
    /// The claim's id.
    pub claim: ClaimId,
}

/// The commit for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitEntry {
    /// The partition and the member's claim on it.
    pub held: HeldClaim,
    /// The position to commit.
    pub committed: Committed,
}

/// An offset that an operator sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResetEntry {
    /// The partition.
    pub key: PartitionKey,
    /// The next offset to read.
    pub offset: Offset,
}

/// A change of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A member joins.
    Join(Join),
    /// A member has left, or its session has expired.
    Remove {
        /// The group.
        group: GroupName,
        /// The member.
        member: MemberId,
        /// The join count of the membership that ended.
        joins: u64,
        /// Now, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
    /// A member has stopped processing partitions.
    Release {
        /// The group.
        group: GroupName,
        /// The member.
        member: MemberId,
        /// The partitions.
        held: Vec<HeldClaim>,
    },
    /// A member commits offsets.
    Commit {
        /// The group.
        group: GroupName,
        /// The member.
        member: MemberId,
        /// The commit's number; 0 = not set.
        number: CommitNumber,
        /// Each entry succeeds or fails separately.
        entries: Vec<CommitEntry>,
    },
    /// An operator sets offsets.
    Reset {
        /// The group.
        group: GroupName,
        /// The entries, applied atomically.
        entries: Vec<ResetEntry>,
        /// Reset even if the group has members. They lose their claims.
        force: bool,
        /// The proposer's view of the entries' topics.
        topics: TopicView,
    },
    /// Deletes a group.
    Delete {
        /// The group.
        group: GroupName,
    },
    /// Topics have changed.
    UpdateTopics(TopicView),
    /// Deletes groups that have long had no member.
    RemoveIdle {
        /// The cutoff for the last member's departure, in milliseconds since the Unix epoch.
        before_ms: i64,
    },
    /// A member that names a version joins. Needs feature level 3, like the next two.
    JoinAs {
        /// The join.
        join: Join,
        /// The version.
        version: String,
    },
    /// A policy sets, changes or removes a group's canary.
    SetCanary {
        /// The group.
        group: GroupName,
        /// The revision of the proposer's policies.
        revision: u64,
        /// The rule; `None` if no policy has one.
        rule: Option<CanaryRule>,
    },
    /// A canary loses its share.
    RollBackCanary {
        /// The group.
        group: GroupName,
        /// The rule under which the canary failed.
        rule: CanaryRule,
        /// The failures.
        why: CanaryRollback,
    },
    /// A change of a Kafka group. Needs feature level 3, as does any command for a group with a free-text name.
    Kafka(Box<KafkaCommand>),
    /// The shard takes [`ShardLimits::RAISED`](super::ShardLimits::RAISED). Needs feature level 5, like the next one.
    RaiseLimits,
    /// Computes the targets of a large group whose members have changed.
    Assign {
        /// The group.
        group: GroupName,
    },
    /// A change of the transactions that the shard coordinates. Needs feature level 6, like the next one.
    Transaction(Box<TransactionCommand>),
    /// A change of the offsets that wait for a transaction's end.
    Pending(Box<PendingCommand>),
    /// A change of queues. Needs feature level 7.
    Queue(Box<QueueCommand>),
    /// A group gets offsets from another cluster's backup. Needs feature level 8.
    Restore(Box<RestoreGroup>),
    /// The leader is about to store a backup. Needs feature level 9.
    Announce(Announcement),
    /// The shard takes [`ShardLimits::WITH_RESERVES`](super::ShardLimits::WITH_RESERVES). Needs feature level 11.
    AddReserves,
    /// An operator's edit. Needs feature level 12.
    Edit(Box<Edit>),
    /// A member with patterns or a stated filter joins, or its patterns match other topics. Needs feature level 13.
    Subscribe(Box<Subscribe>),
    /// The shard takes [`ShardLimits::LEVEL_14`](super::ShardLimits::LEVEL_14). Needs feature level 14.
    RaiseToLevel14,
    /// The shard takes [`ShardLimits::LEVEL_15`](super::ShardLimits::LEVEL_15). Needs feature level 15, like the next.
    RaiseToLevel15,
    /// Drops the hidden offsets in topics that have left the trash for good.
    ForgetTopics(Vec<TopicId>),
}

impl Command {
    /// Encodes the command.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        match self {
            Self::Join(join) => put_join(&mut out, 1, join),
            Self::Remove { group, member, joins, now_ms } => {
                begin(&mut out, 2, group);
                put_unsigned(&mut out, member.get());
                put_unsigned(&mut out, *joins);
                put_signed(&mut out, *now_ms);
            }
            Self::Release { group, member, held } => {
                begin(&mut out, 3, group);
                put_unsigned(&mut out, member.get());
                put_unsigned(&mut out, held.len() as u64);
                held.iter().for_each(|held| put_held(&mut out, held));
            }
            Self::Commit { group, member, number, entries } => {
                put_commit(&mut out, group, (*member, *number), entries);
            }
            Self::Reset { group, entries, force, topics } => {
                begin(&mut out, 5, group);
                put_unsigned(&mut out, entries.len() as u64);
                for ResetEntry { key, offset } in entries {
                    put_key(&mut out, key);
                    put_unsigned(&mut out, offset.get());
                }
                out.put_u8(u8::from(*force));
                put_seen(&mut out, topics);
            }
            Self::Delete { group } => begin(&mut out, 6, group),
            Self::UpdateTopics(seen) => {
                out.put_u8(7);
                put_seen(&mut out, seen);
            }
            Self::RemoveIdle { before_ms } => {
                out.put_u8(8);
                put_signed(&mut out, *before_ms);
            }
            Self::JoinAs { join, version } => {
                put_join(&mut out, 10, join);
                put_bytes(&mut out, version.as_bytes());
            }
            Self::SetCanary { group, revision, rule } => {
                begin(&mut out, 11, group);
                put_unsigned(&mut out, *revision);
                rule.put(&mut out);
            }
            Self::RollBackCanary { group, rule, why } => {
                begin(&mut out, 12, group);
                rule.put(&mut out);
                why.put(&mut out);
            }
            Self::Kafka(command) => begin(&mut out, 13, &**command),
            Self::RaiseLimits => out.put_u8(14),
            Self::Assign { group } => begin(&mut out, 15, group),
            Self::Transaction(command) => begin(&mut out, 16, &**command),
            Self::Pending(command) => begin(&mut out, 17, &**command),
            Self::Queue(command) => begin(&mut out, 18, &**command),
            Self::Restore(command) => begin(&mut out, 19, &**command),
            Self::Announce(announcement) => begin(&mut out, 20, announcement),
            Self::AddReserves => out.put_u8(21),
            Self::Edit(edit) => begin(&mut out, 22, &**edit),
            Self::Subscribe(subscribe) if !subscribe.starts.is_empty() => {
                put_join(&mut out, 28, &subscribe.join);
                subscribe.version.put(&mut out);
                subscribe.filter.put(&mut out);
                subscribe.patterns.put(&mut out);
                subscribe.joins.put(&mut out);
                subscribe.started.put(&mut out);
                subscribe.starts.put(&mut out);
            }
            Self::Subscribe(subscribe) => {
                put_join(&mut out, if subscribe.filter.is_some() { 25 } else { 23 }, &subscribe.join);
                subscribe.version.put(&mut out);
                if let Some(filter) = &subscribe.filter {
                    filter.put(&mut out);
                    subscribe.patterns.put(&mut out);
                }
                subscribe.joins.put(&mut out);
                subscribe.started.put(&mut out);
            }
            Self::RaiseToLevel14 => out.put_u8(24),
            Self::RaiseToLevel15 => out.put_u8(26),
            Self::ForgetTopics(purged) => begin(&mut out, 27, purged),
        }
        out.freeze()
    }

    /// Decodes a command.
    ///
    /// # Errors
    /// The bytes are invalid or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(WHAT, bytes);
        reader.version(VERSION)?;
        let command = match reader.byte("kind")? {
            1 => Self::Join(join(&mut reader)?),
            2 => Self::Remove {
                group: group(&mut reader)?,
                member: MemberId::new(reader.unsigned("member")?),
                joins: reader.unsigned("joins")?,
                now_ms: reader.signed("time")?,
            },
            3 => {
                let group = group(&mut reader)?;
                let member = MemberId::new(reader.unsigned("member")?);
                let count = reader.count("claims", HELD_BYTES_MIN)?;
                Self::Release { group, member, held: (0..count).map(|_| held(&mut reader)).collect::<Result<_, _>>()? }
            }
            kind @ (4 | 9) => {
                let is_numbered = kind == 9;
                commit(&mut reader, is_numbered)?
            }
            5 => {
                let group = any_group(&mut reader)?;
                let count = reader.count("entries", HELD_BYTES_MIN)?;
                let entry =
                    |_| Ok(ResetEntry { key: key(&mut reader)?, offset: Offset::new(reader.unsigned("offset")?) });
                let entries = (0..count).map(entry).collect::<Result<_, DecodeError>>()?;
                Self::Reset { group, entries, force: reader.flag("force")?, topics: seen(&mut reader)? }
            }
            6 => Self::Delete { group: any_group(&mut reader)? },
            7 => Self::UpdateTopics(seen(&mut reader)?),
            8 => Self::RemoveIdle { before_ms: reader.signed("time")? },
            10 => Self::JoinAs { join: join(&mut reader)?, version: canary::version(&mut reader)? },
            11 => Self::SetCanary {
                group: any_group(&mut reader)?,
                revision: reader.unsigned("revision")?,
                rule: Field::get(&mut reader, "rule")?,
            },
            12 => Self::RollBackCanary {
                group: group(&mut reader)?,
                rule: Field::get(&mut reader, "rule")?,
                why: Field::get(&mut reader, "rollback")?,
            },
            13 => Self::Kafka(Box::new(Field::get(&mut reader, "Kafka command")?)),
            14 => Self::RaiseLimits,
            15 => Self::Assign { group: any_group(&mut reader)? },
            16 => Self::Transaction(Box::new(Field::get(&mut reader, "transaction command")?)),
            17 => Self::Pending(Box::new(Field::get(&mut reader, "pending offsets")?)),
            18 => Self::Queue(Box::new(Field::get(&mut reader, "queue command")?)),
            19 => Self::Restore(Box::new(Field::get(&mut reader, "restored group")?)),
            20 => Self::Announce(Field::get(&mut reader, "announcement")?),
            21 => Self::AddReserves,
            22 => Self::Edit(Box::new(Field::get(&mut reader, "edit")?)),
            kind @ (23 | 25 | 28) => Self::Subscribe(Box::new(subscribe(&mut reader, kind)?)),
            24 => Self::RaiseToLevel14,
            26 => Self::RaiseToLevel15,
            27 => Self::ForgetTopics(Field::get(&mut reader, "purged topics")?),
            other => return Err(reader.invalid("kind", other)),
        };

        reader.finish()?;
        Ok(command)
    }
}

fn subscribe(reader: &mut Reader<'_>, kind: u8) -> Result<Subscribe, DecodeError> {
    let subscribe = Subscribe {
        join: join(reader)?,
        version: canary::version(reader)?,
        filter: match kind {
            23 => None,
            25 => Some(Field::get(reader, "filter")?),
            _ => Field::get(reader, "filter")?,
        },
        patterns: if kind == 23 { Vec::new() } else { Field::get(reader, "patterns")? },
        joins: Field::get(reader, "joins")?,
        started: Field::get(reader, "started topics")?,
        starts: if kind == 28 { Field::get(reader, "start offsets")? } else { BTreeMap::new() },
    };
    if kind == 28 && subscribe.starts.is_empty() {
        return Err(reader.invalid("start offsets", "none"));
    }
    Ok(subscribe)
}

primitives! {
    GroupName: |value, out| put_bytes(out, value.as_str().as_bytes()), |reader, _| any_group(reader);
    PartitionKey: |value, out| put_key(out, value), |reader, _| key(reader);
    TopicId: |value, out| out.put_slice(value.as_bytes()), |reader, name| reader.array(name).map(Self::from_bytes);
    TopicView: |value, out| put_seen(out, value), |reader, _| seen(reader);
    HeldClaim: |value, out| put_held(out, value), |reader, _| held(reader);
    Committed: |value, out| put_committed(out, value), |reader, _| committed(reader);
}
fields!(CommitEntry { held, committed });

fn begin(out: &mut BytesMut, kind: u8, first: &impl Field) {
    out.put_u8(kind);
    first.put(out);
}

fn group(reader: &mut Reader<'_>) -> Result<GroupName, DecodeError> {
    reader.text("group", NAME_BYTES_MAX)
}

/// Also accepts the names that only Kafka clients can give a group.
pub(super) fn any_group(reader: &mut Reader<'_>) -> Result<GroupName, DecodeError> {
    let text: String = reader.text("group", limits::GROUP_NAME_BYTES_MAX)?;
    GroupName::from_free_text(&text).map_err(|_| reader.invalid("group", text.escape_debug()))
}

fn put_join(out: &mut BytesMut, kind: u8, join: &Join) {
    let Join { group, member, name, instance, topics, session_timeout_ms, seen } = join;
    begin(out, kind, group);
    put_unsigned(out, member.map_or(0, MemberId::get));
    put_bytes(out, name.as_bytes());
    put_bytes(out, instance);
    put_names(out, topics);
    put_unsigned(out, *session_timeout_ms);
    put_seen(out, seen);
}

fn join(reader: &mut Reader<'_>) -> Result<Join, DecodeError> {
    Ok(Join {
        group: group(reader)?,
        member: Some(reader.unsigned("member")?).filter(|id| *id > 0).map(MemberId::new),
        name: reader.text("name", NAME_BYTES_MAX)?,
        instance: Bytes::copy_from_slice(reader.bytes("instance", limits::MEMBER_INSTANCE_BYTES_MAX)?),
        topics: names(reader)?,
        session_timeout_ms: reader.unsigned("session timeout")?,
        seen: seen(reader)?,
    })
}

fn put_commit(
    out: &mut BytesMut,
    group: &GroupName,
    (member, number): (MemberId, CommitNumber),
    entries: &[CommitEntry],
) {
    let is_numbered = number.get() > 0;
    begin(out, if is_numbered { 9 } else { 4 }, group);
    put_unsigned(out, member.get());
    if is_numbered {
        put_unsigned(out, number.get());
    }

    put_unsigned(out, entries.len() as u64);
    for CommitEntry { held, committed } in entries {
        put_held(out, held);
        put_committed(out, committed);
    }
}

/// Numbered and unnumbered commits are separate kinds in the stored format.
fn commit(reader: &mut Reader<'_>, is_numbered: bool) -> Result<Command, DecodeError> {
    let group = group(reader)?;
    let member = MemberId::new(reader.unsigned("member")?);
    let number = CommitNumber::new(if is_numbered { reader.unsigned("number")? } else { 0 });
    if is_numbered && number.get() == 0 {
        return Err(reader.invalid("number", number));
    }

    let count = reader.count("entries", HELD_BYTES_MIN)?;
    let entry = |_| Ok(CommitEntry { held: held(reader)?, committed: committed(reader)? });
    let entries = (0..count).map(entry).collect::<Result<_, DecodeError>>()?;
    Ok(Command::Commit { group, member, number, entries })
}

pub(super) fn put_names(out: &mut BytesMut, names: &BTreeSet<TopicName>) {
    put_unsigned(out, names.len() as u64);
    names.iter().for_each(|name| put_bytes(out, name.as_str().as_bytes()));
}

/// Reads names that must be sorted and distinct, so that a set has one encoding.
pub(super) fn names(reader: &mut Reader<'_>) -> Result<BTreeSet<TopicName>, DecodeError> {
    let count = reader.count("topics", 2)?;
    let mut names = BTreeSet::new();
    for _ in 0..count {
        let name: TopicName = reader.text("topic", NAME_BYTES_MAX)?;
        if names.last().is_some_and(|last| *last >= name) {
            return Err(reader.invalid("topic", "names out of order"));
        }
        names.insert(name);
    }
    Ok(names)
}

fn put_seen(out: &mut BytesMut, seen: &TopicView) {
    put_unsigned(out, seen.catalog_version);
    put_unsigned(out, seen.known.len() as u64);
    for TopicInfo { id, name, partitions } in &seen.known {
        out.put_slice(id.as_bytes());
        put_bytes(out, name.as_str().as_bytes());
        put_unsigned(out, (*partitions).into());
    }
    put_unsigned(out, seen.gone.len() as u64);
    seen.gone.iter().for_each(|id| out.put_slice(id.as_bytes()));
}

fn seen(reader: &mut Reader<'_>) -> Result<TopicView, DecodeError> {
    let catalog_version = reader.unsigned("catalog version")?;
    let count = reader.count("topics", TOPIC_BYTES_MIN)?;
    let topic = |_| {
        Ok(TopicInfo {
            id: TopicId::from_bytes(reader.array("topic id")?),
            name: reader.text("topic", NAME_BYTES_MAX)?,
            partitions: reader.narrow("partitions")?,
        })
    };

    let known = (0..count).map(topic).collect::<Result<_, DecodeError>>()?;
    let count = reader.count("deleted topics", TOPIC_ID_BYTES)?;
    let gone = (0..count).map(|_| reader.array("topic id").map(TopicId::from_bytes)).collect::<Result<_, _>>()?;
    Ok(TopicView { catalog_version, known, gone })
}

pub(super) fn put_key(out: &mut BytesMut, key: &PartitionKey) {
    out.put_slice(key.topic.as_bytes());
    put_unsigned(out, key.partition.get().into());
}

pub(super) fn key(reader: &mut Reader<'_>) -> Result<PartitionKey, DecodeError> {
    let topic = TopicId::from_bytes(reader.array("topic id")?);
    Ok(PartitionKey { topic, partition: PartitionId::new(reader.narrow("partition")?) })
}

fn put_held(out: &mut BytesMut, held: &HeldClaim) {
    put_key(out, &held.key);
    put_unsigned(out, held.claim.get());
}

fn held(reader: &mut Reader<'_>) -> Result<HeldClaim, DecodeError> {
    Ok(HeldClaim { key: key(reader)?, claim: ClaimId::new(reader.unsigned("claim")?) })
}

pub(super) fn put_committed(out: &mut BytesMut, committed: &Committed) {
    put_unsigned(out, committed.offset.get());
    put_bytes(out, &committed.state);
    put_signed(out, committed.record_time_ms);
}

pub(super) fn committed(reader: &mut Reader<'_>) -> Result<Committed, DecodeError> {
    Ok(Committed {
        offset: Offset::new(reader.unsigned("offset")?),
        state: Bytes::copy_from_slice(reader.bytes("state", limits::QUEUE_STATE_BYTES_MAX)?),
        record_time_ms: reader.signed("record time")?,
    })
}
