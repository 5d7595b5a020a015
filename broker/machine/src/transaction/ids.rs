//! What coordinators and participants call a transaction and its producer.

use std::{fmt, str::FromStr, sync::Arc};

use busbar_proto::{GroupName, PartitionId, ProducerEpoch, ProducerId, Reason, Refusal, limits};

use super::ID_BYTES_MAX;
use crate::{capacity::Name, codec::put_bytes, field::Field, group::PartitionKey};

/// Coordinators allocate the producer ids from here to twice this. The catalog's are below, and HTTP's are above.
const PRODUCER_ID_MIN: i64 = 1 << 61;
/// The low bits of such an id count within a shard, and the 16 above them are the shard's number.
const COUNTER_BITS: u32 = 45;
const TEMPORARY_PREFIX: &str = "__atomic.";

/// The name under which a producer runs one transaction at a time. It has the characters of a Kafka group's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionalId(Arc<str>);

impl TransactionalId {
    /// An id for a producer without a name. `owner` stands for the only principal that may use it.
    pub fn temporary(owner: &str, random: u64) -> Self {
        Self(format!("{TEMPORARY_PREFIX}{owner}.{random:016x}").into())
    }

    /// The `owner` in the text of a [temporary](Self::temporary) id.
    pub fn temporary_owner(text: &str) -> Option<&str> {
        Some(text.strip_prefix(TEMPORARY_PREFIX)?.split_once('.')?.0)
    }

    /// Whether the id expires soon, and takes no room from the ids that applications have named.
    pub fn is_temporary(&self) -> bool {
        Self::temporary_owner(&self.0).is_some()
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for TransactionalId {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        // Only their number bounds the bytes of temporary ids.
        let most = if Self::temporary_owner(text).is_some() { limits::GROUP_NAME_BYTES_MAX } else { ID_BYTES_MAX };
        if (1..=most).contains(&text.len()) && is_printable(text) {
            return Ok(Self(text.into()));
        }
        let message = format!("a transactional id has 1 to {most} bytes, and no control characters");
        Err(Refusal::new(Reason::InvalidName, message))
    }
}

/// Whether each piece of the text could name a group.
fn is_printable(text: &str) -> bool {
    let (piece, rest) = text.split_at(text.floor_char_boundary(limits::GROUP_NAME_BYTES_MAX));
    GroupName::from_free_text(piece).is_ok() && (rest.is_empty() || is_printable(rest))
}

impl Name for TransactionalId {
    fn text(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TransactionalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Numbers the transactions of a shard in the order of their beginning. Zero is never allocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionSerial(u64);

impl TransactionSerial {
    /// Wraps a raw number.
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// The raw number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for TransactionSerial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a transaction in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionRef {
    /// The shard that coordinates it.
    pub shard: PartitionId,
    /// The transaction's serial in that shard.
    pub serial: TransactionSerial,
}

impl fmt::Display for TransactionRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.shard, self.serial)
    }
}

/// A producer id with an epoch. Under one transactional id, these pairs only grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Producer {
    /// The id.
    pub id: ProducerId,
    /// The epoch.
    pub epoch: ProducerEpoch,
}

impl Producer {
    /// The shard that allocates this id; `None` unless the id is for transactions.
    pub fn shard_of(id: ProducerId) -> Option<PartitionId> {
        let shard = id.get().checked_sub(PRODUCER_ID_MIN)? >> COUNTER_BITS;
        // An id outside the coordinators' range gives a negative number, or one of more than 16 bits.
        u16::try_from(shard).ok().map(|shard| PartitionId::new(shard.into()))
    }

    /// The first epoch of a shard's id with this number.
    pub(super) fn first(shard: PartitionId, number: u64) -> Self {
        let shard = i64::from(shard.get() & 0xffff);
        let number = (number % (1 << COUNTER_BITS)).cast_signed();
        Self { id: ProducerId::new(PRODUCER_ID_MIN + (shard << COUNTER_BITS) + number), epoch: ProducerEpoch::new(0) }
    }

    pub(super) fn with_next_epoch(self) -> Self {
        Self { epoch: ProducerEpoch::new(self.epoch.get().saturating_add(1)), ..self }
    }
}

/// How a transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Outcome {
    /// The transaction's records and offsets are discarded.
    Abort,
    /// The transaction's records and offsets take effect.
    Commit,
}

/// Tells a participant how a transaction has ended. A repeated one changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// The transaction.
    pub transaction: TransactionRef,
    /// The producer id of the transaction's batches.
    pub producer: ProducerId,
    /// The epoch of the transaction's batches, or the next one if that epoch has ended with it.
    pub epoch: ProducerEpoch,
    /// The decision.
    pub outcome: Outcome,
}

/// What a transaction writes to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Participant {
    /// A partition, for records.
    Partition(PartitionKey),
    /// A consumer group, for offsets.
    Group(GroupName),
}

impl Participant {
    /// Upper bound on the encoded size.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Partition(_) => 22,
            Self::Group(name) => 22 + name.as_str().len(),
        }
    }
}

primitives! {
    TransactionalId: |value, out| put_bytes(out, value.0.as_bytes()),
        |reader, name| reader.text(name, ID_BYTES_MAX);
    TransactionSerial: |value, out| Field::put(&value.0, out), |reader, name| reader.unsigned(name).map(Self);
}
fields!(TransactionRef { shard, serial });
fields!(Producer { id, epoch });
fields!(Marker { transaction, producer, epoch, outcome });
variants!(Outcome {
    0 => Abort,
    1 => Commit,
});
variants!(Participant {
    1 => Partition(partition),
    2 => Group(group),
});
