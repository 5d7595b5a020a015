//! The summary of a run: enough to print it, aggregate it and replay it.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use crate::{
    outcome::{Failure, Outcome},
    run::Options,
};

/// The number of timeline lines shown for a failed run.
const LINES_SHOWN: usize = 60;

/// The result of one run, or the sum of several. The field names are JSON keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// The seed.
    pub seed: u64,
    /// 0 clean, 1 anomalies, 2 void.
    pub exit_code: u8,
    /// The trace hash. Runs with equal hashes behaved identically.
    pub trace: String,
    /// The number of acknowledged records.
    pub acknowledged: u64,
    /// Simulated time.
    pub seconds: f64,
    /// Faults that took effect, by kind.
    pub faults: BTreeMap<String, u64>,
    /// How often policies were changed, and the records by what a policy did to their batch.
    pub policies: BTreeMap<String, u64>,
    /// The outcomes of transactions, by protocol.
    pub transactions: BTreeMap<String, u64>,
    /// What the workers of the queue did.
    pub queues: BTreeMap<String, u64>,
    /// The results of the calls on keys and locks.
    pub keys: BTreeMap<String, u64>,
    /// What happened to the scheduled records.
    pub scheduled: BTreeMap<String, u64>,
    /// What happened in the bucket.
    pub remote: BTreeMap<String, u64>,
    /// What the operator and the applications beside it did.
    pub operations: BTreeMap<String, u64>,
    /// How many faults the plan has.
    pub planned: usize,
    /// How long partitions accepted no record after a fault hit their leader.
    pub unavailable_ms: Vec<f64>,
    /// Anomalies by class; an invariant is a class of its own.
    pub anomalies: BTreeMap<String, u64>,
    /// A description of the failure.
    pub story: String,
}

impl Summary {
    /// Summarizes a finished run.
    pub fn new(options: &Options, outcome: &Outcome) -> Self {
        let report = &outcome.report;
        let mut anomalies: BTreeMap<String, u64> =
            report.findings.counts.iter().map(|(class, count)| (class.name().to_owned(), *count)).collect();
        if let Some((class, _)) = outcome.failure.as_ref().map(Failure::class_and_text) {
            *anomalies.entry(class.to_owned()).or_default() += 1;
        }
        let exit_code = outcome.exit_code();
        let story = if exit_code == 0 {
            String::new()
        } else {
            let mut lines: Vec<String> = outcome.timeline.to_string().lines().map(str::to_owned).collect();
            lines.drain(..lines.len().saturating_sub(LINES_SHOWN));
            lines.extend(report.findings.stories.iter().map(ToString::to_string));
            lines.extend(report.voids.iter().cloned());
            lines.join("\n")
        };
        Self {
            seed: options.seed,
            exit_code,
            trace: format!("{:016x}", outcome.trace),
            acknowledged: report.totals.acknowledged,
            seconds: outcome.simulated.as_secs_f64(),
            faults: report.totals.faults.clone(),
            policies: outcome.policies.clone(),
            transactions: outcome.transactions.clone(),
            queues: outcome.queues.clone(),
            keys: outcome.keys.clone(),
            scheduled: outcome.scheduled.clone(),
            remote: outcome.remote.clone(),
            operations: BTreeMap::new(),
            planned: outcome.planned,
            unavailable_ms: report.unavailable.ended_ms.clone(),
            anomalies,
            story,
        }
    }

    /// Adds another run's figures.
    pub fn add(&mut self, other: &Self) {
        self.exit_code = match (self.exit_code, other.exit_code) {
            (1, _) | (_, 1) => 1,
            (one, another) => one.max(another),
        };
        self.acknowledged += other.acknowledged;
        self.seconds += other.seconds;
        self.planned += other.planned;
        self.unavailable_ms.extend(&other.unavailable_ms);
        for (from, to) in [
            (&other.faults, &mut self.faults),
            (&other.policies, &mut self.policies),
            (&other.transactions, &mut self.transactions),
            (&other.queues, &mut self.queues),
            (&other.keys, &mut self.keys),
            (&other.scheduled, &mut self.scheduled),
            (&other.remote, &mut self.remote),
            (&other.operations, &mut self.operations),
            (&other.anomalies, &mut self.anomalies),
        ] {
            from.iter().for_each(|(name, count)| *to.entry(name.clone()).or_default() += count);
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |counts: &BTreeMap<String, u64>| {
            let counts: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
            if counts.is_empty() { "none".to_owned() } else { counts.join("  ") }
        };
        let mut times = self.unavailable_ms.clone();
        times.sort_by(f64::total_cmp);
        let of = |share: f64| {
            let rank = (times.len() as f64 * share).ceil() as usize;
            times.get(rank.saturating_sub(1)).copied().unwrap_or_default()
        };
        writeln!(f, "acknowledged {} records in {:.2} simulated hours", self.acknowledged, self.seconds / 3600.0)?;
        let hours = self.seconds.max(1.0) / 3600.0;
        let struck = self.faults.values().sum::<u64>();
        let kinds = self.faults.len();
        writeln!(f, "faults       {struck} of {kinds} kinds, {:.0} in a simulated hour", struck as f64 / hours)?;
        writeln!(f, "             {}", list(&self.faults))?;
        writeln!(
            f,
            "unavailable  p50 {:.0} ms  p99 {:.0} ms  max {:.0} ms after a lost leader",
            of(0.5),
            of(0.99),
            of(1.0)
        )?;
        writeln!(f, "policies     {}", list(&self.policies))?;
        writeln!(f, "transactions {}", list(&self.transactions))?;
        writeln!(f, "queues       {}", list(&self.queues))?;
        writeln!(f, "keys         {}", list(&self.keys))?;
        writeln!(f, "scheduled    {}", list(&self.scheduled))?;
        writeln!(f, "remote       {}", list(&self.remote))?;
        writeln!(f, "operations   {}", list(&self.operations))?;
        writeln!(f, "anomalies    {}", list(&self.anomalies))?;
        let verdict = ["clean", "anomalies", "void"].get(usize::from(self.exit_code)).unwrap_or(&"?");
        write!(f, "verdict      {verdict}")
    }
}
