//! The changes of a shard's queues.

use busbar_proto::{ClaimId, CommitNumber, GroupName, Offset, TopicId};

use super::Worker;
use crate::group::{Canary, Committed, HeldClaim, PartitionKey, StateOverwrite, TopicView};

/// A change, with what its proposer saw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueCommand {
    /// Now, in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// The proposer's view of the topics that the change names.
    pub topics: Option<TopicView>,
    /// The change.
    pub change: Change,
}

/// A change of queues. The first three make a group a queue, unless it has members of another kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Makes the group a queue, and changes nothing else.
    Create(GroupName),
    /// A worker joins, or changes what it says about itself.
    Join {
        /// The queue.
        group: GroupName,
        /// The worker's id.
        id: String,
        /// The worker.
        worker: Worker,
    },
    /// A partition's leader takes over.
    Claim {
        /// The queue.
        group: GroupName,
        /// The partition.
        key: PartitionKey,
        /// The offset to commit if there is none.
        start: Offset,
    },
    /// Workers have left, or their sessions have expired.
    Leave {
        /// The queue.
        group: GroupName,
        /// The workers' ids. A worker that has joined again since the epoch beside it stays.
        workers: Vec<(String, i32)>,
    },
    /// One node's commits. Each succeeds or fails by itself.
    Commit(Vec<QueueCommit>),
    /// Deletes the offsets in these topics. The queue must have no workers.
    DeleteOffsets {
        /// The queue.
        group: GroupName,
        /// The topics.
        topics: Vec<TopicId>,
    },
    /// A partition's leader takes over although no worker has asked. It creates nothing, and does not keep the queue
    /// from expiring. Needs feature level 10.
    Resume {
        /// The queue.
        group: GroupName,
        /// The partition.
        key: PartitionKey,
    },
    /// Replaces [`Self::Commit`] from feature level 10.
    Update(Vec<QueueUpdate>),
    /// Stores what a worker has asked for, if the group is a queue. Needs feature level 15.
    SetPatterns {
        /// The queue.
        group: GroupName,
        /// The worker's names, patterns and exclusions; empty if it has no pattern.
        patterns: Vec<String>,
    },
    /// Overwrites a part of a partition's state, for an erasure. Needs feature level 15.
    Overwrite(StateOverwrite),
}

/// What a queue has given up in one partition so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Records that became dead letters.
    pub dead_letters: u64,
    /// Records that were given up without a dead-letter topic, or that expired.
    pub dropped: u64,
}

/// The commit of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueCommit {
    /// The queue.
    pub group: GroupName,
    /// The partition and its leader's claim.
    pub held: HeldClaim,
    /// Grows under one claim, so that a delayed commit is ignored.
    pub number: CommitNumber,
    /// `None` only checks the claim.
    pub committed: Option<Committed>,
    /// The counters as of the commit.
    pub totals: Totals,
}

/// A commit that may append to the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueUpdate {
    /// The commit.
    pub commit: QueueCommit,
    /// If set, the commit has only the bytes that follow the state of the commit with this number.
    pub appends_to: Option<CommitNumber>,
    /// Whether a worker has asked lately. Otherwise the queue stays idle.
    pub is_used: bool,
}

impl From<QueueCommit> for QueueUpdate {
    fn from(commit: QueueCommit) -> Self {
        Self { commit, appends_to: None, is_used: true }
    }
}

/// What a leader goes on from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimed {
    /// The leader's claim.
    pub claim: ClaimId,
    /// The last commit.
    pub committed: Committed,
    /// The counters as of that commit.
    pub totals: Totals,
    /// The queue's canary.
    pub canary: Option<Canary>,
}

/// The result of a [`QueueCommit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommitResult {
    /// The claim is current.
    Accepted {
        /// The shard or the group has no more room, so the state should not grow.
        is_full: bool,
        /// The queue's canary.
        canary: Option<Canary>,
    },
    /// Another leader, a reset or a deletion has ended the claim.
    Stale,
}

fields!(QueueCommand { now_ms, topics, change });
variants!(Change {
    1 => Create(group),
    2 => Join { group, id, worker },
    3 => Claim { group, key, start },
    4 => Leave { group, workers },
    5 => Commit(commits),
    6 => DeleteOffsets { group, topics },
    7 => Resume { group, key },
    8 => Update(updates),
    9 => SetPatterns { group, patterns },
    10 => Overwrite(overwrite),
});
fields!(Totals { dead_letters, dropped });
fields!(QueueCommit { group, held, number, committed, totals });
fields!(QueueUpdate { commit, appends_to, is_used });
fields!(Claimed { claim, committed, totals, canary });
variants!(CommitResult {
    1 => Accepted { is_full, canary },
    2 => Stale,
});
