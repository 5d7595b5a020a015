//! A value that was sent once is stored at only one offset.

use super::Facts;
use crate::findings::{Class, Findings};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    for slots in facts.log.values().filter(|slots| slots.len() > 1) {
        findings.add(Class::Duplicate, &facts.partition.key, || {
            let offsets: Vec<_> = slots.iter().map(|slot| slot.offset.to_string()).collect();
            format!("the value {} is stored at offsets {}", slots[0].value, offsets.join(" and "))
        });
    }
}
