//! The report of `busbar-bench overload`. Its JSON keys are public.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{
    clients::{LoadReport, Percentiles},
    costs::Costs,
    options::Options,
};
use crate::load::report::{grouped, mebibytes};

/// The results of one phase.
#[derive(Debug, Serialize)]
pub(super) struct Phase {
    name: String,
    /// The acknowledged rate of all full-load clients together.
    records_per_second: f64,
    /// The latency of the well-behaved client.
    ack_ms: Option<Percentiles>,
    end_to_end_ms: Option<Percentiles>,
    /// The peak resident memory of each broker.
    brokers_bytes: Vec<u64>,
    costs: Costs,
    acknowledged: u64,
    lost: u64,
    duplicates: u64,
    reordered: u64,
    corrupt: u64,
    /// Neither acknowledged nor failed at the end.
    unresolved: u64,
    errors: u64,
    error_messages: BTreeMap<String, u64>,
}

impl Phase {
    pub(super) fn new(
        name: String,
        loads: &[LoadReport],
        healthy: &LoadReport,
        brokers_bytes: Vec<u64>,
        costs: Costs,
    ) -> Self {
        let all = || loads.iter().chain([healthy]);
        let mut error_messages = BTreeMap::new();
        for (message, times) in all().flat_map(|report| &report.error_messages) {
            *error_messages.entry(message.clone()).or_default() += times;
        }
        Self {
            name,
            records_per_second: loads.iter().map(|report| report.publish.records_per_second).sum(),
            ack_ms: healthy.ack_ms,
            end_to_end_ms: healthy.end_to_end_ms,
            brokers_bytes,
            costs,
            acknowledged: all().map(|report| report.publish.records).sum(),
            lost: all().map(|report| report.lost).sum(),
            duplicates: all().map(|report| report.duplicates).sum(),
            reordered: all().map(|report| report.reordered).sum(),
            corrupt: all().map(|report| report.corrupt).sum(),
            unresolved: all().map(|report| report.unresolved).sum(),
            errors: all().map(|report| report.errors).sum(),
            error_messages,
        }
    }

    /// The number of lost, duplicated, reordered and corrupt records.
    fn wrong(&self) -> u64 {
        self.lost + self.duplicates + self.reordered + self.corrupt
    }

    /// The phase as a table row. `peak` is the goodput that counts as 100 %.
    pub(super) fn line(&self, peak: Option<f64>) -> String {
        let share = peak.filter(|_| self.records_per_second > 0.0).map(|peak| self.records_per_second / peak * 100.0);
        let times = |of: Option<Percentiles>| of.map_or("-".to_owned(), |of| format!("{:.1} / {:.1}", of.p50, of.p99));
        let memory: Vec<String> = self.brokers_bytes.iter().map(|&bytes| mebibytes(bytes)).collect();
        let mut line = format!(
            "{:<34} {:>10}  {:>7}  {:>15}  {:>15}  {:>14}  {:>5}",
            self.name,
            grouped(self.records_per_second.round() as u64),
            share.map_or("-".to_owned(), |share| format!("{share:.0} %")),
            times(self.ack_ms),
            times(self.end_to_end_ms),
            memory.join(" "),
            self.wrong(),
        );
        line += &format!("\n    {}", self.costs.line());
        for (message, times) in &self.error_messages {
            line += &format!("\n    {} x {message}", grouped(*times));
        }
        line
    }
}

/// The heading of the table of phases.
pub(super) fn heading(options: &Options) -> String {
    let Options { nodes, partitions, size, rate, .. } = options;
    let columns = format!(
        "{:<34} {:>10}  {:>7}  {:>15}  {:>15}  {:>14}  {:>5}",
        "phase", "records/s", "of peak", "ack p50/p99 ms", "read p50/p99 ms", "brokers' MiB", "wrong"
    );
    format!(
        "{nodes} nodes, {partitions} partitions per topic, {size} B, fsync. Goodput is for all full-load clients; ack and read are for \
         one client with {rate} records/s\n{columns}"
    )
}

/// The results of all phases.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(super) phases: Vec<Phase>,
}

impl Report {
    /// The goodput of the first phase that had any.
    pub(super) fn peak(&self) -> Option<f64> {
        self.phases.iter().map(|phase| phase.records_per_second).find(|rate| *rate > 0.0)
    }

    /// The totals as text. The phases have already been printed.
    pub(crate) fn text(&self) -> String {
        let sum = |of: fn(&Phase) -> u64| grouped(self.phases.iter().map(of).sum());
        format!(
            "checks      acknowledged {}  lost {}  duplicates {}  reordered {}  corrupt {}  unresolved {}  errors {}\n",
            sum(|phase| phase.acknowledged),
            sum(|phase| phase.lost),
            sum(|phase| phase.duplicates),
            sum(|phase| phase.reordered),
            sum(|phase| phase.corrupt),
            sum(|phase| phase.unresolved),
            sum(|phase| phase.errors),
        )
    }

    /// The report as JSON.
    ///
    /// # Errors
    /// A figure is not a number, which does not happen.
    pub(crate) fn json(&self) -> serde_json::Result<String> {
        serde_json::to_string(self)
    }

    /// The reason why the run failed, if it did.
    pub(crate) fn failure(&self) -> Option<String> {
        let wrong: u64 = self.phases.iter().map(Phase::wrong).sum();
        (wrong > 0).then(|| format!("{wrong} records were lost, duplicated, out of order or corrupt"))
    }
}
