//! What each worker of a queue holds on this node. Pure.
//!
//! A record that may have crashed a worker is delivered *alone*: to a worker that holds no other record, and gets none
//! until it is settled. A worker that always holds some would never qualify, so one at a time is *drained*: it gets
//! nothing new until it has settled all.

use std::{collections::BTreeMap, sync::Arc};

use tokio::time::Instant;

/// The most versions whose last request is remembered.
const VERSIONS_MAX: usize = 16;

#[derive(Debug, Default)]
struct Holding {
    records: usize,
    /// The token of the delivery that it has alone.
    isolation: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Workers {
    holdings: BTreeMap<u64, Holding>,
    /// The worker that is drained, and when another may take its place.
    draining: Option<(u64, Instant)>,
    /// Until when the workers of each version count as present.
    versions: BTreeMap<Arc<str>, Instant>,
    /// Workers that were drained or had a record alone, and hold nothing now.
    pub(super) freed: Vec<u64>,
    /// The workers and tokens of the deliveries alone that have ended.
    pub(crate) ended_isolations: Vec<(u64, u64)>,
}

impl Workers {
    pub(super) fn is_idle(&self, worker: u64) -> bool {
        !self.holdings.contains_key(&worker)
    }

    pub(super) fn is_isolated(&self, worker: u64) -> bool {
        self.holdings.get(&worker).is_some_and(|holding| holding.isolation.is_some())
    }

    /// Returns whether this worker is the one that is drained.
    pub(super) fn drain(&mut self, worker: u64, now: Instant, until: Instant) -> bool {
        self.draining.take_if(|(_, until)| *until <= now);
        self.draining.get_or_insert((worker, until)).0 == worker
    }

    pub(super) fn add(&mut self, worker: u64, records: usize, isolation: Option<u64>) {
        let holding = self.holdings.entry(worker).or_default();
        holding.records += records;
        holding.isolation = isolation;
    }

    pub(super) fn remove_one(&mut self, worker: u64) {
        let Some(holding) = self.holdings.get_mut(&worker) else { return };
        holding.records -= 1;
        if holding.records > 0 {
            return;
        }
        let isolation = self.holdings.remove(&worker).and_then(|holding| holding.isolation);
        self.ended_isolations.extend(isolation.map(|token| (worker, token)));
        if self.draining.take_if(|(drained, _)| *drained == worker).is_some() || isolation.is_some() {
            self.freed.push(worker);
        }
    }

    pub(super) fn note_version(&mut self, version: &Arc<str>, now: Instant, until: Instant) {
        self.versions.retain(|_, until| *until > now);
        if self.versions.len() < VERSIONS_MAX || self.versions.contains_key(version) {
            self.versions.entry(version.clone()).and_modify(|known| *known = until.max(*known)).or_insert(until);
        }
    }

    pub(super) fn has_other_version(&self, version: &str, now: Instant) -> bool {
        self.versions.iter().any(|(other, until)| **other != *version && *until > now)
    }
}
