//! All replicas hold the same bytes. Each record comes with a hash of the log up to it, so the first differing hash
//! locates the first difference. It is reported once for each pair of replicas.

use super::Facts;
use crate::findings::{Class, Findings};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let mut replicas = facts.partition.replicas.iter();
    let Some((first, records)) = replicas.next() else { return };
    let mut reference = records.clone();
    reference.sort_unstable();
    for (other, records) in replicas {
        let differs = |(offset, hash): &&(u64, u64)| {
            let same = reference.binary_search_by_key(offset, |(offset, _)| *offset);
            same.is_ok_and(|at| reference[at].1 != *hash)
        };
        if let Some((offset, _)) = records.iter().filter(differs).min() {
            findings.add(Class::ReplicaDivergence, &facts.partition.key, || {
                format!("replicas {first} and {other} differ from offset {offset} on")
            });
        }
    }
}
