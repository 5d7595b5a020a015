//! The committer task. It commits changes after the commit interval, or at once if a delivery or a caller waits for
//! them, and releases revoked partitions.
//!
//! Invariants: one commit is in flight at a time, and each has a higher number than the previous one. A partition is
//! released only after its last commit succeeded.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::window::Snapshot;
use busbar_proto::{
    Reason, Refusal,
    backoff::Backoff,
    limits,
    v1::{self, commit_request::Entry},
};
use tokio::time::Instant;

use super::Member;
use crate::{
    cluster::{address::Address, pool},
    error::TransportError,
    group::{
        error::GroupError,
        hook,
        partition::{AssignedPartition, DueCommit},
    },
};

/// The timeout for a commit, after which it is retried on the current coordinator.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The target size of the state in one request. A single larger state is still sent.
const REQUEST_BYTES_TARGET: usize = 1 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 100;

const _: () = assert!(REQUEST_BYTES_TARGET + limits::COMMIT_STATE_BYTES_MAX < limits::COMMIT_BYTES_MAX);

/// One partition's part of a commit.
struct PlannedCommit {
    owned: Arc<AssignedPartition>,
    snapshot: Snapshot,
    last: bool,
}

/// A commit failed and must be retried.
struct CommitFailure {
    cause: String,
    retry_after: Option<Duration>,
}

/// Why a commit request has no results.
enum RequestError {
    Refused(Refusal),
    Transport(String),
}

/// Commits a member's progress and releases its revoked partitions.
pub(in crate::group) struct Committer {
    member: Arc<Member>,
}

impl Committer {
    pub(in crate::group) fn new(member: Arc<Member>) -> Self {
        Self { member }
    }

    /// Runs until the member stops.
    pub(in crate::group) async fn run(self) {
        let mut committed_at = self.member.cluster.env.now();
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        loop {
            self.wait_for_work(committed_at).await;

            // A transaction that acknowledges records holds this lock until its outcome is known. A commit replaces a
            // partition's whole state, so a commit in between could undo those acknowledgements.
            let mut number = self.member.last_commit.lock().await;
            // Cleared before the snapshots are taken, so that a change during the commit causes another commit.
            self.member.urgent.store(false, Ordering::Release);
            self.member.dirty.store(false, Ordering::Release);
            committed_at = self.member.cluster.env.now();
            let committed = self.commit_all(&mut number, committed_at).await;
            drop(number);

            match committed {
                Ok(()) => backoff.reset(),
                Err(CommitFailure { cause, retry_after }) => {
                    tracing::debug!(group = self.member.options.group, cause, "a commit failed; retrying");
                    self.member.dirty.store(true, Ordering::Release);
                    self.member.urgent.store(true, Ordering::Release);
                    crate::time::sleep(backoff.next_jittered(self.member.cluster.env.random(), retry_after)).await;
                }
            }
        }
    }

    /// Waits until a commit is due or a partition must be released.
    async fn wait_for_work(&self, committed_at: Instant) {
        loop {
            if self.member.urgent.load(Ordering::Acquire) {
                return;
            }

            let now = self.member.cluster.env.now();
            let commit_at =
                self.member.dirty.load(Ordering::Acquire).then(|| committed_at + self.member.options.commit_interval);
            let partitions = self.member.partitions();
            let wake_at = partitions.iter().filter_map(|owned| owned.check_at(now)).chain(commit_at).min();

            match wake_at {
                Some(at) if at <= now => return,
                Some(at) => {
                    tokio::select! { () = self.member.wake_committer.notified() => {}, () = crate::time::sleep_until(at) => {} }
                }
                None => self.member.wake_committer.notified().await,
            }
        }
    }

    /// Sends all commits that are due, and releases the partitions whose revocation is complete.
    ///
    /// `last` marks a revoked partition's final commit. A partition that was revoked before it opened has no snapshot.
    async fn commit_all(&self, number: &mut u64, now: Instant) -> Result<(), CommitFailure> {
        let mut planned = Vec::new();
        let mut bytes = 0;
        for owned in self.member.partitions() {
            hook::start_before_revoke(&self.member, &owned);
            match owned.due(now) {
                None => {}
                Some(DueCommit { snapshot: None, .. }) => self.member.release(&owned),
                Some(DueCommit { snapshot: Some(snapshot), last }) => {
                    bytes += snapshot.state.len() + ENTRY_OVERHEAD_BYTES;
                    planned.push(PlannedCommit { owned, snapshot, last });
                }
            }
            if bytes >= REQUEST_BYTES_TARGET {
                self.commit(number, std::mem::take(&mut planned)).await?;
                bytes = 0;
            }
        }

        if planned.is_empty() { Ok(()) } else { self.commit(number, planned).await }
    }

    /// Sends one commit request, and handles each partition's result. After an error, the caller retries soon.
    async fn commit(&self, last_number: &mut u64, planned: Vec<PlannedCommit>) -> Result<(), CommitFailure> {
        let (address, member_id) = self.member.coordinator().await;
        let entries = planned.iter().map(|planned| entry_of(&planned.owned, &planned.snapshot)).collect();
        // By the number, the coordinator recognizes a commit that has timed out here and arrives after a newer one.
        *last_number += 1;
        let number = *last_number;
        let request = v1::CommitRequest { group: self.member.options.group.clone(), member_id, entries, number };

        let results = match self.send_commit(&address, request).await {
            Ok(response) => response.results,
            Err(RequestError::Refused(refusal)) if refusal.reason == Reason::LimitReached => {
                // A quick retry would meet the same limit, so each partition waits for its own, longer backoff.
                planned.iter().for_each(|planned| self.back_off(&planned.owned, &refusal));
                return Ok(());
            }
            Err(RequestError::Refused(refusal)) => {
                for planned in planned.iter() {
                    self.member.abandon_denied_replays(&planned.owned, &refusal);
                }
                // The retry lacks a topic that has left the member's set. The session notices any other lost right.
                if !planned.iter().any(|planned| self.member.may_have_lost(&planned.owned.topic, &refusal)) {
                    self.commit_refused(member_id, &refusal);
                }
                return Err(CommitFailure { cause: refusal.to_string(), retry_after: refusal.retry_after });
            }
            Err(RequestError::Transport(cause)) => return Err(CommitFailure { cause, retry_after: None }),
        };

        self.member.counters.commits.add(1);
        if results.len() != planned.len() {
            let cause = format!("the coordinator returned {} results for {} commits", results.len(), planned.len());
            return Err(CommitFailure { cause, retry_after: None });
        }

        // One partition's failure must not hide the results of the others. The last failure is returned.
        let mut outcome = Ok(());
        for (planned, result) in planned.into_iter().zip(results) {
            match result.error.map(Refusal::from_wire) {
                None => self.commit_succeeded(&planned),
                Some(refusal) => {
                    if let Err(failure) = self.entry_refused(&planned, member_id, refusal) {
                        outcome = Err(failure);
                    }
                }
            }
        }

        // Wake the application, because a delivery may have waited for this commit.
        self.member.inbox.wake();
        outcome
    }

    async fn send_commit(
        &self,
        address: &Address,
        request: v1::CommitRequest,
    ) -> Result<v1::CommitResponse, RequestError> {
        let channel = self.member.cluster.pool.metadata_channel(address);
        let channel = channel.map_err(|error| RequestError::Transport(error.to_string()))?;
        let mut groups = pool::groups(channel);
        match crate::time::timeout(COMMIT_TIMEOUT, groups.commit(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => match Refusal::from_status(&status) {
                Some(refusal) => Err(RequestError::Refused(refusal)),
                None => Err(RequestError::Transport(TransportError::of(&status).to_string())),
            },
            Err(_) => Err(RequestError::Transport(format!("{address} did not respond within {COMMIT_TIMEOUT:?}"))),
        }
    }

    fn commit_succeeded(&self, planned: &PlannedCommit) {
        let (events, was_refused) = planned.owned.committed(&planned.snapshot);
        if was_refused {
            let topic = &planned.owned.topic;
            let partition = planned.owned.claim.partition;
            tracing::info!(%topic, %partition, "the coordinator accepts commits again");
        }

        self.member.handle_events(events);
        if planned.last {
            self.member.release(&planned.owned);
        }
        self.member.changed.notify_waiters();
    }

    /// Handles the refusal of a whole commit. For other reasons than these, the session finds out by itself.
    fn commit_refused(&self, member_id: u64, refusal: &Refusal) {
        match refusal.reason {
            Reason::UnknownMember => self.request_rejoin(member_id),
            Reason::FencedMember => self.fenced(),
            _ if refusal.denies_access() => self.member.fail_refused(refusal.clone()),
            _ => {}
        }
    }

    /// Makes the session rejoin, because the coordinator no longer knows the member.
    fn request_rejoin(&self, member_id: u64) {
        self.member.unknown_member_id.store(member_id, Ordering::Release);
        self.member.wake_session.notify_one();
    }

    fn fenced(&self) {
        let group = self.member.options.group.clone();
        self.member.fail(GroupError::Fenced { group, member_name: self.member.options.member_name.clone() });
    }

    /// Handles the refusal of one partition's commit.
    fn entry_refused(&self, planned: &PlannedCommit, member_id: u64, refusal: Refusal) -> Result<(), CommitFailure> {
        let PlannedCommit { owned, .. } = planned;
        match refusal.reason {
            // The session will receive the new assignment.
            Reason::StaleClaim | Reason::UnknownTopic | Reason::UnknownPartition => {
                self.member.abandon(owned);
                Ok(())
            }
            Reason::UnknownMember => {
                self.request_rejoin(member_id);
                Ok(())
            }
            Reason::FencedMember => {
                self.fenced();
                Ok(())
            }
            reason if reason.is_retryable() => {
                Err(CommitFailure { cause: refusal.to_string(), retry_after: refusal.retry_after })
            }
            _ => {
                // The member still owns the partition, and the cause (a limit or a bug) needs intervention.
                self.back_off(owned, &refusal);
                Ok(())
            }
        }
    }

    /// Handles a refusal that persists until an operator intervenes: warns once and retries with backoff.
    fn back_off(&self, owned: &AssignedPartition, refusal: &Refusal) {
        self.member.counters.commits_refused.add(1);
        let now = self.member.cluster.env.now();
        let random = self.member.cluster.env.random();
        let times = owned.commit_refused(now, random, refusal.retry_after);

        let topic = &owned.topic;
        let partition = owned.claim.partition;
        if times == 1 {
            tracing::warn!(%topic, %partition, %refusal, "the coordinator refused a commit; retrying with backoff");
        } else {
            tracing::debug!(%topic, %partition, %refusal, times, "the coordinator refused a commit");
        }
    }
}

pub(super) fn entry_of(owned: &AssignedPartition, snapshot: &Snapshot) -> Entry {
    let Snapshot { offset, state, record_time_ms, .. } = snapshot.clone();
    let mut committed = v1::Committed { offset: offset.get(), state, record_time_ms };
    if let Some(tracker) = owned.tracker() {
        tracker.mark(&mut committed);
    }
    Entry { claim: Some(owned.claim.to_wire()), committed: Some(committed), log_start: owned.log_start.get().get() }
}
