//! The rules that [`Checker::strict`](crate::Checker::strict) adds.

use super::{Facts, order_of_sends};
use crate::{
    findings::{Class, Findings},
    partition::Partition,
};

/// Checks the order of all stored sends, also of those with an unknown outcome. Requires them in invocation order.
pub(super) fn check_order(partition: &Partition, findings: &mut Findings) {
    let read_at = partition.reads.offsets_by_value();
    order_of_sends::check(partition, |send| send.offset.or_else(|| read_at.get(&send.value).copied()), findings);
}

/// The offsets that were read are consecutive, from the log start on.
pub(super) fn check_offsets(facts: &Facts, findings: &mut Findings) {
    let mut expected = facts.partition.log_start;
    for read in facts.log.offsets().filter_map(|slots| slots.iter().find(|slot| slot.is_read)) {
        if read.offset != expected {
            findings.add(Class::OffsetGap, &facts.partition.key, || {
                format!("offset {} was read where {expected} was expected", read.offset)
            });
        }
        expected = read.offset.saturating_add(1);
    }
}
