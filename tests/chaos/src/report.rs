//! What a run came to: for people on a terminal, and as Markdown to be kept.

use std::{fmt, path::PathBuf};

use busbar_checker::{Judged, Report, Totals, Verdict};

use crate::{options::Options, plan::Fault};

/// The verdict on a run, or on several, and what it was about.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What the checker says.
    pub judged: Judged,
    /// The first plan's.
    pub seed: u64,
    /// How many runs, each with the seed after the last one's.
    pub runs: u32,
    /// What was asked for.
    pub options: Options,
    /// The histories that were kept because they are not clean.
    pub kept: Vec<PathBuf>,
}

impl Outcome {
    /// What the checker says.
    pub fn verdict(&self) -> Verdict {
        self.judged.report.verdict
    }

    /// Processes that were killed.
    pub fn kills(&self) -> u64 {
        let killing = [Fault::KillLeader, Fault::Kill, Fault::KillAll, Fault::Rot].map(|fault| fault.to_string());
        let faults = self.judged.report.totals.faults.iter();
        faults.filter(|(name, _)| killing.contains(name)).map(|(_, count)| count).sum()
    }

    /// This run and the next one.
    pub(crate) fn join(mut self, next: Self) -> Self {
        self.kept.extend(next.kept);
        Self { judged: self.judged.join(next.judged), runs: self.runs + next.runs, ..self }
    }

    /// As Markdown.
    pub fn markdown(&self) -> String {
        let Report { verdict, findings, voids, totals, unavailable } = &self.judged.report;
        let Totals { acknowledged, failed, unknown, unknown_read, polled, faults, seconds } = totals;
        let Options { nodes, partitions, producers, rate, size, stretch, .. } = &self.options;
        let list = |items: Vec<String>| if items.is_empty() { "none".to_owned() } else { items.join(", ") };
        let faults = list(faults.iter().map(|(name, count)| format!("{name} {count}")).collect());
        let found = list(findings.counts.iter().map(|(class, count)| format!("{class} {count}")).collect());
        let rows = [
            ("verdict", format!("**{verdict}**")),
            ("records acknowledged", acknowledged.to_string()),
            ("failed", failed.to_string()),
            ("of unknown outcome", format!("{unknown}, {unknown_read} of them stored")),
            ("records read, by all readers", polled.to_string()),
            ("processes killed (kill -9)", self.kills().to_string()),
            ("faults", faults),
            ("at one time", if self.options.single { "one" } else { "one or two" }.to_owned()),
            ("they hold", format!("{stretch} times as long as usual")),
            ("no new record accepted after a leader was killed", unavailable.to_string()),
            ("anomalies", found),
            ("cluster", format!("{}: {nodes} nodes, {partitions} partitions", self.options.target.text())),
            ("load", format!("{producers} producers, {rate} records/s of {size} bytes")),
            ("time", format!("{seconds:.0} s, {} runs", self.runs)),
            ("seeds", format!("{} and the {} after it", self.seed, self.runs - 1)),
        ];
        let rows: String = rows.iter().map(|(name, value)| format!("| {name} | {value} |\n")).collect();
        let told = findings.stories.iter().map(ToString::to_string).chain(voids.iter().cloned());
        let told: String = told.map(|line| format!("- {line}\n")).collect();
        format!("| | |\n|---|---|\n{rows}{}{told}", if told.is_empty() { "" } else { "\n" })
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { judged, seed, runs, kept, .. } = self;
        write!(f, "{judged}\nkilled       {} processes in {runs} runs\nseed         {seed}", self.kills())?;
        kept.iter().try_for_each(|file| write!(f, "\nkept in      {}", file.display()))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn whatever_ends_a_process_counts_as_a_kill() {
        let mut judged = Judged::void("nothing was run".to_owned());
        for fault in [Fault::Kill, Fault::Rot, Fault::Pause] {
            judged.report.totals.faults.insert(fault.to_string(), 2);
        }
        let options = Options::parse_from(["busbar-chaos"]);
        let outcome = Outcome { judged, seed: 1, runs: 1, options, kept: Vec::new() };
        assert_eq!(outcome.kills(), 4);
    }
}
