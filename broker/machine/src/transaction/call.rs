//! What nodes ask each other about transactions, and the replies. A new variant needs a feature level.

use busbar_proto::PartitionId;
use bytes::Bytes;

use super::{
    Change, Ended, Marker, Outcome, Participant, Producer, TransactionRef, TransactionSerial, TransactionalId,
};
use crate::{codec::DecodeError, field, group::PendingCommand};

/// A request to the leader of a shard or of participants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Makes a change.
    Change {
        /// The coordinator.
        shard: PartitionId,
        /// The change.
        change: Change,
    },
    /// Describes ids.
    Describe {
        /// The coordinator.
        shard: PartitionId,
        /// The ids.
        query: Query,
    },
    /// Stores a marker.
    Mark {
        /// The marker.
        marker: Marker,
        /// The partitions and groups that get the marker.
        participants: Vec<Participant>,
    },
    /// Stages a Kafka client's offsets, for the shard's former leader.
    Stage {
        /// The group's shard.
        shard: PartitionId,
        /// The offsets.
        command: Box<PendingCommand>,
    },
}

impl Call {
    /// Encodes the call.
    pub fn encode(&self) -> Bytes {
        field::encode(self)
    }

    /// Decodes a call.
    ///
    /// # Errors
    /// The bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        field::decode("a call about transactions", bytes)
    }
}

/// The result of a [`Call`] or of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The instance's producer.
    Initialized(Producer),
    /// The transaction that has the participants.
    Enlisted(TransactionRef),
    /// The transaction is decided.
    Ended(Ended),
    /// Nothing has ended, because the request may be for an earlier transaction.
    Late,
    /// The outcome; `None` if it is forgotten.
    Resolved(Option<Outcome>),
    /// Whether anything was aborted, removed or staged.
    Changed(bool),
    /// The transactions that are complete or unknown.
    Finished(Vec<TransactionSerial>),
    /// The ids.
    Described(Vec<Description>),
    /// The participants that may still lack the marker.
    Unmarked(Vec<Participant>),
}

impl Reply {
    /// Encodes the reply.
    pub fn encode(&self) -> Bytes {
        field::encode(self)
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// The bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        field::decode("a reply about transactions", bytes)
    }
}

/// Selects ids of a shard. Only the description of a single one has participants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// All.
    All,
    /// The ids with a transaction that is open or ending.
    Unfinished,
    /// This id.
    Id(TransactionalId),
    /// The id with this unfinished transaction.
    Serial(TransactionSerial),
}

/// A transactional id, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The id.
    pub id: TransactionalId,
    /// The id's newest producer id and epoch.
    pub producer: Producer,
    /// How long each transaction may stay open.
    pub timeout_ms: u64,
    /// The state of the id's last transaction.
    pub state: State,
    /// The id's last use, in milliseconds since the Unix epoch.
    pub updated_ms: i64,
    /// The transaction that is open or ending.
    pub transaction: Option<TransactionRef>,
    /// When `transaction` began.
    pub began_ms: Option<i64>,
    /// The partitions and groups that `transaction` writes to.
    pub participants: Vec<Participant>,
}

/// The state of an id's last transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// There has been none since the producer was initialized.
    Empty,
    /// The transaction is undecided.
    Open,
    /// The transaction is decided, and markers are being written.
    Ending(Outcome),
    /// All markers are applied.
    Ended(Outcome),
}

fields!(Description { id, producer, timeout_ms, state, updated_ms, transaction, began_ms, participants });
variants!(Call {
    1 => Change { shard, change },
    2 => Describe { shard, query },
    3 => Mark { marker, participants },
    4 => Stage { shard, command },
});
variants!(Reply {
    1 => Initialized(producer),
    2 => Enlisted(transaction),
    3 => Ended(ended),
    4 => Late,
    5 => Resolved(outcome),
    6 => Changed(changed),
    7 => Finished(serials),
    8 => Described(descriptions),
    9 => Unmarked(participants),
});
variants!(Query {
    1 => All,
    2 => Unfinished,
    3 => Id(id),
    4 => Serial(serial),
});
variants!(State {
    1 => Empty,
    2 => Open,
    3 => Ending(outcome),
    4 => Ended(outcome),
});
