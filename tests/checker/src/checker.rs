//! The single pass over a history. It reports anomalies that are visible immediately and collects facts, which the
//! rules check per partition at the end.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use crate::{
    anomalies,
    event::{Event, Key, Kind, Op},
    findings::{Class, Findings},
    groups::Groups,
    outages::Outages,
    partition::{Outcome, Partition, Send},
    positions::Positions,
    report::{Report, Totals, Voids},
    transactions::Transactions,
};

/// Checks a whole history.
pub fn check<'a>(history: impl IntoIterator<Item = &'a Event>) -> Report {
    let mut checker = Checker::default();
    history.into_iter().for_each(|event| checker.observe(event));
    checker.finish()
}

/// Checks a history event by event, without storing the events.
#[derive(Debug, Default)]
pub struct Checker {
    is_strict: bool,
    numbers: HashMap<Key, usize>,
    partitions: Vec<Partition>,
    /// Sends without an outcome yet, by (partition, value): their index in the partition's sends and their start time.
    in_flight: HashMap<(usize, u64), (usize, u64)>,
    positions: Positions,
    groups: Groups,
    transactions: Transactions,
    outages: Outages,
    /// For each kind of fault: how many were planned and how many took effect.
    faults: BTreeMap<Arc<str>, (u64, u64)>,
    findings: Findings,
    voids: Voids,
    polled: u64,
    /// The time of the last event.
    time: u64,
}

impl Checker {
    /// A checker that also requires consecutive offsets, and order among the sends with an unknown outcome. That holds
    /// for idempotent producers, on a log without transactions or compaction that is read from its last log start.
    pub fn strict() -> Self {
        Self { is_strict: true, ..Self::default() }
    }

    /// Processes the next event.
    pub fn observe(&mut self, event: &Event) {
        let &Event { time, process, kind, ref op } = event;
        if time < self.time {
            self.voids.add(|| format!("time goes back from {} to {time}: the order of events is not known", self.time));
        }
        self.time = self.time.max(time);
        match op {
            Op::Send { key, value, offset } => self.send(event, key, *value, *offset),
            Op::Poll { key, records, watermark } if kind == Kind::Ok => self.poll(process, key, records, *watermark),
            Op::Assign { group, keys } if kind == Kind::Ok => {
                let held: Vec<_> = keys.iter().map(|(key, generation)| (self.number(key), *generation)).collect();
                self.positions.assign(process, &held);
                self.groups.assign(process, group.as_ref(), &held);
            }
            Op::Commit { key, offset, generation } => self.commit(process, kind, key, *offset, *generation),
            Op::Transaction { id } => self.transactions.observe(process, kind, *id),
            Op::Consume { group, key, offset } if kind == Kind::Ok => {
                let number = self.number(key);
                self.transactions.consumed(process, (group.clone(), number, *offset));
            }
            Op::Final { key, offset } if kind == Kind::Ok => self.partition(key).record_final_read(*offset),
            Op::Trimmed { key, offset } if kind == Kind::Ok => {
                let number = self.number(key);
                self.partitions[number].record_log_start(*offset);
                self.groups.trimmed(number, *offset);
            }
            Op::Replica { key, replica, records } if kind == Kind::Ok => {
                self.partition(key).replicas.entry(*replica).or_default().extend(records);
            }
            Op::Fault { name, leaderless } => self.fault(kind, name, leaderless),
            // These operations count only when they succeed.
            Op::Poll { .. }
            | Op::Assign { .. }
            | Op::Consume { .. }
            | Op::Final { .. }
            | Op::Trimmed { .. }
            | Op::Replica { .. } => {}
        }
    }

    /// Returns the report on all observed events.
    pub fn finish(mut self) -> Report {
        let mut totals = Totals { polled: self.polled, seconds: self.time as f64 / 1e9, ..Totals::default() };
        for (name, (planned, fired)) in self.faults {
            if fired < planned {
                self.voids.add(|| format!("only {fired} of {planned} planned \"{name}\" faults took effect"));
            }
            totals.faults.insert(name.to_string(), fired);
        }
        // The last reported log start also applies to the events after it.
        self.partitions.iter_mut().for_each(|partition| partition.record_log_start(partition.log_start));
        self.transactions.finish(&mut self.partitions, &mut self.groups, &mut self.findings);
        for (number, partition) in self.partitions.iter().enumerate() {
            self.groups.trimmed(number, partition.log_start);
        }
        for (number, progress) in self.groups.finish() {
            self.partitions[number].groups.push(progress);
        }
        for partition in self.partitions {
            anomalies::check_partition(partition, self.is_strict, &mut totals, &mut self.findings, &mut self.voids);
        }
        if totals.acknowledged == 0 {
            self.voids.add(|| "nothing was acknowledged".to_owned());
        }
        Report::new(self.findings, self.voids, totals, self.outages.finish())
    }

    fn number(&mut self, key: &Key) -> usize {
        if let Some(number) = self.numbers.get(key) {
            return *number;
        }
        self.numbers.insert(key.clone(), self.partitions.len());
        self.partitions.push(Partition::new(key.clone()));
        self.partitions.len() - 1
    }

    fn partition(&mut self, key: &Key) -> &mut Partition {
        let number = self.number(key);
        &mut self.partitions[number]
    }

    fn send(&mut self, event: &Event, key: &Key, value: u64, offset: Option<u64>) {
        let number = self.number(key);
        let partition = &mut self.partitions[number];
        if event.kind == Kind::Invoke {
            let index = (partition.sends.len(), event.time);
            let process = event.process;
            let lowest = partition.next;
            partition.sends.push(Send { value, offset: None, lowest, process, outcome: Outcome::Unknown });
            self.in_flight.insert((number, value), index);
            self.transactions.sent(process, number, index.0);
            return;
        }
        let Some((index, sent_at)) = self.in_flight.remove(&(number, value)) else {
            self.voids.add(|| format!("the send of {value} to {key} has an outcome but no invocation"));
            return;
        };
        let send = &mut partition.sends[index];
        match event.kind {
            Kind::Ok => {
                send.outcome = Outcome::Acknowledged;
                send.offset = offset;
                offset.into_iter().for_each(|offset| partition.record_stored(offset));
                self.outages.acknowledged(number, sent_at, event.time);
            }
            Kind::Fail => send.outcome = Outcome::Failed,
            Kind::Info | Kind::Invoke => {}
        }
    }

    fn poll(&mut self, process: u32, key: &Key, records: &[(u64, u64)], watermark: Option<u64>) {
        let number = self.number(key);
        let partition = &mut self.partitions[number];
        self.polled += records.len() as u64;
        self.positions.poll(process, number, records, partition);
        let committed = self.groups.delivered(process, number, records).unwrap_or(0);
        for &(offset, value) in records {
            partition.reads.add(offset, value);
            partition.record_stored(offset);
            if let Some(watermark) = watermark.filter(|watermark| offset >= *watermark) {
                self.findings.add(Class::ReadPastCommit, key, || {
                    format!("process {process} read offset {offset}, but only offsets below {watermark} were committed")
                });
            }
            if offset < committed {
                self.findings.add(Class::GroupFencing, key, || {
                    format!(
                        "process {process} received offset {offset}, though its group had committed up to {committed}"
                    )
                });
            }
        }
    }

    fn commit(&mut self, process: u32, kind: Kind, key: &Key, offset: u64, generation: u64) {
        let number = self.number(key);
        match kind {
            Kind::Invoke => self.groups.commit_invoked(process, number),
            Kind::Ok => {
                if let Some(newer) = self.groups.commit_accepted(process, number, offset, generation) {
                    self.findings.add(Class::GroupFencing, key, || {
                        format!(
                            "process {process} committed {offset} in generation {generation}, after generation {newer} had started"
                        )
                    });
                }
            }
            Kind::Fail | Kind::Info => {}
        }
    }

    fn fault(&mut self, kind: Kind, name: &Arc<str>, leaderless: &[Key]) {
        let (planned, fired) = self.faults.entry(name.clone()).or_default();
        match kind {
            Kind::Invoke => *planned += 1,
            Kind::Ok => *fired += 1,
            Kind::Fail | Kind::Info => {}
        }
        if kind == Kind::Ok {
            for key in leaderless {
                let number = self.number(key);
                self.outages.begin(number, self.time);
            }
        }
    }
}
