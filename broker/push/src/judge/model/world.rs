//! A generated topic and service: bad records, outages and latency.

use std::{ops::Range, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::outcome::Outcome;

pub(super) const TIMEOUT: Duration = Duration::from_secs(4);
/// Good records arrive this often after the backlog. Without them a bad record could not be told from an outage.
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(250);
const QUICK: Duration = Duration::from_millis(2);
const TIME_TO_CRASH: Duration = Duration::from_millis(50);
const RESTART: Duration = Duration::from_secs(2);

/// What a bad record gets, or every record in an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Status(u16),
    Hang,
    Crash,
}

#[derive(Debug)]
pub(super) struct Outage {
    pub(super) time: Range<Duration>,
    pub(super) fault: Fault,
    pub(super) fails_check: bool,
}

#[derive(Debug)]
pub(super) struct World {
    random: StdRng,
    /// The fault of each record that is there at the start.
    pub(super) backlog: Vec<Option<Fault>>,
    pub(super) outages: Vec<Outage>,
    pub(super) has_health_path: bool,
    /// Each good record takes one of these.
    latencies_ms: &'static [u64],
    /// When the service's process does not run.
    pub(super) stops: Vec<Range<Duration>>,
}

impl World {
    pub(super) fn generate(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let backlog = generate_backlog(&mut random);
        let mut outages = Vec::new();
        let mut start = Duration::from_millis(random.random_range(0..1_000));
        for _ in 0..random.random_range(0..=3) {
            let fault = match pick(&mut random, &[0, 1, 400, 401, 404, 410, 429, 500, 502, 503]) {
                0 => Fault::Crash,
                1 => Fault::Hang,
                status => Fault::Status(status),
            };
            // A wrong route, token or schema may leave the check alone.
            let fails_check = !matches!(fault, Fault::Status(400..=429)) || random.random();
            let end = start + Duration::from_millis(random.random_range(100..60_000));
            outages.push(Outage { time: start..end, fault, fails_check });
            start = end + Duration::from_millis(random.random_range(500..10_000));
        }
        let stops = outages.iter().filter(|it| it.fault == Fault::Crash).map(|it| it.time.clone()).collect();
        let has_health_path = random.random();
        let latencies_ms = pick(&mut random, &[&[5][..], &[20, 80, 300], &[5, 1200]]);
        Self { random, backlog, outages, has_health_path, latencies_ms, stops }
    }

    pub(super) fn fault_of(&self, offset: usize) -> Option<Fault> {
        self.backlog.get(offset).copied().flatten()
    }

    pub(super) fn latency_max(&self) -> Duration {
        Duration::from_millis(*self.latencies_ms.iter().max().unwrap())
    }

    pub(super) fn arrival_of(&self, offset: usize) -> Duration {
        ARRIVAL_INTERVAL * (offset + 1).saturating_sub(self.backlog.len()) as u32
    }

    /// When and how a request ends, unless the service stops before.
    pub(super) fn post(&mut self, offset: usize, now: Duration) -> (Duration, Outcome) {
        if self.is_stopped(now) {
            return (now + QUICK, Outcome::Unreachable);
        }
        match self.outage(now).map(|outage| outage.fault).or(self.fault_of(offset)) {
            None => (now + Duration::from_millis(pick(&mut self.random, self.latencies_ms)), Outcome::Accepted),
            Some(Fault::Status(status)) => (now + QUICK, Outcome::of_status(status)),
            Some(Fault::Hang) => (now + TIMEOUT, Outcome::TimedOut),
            Some(Fault::Crash) => {
                let at = now + TIME_TO_CRASH;
                self.stops.push(at..at + RESTART);
                (at, Outcome::Failed)
            }
        }
    }

    /// When a stop breaks the connection of a request.
    pub(super) fn break_within(&self, request: Range<Duration>) -> Option<Duration> {
        self.stops.iter().map(|stop| stop.start).filter(|at| request.start < *at && *at <= request.end).min()
    }

    /// The result of the health check.
    pub(super) fn check(&self, now: Duration) -> Option<bool> {
        let fails = self.is_stopped(now) || self.outage(now).is_some_and(|outage| outage.fails_check);
        self.has_health_path.then_some(!fails)
    }

    pub(super) fn works(&self, now: Duration) -> bool {
        !self.is_stopped(now) && self.outage(now).is_none()
    }

    fn is_stopped(&self, now: Duration) -> bool {
        self.stops.iter().any(|stop| stop.contains(&now))
    }

    fn outage(&self, now: Duration) -> Option<&Outage> {
        self.outages.iter().find(|outage| outage.time.contains(&now))
    }
}

/// Bad records are scattered, come in one burst, and a few are worse.
fn generate_backlog(random: &mut StdRng) -> Vec<Option<Fault>> {
    let statuses = [403, 404, 422, 500].map(Fault::Status);
    let share = pick(random, &[0.0, 0.02, 0.2, 0.5]);
    let mut backlog: Vec<_> = (0..400).map(|_| random.random_bool(share).then(|| pick(random, &statuses))).collect();
    let burst_start = random.random_range(0..200);
    let burst_end = burst_start + pick(random, &[0, 10, 100]);
    backlog[burst_start..burst_end].fill(Some(pick(random, &statuses)));
    for _ in 0..random.random_range(0..=2) {
        backlog[random.random_range(0..400)] = Some(pick(random, &[Fault::Hang, Fault::Crash]));
    }
    backlog
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(random).unwrap()
}
