//! An offset holds the same value for all clients and at all times.

use super::Facts;
use crate::findings::{Class, Findings};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    for slots in facts.log.offsets().filter(|slots| slots.len() > 1) {
        findings.add(Class::InconsistentOffsets, &facts.partition.key, || {
            let values: Vec<_> = slots.iter().map(|slot| slot.value.to_string()).collect();
            format!("offset {} holds the values {}", slots[0].offset, values.join(" and "))
        });
    }
}
