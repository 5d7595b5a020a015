//! The results of a run, as terminal output and as Markdown.

use std::{fmt, path::PathBuf};

use busbar_checker::{HashedReport, Report, Totals, Verdict};

use crate::{options::Options, plan::Fault};

/// The verdict and the parameters of one or more runs.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The checker's result.
    pub checked: HashedReport,
    /// The seed of the first run.
    pub seed: u64,
    /// The number of runs. They use consecutive seeds.
    pub runs: u32,
    /// The options of the runs.
    pub options: Options,
    /// The history files that were kept because they are not clean.
    pub kept: Vec<PathBuf>,
}

impl Outcome {
    /// The checker's result.
    pub fn verdict(&self) -> Verdict {
        self.checked.report.verdict
    }

    /// The number of processes killed with SIGKILL.
    pub fn kills(&self) -> u64 {
        let killing = [Fault::KillLeader, Fault::Kill, Fault::KillAll, Fault::Rot].map(|fault| fault.to_string());
        let faults = self.checked.report.totals.faults.iter();
        faults.filter(|(name, _)| killing.contains(name)).map(|(_, count)| count).sum()
    }

    /// Combines this outcome with that of the next run.
    pub(crate) fn join(mut self, next: Self) -> Self {
        self.kept.extend(next.kept);
        Self { checked: self.checked.join(next.checked), runs: self.runs + next.runs, ..self }
    }

    /// The report as a Markdown table.
    pub fn markdown(&self) -> String {
        let Report { verdict, findings, voids, totals, unavailable } = &self.checked.report;
        let Totals { acknowledged, failed, unknown, unknown_read, polled, faults, seconds } = totals;
        let Options { nodes, partitions, producers, rate, size, stretch, .. } = &self.options;
        let list = |items: Vec<String>| if items.is_empty() { "none".to_owned() } else { items.join(", ") };
        let faults = list(faults.iter().map(|(name, count)| format!("{name} {count}")).collect());
        let found = list(findings.counts.iter().map(|(class, count)| format!("{class} {count}")).collect());
        let groups = self.options.raft_groups.map(|groups| format!(" in {groups} Raft groups")).unwrap_or_default();
        let rows = [
            ("verdict", format!("**{verdict}**")),
            ("records acknowledged", acknowledged.to_string()),
            ("failed", failed.to_string()),
            ("unknown outcome", format!("{unknown}, {unknown_read} of them stored")),
            ("records read, by all readers", polled.to_string()),
            ("processes killed (kill -9)", self.kills().to_string()),
            ("faults", faults),
            ("simultaneous faults", if self.options.single { "one" } else { "one or two" }.to_owned()),
            ("fault duration", format!("{stretch} times the default")),
            ("unavailability after a leader was killed", unavailable.to_string()),
            ("anomalies", found),
            ("cluster", format!("{}: {nodes} nodes, {partitions} partitions{groups}", self.options.target.text())),
            ("added round-trip time", format!("{} ms", self.options.round_trip_ms)),
            ("security", if self.options.secure { "TLS, a user and ACLs" } else { "none" }.to_owned()),
            ("load", format!("{producers} producers, {rate} records/s of {size} bytes")),
            ("time", format!("{seconds:.0} s, {} runs", self.runs)),
            ("seeds", format!("{} and the {} after it", self.seed, self.runs - 1)),
        ];
        let rows: String = rows.iter().map(|(name, value)| format!("| {name} | {value} |\n")).collect();
        let details = findings.stories.iter().map(ToString::to_string).chain(voids.iter().cloned());
        let details: String = details.map(|line| format!("- {line}\n")).collect();
        format!("| | |\n|---|---|\n{rows}{}{details}", if details.is_empty() { "" } else { "\n" })
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { checked, seed, runs, kept, .. } = self;
        write!(f, "{checked}\nkilled       {} processes in {runs} runs\nseed         {seed}", self.kills())?;
        if self.options.round_trip_ms > 0 {
            write!(f, "\nround trip   {} ms added", self.options.round_trip_ms)?;
        }
        kept.iter().try_for_each(|file| write!(f, "\nkept in      {}", file.display()))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn every_fault_that_sends_sigkill_counts_as_a_kill() {
        let mut checked = HashedReport::void("nothing was run".to_owned());
        for fault in [Fault::Kill, Fault::Rot, Fault::Pause] {
            checked.report.totals.faults.insert(fault.to_string(), 2);
        }
        let options = Options::parse_from(["busbar-chaos"]);
        let outcome = Outcome { checked, seed: 1, runs: 1, options, kept: Vec::new() };
        assert_eq!(outcome.kills(), 4);
    }

    #[test]
    fn both_reports_name_the_round_trip() {
        let checked = HashedReport::void("nothing was run".to_owned());
        let options = Options::parse_from(["busbar-chaos", "--round-trip", "20"]);
        let outcome = Outcome { checked, seed: 1, runs: 1, options, kept: Vec::new() };

        assert!(outcome.markdown().contains("| added round-trip time | 20 ms |"));
        assert!(outcome.to_string().contains("round trip   20 ms added"));
    }
}
