//! Records transactions in the history, and keeps their steps and errors for the report of a failed run.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
    sync::atomic::Ordering::Relaxed,
};

use busbar_checker::{Key, Kind, Op, Report};

use super::PROTOCOLS;
use crate::{os, workload::Workload};

/// The most transactions whose steps are kept, and the most text for each.
const KEPT: usize = 5_000;
const STEPS_BYTES_MAX: usize = 4_000;

/// What the transactions of a run did.
#[derive(Debug, Default)]
pub struct TransactionLog {
    /// The outcomes by protocol.
    pub counts: BTreeMap<String, u64>,
    /// By transaction: its protocol and its steps.
    steps: BTreeMap<u64, (&'static str, String)>,
    /// The newest committed transaction of each protocol.
    committed: BTreeMap<&'static str, u64>,
}

impl TransactionLog {
    /// Whether each protocol has committed a transaction that began after the first `sent` records.
    pub fn is_everywhere_past(&self, sent: u64) -> bool {
        PROTOCOLS.iter().all(|protocol| self.committed.get(protocol).is_some_and(|id| *id >= sent))
    }

    /// The steps of the transactions that the first anomaly of a transaction names, or else of each protocol's last.
    pub fn explain(&self, report: &Report) -> Vec<String> {
        let names = |text: &str| -> Vec<u64> {
            text.split("transaction ").skip(1).filter_map(|rest| rest.split(' ').next()?.parse().ok()).collect()
        };
        let mut named = report.findings.stories.iter().map(|anomaly| names(&anomaly.description));
        let last = |protocol: &&str| self.steps.iter().rfind(|(_, (of, _))| of == protocol).map(|(id, _)| *id);
        let ids = named.find(|ids| !ids.is_empty()).unwrap_or_else(|| PROTOCOLS.iter().filter_map(last).collect());
        let found = ids.iter().filter_map(|id| self.steps.get_key_value(id));
        found.map(|(id, (protocol, steps))| format!("transaction {id}, {protocol}:{steps}")).collect()
    }
}

/// One transaction. The run waits for it until it is dropped.
pub(super) struct Recorded {
    workload: Workload,
    protocol: &'static str,
    process: u32,
    id: u64,
    /// Another instance has taken the id, so the transaction must not commit.
    pub(super) is_fenced: bool,
}

impl Recorded {
    pub(super) fn begin(workload: &Workload, protocol: &'static str) -> Self {
        let process = workload.next_process();
        let id = workload.progress.next_value();
        workload.in_flight.fetch_add(1, Relaxed);
        workload.history.note(process, Kind::Invoke, Op::Transaction { id });
        let mut log = workload.transactions.lock();
        log.steps.insert(id, (protocol, String::new()));
        if log.steps.len() > KEPT {
            log.steps.pop_first();
        }
        Self { workload: workload.clone(), protocol, process, id, is_fenced: false }
    }

    pub(super) fn note(&self, step: impl Display) {
        let step = step.to_string();
        tracing::debug!("transaction {}, {}: {step}", self.id, self.protocol);
        let mut log = self.workload.transactions.lock();
        if let Some((_, steps)) = log.steps.get_mut(&self.id)
            && steps.len() < STEPS_BYTES_MAX
            && !steps.ends_with(&step)
        {
            let _ = write!(steps, " [{:.3}] {step}", os::elapsed().as_secs_f64());
        }
    }

    pub(super) fn count(&self, what: impl Display) {
        *self.workload.transactions.lock().counts.entry(format!("{}:{what}", self.protocol)).or_default() += 1;
    }

    pub(super) fn consume(&self, group: &str, partition: u32, offset: u64) {
        let key = Workload::key(partition);
        self.count("consumed");
        self.workload.history.note(self.process, Kind::Ok, Op::Consume { group: group.into(), key, offset });
    }

    /// Invokes a send. Returns its value, and a function to call with the acknowledged offset.
    pub(super) fn send(&self, topic: &str, partition: u32) -> (u64, impl FnOnce(Option<u64>) + Send + use<>) {
        let key = Key::new(topic, partition);
        let value = self.workload.progress.next_value();
        let history = self.workload.history.clone();
        let process = self.process;
        history.note(process, Kind::Invoke, Op::Send { key: key.clone(), value, offset: None });
        (value, move |offset| history.note(process, Kind::Ok, Op::Send { key, value, offset }))
    }

    pub(super) fn end(&self, kind: Kind) {
        let outcome = match kind {
            Kind::Ok => "committed",
            Kind::Fail => "aborted",
            Kind::Info | Kind::Invoke => "unknown",
        };
        self.note(outcome);
        self.count(outcome);
        for kind in std::iter::once(kind).chain(self.is_fenced.then_some(Kind::Fail)) {
            self.workload.history.note(self.process, kind, Op::Transaction { id: self.id });
        }
        if kind == Kind::Ok {
            let mut log = self.workload.transactions.lock();
            let newest = log.committed.entry(self.protocol).or_default();
            *newest = self.id.max(*newest);
        }
    }
}

impl Drop for Recorded {
    fn drop(&mut self) {
        self.workload.in_flight.fetch_sub(1, Relaxed);
    }
}
