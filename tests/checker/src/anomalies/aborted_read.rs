//! Every value that is read was sent, and its send did not fail (Adya's G1a).

use super::Facts;
use crate::{
    findings::{Class, Findings},
    partition::Outcome,
};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    for slots in facts.log.values() {
        let Some(read) = slots.iter().find(|slot| slot.is_read) else { continue };
        let (class, what) = match facts.send_of(read.value).map(|send| send.outcome) {
            None => (Class::ForeignRead, "which was never sent"),
            Some(Outcome::Failed) => (Class::AbortedRead, "although its send had failed"),
            Some(Outcome::Acknowledged | Outcome::Unknown) => continue,
        };
        findings.add(class, &facts.partition.key, || {
            format!("at offset {} the value {} was read, {what}", read.offset, read.value)
        });
    }
}
