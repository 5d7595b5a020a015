//! The result of a check: the verdict, its reasons, and the totals.

use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
};

use serde::Serialize;

use crate::{
    findings::Findings,
    outages::Unavailable,
    partition::{Outcome, Send},
};

/// The most reasons listed for a void history.
const REASONS_MAX: usize = 10;

/// What a history proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The history was checked completely and has no anomaly.
    Clean,
    /// No anomaly was found, but the history is incomplete and proves nothing.
    Void,
    /// A guarantee was violated.
    Anomalies,
}

impl Verdict {
    /// The exit code for this verdict: 0 clean, 1 anomalies, 2 void.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Clean => 0,
            Self::Anomalies => 1,
            Self::Void => 2,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Clean => "clean",
            Self::Anomalies => "anomalies",
            Self::Void => "void",
        })
    }
}

/// The counts of checked operations.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Totals {
    /// Sends that were acknowledged.
    pub acknowledged: u64,
    /// Sends that definitely failed.
    pub failed: u64,
    /// Sends with an unknown outcome.
    pub unknown: u64,
    /// Sends with an unknown outcome that were read, and so were stored.
    pub unknown_read: u64,
    /// Records received, summed over all readers.
    pub polled: u64,
    /// Faults that took effect, by kind.
    pub faults: BTreeMap<String, u64>,
    /// The time of the last event.
    pub seconds: f64,
}

impl Totals {
    pub(crate) fn count(&mut self, sends: &[Send]) {
        for send in sends {
            *match send.outcome {
                Outcome::Acknowledged => &mut self.acknowledged,
                Outcome::Failed => &mut self.failed,
                Outcome::Unknown => &mut self.unknown,
            } += 1;
        }
    }
}

impl Totals {
    fn join(mut self, other: Self) -> Self {
        for (name, count) in other.faults {
            *self.faults.entry(name).or_default() += count;
        }
        Self {
            acknowledged: self.acknowledged + other.acknowledged,
            failed: self.failed + other.failed,
            unknown: self.unknown + other.unknown,
            unknown_read: self.unknown_read + other.unknown_read,
            polled: self.polled + other.polled,
            faults: self.faults,
            seconds: self.seconds + other.seconds,
        }
    }
}

/// The reasons why a history is void.
#[derive(Debug, Default)]
pub(crate) struct Voids {
    reasons: Vec<String>,
    count: usize,
}

impl Voids {
    pub(crate) fn add(&mut self, reason: impl FnOnce() -> String) {
        self.count += 1;
        if self.reasons.len() < REASONS_MAX {
            self.reasons.push(reason());
        }
    }
}

/// The verdict and its reasons. `Display` gives the human-readable form.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// Clean, anomalies or void. Anomalies take precedence over void.
    pub verdict: Verdict,
    /// The anomalies found.
    pub findings: Findings,
    /// The reasons why the history is void, if any.
    pub voids: Vec<String>,
    /// The counts of checked operations.
    pub totals: Totals,
    /// How long partitions were unavailable after a fault removed their leader.
    pub unavailable: Unavailable,
}

impl Report {
    pub(crate) fn new(findings: Findings, voids: Voids, totals: Totals, unavailable: Unavailable) -> Self {
        let Voids { mut reasons, count } = voids;
        if count > reasons.len() {
            reasons.push(format!("{} more reasons", count - reasons.len()));
        }
        let verdict = match (findings.is_empty(), reasons.is_empty()) {
            (false, _) => Verdict::Anomalies,
            (true, true) => Verdict::Clean,
            (true, false) => Verdict::Void,
        };
        Self { verdict, findings, voids: reasons, totals, unavailable }
    }

    /// The report of a run that produced no history.
    pub(crate) fn void(reason: String) -> Self {
        let mut voids = Voids::default();
        voids.add(|| reason);
        Self::new(Findings::default(), voids, Totals::default(), Unavailable::default())
    }

    /// Combines the reports of two histories: the worse verdict, and the sum of everything else.
    #[must_use]
    pub fn join(mut self, other: Self) -> Self {
        let Self { verdict, findings, voids, totals, unavailable } = other;
        self.voids.extend(voids);
        Self {
            verdict: self.verdict.max(verdict),
            findings: self.findings.join(findings),
            voids: self.voids,
            totals: self.totals.join(totals),
            unavailable: self.unavailable.join(unavailable),
        }
    }

    fn text(&self) -> Result<String, fmt::Error> {
        let Self { verdict, findings, voids, totals, unavailable } = self;
        let Totals { acknowledged, failed, unknown, unknown_read, polled, faults, seconds } = totals;
        let mut text = String::new();
        write!(text, "records      acknowledged {acknowledged}  failed {failed}  unknown {unknown}")?;
        writeln!(text, " ({unknown_read} of them stored)")?;
        writeln!(text, "read         {polled} by all readers, within {seconds:.1} s")?;
        let faults: Vec<_> = faults.iter().map(|(name, count)| format!("{name} {count}")).collect();
        writeln!(text, "faults       {}", if faults.is_empty() { "none".to_owned() } else { faults.join("  ") })?;
        writeln!(text, "unavailable  {unavailable}")?;
        let counts: Vec<_> = findings.counts.iter().map(|(class, count)| format!("{class} {count}")).collect();
        writeln!(text, "anomalies    {}", if counts.is_empty() { "none".to_owned() } else { counts.join("  ") })?;
        for anomaly in &findings.stories {
            writeln!(text, "  {anomaly}")?;
        }
        writeln!(text, "verdict      {verdict}")?;
        for reason in voids {
            writeln!(text, "  {reason}")?;
        }
        Ok(text)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text()?)
    }
}
