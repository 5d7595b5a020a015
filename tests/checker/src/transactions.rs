//! A transaction takes effect whole or not at all, and as its client was told. All readers must read committed records
//! only, and a client may ask for a commit only when its sends are stored.
//!
//! | reported | its records | anomaly |
//! |---|---|---|
//! | aborted | some were read | aborted read |
//! | committed or unknown | some were read, and some are missing | torn transaction |
//! | committed | none was read, and some are missing | lost commit |
//!
//! The reads decide an unknown outcome. Afterwards the rules of single partitions see only committed records.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use crate::{
    event::Kind,
    findings::{Class, Findings},
    groups::Groups,
    partition::{Outcome, Partition},
};

/// A group, the checker's index of a partition, and an offset.
type Input = (Arc<str>, usize, u64);

/// All transactions of a history.
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    by_id: BTreeMap<u64, Transaction>,
    /// By process.
    open: HashMap<u32, u64>,
}

#[derive(Debug, Default)]
struct Transaction {
    /// Both are set if clients were told both, and one of them is then an anomaly.
    is_committed: bool,
    is_aborted: bool,
    /// Each send's partition, and its index there.
    sends: Vec<(usize, usize)>,
    inputs: Vec<Input>,
}

impl Transactions {
    pub(crate) fn observe(&mut self, process: u32, kind: Kind, id: u64) {
        let transaction = self.by_id.entry(id).or_default();
        transaction.is_committed |= kind == Kind::Ok;
        transaction.is_aborted |= kind == Kind::Fail;
        if kind == Kind::Invoke {
            self.open.insert(process, id);
        } else if self.open.get(&process) == Some(&id) {
            self.open.remove(&process);
        }
    }

    pub(crate) fn sent(&mut self, process: u32, partition: usize, index: usize) {
        if let Some(transaction) = self.open_of(process) {
            transaction.sends.push((partition, index));
        }
    }

    pub(crate) fn consumed(&mut self, process: u32, input: Input) {
        if let Some(transaction) = self.open_of(process) {
            transaction.inputs.push(input);
        }
    }

    fn open_of(&mut self, process: u32) -> Option<&mut Transaction> {
        self.by_id.get_mut(self.open.get(&process)?)
    }

    /// Checks all transactions, and tells `groups` what they may have processed. Requires the sends in invocation order.
    pub(crate) fn finish(self, partitions: &mut [Partition], groups: &mut Groups, findings: &mut Findings) {
        if self.by_id.is_empty() {
            return;
        }
        let read: Vec<_> = partitions.iter().map(|partition| partition.reads.offsets_by_value()).collect();
        let mut processed: HashMap<Input, u64> = HashMap::new();
        for (id, transaction) in self.by_id {
            let outcome = transaction.check(id, partitions, &read, findings);
            for (group, number, offset) in transaction.inputs.into_iter().filter(|_| outcome != Outcome::Failed) {
                groups.processed(&group, number, offset);
                if outcome == Outcome::Acknowledged
                    && let Some(other) = processed.insert((group.clone(), number, offset), id)
                {
                    findings.add(Class::ProcessedTwice, &partitions[number].key, || {
                        format!("transaction {other} and transaction {id} both consumed offset {offset} for {group}")
                    });
                }
            }
        }
    }
}

impl Transaction {
    /// Returns what really happened, and hides the unread records from the other rules.
    fn check(
        &self,
        id: u64,
        partitions: &mut [Partition],
        read: &[HashMap<u64, u64>],
        findings: &mut Findings,
    ) -> Outcome {
        let mut seen = None;
        let mut missing = None;
        for &(number, index) in &self.sends {
            let partition = &mut partitions[number];
            let send = &partition.sends[index];
            if let Some(&offset) = read[number].get(&send.value) {
                seen = Some((partition.key.clone(), send.value, offset));
                continue;
            }
            let is_kept = send.offset.map_or(partition.log_start == 0, |offset| partition.must_be_read(offset));
            if is_kept && partition.read_until.is_some() && send.outcome != Outcome::Failed {
                missing = Some((partition.key.clone(), send.value));
            }
            let send = &mut partition.sends[index];
            send.offset = None;
            send.outcome = if self.is_aborted { Outcome::Failed } else { Outcome::Unknown };
        }
        match (&seen, &missing) {
            (Some((key, value, offset)), _) if self.is_aborted => findings.add(Class::AbortedRead, key, || {
                format!("at offset {offset} the value {value} was read, although transaction {id} was aborted")
            }),
            (Some((other, seen, _)), Some((key, value))) => findings.add(Class::TornTransaction, key, || {
                format!("{value} of transaction {id} was never read, though {seen} in {other} was")
            }),
            (None, Some((key, value))) if self.is_committed => findings.add(Class::LostCommit, key, || {
                format!("transaction {id} was committed, but neither {value} nor any other of its records was read")
            }),
            _ => {}
        }
        match (self.is_aborted, self.is_committed || seen.is_some()) {
            (false, true) => Outcome::Acknowledged,
            (false, false) if missing.is_none() => Outcome::Unknown,
            _ => Outcome::Failed,
        }
    }
}
