//! The rounds of a run. A short run has one fault phase. A long run lasts for hours and alternates minutes of idle time
//! with seconds of faults, which exercises behaviour that depends on elapsed time.
//!
//! ```text
//!   idle ─▶ faults ─▶ healing ─▶ verification ─▶ idle ─▶ faults ─▶ ...
//! ```

use std::{ops::Range, time::Duration};

use crate::{
    faults::{Fault, FaultProfile},
    machine::JobIntervals,
    rng::SimRng,
};

/// The length of a fault phase in a long run.
const FAULT_PHASE_MS: Range<u64> = 8_000..40_000;
/// The share of fault phases with traffic. The others hit a hibernating cluster.
const BUSY_PERCENT: u64 = 80;
/// The length of an idle phase.
const IDLE_MS: Range<u64> = 60_000..480_000;
/// The share of long idle phases.
const LONG_IDLE_PERCENT: u64 = 10;
const LONG_IDLE_MS: Range<u64> = 900_000..2_400_000;
/// The share of idle phases after which wall clocks skip more than a week, which exceeds every age limit.
const CLOCK_SKIP_PERCENT: u64 = 8;
const CLOCK_SKIP_DAYS: u32 = 8;

/// An idle phase followed by a fault phase.
pub struct Round {
    /// The length of the idle phase.
    pub idle: Duration,
    /// The days that wall clocks skip after it.
    pub skipped_days: u32,
    /// The length of the fault phase.
    pub fault_phase: Duration,
    /// The faults to inject.
    pub plan: Vec<Fault>,
    /// Whether records are sent during the fault phase.
    pub is_busy: bool,
}

/// How long a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// One fault phase of this length.
    Short(Duration),
    /// Idle and fault phases of this total length.
    Long(Duration),
}

impl Length {
    /// Intervals that are short enough for periodic jobs to happen within the run.
    pub fn job_intervals(self) -> JobIntervals {
        let (retention, scrub) = match self {
            Self::Short(_) => (1, 5),
            Self::Long(_) => (10, 600),
        };
        JobIntervals { retention: Duration::from_secs(retention), scrub: Duration::from_secs(scrub) }
    }

    /// Draws the rounds of a run. There is at least one.
    pub fn rounds(self, rng: &mut SimRng, profile: &FaultProfile) -> Vec<Round> {
        let mut rounds = Vec::new();
        match self {
            Self::Short(fault_phase) => {
                let plan = profile.plan(rng, fault_phase);
                rounds.push(Round { idle: Duration::ZERO, skipped_days: 0, fault_phase, plan, is_busy: true });
            }
            Self::Long(all) => {
                let mut filled = Duration::ZERO;
                while rounds.is_empty() || filled < all {
                    let round = Round::draw(rng, profile);
                    filled += round.idle + round.fault_phase;
                    rounds.push(round);
                }
            }
        }
        rounds
    }
}

impl Round {
    fn draw(rng: &mut SimRng, profile: &FaultProfile) -> Self {
        let idle_ms = if rng.percent(LONG_IDLE_PERCENT) { LONG_IDLE_MS } else { IDLE_MS };
        let idle = rng.ms(idle_ms);
        let fault_phase = rng.ms(FAULT_PHASE_MS);
        let skipped_days = if rng.percent(CLOCK_SKIP_PERCENT) { CLOCK_SKIP_DAYS } else { 0 };
        let is_busy = rng.percent(BUSY_PERCENT);
        Self { idle, skipped_days, fault_phase, plan: profile.plan(rng, fault_phase), is_busy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_are_filled_and_mostly_quiet() {
        let mut rng = SimRng::new(7);
        let profile = FaultProfile::draw(&mut rng, 3, 2);
        let hours = Duration::from_secs(100 * 3600);
        let rounds = Length::Long(hours).rounds(&mut rng, &profile);
        let fault_phase: Duration = rounds.iter().map(|round| round.fault_phase).sum();
        let idle: Duration = rounds.iter().map(|round| round.idle).sum();
        assert!(idle + fault_phase >= hours, "{idle:?} idle, {fault_phase:?} of faults");
        assert!(idle > fault_phase * 10, "{idle:?} idle, {fault_phase:?} of faults");
        assert!(rounds.iter().any(|round| round.skipped_days > 0));
        assert!(rounds.iter().any(|round| !round.is_busy));
    }
}
