//! The report of `busbar-bench chaos`. Its JSON keys are public.

use std::fmt::Write as _;

use busbar_chaos::{
    Class,
    benchmark::{MemorySample, Results, StallResults},
};
use serde::Serialize;

use super::options::{Options, Trouble};
use crate::load::{
    clock::Nanos,
    meter::{Latencies, Percentiles},
    report::mebibytes,
};

/// The checker's findings under the keys of this command's JSON.
#[derive(Clone, Copy, Debug, Serialize)]
struct Counts {
    acknowledged: u64,
    rejected: u64,
    unknown: u64,
    /// Acknowledged and never delivered.
    missing: u64,
    rejected_yet_stored: u64,
    stored_twice: u64,
    delivered_again: u64,
    reordered: u64,
    /// Values that this run did not send.
    foreign: u64,
}

impl Counts {
    fn of(results: &Results) -> Self {
        let Results { report, deliveries, .. } = results;
        let found = |class| report.findings.counts.get(&class).copied().unwrap_or(0);
        Self {
            acknowledged: report.totals.acknowledged,
            rejected: report.totals.failed,
            unknown: report.totals.unknown,
            missing: found(Class::LostWrite) + found(Class::Unseen),
            rejected_yet_stored: found(Class::AbortedRead),
            stored_twice: found(Class::Duplicate),
            delivered_again: deliveries.repeated.saturating_sub(found(Class::Duplicate)),
            reordered: found(Class::NonMonotonicSend) + deliveries.late,
            foreign: found(Class::ForeignRead),
        }
    }
}

/// The active group's latency and the memory in use, without and with the stalled group.
#[derive(Debug, Serialize)]
struct Comparison {
    calm_ms: Option<Percentiles>,
    stalled_ms: Option<Percentiles>,
    held: u64,
    memory: Vec<MemorySample>,
}

impl Comparison {
    fn of(stall: StallResults) -> Self {
        let percentiles = |nanos: Vec<u64>| {
            let mut latencies = Latencies::new();
            nanos.into_iter().for_each(|nanos| latencies.record(Nanos::new(0), Nanos::new(nanos)));
            latencies.summary()
        };
        let StallResults { baseline_latencies, stalled_latencies, held, memory } = stall;
        Self { calm_ms: percentiles(baseline_latencies), stalled_ms: percentiles(stalled_latencies), held, memory }
    }

    fn text(&self) -> String {
        let delays = |delays: Option<Percentiles>| {
            delays.map_or("no record was delivered".to_owned(), |of| {
                format!("p50 {:.2} ms  p99 {:.2} ms  max {:.1} ms", of.p50, of.p99, of.max)
            })
        };
        let mut text = format!("delay       before: {}\n", delays(self.calm_ms));
        text += &format!("            while a stalled group holds {} records: ", self.held);
        text += &delays(self.stalled_ms);
        if let (Some(calm), Some(stalled)) = (self.calm_ms, self.stalled_ms) {
            text += &format!("; p99 {:.2} times as long", stalled.p99 / calm.p99);
        }
        text.push('\n');
        for (row, MemorySample { when, brokers, clients }) in self.memory.iter().enumerate() {
            let brokers: Vec<_> = brokers.iter().map(|&bytes| mebibytes(bytes)).collect();
            let label = if row == 0 { "memory" } else { "" };
            text +=
                &format!("{label:<11} {when}: brokers {}, clients {} MiB\n", brokers.join(" "), mebibytes(*clients));
        }
        text
    }
}

/// Percentiles of the pauses in milliseconds, over one value per partition and round.
#[derive(Debug, Serialize)]
struct Spread {
    count: usize,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
}

impl Spread {
    fn of(mut nanos: Vec<u64>) -> Self {
        nanos.sort_unstable();
        let at = |part: f64| {
            let last = nanos.len().saturating_sub(1);
            let index = ((nanos.len() as f64 * part).ceil() as usize).saturating_sub(1).min(last);
            nanos.get(index).map_or(0.0, |nanos| *nanos as f64 / 1e6)
        };
        Self { count: nanos.len(), p50_ms: at(0.5), p99_ms: at(0.99), max_ms: at(1.0) }
    }

    fn text(&self) -> String {
        format!(
            "p50 {:.1} ms  p99 {:.1} ms  max {:.1} ms  ({} values)",
            self.p50_ms, self.p99_ms, self.max_ms, self.count
        )
    }
}

/// The results of a run.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    trouble: &'static str,
    rounds: u32,
    records_per_second: u32,
    producers: u16,
    consumers: u16,
    partitions: u32,
    #[serde(flatten)]
    count: Counts,
    redelivered: u64,
    stuck: bool,
    pause_stayed: Spread,
    pause_moved: Spread,
    comparison: Option<Comparison>,
}

impl Report {
    pub(super) fn new(options: &Options, results: Results) -> Self {
        let pauses = |moved| {
            Spread::of(results.pauses.iter().filter(|pause| pause.moved == moved).map(|pause| pause.nanos).collect())
        };
        Self {
            trouble: match options.trouble {
                Trouble::Brokers => "brokers",
                Trouble::Members => "members",
                Trouble::Stalled => "stalled",
            },
            rounds: options.rounds,
            records_per_second: options.rate,
            producers: options.producers,
            consumers: options.consumers,
            partitions: options.partitions,
            count: Counts::of(&results),
            redelivered: results.redelivered,
            stuck: !results.drained,
            pause_stayed: pauses(false),
            pause_moved: pauses(true),
            comparison: results.stall.map(Comparison::of),
        }
    }

    /// The report as text.
    pub(crate) fn text(&self) -> String {
        let Counts { acknowledged, rejected, unknown, missing, .. } = self.count;
        let Counts { rejected_yet_stored, stored_twice, delivered_again, reordered, foreign, .. } = self.count;
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = writeln!(text, "records     acknowledged {acknowledged}  rejected {rejected}  unknown {unknown}");
        let _ = writeln!(
            text,
            "checks      lost {missing}  stored twice {stored_twice}  reordered {reordered}  rejected yet stored \
             {rejected_yet_stored}  foreign {foreign}  stuck {}",
            if self.stuck { "yes" } else { "no" }
        );
        let _ = writeln!(text, "again       delivered again {delivered_again} (redeliveries {})", self.redelivered);
        let _ = writeln!(text, "pause       of partitions that stayed with their member: {}", self.pause_stayed.text());
        let _ = writeln!(text, "            of partitions that moved: {}", self.pause_moved.text());
        text += &self.comparison.as_ref().map(Comparison::text).unwrap_or_default();
        text
    }

    /// The report as JSON.
    pub(crate) fn json(&self) -> serde_json::Result<String> {
        serde_json::to_string(self)
    }

    /// The reason why the run failed, if it did.
    pub(crate) fn failure(&self) -> Option<String> {
        let Counts { missing, stored_twice, reordered, rejected_yet_stored, foreign, .. } = self.count;
        let wrong = [
            (missing, "acknowledged and lost"),
            (stored_twice, "stored twice"),
            (reordered, "out of order"),
            (rejected_yet_stored, "rejected but stored"),
            (foreign, "not sent by this run"),
        ];
        let wrong: Vec<String> =
            wrong.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect();
        (!wrong.is_empty()).then(|| format!("records were {}", wrong.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_values_that_were_seen() {
        let spread = Spread::of((1..=100).map(|ms| ms * 1_000_000).collect());
        assert_eq!((spread.p50_ms, spread.p99_ms, spread.max_ms), (50.0, 99.0, 100.0));
        assert_eq!(Spread::of(Vec::new()).max_ms, 0.0);
    }
}
