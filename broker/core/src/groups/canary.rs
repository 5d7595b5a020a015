//! The rules for the canary of a consumer group or a queue: its policy, its pauses and its rollback. Pure.
//!
//! A canary is rolled back if it fails, stalls or crashes.
//!
//! A canary makes no dead letters. When it has given records up it is *paused*: its share is 0 for a while, so that the
//! stable members deliver those records.
//!
//! Invariant: the rule of a canary that is rolled back is neither removed nor replaced by one with the same version.
//! Members of that version may still run, or restart, when their policy is deleted.

use std::{
    collections::BTreeSet,
    ops::Range,
    time::{Duration, Instant},
};

use busbar_machine::group::{Canary, CanaryRollback, CanaryRule, Member};
use busbar_proto::{
    GroupName, MemberId,
    policy::{self, Percent, Period, PolicySet},
};

use super::{
    failure_rate::{FailureRate, Outcomes},
    queue_canary::QueueCanary,
};

/// The default of `rollback_after_stall`, unless the member's lease is longer.
const STALL_DEFAULT: Duration = Duration::from_secs(30);
/// From the first record that is given up to the pause. A canary works at least this long between two pauses.
const PAUSE_DELAY: Duration = Duration::from_secs(5);
/// How long the stable members have the canary's partitions.
const PAUSE: Duration = Duration::from_secs(10);

/// What a member reports about its deliveries.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    pub outcomes: Outcomes,
    /// How long the application has held its oldest delivery, or has not asked for the next one.
    pub stalled: Duration,
    pub lease: Duration,
    /// Records that the member has given up wait for a stable member.
    pub has_withheld_records: bool,
}

impl Report {
    pub(crate) fn is_stalled(&self, section: &policy::Canary) -> bool {
        is_stall(section, self.stalled, self.lease)
    }
}

/// Whether a canary has stalled if it holds a record for this long.
pub(crate) fn is_stall(section: &policy::Canary, held: Duration, lease: Duration) -> bool {
    let limit = section.rollback_after_stall.map_or(lease.max(STALL_DEFAULT), Period::get);
    may_roll_back(section) && held >= limit
}

/// Whether a canary's recent deliveries fail more often than its policy allows.
pub(crate) fn fails_too_often(section: &policy::Canary, sample: Outcomes) -> bool {
    section.rollback_above_failure_percent.is_some_and(|limit| sample.exceed(limit))
}

/// Where a group has stable members or workers, as seen from one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StableReaders {
    InTopic,
    InOtherTopics,
    Nowhere,
}

impl StableReaders {
    pub(crate) fn of<T: Ord>(topic: &T, stable_topics: &BTreeSet<T>) -> Self {
        if stable_topics.contains(topic) {
            Self::InTopic
        } else if stable_topics.is_empty() {
            Self::Nowhere
        } else {
            Self::InOtherTopics
        }
    }

    /// Whether an active canary with this share must leave the topic's dead letters to a stable version.
    pub(crate) fn decide_dead_letters(self, share: Percent) -> bool {
        match self {
            Self::InTopic => true,
            Self::InOtherTopics => false,
            // Until the canary is promoted, the stable version may only be restarting.
            Self::Nowhere => share != Percent::ALL,
        }
    }
}

/// Why a canary is rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Crash,
    Stall,
    Failures(Outcomes),
}

impl Cause {
    /// The stored form has only counts. A crash and a stall are encoded as counts that are too small for a failure
    /// rate.
    pub(crate) fn to_stored(self, at_ms: i64, section: &policy::Canary) -> CanaryRollback {
        let (deliveries, failures) = match self {
            Self::Crash => (0, 0),
            Self::Stall => (1, 1),
            Self::Failures(sample) => (sample.deliveries, sample.failures),
        };
        CanaryRollback {
            at_ms,
            deliveries,
            failures,
            limit: section.rollback_above_failure_percent.unwrap_or_default(),
        }
    }

    pub(crate) fn of(stored: &CanaryRollback) -> Self {
        match stored.deliveries {
            0 => Self::Crash,
            1 => Self::Stall,
            deliveries => Self::Failures(Outcomes { deliveries, failures: stored.failures }),
        }
    }
}

/// What the leader keeps in memory for one group's canary.
#[derive(Debug, Default)]
pub(crate) struct CanaryState {
    pub(crate) failure_rate: FailureRate,
    /// A member whose session has expired before it reached this leader. The canary's rollback has not started yet.
    pub(crate) lost: Option<(MemberId, Member)>,
    pub(crate) queue: QueueCanary,
    pause: Option<Range<Instant>>,
}

impl CanaryState {
    pub(crate) fn request_pause(&mut self, now: Instant) {
        self.pause.get_or_insert(now + PAUSE_DELAY..now + PAUSE_DELAY + PAUSE);
    }

    /// Returns whether the canary is paused. The pause counts from when the canary has released its partitions.
    pub(crate) fn update_pause(&mut self, holds_partitions: impl FnOnce() -> bool, now: Instant) -> bool {
        let Some(pause) = &mut self.pause else { return false };
        if now < pause.start {
            return false;
        }

        if holds_partitions() {
            pause.end = now + PAUSE;
        }
        if pause.end <= now {
            self.pause = None;
            return false;
        }
        true
    }
}

/// The canary sections of the policies, with their rules.
pub(crate) fn rules(policies: &PolicySet) -> impl Iterator<Item = (CanaryRule, &policy::Canary)> {
    policies.policies().iter().filter_map(|active| {
        let section = active.policy.canary.as_ref()?;
        let policy = active.id.name.to_string();
        let policy_version = active.id.version;
        Some((
            CanaryRule { policy, policy_version, version: section.version.clone(), percent: section.percent },
            section,
        ))
    })
}

/// The canary that the policies give a group. A group has at most one.
pub(crate) fn of_group<'a>(policies: &'a PolicySet, group: &GroupName) -> Option<(CanaryRule, &'a policy::Canary)> {
    rules(policies).find(|(_, section)| section.group == group.as_str())
}

/// Whether a policy asks for automatic rollbacks of the canary.
pub(crate) fn may_roll_back(section: &policy::Canary) -> bool {
    section.rollback_above_failure_percent.is_some() || section.rollback_after_stall.is_some()
}

/// The rule that a group should have while its policies say `rule`.
pub(crate) fn wanted_rule(current: Option<&Canary>, rule: Option<CanaryRule>, is_paused: bool) -> Option<CanaryRule> {
    // A version that was rolled back keeps its rule, because any other rule, or none, would undo the rollback.
    if let Some(current) = current
        && rule.as_ref().is_none_or(|rule| rule.version == current.rule.version)
        && current.rollback.is_some()
    {
        return Some(current.rule.clone());
    }
    rule.map(|rule| if is_paused { CanaryRule { percent: Percent::default(), ..rule } } else { rule })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::env::{Clock, SystemClock};

    #[test]
    fn a_rollback_outlasts_every_rule_with_its_version() {
        let rule = |policy: &str, policy_version, version: &str| CanaryRule {
            policy: policy.into(),
            policy_version,
            version: version.into(),
            percent: Percent::ALL,
        };
        let rollback = Some(CanaryRollback { at_ms: 0, deliveries: 0, failures: 0, limit: Percent::ALL });
        let current = Canary { rule: rule("a", 1, "v2"), rollback };
        for (next, is_paused) in [(rule("a", 2, "v2"), false), (rule("b", 1, "v2"), false), (rule("a", 1, "v2"), true)]
        {
            assert_eq!(wanted_rule(Some(&current), Some(next), is_paused).as_ref(), Some(&current.rule));
        }
        assert_eq!(wanted_rule(Some(&current), None, false).as_ref(), Some(&current.rule));
        assert_eq!(wanted_rule(Some(&current), Some(rule("a", 2, "v3")), false), Some(rule("a", 2, "v3")));
        assert_eq!(wanted_rule(Some(&Canary { rollback: None, ..current }), None, false), None);
    }

    #[test]
    fn a_pause_lasts_until_the_stable_members_have_had_their_time() {
        let start = SystemClock.now();
        let mut state = CanaryState::default();
        state.request_pause(start);
        let steps = [
            (4, true, false),
            (5, true, true),
            (60, true, true),
            (69, false, true),
            (70, false, false),
            (71, true, false),
        ];
        for (second, holds, want) in steps {
            assert_eq!(state.update_pause(|| holds, start + Duration::from_secs(second)), want, "at {second} s");
        }
    }

    #[test]
    fn the_limit_on_stalls_is_the_policys_or_else_at_least_the_lease() {
        for (percent, after, lease, want) in [
            (None, None, 1, None),
            (Some(5), None, 1, Some(30)),
            (Some(5), None, 90, Some(90)),
            (None, Some("2s"), 90, Some(2)),
        ] {
            let mut section = json!({"group": "g", "version": "v2", "percent": 10});
            section["rollback_above_failure_percent"] = json!(percent);
            section["rollback_after_stall"] = json!(after);
            let section = serde_json::from_value::<policy::Canary>(section).unwrap();
            let lease = Duration::from_secs(lease);
            let report = |seconds| Report { stalled: Duration::from_secs(seconds), lease, ..Report::default() };
            assert_eq!((0..100).find(|&seconds| report(seconds).is_stalled(&section)), want);
        }
    }
}
