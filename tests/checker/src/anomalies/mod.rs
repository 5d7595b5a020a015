//! The rules, one per file. Each rule takes the facts of one partition and adds its findings, independently of the
//! others.
//!
//! Reads past the high watermark and fenced commits are detected during the pass over the history instead (see
//! `checker` and `groups`).

mod aborted_read;
mod duplicate;
mod group_skip;
mod inconsistent_offsets;
mod lost_write;
mod order_of_polls;
mod order_of_sends;
mod real_time_order;
mod replica_divergence;
mod strict;
mod unseen;

use crate::{
    findings::Findings,
    log::Log,
    partition::{Jump, Outcome, Partition, Send},
    report::{Totals, Voids},
};

/// The input of a rule.
struct Facts {
    partition: Partition,
    log: Log,
}

impl Facts {
    /// The send of a value.
    fn send_of(&self, value: u64) -> Option<&Send> {
        let sends = &self.partition.sends;
        sends.binary_search_by_key(&value, |send| send.value).ok().map(|at| &sends[at])
    }

    /// The acknowledged sends that should have been read but were not.
    fn unread(&self) -> impl Iterator<Item = &Send> {
        let acknowledged = self.partition.sends.iter().filter(|send| send.outcome == Outcome::Acknowledged);
        let kept = acknowledged.filter(|send| send.offset.is_none_or(|offset| self.partition.must_be_read(offset)));
        kept.filter(|send| !self.log.is_read(send.value))
    }

    /// The first offset with a record that a reader skipped, unless retention may have removed it.
    fn skipped(&self, jump: &Jump) -> Option<u64> {
        self.log.first_between(jump.from.max(jump.log_start.saturating_sub(1)), jump.to)
    }

    /// The highest offset that was read. A duplicated value counts at its lowest offset.
    fn read_up_to(&self) -> Option<u64> {
        let read = self.log.values().filter(|slots| slots.iter().any(|slot| slot.is_read));
        read.filter_map(|slots| slots.first()).map(|slot| slot.offset).max()
    }
}

const RULES: [fn(&Facts, &mut Findings); 9] = [
    inconsistent_offsets::check,
    duplicate::check,
    aborted_read::check,
    lost_write::check,
    unseen::check,
    order_of_polls::check,
    real_time_order::check,
    replica_divergence::check,
    group_skip::check,
];

/// Applies all rules to one partition.
pub(crate) fn check_partition(
    mut partition: Partition,
    is_strict: bool,
    totals: &mut Totals,
    findings: &mut Findings,
    voids: &mut Voids,
) {
    totals.count(&partition.sends);
    // This rule needs the sends in invocation order. The other rules look them up by value.
    if is_strict {
        strict::check_order(&partition, findings);
    } else {
        order_of_sends::check(&partition, |send| send.offset, findings);
    }
    partition.sends.sort_by_key(|send| send.value);
    if let Some(twice) = partition.sends.windows(2).find(|pair| pair[0].value == pair[1].value) {
        voids.add(|| format!("{} was sent to {} more than once: values must be unique", twice[0].value, partition.key));
    }
    check_final_read(&partition, voids);
    let acknowledged = partition.sends.iter().filter_map(|send| Some((send.offset?, send.value)));
    let log = Log::new(std::mem::take(&mut partition.reads), acknowledged);
    let facts = Facts { partition, log };
    totals.unknown_read += facts.unknown_read();
    RULES.iter().for_each(|rule| rule(&facts, findings));
    if is_strict {
        strict::check_offsets(&facts, findings);
    }
}

impl Facts {
    fn unknown_read(&self) -> u64 {
        let unknown = self.partition.sends.iter().filter(|send| send.outcome == Outcome::Unknown);
        unknown.filter(|send| self.log.is_read(send.value)).count() as u64
    }
}

/// Without a complete final read, an unread record proves nothing, so the history is void.
fn check_final_read(partition: &Partition, voids: &mut Voids) {
    let Partition { key, sends, replicas, read_until, .. } = partition;
    let Some(end) = *read_until else {
        if !sends.is_empty() {
            voids.add(|| format!("{key} was not read from its first record to its end after the run"));
        }
        return;
    };
    for (replica, records) in replicas {
        let until = records.iter().map(|(offset, _)| offset + 1).max().unwrap_or(0);
        if until < end {
            voids.add(|| format!("replica {replica} of {key} was read up to {until} of {end}"));
        }
    }
}
