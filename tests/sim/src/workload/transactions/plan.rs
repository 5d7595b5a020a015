//! Draws what a client does in one transaction.

use std::{ops::Range, time::Duration};

use crate::{
    rng::SimRng,
    workload::{TOPIC, topics::RESULTS},
};

/// The timeout of an instance's transactions.
pub(super) const TIMEOUT_MS: Range<u64> = 2_000..5_000;
/// The most records that a transaction consumes.
pub(super) const INPUTS_MAX: usize = 8;
const CONSUME_PERCENT: u64 = 60;
const COMMIT_PERCENT: u64 = 75;
const RESULTS_PERCENT: u64 = 30;
const SENDS: Range<u64> = 1..6;
const WAIT_MS: Range<u64> = 0..150;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) actions: Vec<Action>,
    pub(super) commits: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Consume,
    Send(&'static str, u32),
    Wait(Duration),
    /// Another instance takes the id, and this one goes on.
    Fence,
    /// The instance stops. Unless the next one has the same id, only the timeout ends the transaction.
    Crash {
        keeps_id: bool,
    },
}

impl Plan {
    pub(super) fn draw(rng: &mut SimRng, partitions: u32, timeout: Duration) -> Self {
        let mut actions = Vec::from_iter(rng.percent(CONSUME_PERCENT).then_some(Action::Consume));
        for _ in 0..rng.within(SENDS) {
            actions.push(if rng.percent(RESULTS_PERCENT) {
                Action::Send(RESULTS.name, 0)
            } else {
                Action::Send(TOPIC, rng.within(0..partitions.into()) as u32)
            });
            actions.extend(rng.percent(50).then(|| Action::Wait(rng.ms(WAIT_MS))));
        }
        let disruption = match rng.within(0..100) {
            // The remaining requests race with the timeout.
            0 => Some(Action::Wait(timeout - Duration::from_millis(300) + rng.ms(0..1_500))),
            1 => Some(Action::Crash { keeps_id: false }),
            2..5 => Some(Action::Crash { keeps_id: true }),
            5..8 => Some(Action::Fence),
            _ => None,
        };
        if let Some(disruption) = disruption {
            actions.insert(1 + rng.within(0..actions.len() as u64) as usize, disruption);
        }
        Self { actions, commits: rng.percent(COMMIT_PERCENT) }
    }
}
