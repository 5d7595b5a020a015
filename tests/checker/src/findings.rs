//! The classes of anomalies, and the anomalies found. All are counted, but only the first few of each class are
//! described, so that a history full of anomalies needs no more memory than a valid one.

use std::{collections::BTreeMap, fmt};

use serde::{Serialize, Serializer};

use crate::event::Key;

/// The most anomalies of one class that are described.
const EXAMPLES_MAX: u64 = 5;

/// A way in which a log can violate its guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// An offset holds more than one value.
    InconsistentOffsets,
    /// A value is stored at more than one offset.
    Duplicate,
    /// A value was read whose send had failed, or whose transaction was aborted.
    AbortedRead,
    /// A value was read that was never sent.
    ForeignRead,
    /// A value was acknowledged and never read, although a later offset was read.
    LostWrite,
    /// A value was acknowledged and never read, and no later offset was read either.
    Unseen,
    /// A reader skipped a record between two polls.
    PollSkip,
    /// A reader went backwards between two polls.
    NonMonotonicPoll,
    /// A reader skipped a record within one poll.
    InternalPollSkip,
    /// A reader went backwards within one poll.
    InternalNonMonotonicPoll,
    /// A process' records were not stored in the order in which it sent them.
    NonMonotonicSend,
    /// A record was stored before one that was already in the log when it was sent.
    RealTimeOrder,
    /// Two replicas hold different bytes at the same offset.
    ReplicaDivergence,
    /// A record was read that was not committed yet.
    ReadPastCommit,
    /// A commit from a previous owner was accepted, or a member received a record that its group had already committed.
    GroupFencing,
    /// A group committed past a record that none of its members received.
    GroupSkip,
    /// Only some records of a transaction were read.
    TornTransaction,
    /// No record of a committed transaction was read.
    LostCommit,
    /// Two committed transactions consumed the same record for one group.
    ProcessedTwice,
    /// The offsets that were read are not consecutive. Only a strict checker reports this.
    OffsetGap,
}

impl Class {
    /// The name in reports, such as `lost-write`.
    pub fn name(self) -> &'static str {
        match self {
            Self::InconsistentOffsets => "inconsistent-offsets",
            Self::Duplicate => "duplicate",
            Self::AbortedRead => "aborted-read",
            Self::ForeignRead => "foreign-read",
            Self::LostWrite => "lost-write",
            Self::Unseen => "unseen",
            Self::PollSkip => "poll-skip",
            Self::NonMonotonicPoll => "non-monotonic-poll",
            Self::InternalPollSkip => "internal-poll-skip",
            Self::InternalNonMonotonicPoll => "internal-non-monotonic-poll",
            Self::NonMonotonicSend => "non-monotonic-send",
            Self::RealTimeOrder => "real-time-order",
            Self::ReplicaDivergence => "replica-divergence",
            Self::ReadPastCommit => "read-past-commit",
            Self::GroupFencing => "group-fencing",
            Self::GroupSkip => "group-skip",
            Self::TornTransaction => "torn-transaction",
            Self::LostCommit => "lost-commit",
            Self::ProcessedTwice => "processed-twice",
            Self::OffsetGap => "offset-gap",
        }
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Serialize for Class {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// One anomaly and its description.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Anomaly {
    /// The class.
    pub class: Class,
    /// The partition.
    pub key: Key,
    /// What was observed.
    #[serde(rename = "story")]
    pub description: String,
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}: {}", self.class, self.key, self.description)
    }
}

/// All anomalies found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Findings {
    /// The number of anomalies of each class that has any.
    pub counts: BTreeMap<Class, u64>,
    /// The first few anomalies of each class.
    pub stories: Vec<Anomaly>,
}

impl Findings {
    /// Whether no anomaly was found.
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Combines two sets of findings. The examples of `self` come first.
    pub(crate) fn join(mut self, other: Self) -> Self {
        for anomaly in other.stories {
            let listed = self.stories.iter().filter(|listed| listed.class == anomaly.class).count() as u64;
            if listed < EXAMPLES_MAX {
                self.stories.push(anomaly);
            }
        }
        for (class, count) in other.counts {
            *self.counts.entry(class).or_default() += count;
        }
        self
    }

    pub(crate) fn add(&mut self, class: Class, key: &Key, description: impl FnOnce() -> String) {
        let count = self.counts.entry(class).or_default();
        *count += 1;
        if *count <= EXAMPLES_MAX {
            self.stories.push(Anomaly { class, key: key.clone(), description: description() });
        }
    }
}
