//! Snapshots of a window for commits, and tracking of what is already committed.
//!
//! Invariant: the committed state never goes back, except for `retried_up_to`, and for `delivered_up_to` when the
//! partition is released.

use std::collections::BTreeMap;

use busbar_proto::Offset;
use bytes::Bytes;
use tokio::time::Instant;

use super::{DeliveryHistory, LOOKAHEAD_MAX, LOOKAHEAD_MIN, Phase, State, Suspicion, Window, entry::Entry};

/// Counts the changes that need a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u64);

/// The content of one commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    pub offset: Offset,
    pub state: Bytes,
    pub record_time_ms: i64,
    pub version: Version,
    delivered_up_to: Offset,
}

impl<R> Window<R> {
    pub(super) fn change(&mut self) -> Version {
        self.version = Version(self.version.0 + 1);
        self.version
    }

    /// Marks the window dirty, so that a partition without a committed offset commits its start offset.
    pub fn begin(&mut self) {
        self.change();
    }

    /// The version of all changes so far. [`Self::is_durable`] says when they are committed.
    pub fn version(&self) -> Version {
        self.version
    }

    pub fn is_durable(&self, version: Version) -> bool {
        version <= self.durable
    }

    /// Whether there is something to commit.
    pub fn is_dirty(&self) -> bool {
        self.version > self.durable || self.needs_more_lookahead()
    }

    /// Whether the next delivery waits for a commit, or soon will.
    pub fn is_urgent(&self) -> bool {
        let announced = self.isolated_offset.and_then(|offset| self.entries.get(&offset)).map(|entry| entry.phase);
        self.needs_more_lookahead()
            || self.suspects_need_commit()
            || self.taken_back > self.durable
            || matches!(announced, Some(Phase::Announced { at }) if at > self.durable)
    }

    fn needs_more_lookahead(&self) -> bool {
        self.last_delivered_end.advance(self.lookahead / 2) > self.delivered_up_to
            || self.next_queued() >= Some(self.delivered_up_to)
    }

    /// The higher of the offsets at the front of the two delivery queues. It may still wait for a commit.
    fn next_queued(&self) -> Option<Offset> {
        self.ready.first().max(self.redeliveries.first().map(|(_, offset)| offset)).copied()
    }

    /// Takes a snapshot to commit now.
    pub fn snapshot(&mut self, now: Instant) -> Snapshot {
        self.snapshot_as_if_acked(&[], now)
    }

    /// Takes a snapshot in which these leased records are done. In the window they stay leased.
    pub fn snapshot_as_if_acked(&mut self, acked: &[Offset], now: Instant) -> Snapshot {
        self.lookahead = (self.recent_deliveries * 4).clamp(LOOKAHEAD_MIN, LOOKAHEAD_MAX);
        self.recent_deliveries = 0;
        let next = self.next_queued().map_or(self.last_delivered_end, |offset| self.last_delivered_end.max(offset));
        let up_to = next.advance(self.lookahead).max(self.recovery.suspects_end).max(self.delivered_up_to);
        self.snapshot_with(up_to, acked, now)
    }

    /// Takes the snapshot for releasing the partition. No record is delivered after it.
    pub fn last_snapshot(&mut self, now: Instant) -> Snapshot {
        if let Some(offset) = self.isolated_offset.take() {
            // An announced delivery that never happened does not count.
            if let Some(entry) = self.entries.get_mut(&offset).filter(|e| matches!(e.phase, Phase::Announced { .. })) {
                entry.deliveries.total -= 1;
                entry.phase = Phase::Queued;
                self.queue(offset);
            }
        }
        self.recovery.cancel_batch();
        let may_be_delivered =
            |entry: &Entry<R>| entry.suspicion != Suspicion::None || matches!(entry.phase, Phase::Leased { .. });
        let last =
            self.entries.iter().rev().find(|(_, entry)| may_be_delivered(entry)).map(|(offset, _)| offset.advance(1));
        let unread_suspects = self.has_unread_suspects().then_some(self.recovery.suspects_end);
        // If the revocation is cancelled, this low value forces another commit before the next delivery.
        self.delivered_up_to = last.max(unread_suspects).unwrap_or(self.done_up_to).max(self.done_up_to);
        self.change();
        self.snapshot_with(self.delivered_up_to, &[], now)
    }

    fn snapshot_with(&self, up_to: Offset, acked: &[Offset], now: Instant) -> Snapshot {
        // Clear `in_flight` for records not read yet: they may have crashed an earlier owner, but cannot crash this
        // one.
        let settled = |(&offset, history): (&Offset, &DeliveryHistory)| {
            (offset, DeliveryHistory { in_flight: false, ..*history })
        };
        let mut history: BTreeMap<_, _> = self.inherited.iter().map(settled).collect();
        history.extend(self.entries.iter().filter_map(|(&offset, entry)| Some((offset, entry.history(now)?))));
        let mut done = self.done.clone();
        let mut seen = self.seen.to_vec();
        let mut record_time_ms = self.newest_ms;
        for (&offset, entry) in acked.iter().filter_map(|offset| self.entries.get_key_value(offset)) {
            history.remove(&offset);
            done.insert(offset, offset.advance(1));
            seen.extend(entry.id);
            record_time_ms = record_time_ms.max(entry.timestamp_ms);
        }
        let done_up_to = done.absorb(self.done_up_to);
        let offset = self.first_unfinished(done_up_to);
        let up_to = up_to.max(done_up_to);
        done.insert(offset, done_up_to);
        let delayed = self.ranges.as_slice().to_vec();
        let mut state = State { done, delivered_up_to: up_to, history, seen, delayed, ..State::default() };
        state.retried_up_to = self.retried_up_to();
        self.postponed.add_to(&mut state, self.next_offset.max(offset), now);
        let state = state.encode(offset);
        Snapshot { offset, state, record_time_ms, version: self.version, delivered_up_to: up_to }
    }

    /// Records that a snapshot is committed.
    pub fn committed(&mut self, snapshot: &Snapshot) {
        self.durable = self.durable.max(snapshot.version);
        self.delivered_up_to = self.delivered_up_to.max(snapshot.delivered_up_to);
    }
}
