//! Offsets that a transaction commits. They are checked like any commit when they are staged, and are *pending* in
//! their group until the transaction's marker. All of this needs feature level 6.
//!
//! Claims and commit numbers only grow, so together they order native commits.
//!
//! Invariants: a pending offset has reserved its room, so a marker never fails. Nothing is staged after its marker. Of
//! two commits for a partition the one that was sent later wins, whenever their transactions end.

use std::collections::{BTreeMap, VecDeque};

use busbar_planted::{Bug, bound, planted};
use busbar_proto::{ClaimId, CommitNumber, ErrorCode, GroupName, MemberId, Refusal};

use super::{
    CommitEntry, Committed, Group, GroupShard, Outcome, PartitionKey, Position,
    kafka::{self, KafkaCommand, OffsetEntry},
    offsets::check_commit,
    state::POSITION_BYTES,
};
use crate::transaction::{self, TransactionRef, TransactionSerial};

/// The markers that a shard remembers.
const MARKERS_KEPT: usize = 1024;
/// Upper bound on a pending offset's size without the client's bytes, both before and after its commit.
const PENDING_BYTES: usize = POSITION_BYTES + 32;

/// A change of pending offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a command has it in a box")]
pub enum PendingCommand {
    /// A native member stages offsets, all or none.
    Stage {
        /// The transaction.
        staging: Staging,
        /// The group.
        group: GroupName,
        /// The member.
        member: MemberId,
        /// The number among the member's commits.
        number: CommitNumber,
        /// The offsets.
        entries: Vec<CommitEntry>,
    },
    /// A Kafka client stages offsets.
    StageKafka {
        /// The transaction.
        staging: Staging,
        /// The commit.
        command: KafkaCommand,
    },
    /// A transaction has ended.
    Mark {
        /// The group.
        group: GroupName,
        /// The transaction.
        transaction: TransactionRef,
        /// The transaction's outcome.
        outcome: transaction::Outcome,
    },
    /// Like [`Self::Mark`] for a commit, from which the group's expiry then counts. Needs feature level 11.
    Commit {
        /// The group.
        group: GroupName,
        /// The transaction.
        transaction: TransactionRef,
        /// The proposer's time.
        now_ms: i64,
    },
}

/// A transaction that its coordinator has confirmed as open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Staging {
    /// The transaction.
    pub transaction: TransactionRef,
    /// [`Markers::count`] before the coordinator was asked.
    pub asked_at: u64,
}

/// The markers that a shard's groups have received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Markers {
    /// The number of markers so far.
    pub count: u64,
    /// The highest transaction serial of any marker.
    pub serial_max: TransactionSerial,
    newest: VecDeque<TransactionRef>,
}

impl Markers {
    /// Whether one of the newest markers is this transaction's.
    pub fn has_recent(&self, transaction: TransactionRef) -> bool {
        self.newest.contains(&transaction)
    }

    fn push(&mut self, transaction: TransactionRef) {
        self.count += 1;
        self.serial_max = self.serial_max.max(transaction.serial);
        self.newest.push_front(transaction);
        self.newest.truncate(bound(MARKERS_KEPT, 2));
    }

    /// Fails if the transaction may have ended since its coordinator confirmed it as open.
    ///
    /// A marker can overtake the command that stages offsets, and those offsets would then be pending for ever. So all
    /// markers since the confirmation must still be remembered, and none may be this transaction's.
    fn check(&self, staging: Staging) -> Result<TransactionRef, Refusal> {
        let since = usize::try_from(self.count.saturating_sub(staging.asked_at)).unwrap_or(usize::MAX);
        let has_ended = self.newest.iter().take(since).any(|ended| *ended == staging.transaction);
        let has_forgotten_markers = since > self.newest.len();
        // `planted` is a deliberate bug for the simulator's self-test.
        if (has_ended || has_forgotten_markers) && !planted(Bug::StageAfterMarker) {
            return Err(ErrorCode::ConcurrentTransactions.refusal("the transaction may have ended meanwhile"));
        }
        Ok(staging.transaction)
    }
}

/// The pending offsets of a group. The offsets of a partition are never empty. They are in the order of sending as
/// far as that is known, and otherwise of arrival.
pub(super) type PendingOffsets = BTreeMap<PartitionKey, Vec<(TransactionRef, Pending)>>;

/// An offset that waits for a marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Pending {
    Native { claim: ClaimId, number: CommitNumber, committed: Committed },
    Kafka { entry: OffsetEntry, negative: Option<i64>, now_ms: i64 },
}

impl Pending {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Native { committed, .. } => PENDING_BYTES + committed.state.len(),
            Self::Kafka { entry, .. } => PENDING_BYTES + entry.metadata.as_ref().map_or(0, |it| it.text.len()),
        }
    }

    /// Whether the partition has got a new holder since this offset was staged. That member must not start before the
    /// marker.
    pub(super) fn delays(&self, position: &Position) -> bool {
        position.holder.is_some() && !matches!(self, Self::Native { claim, .. } if *claim == position.claim)
    }

    /// Whether this offset is known to have been sent after `other`. Only native offsets carry their order.
    fn is_after(&self, other: &Self) -> bool {
        match self {
            Self::Native { claim, number, .. } => other.is_before((*claim, *number)),
            Self::Kafka { .. } => false,
        }
    }

    /// Whether a native commit with this claim and number was sent after this offset.
    fn is_before(&self, other: (ClaimId, CommitNumber)) -> bool {
        matches!(self, Self::Native { claim, number, .. } if (*claim, *number) < other)
    }
}

pub(super) fn apply(shard: &mut GroupShard, command: PendingCommand) -> Result<Outcome, Refusal> {
    match command {
        PendingCommand::Stage { staging, group, member, number, entries } => {
            let transaction = shard.markers.check(staging)?;
            shard.require_member(&group, member)?;
            let mut staged = Vec::new();
            for entry in entries {
                if check_commit(shard, &group, member, number, &entry)?.is_none() {
                    return Err(ErrorCode::InvalidTransactionState.refusal("a later commit of the member is stored"));
                }
                let CommitEntry { held, committed } = entry;
                staged.push((held.key, Pending::Native { claim: held.claim, number, committed }));
            }
            shard.check_offsets_fit(&group, staged.iter().map(|(_, pending)| pending.bytes()).sum())?;
            shard.change(&group, |group, _| stage(group, transaction, staged));
        }
        PendingCommand::StageKafka { staging, command } => {
            let transaction = shard.markers.check(staging)?;
            return Ok(Outcome::Kafka(kafka::apply(shard, command, Some(transaction))));
        }
        PendingCommand::Mark { group, transaction, outcome } => {
            shard.markers.push(transaction);
            shard.change(&group, |group, _| group.with_hidden_of(transaction, |all| mark(all, transaction, outcome)));
        }
        PendingCommand::Commit { group, transaction, now_ms } => {
            shard.markers.push(transaction);
            shard.change(&group, |group, _| {
                group.with_hidden_of(transaction, |group| {
                    if group.pending().any(|(_, of)| of == transaction) {
                        group.idle_since_ms = now_ms;
                    }
                    mark(group, transaction, transaction::Outcome::Commit);
                });
            });
        }
    }
    Ok(Outcome::PendingChanged)
}

/// Adds a transaction's offsets to the pending ones. In each partition, a transaction keeps only the offset that it
/// sent last, even if its commands arrive out of order.
pub(super) fn stage(group: &mut Group, transaction: TransactionRef, offsets: Vec<(PartitionKey, Pending)>) {
    for (key, new) in offsets {
        let mut waiting = group.take_pending(key);
        let is_outdated = waiting.iter().any(|(owner, staged)| *owner == transaction && staged.is_after(&new));

        // Drop what this transaction has sent earlier.
        waiting.retain(|(owner, staged)| *owner != transaction || staged.is_after(&new));
        if !is_outdated {
            // Keep the order of sending, because a commit drops all offsets in front of its own.
            let first_later = waiting.iter().position(|(_, staged)| staged.is_after(&new));
            waiting.insert(first_later.unwrap_or(waiting.len()), (transaction, new));
        }
        group.put_pending(key, waiting);
    }
}

/// Commits or drops a transaction's pending offsets. A commit also drops the offsets that were sent earlier, so that
/// their markers can't move the group back.
fn mark(group: &mut Group, transaction: TransactionRef, outcome: transaction::Outcome) {
    let mut found = Vec::new();
    for (key, waiting) in &group.pending {
        if let Some(at) = waiting.iter().position(|(owner, _)| *owner == transaction) {
            found.push((*key, at));
        }
    }

    for (key, at) in found {
        // The partition's new holder has waited for a marker, so that member's assignment may change now.
        if group.is_delayed(key) {
            group.bump_generation();
        }
        let mut all = group.take_pending(key);
        let (_, pending) = all.remove(at);
        if outcome == transaction::Outcome::Commit {
            all.drain(..at);
            commit(group, key, pending);
        }
        group.put_pending(key, all);
    }
}

fn commit(group: &mut Group, key: PartitionKey, pending: Pending) {
    if group.partitions.get(&key).is_some_and(|at| pending.is_before((at.committed_claim, at.committed_number))) {
        return;
    }
    match pending {
        Pending::Native { claim, number, committed } => group.set_committed(key, committed, (claim, number)),
        // Native members have joined since, and removing the offset would remove their claim.
        Pending::Kafka { entry, .. } if entry.offset.is_none() && !group.members().is_empty() => {}
        Pending::Kafka { entry, negative, now_ms } => kafka::set_offset(group, entry, negative, now_ms),
    }
}

fields!(Staging { transaction, asked_at });
fields!(Markers { count, serial_max, newest });
variants!(PendingCommand {
    1 => Stage { staging, group, member, number, entries },
    2 => StageKafka { staging, command },
    3 => Mark { group, transaction, outcome },
    4 => Commit { group, transaction, now_ms },
});
variants!(Pending {
    1 => Native { claim, number, committed },
    2 => Kafka { entry, negative, now_ms },
});
