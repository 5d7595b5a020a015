//! Keeps an outage from using up the deliveries of a whole backlog. Pure.
//!
//! Jobs in a backoff don't hold up others, so in an outage each job would fail until it is given up. Therefore, between
//! two successes only so many jobs have their failures counted. The others are tried again as often as it takes.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use busbar_proto::Offset;
use tokio::time::Instant;

/// A job that has ended keeps its place this long. So a backlog of nothing but bad jobs still drains, but slowly.
const PLACE_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Outage {
    /// The jobs with a counted failure since the last success.
    failing: BTreeSet<Offset>,
    /// When the places of those that have ended since are free.
    ended: VecDeque<Instant>,
}

impl Outage {
    pub(super) fn succeeded(&mut self) {
        self.failing.clear();
        self.ended.clear();
    }

    /// Notes a failure, and returns whether it counts.
    pub(super) fn failed(&mut self, offset: Offset, places: usize) -> bool {
        if self.failing.len() + self.ended.len() < places {
            self.failing.insert(offset);
        }
        self.failing.contains(&offset)
    }

    /// Frees places. Call it about once a second.
    pub(super) fn age(&mut self, is_unfinished: impl Fn(Offset) -> bool, now: Instant) {
        while self.ended.pop_front_if(|free_at| *free_at <= now).is_some() {}
        let ended = self.failing.extract_if(.., |offset| !is_unfinished(*offset));
        self.ended.extend(ended.map(|_| now + PLACE_TIME));
    }
}
