//! A record that a queue has not finished: what it waits for, and how its deliveries went. Pure.
//!
//! ```text
//!  [ not due ] ──▶ [ due ] ──lease──▶ [ leased ] ──ack──▶ done
//!                     ▲                  ├─ nack, loss ──▶ [ backoff ] ─┐
//!                     └──────────────────┼──────────────────────────────┘
//!                                        └─ reject, last failure ──▶ [ given up ] ──dead letter──▶ done
//! ```

use std::{sync::Arc, time::Duration};

use busbar_delivery::{
    queue_state::{SavedJob, SavedStage, wait},
    window::{BackoffPolicy, Clock},
};
use busbar_proto::{Offset, compaction::KeyHash};
use tokio::time::Instant;

use super::settings::Rules;
use crate::admission::quotas::Charge;

/// The nodes' clocks agree within a second. An inherited lease gets this much more, so that it never ends early.
const CLOCK_MARGIN: Duration = Duration::from_secs(2);

/// What a queue needs to know about a record. The rest stays in the log.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    pub(super) bytes: u32,
    pub(super) timestamp_ms: i64,
    /// A hash of the record's key.
    pub(super) key: Option<u64>,
    pub(super) expires_ms: Option<i64>,
    pub(super) timer: Option<Box<Timer>>,
    /// Set if the job stands for a whole batch that can't be decoded.
    pub(super) undecodable: Option<Box<Undecodable>>,
}

/// A record with a delivery time in a compacted topic with a key index. It is leased only if it is its key's last one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timer {
    pub(crate) key: KeyHash,
    pub(super) is_tombstone: bool,
    /// When the check began that last found the timer to be its key's last record. Each delivery needs a new one.
    pub(crate) checked_at: Option<Instant>,
}

impl Timer {
    /// Whether the timer at `offset` is the last record of a key with this version. A tombstone leaves no version.
    pub(crate) fn is_last(self, offset: Offset, version: Option<Offset>) -> bool {
        version.map_or(self.is_tombstone, |last| last == offset)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Undecodable {
    pub(super) records: u32,
    pub(super) reason: Arc<str>,
}

#[derive(Debug)]
pub(super) enum Phase {
    NotDue {
        due_ms: i64,
    },
    /// The job waits for a worker or for its key. Redeliveries go in the order of their turns.
    Due {
        turn: u64,
    },
    /// The jobs of one response share their lease, until it changes for one of them.
    Leased(Arc<Lease>),
    Backoff {
        until: Instant,
        cause: Pause,
    },
    GivenUp {
        /// The job has reached the limit on deliveries.
        is_exhausted: bool,
        /// The dead letter can't be stored now, so the job neither blocks its key nor counts against the limit on jobs.
        is_set_aside: bool,
    },
}

/// Why a job is in a backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pause {
    Retry,
    /// The worker has asked for a long delay. Meanwhile the job does not count against the user's limit on jobs.
    Postponed,
    InjectedDelay,
    /// A dependency of the worker is down. Its recovery ends the backoff.
    Unavailable,
}

#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub(super) until: Instant,
    /// Whether the partition's next leader honours the lease. Otherwise that leader leases the record again at once.
    pub(super) is_committed: bool,
    /// The worker gets no other record from this node meanwhile, so that a crash can be blamed on this record.
    pub(super) is_alone: bool,
    /// The worker was evicted. The lease can't be extended, and uses up no delivery however it ends.
    pub(super) is_evicted: bool,
    /// `None` for the lease of an earlier leader, until its worker extends or settles it.
    pub(super) lessee: Option<Lessee>,
    /// The worker's limit and backoff, for the case that the lease is lost.
    pub(super) deliveries_max: Option<u32>,
    pub(super) backoff: Option<BackoffPolicy>,
    /// `None` if an earlier leader has granted the lease.
    pub(super) worker: Option<u64>,
    /// What rate limits have charged for the lease.
    pub(super) charges: Vec<Charge>,
}

/// The worker that holds a lease, as policies select it.
#[derive(Clone, Debug)]
pub(crate) struct Lessee {
    pub(crate) worker: u64,
    pub(crate) version: Arc<str>,
    /// The worker's rules when it got the lease.
    pub(crate) rules: Arc<Rules>,
    /// When the worker got the lease. An extension does not change this time.
    pub(crate) since: Instant,
}

#[derive(Debug)]
pub(super) struct Job {
    /// `None` from a change of leader until the record is read again.
    pub(super) record: Option<Record>,
    pub(super) phase: Phase,
    /// The deliveries that count towards the limit, including a running one.
    pub(super) attempts: u32,
    /// All deliveries that this leader knows of, whether they count towards the limit or not.
    pub(super) deliveries: u32,
    /// Deliveries that ended without an ack or nack, because the lease expired or the session ended.
    pub(super) losses: u8,
    /// When the job was first delivered; 0 if that is not known.
    pub(super) first_ms: i64,
    /// Why the last delivery failed, and when.
    pub(super) failure: Option<(Arc<str>, i64)>,
    /// The id of the job's latest lease.
    pub(super) holder: Option<u64>,
    /// The job has been leased, by any leader.
    pub(super) is_tried: bool,
    /// The job may have crashed a worker, and is leased only alone.
    pub(super) is_suspect: bool,
    /// The job is done. A fault policy delivers the record once more, or the record was erased during its lease.
    pub(super) is_duplicate: bool,
    /// A fault policy has had its chance to delay the next delivery.
    pub(super) is_delay_drawn: bool,
    /// Under key order: the job's position among the jobs with the same key, and whether another comes first.
    pub(super) rank: Option<i64>,
    pub(super) is_behind_key: bool,
}

impl Job {
    pub(super) fn new(record: Option<Record>, phase: Phase) -> Self {
        Self {
            record,
            phase,
            attempts: 0,
            deliveries: 0,
            losses: 0,
            first_ms: 0,
            failure: None,
            holder: None,
            is_tried: false,
            is_suspect: false,
            is_duplicate: false,
            is_delay_drawn: false,
            rank: None,
            is_behind_key: false,
        }
    }

    /// A job as an earlier leader has saved it. Its timers have kept running since `saved_ms`.
    pub(super) fn inherit(saved: SavedJob, saved_ms: i64, clock: &Clock) -> Self {
        // A clock that is behind makes no wait longer than it was.
        let end = |until_ms, margin: Duration| {
            let now_ms = clock.unix_ms.saturating_sub(margin.as_millis() as i64);
            clock.now + wait(now_ms.max(saved_ms), until_ms)
        };

        let mut failure = None;
        let phase = match saved.stage {
            SavedStage::Due => Phase::Due { turn: 0 },
            SavedStage::Backoff { until_ms, is_postponed } => {
                let cause = if is_postponed { Pause::Postponed } else { Pause::Retry };
                Phase::Backoff { until: end(until_ms, Duration::ZERO), cause }
            }
            SavedStage::Leased { until_ms, is_alone, deliveries_max } => Phase::Leased(Arc::new(Lease {
                until: end(until_ms, CLOCK_MARGIN),
                is_committed: true,
                is_alone,
                is_evicted: false,
                lessee: None,
                deliveries_max: Some(deliveries_max).filter(|max| *max > 0),
                backoff: None,
                worker: None,
                charges: Vec::new(),
            })),
            SavedStage::GivenUp { reason } => {
                failure = Some((reason, 0));
                Phase::GivenUp { is_exhausted: false, is_set_aside: false }
            }
        };

        let SavedJob { attempts, losses, is_suspect, first_ms, holder, .. } = saved;
        let unread = Self::new(None, phase);
        Self { attempts, deliveries: attempts, losses, first_ms, failure, holder, is_tried: true, is_suspect, ..unread }
    }

    /// Whether the job was leased or given up.
    pub(super) fn has_history(&self) -> bool {
        self.is_tried || self.is_given_up()
    }

    /// What the next leader needs to know about the job. A job without a history saves the default, because the next
    /// leader can rebuild the job from the record.
    pub(super) fn save(&self, clock: &Clock) -> SavedJob {
        #[cfg(test)]
        super::tests::SAVED_JOBS.with(|count| count.set(count.get() + 1));

        if !self.has_history() {
            return SavedJob::default();
        }

        // Rounded up, so that no lease ends early.
        let unix_ms = |until: Instant| {
            let left = until.saturating_duration_since(clock.now);
            clock.unix_ms.saturating_add(left.as_millis() as i64 + 1)
        };

        let mut attempts = self.attempts;
        // A slow worker may still acknowledge after its lease was lost, so the lease id is kept. After a nack it is not
        // needed.
        let mut holder = if self.losses > 0 { self.holder } else { None };
        let stage = match &self.phase {
            Phase::NotDue { .. } | Phase::Due { .. } => SavedStage::Due,
            // The next leader could not tell a saved delay from a backoff, so the delay would outlast its cause.
            Phase::Backoff { cause: Pause::InjectedDelay | Pause::Unavailable, .. } => SavedStage::Due,
            Phase::Backoff { until, cause } => {
                SavedStage::Backoff { until_ms: unix_ms(*until), is_postponed: *cause == Pause::Postponed }
            }
            Phase::Leased(lease) if lease.is_committed => {
                holder = self.holder;
                let deliveries_max = lease.deliveries_max.unwrap_or(0);
                SavedStage::Leased { until_ms: unix_ms(lease.until), is_alone: lease.is_alone, deliveries_max }
            }
            // An election ends this lease, which is not the record's fault.
            Phase::Leased(_) => {
                attempts = attempts.saturating_sub(1);
                SavedStage::Due
            }
            Phase::GivenUp { .. } => SavedStage::GivenUp { reason: self.last_failure().unwrap_or_default() },
        };
        SavedJob { attempts, losses: self.losses, is_suspect: self.is_suspect, first_ms: self.first_ms, holder, stage }
    }

    pub(super) fn timer(&self) -> Option<Timer> {
        self.record.as_ref()?.timer.as_deref().copied()
    }

    pub(super) fn set_timer_check(&mut self, checked_at: Option<Instant>) {
        if let Some(timer) = self.record.as_mut().and_then(|record| record.timer.as_mut()) {
            timer.checked_at = checked_at;
        }
    }

    /// The job's timer, until it is checked for its next delivery.
    pub(super) fn unchecked_timer(&self) -> Option<Timer> {
        self.timer().filter(|timer| timer.checked_at.is_none())
    }

    pub(super) fn lease(&self) -> Option<&Lease> {
        if let Phase::Leased(lease) = &self.phase { Some(lease) } else { None }
    }

    pub(super) fn lease_mut(&mut self) -> Option<&mut Lease> {
        if let Phase::Leased(lease) = &mut self.phase { Some(Arc::make_mut(lease)) } else { None }
    }

    /// Whether the job was lost at least twice. A worker holds only a few such jobs at a time.
    pub(super) fn is_risky(&self) -> bool {
        self.losses >= 2
    }

    pub(super) fn lessee(&self) -> Option<&Lessee> {
        self.lease()?.lessee.as_ref()
    }

    /// Whether the job is neither leased nor given up.
    pub(super) fn is_waiting(&self) -> bool {
        !matches!(self.phase, Phase::Leased(_) | Phase::GivenUp { .. })
    }

    pub(super) fn is_given_up(&self) -> bool {
        matches!(self.phase, Phase::GivenUp { .. })
    }

    pub(super) fn last_failure(&self) -> Option<Arc<str>> {
        self.failure.as_ref().map(|(reason, _)| reason.clone())
    }

    pub(super) fn expires_ms(&self) -> Option<i64> {
        self.record.as_ref()?.expires_ms
    }

    pub(super) fn is_expired(&self, clock: &Clock) -> bool {
        self.expires_ms().is_some_and(|expires_ms| expires_ms <= clock.shared_ms)
    }
}
