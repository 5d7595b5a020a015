//! The events of a history: the invocation of an operation, and its outcome.
//!
//! ```text
//!   invoke ───────────▶ ok      it happened
//!                  └──▶ fail    it did not happen and never will
//!                  └──▶ info    unknown, for example after a timeout; a missing outcome means the same
//! ```
//! Invariant: events are in real-time order. The recorder uses one lock (or merges by one clock), and writes `invoke`
//! before the call and the outcome after the call returns.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::line::Line;

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Line", into = "Line")]
pub struct Event {
    /// Nanoseconds since the start of the history. Never less than the previous event's time.
    pub time: u64,
    /// The client that performs the operation. A recreated producer or consumer is a new process.
    pub process: u32,
    /// Invocation or outcome.
    pub kind: Kind,
    /// The operation.
    pub op: Op,
}

/// The invocation of an operation, or one of its three outcomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The operation is about to start.
    Invoke,
    /// The operation happened.
    Ok,
    /// The operation did not happen and never will.
    Fail,
    /// The operation may have happened, or may still happen.
    Info,
}

/// An operation. Fields that only the outcome can supply are empty in the invocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Publishes a record. Each value is sent to a partition only once.
    Send {
        /// The partition.
        key: Key,
        /// The record's value.
        value: u64,
        /// With `ok`: the acknowledged offset, if the broker reported it.
        offset: Option<u64>,
    },
    /// Reads records from a partition. Only `ok` counts, and the invocation may be omitted.
    Poll {
        /// The partition.
        key: Key,
        /// The offset and value of each record, in delivery order.
        records: Vec<(u64, u64)>,
        /// The partition's high watermark, observed after the records arrived.
        watermark: Option<u64>,
    },
    /// From now on the process reads these partitions and no others.
    Assign {
        /// The process's consumer group, if any.
        group: Option<Arc<str>>,
        /// All its partitions, each with the generation (or claim) of the assignment. If the generation is unchanged,
        /// reading must continue at the previous position. Otherwise it may start anywhere.
        keys: Vec<(Key, u64)>,
    },
    /// A member commits that its group has processed all records below an offset.
    Commit {
        /// The partition.
        key: Key,
        /// The first unprocessed offset.
        offset: u64,
        /// The generation of the member's assignment.
        generation: u64,
    },
    /// The sends that the process invokes until the outcome are atomic: `ok` means committed, and `fail` aborted. After
    /// `info`, any process may report the real outcome.
    Transaction {
        /// Unique in the history.
        id: u64,
    },
    /// With `ok`: the group has processed a record if the process's open transaction commits.
    Consume {
        /// The consumer group.
        group: Arc<str>,
        /// The partition.
        key: Key,
        /// The record's offset.
        offset: u64,
    },
    /// With `ok`: a new client has read the whole partition from its first record, at the end of the run or in a quiet
    /// period.
    Final {
        /// The partition.
        key: Key,
        /// The offset after the last one that was read.
        offset: u64,
    },
    /// With `ok`: retention has removed the records below an offset. Reads since the previous `Trimmed` event may lack
    /// them.
    Trimmed {
        /// The partition.
        key: Key,
        /// The log start offset.
        offset: u64,
    },
    /// With `ok`: the contents of one replica, read from that replica alone at the end of a run.
    Replica {
        /// The partition.
        key: Key,
        /// The node.
        replica: u64,
        /// For each record: its offset, and a hash of the log up to and including it.
        records: Vec<(u64, u64)>,
    },
    /// A fault is injected. `invoke` means that it is planned, and `ok` that it took effect.
    Fault {
        /// The kind of fault as reports count it, such as `kill leader`.
        name: Arc<str>,
        /// The partitions that lost their leader. The checker measures how long they are unavailable.
        leaderless: Vec<Key>,
    },
}

/// The name of a partition: `topic-partition`.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key(Arc<str>);

impl Key {
    /// The key of a topic's partition.
    pub fn new(topic: &str, partition: u32) -> Self {
        Self(format!("{topic}-{partition}").into())
    }

    /// `topic-partition`.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Key {
    fn from(name: &str) -> Self {
        Self(name.into())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
