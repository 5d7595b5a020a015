//! A record that is sent after another is known to be stored gets a higher offset. Together with one value per offset
//! and readers that skip nothing, this proves linearizability of an append-only log without a search.

use super::Facts;
use crate::findings::{Class, Findings};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    for send in &facts.partition.sends {
        // The offset of a send with an unknown outcome is known once it has been read.
        let offset = send.offset.or_else(|| facts.log.slots_of(send.value).first().map(|slot| slot.offset));
        if let Some(offset) = offset.filter(|offset| *offset < send.lowest) {
            findings.add(Class::RealTimeOrder, &facts.partition.key, || {
                let value = send.value;
                let before = send.lowest - 1;
                format!("{value} was stored at offset {offset}, though offset {before} already held a record when it was sent")
            });
        }
    }
}
