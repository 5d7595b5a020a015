//! The failure rate of a canary's recent deliveries. It is kept in the memory of the shard's leader, so a new leader
//! starts a new sample. Pure.

use std::collections::VecDeque;

use busbar_machine::group::CanaryRule;
use busbar_proto::policy::Percent;

/// The sample is the latest reports that cover this many deliveries.
const SAMPLE_DELIVERIES: u64 = 500;
/// A rate counts only with this many deliveries and failures, so that a few early failures end no canary.
const DELIVERIES_MIN: u64 = 10;
const FAILURES_MIN: u64 = 5;

/// Deliveries that have ended, and the failed ones among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    pub deliveries: u64,
    pub failures: u64,
}

impl Outcomes {
    /// Whether the sample is large enough, and its failure rate is above `limit`.
    pub(crate) fn exceed(self, limit: Percent) -> bool {
        let allowed = self.deliveries * u64::from(limit.per_million()) / u64::from(Percent::ALL.per_million());
        self.deliveries >= DELIVERIES_MIN && self.failures >= FAILURES_MIN && self.failures > allowed
    }
}

/// The recent outcomes of one group's canary.
#[derive(Debug, Default)]
pub(crate) struct FailureRate {
    rule: Option<CanaryRule>,
    reports: VecDeque<Outcomes>,
    total: Outcomes,
}

impl FailureRate {
    /// Adds a member's report, and returns the sample. Another rule starts a new one.
    pub(crate) fn record(&mut self, rule: &CanaryRule, report: Outcomes) -> Outcomes {
        if self.rule.as_ref() != Some(rule) {
            *self = Self { rule: Some(rule.clone()), ..Self::default() };
        }

        if report.deliveries > 0 {
            self.reports.push_back(report);
        }
        self.total.deliveries += report.deliveries;
        self.total.failures += report.failures;

        // Drop the oldest reports while the others still fill the sample.
        while let Some(oldest) =
            self.reports.pop_front_if(|oldest| self.total.deliveries - oldest.deliveries >= SAMPLE_DELIVERIES)
        {
            self.total.deliveries -= oldest.deliveries;
            self.total.failures -= oldest.failures;
        }
        self.total
    }

    /// The sample under `rule`.
    pub(crate) fn sample(&self, rule: &CanaryRule) -> Outcomes {
        if self.rule.as_ref() == Some(rule) { self.total } else { Outcomes::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_counts_with_a_minimum_sample_and_forgets_old_deliveries() {
        let limit = Percent::try_from(5.0).unwrap();
        let mut rate = FailureRate::default();
        let mut record = |policy_version, deliveries, failures| {
            let rule = CanaryRule { policy: "p".into(), policy_version, version: "v2".into(), percent: limit };
            rate.record(&rule, Outcomes { deliveries, failures }).exceed(limit)
        };
        assert!(!record(1, 9, 9), "too few deliveries");
        assert!(record(1, 1, 0), "too few deliveries");
        assert!(!record(2, 20, 4), "too few failures, in a new sample");
        assert!(!record(2, 80, 1), "exactly 5 % is allowed");
        assert!(record(2, 1, 1), "exactly 5 % is allowed");
        assert!((0..1_000).all(|_| !record(3, 100, 0)));
        assert!(record(3, 30, 30), "a long good run hides nothing");
    }
}
