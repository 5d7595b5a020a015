//! What the `busbar push` members of a group have last reported about one topic.

use std::collections::BTreeMap;

use busbar_proto::{MemberId, ops::PushStatus};

/// Members report each second. One that misses this many samples has left.
const AGE_MAX: u32 = 5;
const FAILURE_CHARS_MAX: usize = 200;

/// Each member's report, with its age in samples.
#[derive(Default)]
pub(super) struct PushReports(BTreeMap<MemberId, (u32, PushStatus)>);

impl PushReports {
    pub(super) fn insert(&mut self, member: MemberId, reported: &PushStatus) {
        let mut status = PushStatus::default();
        status.members = 1;
        status.paused = reported.paused.min(1);
        status.concurrency = reported.concurrency;
        status.failure = reported.failure.chars().take(FAILURE_CHARS_MAX).filter(|c| !c.is_control()).collect();
        self.0.insert(member, (0, status));
    }

    /// Ends a sample.
    pub(super) fn age(&mut self) {
        self.0.retain(|_, (age, _)| {
            *age += 1;
            *age <= AGE_MAX
        });
    }

    pub(super) fn sum(&self) -> Option<PushStatus> {
        self.0.values().map(|(_, status)| status.clone()).reduce(|mut sum, status| {
            sum.members += status.members;
            sum.paused += status.paused;
            sum.concurrency = sum.concurrency.saturating_add(status.concurrency);
            if sum.failure.is_empty() {
                sum.failure = status.failure;
            }
            sum
        })
    }
}
