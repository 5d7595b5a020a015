//! What each worker of a queue holds on this node. Pure.
//!
//! A suspect is delivered *alone*: to a worker that holds no other record, and gets none until it is settled. A worker
//! that always holds some would never qualify, so one at a time is drained until it has settled all, or the suspects'
//! turn is over.
//!
//! Such a delivery is an *isolation*, which is unrelated to the isolation level of transactions.

use std::collections::BTreeMap;

use busbar_delivery::shares::SuspectTurns;
use tokio::time::Instant;

use super::{job::Job, presence::Presence};

/// The most risky jobs that a worker holds. If the worker crashes, each of them has to be delivered alone.
const RISKY_JOBS_MAX: usize = 32;

#[derive(Debug, Default)]
struct Holding {
    records: usize,
    risky: usize,
    /// The token of the delivery that the worker has alone, and the start of that delivery.
    isolation: Option<(u64, Instant)>,
}

#[derive(Debug, Default)]
pub(crate) struct Workers {
    holdings: BTreeMap<u64, Holding>,
    pub(super) turns: SuspectTurns,
    /// The worker that is drained, and until when.
    draining: Option<(u64, Instant)>,
    pub(crate) presence: Presence,
    /// Workers that were held back, and may get records again.
    pub(super) freed: Vec<u64>,
    /// The workers and tokens of the isolated deliveries that have ended.
    pub(crate) ended_isolations: Vec<(u64, u64)>,
}

impl Workers {
    pub(super) fn is_idle(&self, worker: u64) -> bool {
        !self.holdings.contains_key(&worker)
    }

    pub(super) fn is_isolated(&self, worker: u64) -> bool {
        self.holdings.get(&worker).is_some_and(|holding| holding.isolation.is_some())
    }

    /// Starts to drain `worker`, unless a drain is running. Returns whether this worker is the one that is drained.
    pub(super) fn drain(&mut self, worker: u64, now: Instant, until: Instant) -> bool {
        if let Some((drained, drain_end)) = self.draining
            && now < drain_end
        {
            return drained == worker;
        }
        self.draining = Some((worker, until));
        true
    }

    pub(super) fn drained(&self) -> Option<(u64, Instant)> {
        self.draining
    }

    /// When the drained worker gets records again.
    pub(crate) fn wake_at(&self, now: Instant) -> Option<Instant> {
        self.draining.map(|(_, until)| until).filter(|until| now < *until)
    }

    /// How many more risky jobs the worker may hold.
    pub(super) fn room_for_risky(&self, worker: u64) -> usize {
        RISKY_JOBS_MAX.saturating_sub(self.holdings.get(&worker).map_or(0, |holding| holding.risky))
    }

    pub(super) fn add(&mut self, worker: u64, records: usize, risky: usize) {
        let holding = self.holdings.entry(worker).or_default();
        holding.records += records;
        holding.risky += risky;
    }

    /// Notes that the worker's one record is delivered alone.
    pub(super) fn isolate(&mut self, worker: u64, token: u64, now: Instant) {
        self.holdings.entry(worker).or_default().isolation = Some((token, now));
        self.turns.started(now);
        self.freed.extend(self.draining.take().map(|(drained, _)| drained));
    }

    /// Counts the time of an isolated delivery against the suspects' share. Call it when a job's lease ends.
    pub(super) fn count_isolation(&mut self, job: &Job, now: Instant) {
        let worker = job.lease().filter(|lease| lease.is_alone).and_then(|lease| lease.worker);
        if let Some((_, started_at)) = worker.and_then(|worker| self.holdings.get(&worker)?.isolation) {
            self.turns.finished(started_at, now);
        }
    }

    /// Notes that the worker's lease of `job` has ended, and lists the worker in `freed` if that lifts a restriction.
    pub(super) fn remove_one(&mut self, worker: u64, job: &Job) {
        let Some(holding) = self.holdings.get_mut(&worker) else { return };
        if job.is_risky() {
            if holding.risky == RISKY_JOBS_MAX {
                self.freed.push(worker);
            }
            holding.risky = holding.risky.saturating_sub(1);
        }

        holding.records -= 1;
        if holding.records > 0 {
            return;
        }

        // The worker is idle now, which ends its isolation and its drain.
        let isolation = self.holdings.remove(&worker).and_then(|holding| holding.isolation);
        if let Some((token, _)) = isolation {
            self.ended_isolations.push((worker, token));
        }
        let ended_drain = self.draining.take_if(|(drained, _)| *drained == worker);
        if ended_drain.is_some() || isolation.is_some() {
            self.freed.push(worker);
        }
    }
}
