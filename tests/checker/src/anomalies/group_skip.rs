//! Every record below a group's committed offset was delivered to one of its members, even when the partition moved
//! between members. The group's start is the first record delivered to it.

use super::Facts;
use crate::findings::{Class, Findings};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    for progress in &facts.partition.groups {
        for (last, next) in progress.delivered.gaps(progress.committed) {
            let Some(skipped) = facts.log.first_between(last, next) else { continue };
            findings.add(Class::GroupSkip, &facts.partition.key, || {
                let group = &progress.group;
                let committed = progress.committed;
                format!("group {group} committed up to {committed}, but no member received offset {skipped}")
            });
        }
    }
}
