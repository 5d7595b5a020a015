//! What a run has found.

use std::{collections::BTreeMap, time::Duration};

use busbar_checker::{Report, Verdict};

use crate::timeline::Timeline;

/// The result of a run.
pub struct Outcome {
    /// The trace hash. Runs with equal hashes behaved identically.
    pub trace: u64,
    /// The total simulated time.
    pub simulated: Duration,
    /// How many faults the plan had.
    pub planned: usize,
    /// The checker's report on the history.
    pub report: Report,
    /// A violated invariant, or a phase that did not finish.
    pub failure: Option<Failure>,
    /// How often policies were changed, and what they did.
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
    /// What happened.
    pub timeline: Timeline,
}

/// A failure that is independent of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// An invariant was violated.
    Invariant(String),
    /// The cluster did not recover in time after all faults were cleared.
    Liveness(String),
    /// The run did not finish.
    Unfinished(String),
}

impl Failure {
    /// Its class among the anomalies, and its description.
    pub fn class_and_text(&self) -> (&'static str, &str) {
        match self {
            Self::Invariant(text) => ("invariant", text),
            Self::Liveness(text) => ("liveness", text),
            Self::Unfinished(text) => ("unfinished", text),
        }
    }
}

impl Outcome {
    /// 0 clean, 1 anomalies, 2 void.
    pub fn exit_code(&self) -> u8 {
        match &self.failure {
            Some(Failure::Invariant(_) | Failure::Liveness(_)) => 1,
            Some(Failure::Unfinished(_)) if self.report.verdict != Verdict::Anomalies => 2,
            _ => self.report.verdict.exit_code(),
        }
    }
}
