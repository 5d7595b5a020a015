//! Checks of speed. Virtual time has no noise and computing takes none of it, so these checks count waits: round trips,
//! syncs, backoffs and throttles. They say nothing about CPU time.

mod applications;
mod cluster;
mod crowd;
mod latency;
mod meter;
mod recovery;

use std::{fmt, thread};

use anyhow::ensure;

/// A check's figures, or why the check could not measure them.
type Figures = anyhow::Result<Vec<Figure>>;

/// A situation whose speed has a budget.
pub struct Check {
    /// The name for `--speed`.
    pub name: String,
    measure: Box<dyn Fn(u64) -> Figures>,
}

impl Check {
    fn new(name: &str, measure: impl Fn(u64) -> Figures + 'static) -> Self {
        Self { name: name.replace(' ', "-"), measure: Box::new(measure) }
    }

    /// Measures the check's figures.
    ///
    /// # Errors
    /// A request has failed, a fault did not apply, or the run did not finish.
    pub fn run(&self, seed: u64) -> Figures {
        (self.measure)(seed)
    }
}

/// The checks that a name stands for: `all`, `latency`, `recovery`, or one check.
///
/// # Errors
/// The name is unknown.
pub fn select(name: &str) -> anyhow::Result<Vec<Check>> {
    let families = [("latency", latency::checks()), ("recovery", recovery::checks()), ("recovery", crowd::checks())];
    let mut known = Vec::new();
    let mut selected = Vec::new();
    for (family, checks) in families {
        known.extend(checks.iter().map(|check| check.name.clone()));
        selected.extend(checks.into_iter().filter(|check| ["all", family, check.name.as_str()].contains(&name)));
    }

    ensure!(!selected.is_empty(), "no check is named `{name}`; choose all, latency, recovery, {}", known.join(", "));
    Ok(selected)
}

#[derive(Clone, Copy)]
enum Budget {
    AtMost(f64),
    AtLeast(f64),
}

/// A measurement and its budget.
pub struct Figure {
    what: String,
    value: f64,
    unit: &'static str,
    budget: Budget,
}

impl Figure {
    /// Rounds to one decimal, because the simulation's steps and jitter blur the second.
    fn new(what: impl Into<String>, value: f64, unit: &'static str, budget: Budget) -> Self {
        Self { what: what.into(), value: (value * 10.0).round() / 10.0, unit, budget }
    }

    /// Whether the figure passes.
    pub fn is_within_budget(&self) -> bool {
        match self.budget {
            Budget::AtMost(limit) => self.value <= limit,
            Budget::AtLeast(limit) => self.value >= limit,
        }
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, value, unit, .. } = self;
        let verdict = if self.is_within_budget() { "ok" } else { "MISSED" };
        let budget = match self.budget {
            Budget::AtMost(limit) => format!("at most {limit}"),
            Budget::AtLeast(limit) => format!("at least {limit}"),
        };
        write!(f, "{verdict:6} {value:7.1} {unit:7} {budget:15} {what}")
    }
}

/// Runs a simulation on a thread of its own, because a thread stays simulated.
fn simulate<T: Send>(simulation: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    let ended = thread::scope(|scope| scope.spawn(simulation).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
