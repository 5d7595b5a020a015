//! The acknowledged records of one process are stored in a partition in the order in which they were sent.

use std::collections::HashMap;

use crate::{
    findings::{Class, Findings},
    partition::{Partition, Send},
};

/// Requires the sends in invocation order. It ignores those for which `offset_of` has no offset.
pub(super) fn check(partition: &Partition, offset_of: impl Fn(&Send) -> Option<u64>, findings: &mut Findings) {
    let mut last: HashMap<u32, (u64, u64)> = HashMap::new();
    for send in &partition.sends {
        let Some(offset) = offset_of(send) else { continue };
        let before = last.insert(send.process, (offset, send.value));
        // `inconsistent_offsets` reports equal offsets.
        if let Some((earlier, value)) = before.filter(|(earlier, _)| *earlier > offset) {
            findings.add(Class::NonMonotonicSend, &partition.key, || {
                let process = send.process;
                let later = send.value;
                format!("process {process} sent {value} before {later}, but they are stored at {earlier} and {offset}")
            });
        }
    }
}
