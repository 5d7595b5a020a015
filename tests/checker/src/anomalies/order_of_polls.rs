//! A reader receives records in order, without skipping or repeating any. It may skip offsets that hold no record.

use super::Facts;
use crate::{
    findings::{Class, Findings},
    partition::Jump,
};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let key = &facts.partition.key;
    for jump in &facts.partition.jumps {
        let &Jump { process, from, to, is_internal, .. } = jump;
        let within = if is_internal { " within one poll" } else { "" };
        if to <= from {
            let class = if is_internal { Class::InternalNonMonotonicPoll } else { Class::NonMonotonicPoll };
            findings.add(class, key, || format!("process {process} received offset {to} after {from}{within}"));
        } else if let Some(skipped) = facts.skipped(jump) {
            let class = if is_internal { Class::InternalPollSkip } else { Class::PollSkip };
            findings.add(class, key, || {
                format!("process {process} received offset {to} after {from}{within}, skipping {skipped}")
            });
        }
    }
}
