//! Every acknowledged record has been read by the end of the run. This covers the tail of the log, which `lost_write`
//! can't check. It applies only if a final reader read the whole partition.

use super::Facts;
use crate::findings::{Class, Findings};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let Some(end) = facts.partition.read_until else { return };
    let bound = facts.read_up_to();
    for send in facts.unread() {
        if send.offset.is_some_and(|offset| bound.is_some_and(|bound| offset <= bound)) {
            continue;
        }
        findings.add(Class::Unseen, &facts.partition.key, || {
            let position = send.offset.map_or("without an offset".to_owned(), |offset| format!("at offset {offset}"));
            format!("{} was acknowledged {position}, but was missing from the final read up to {end}", send.value)
        });
    }
}
