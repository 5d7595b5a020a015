//! An acknowledged record is read if a later offset is read. `unseen` covers records after the last offset read.
//!
//! An unread record with an unknown outcome is not lost: it was never stored.

use super::Facts;
use crate::findings::{Class, Findings};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let Some(bound) = facts.read_up_to() else { return };
    for send in facts.unread() {
        if let Some(offset) = send.offset.filter(|offset| *offset <= bound) {
            findings.add(Class::LostWrite, &facts.partition.key, || {
                format!("{} was acknowledged at offset {offset} and never read, though offset {bound} was", send.value)
            });
        }
    }
}
