//! The timeouts, retries, circuit breakers and faults in force for one topic's producer. A policy overrides the code's
//! options field by field.
//!
//! Invariant: a producer shares the client's broker health only while nothing particular to its topic can affect it.

use std::{sync::Arc, time::Duration};

use busbar_delivery::budget::whole_percent;
use busbar_proto::{
    backoff::Backoff,
    policy::{self, Period, PolicyRef},
};

use super::{Role, faults::Faults};
use crate::{
    cluster::{Cluster, policies::ClientPolicies},
    policy_effect::PolicyAction,
    producer::{core::CoreOptions, pacer::Rate},
    resilience::{
        BACKOFF_MAX, BACKOFF_MIN, RETRY_BACKOFF,
        breaker::CircuitBreaker,
        broker_health::{BlockReason, BrokerHealth, HealthPolicy},
        budget::RetryBudget,
    },
    runtime::env::FAR,
};

/// The values in force, and the policies that set them. Each partition's queue has a reference, so using them costs no
/// further lock.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) delivery_timeout: Duration,
    pub(crate) backoff: Backoff,
    pub(crate) broker_health: Arc<BrokerHealth>,
    pub(crate) faults: Option<Faults>,
    pub(crate) rates: Vec<Rate>,
    pub(crate) timeouts_by: Option<PolicyRef>,
    pub(crate) retries_by: Option<PolicyRef>,
    breaker_by: Option<PolicyRef>,
}

impl Settings {
    /// The settings without a policy.
    pub(crate) fn new(delivery_timeout: Duration, broker_health: Arc<BrokerHealth>) -> Self {
        let timeouts_by = None;
        let retries_by = None;
        let breaker_by = None;
        let backoff = RETRY_BACKOFF;

        Self {
            delivery_timeout,
            backoff,
            broker_health,
            faults: None,
            rates: Vec::new(),
            timeouts_by,
            retries_by,
            breaker_by,
        }
    }

    /// The settings under `policies`. Breakers and budgets keep their state from `before` if their values stay.
    ///
    /// A client's producers normally share one [`BrokerHealth`]: the brokers' breakers and retry budgets. Injected
    /// aborts or a failing shadow topic would then block other topics too. So such a producer gets its own, and so does
    /// a producer with other values.
    pub(crate) fn resolve(
        cluster: &Cluster,
        topic: &str,
        options: &CoreOptions,
        policies: &ClientPolicies,
        before: Option<&Self>,
    ) -> Self {
        let set = &policies.set;
        let scope = policies.scope(topic, None);

        // Each search returns a section of a policy, and that policy.
        let timeout = set.find(scope, |policy| policy.timeouts.as_ref()?.delivery);
        let timeout = timeout.filter(|_| options.role.allows_timeouts());
        let retries = set.find(scope, |policy| policy.retries.as_ref());
        let breaker = set.find(scope, |policy| policy.breaker.as_ref());
        let faults_before = before.and_then(|before| before.faults.as_ref());
        let faults = Faults::find(cluster, set, scope, faults_before);

        let HealthPolicy { retry_budget, circuit_breaker } = options.health_policy;
        let health_policy = HealthPolicy {
            retry_budget: retries.map_or(retry_budget, |(section, _)| budget_under(section, retry_budget)),
            circuit_breaker: breaker.map_or(circuit_breaker, |(section, _)| breaker_under(section, circuit_breaker)),
        };

        let injects_aborts = faults.as_ref().is_some_and(Faults::may_abort);
        let needs_own_health = options.role == Role::Shadow
            || retries.is_some()
            || breaker.is_some()
            || injects_aborts
            || health_policy != cluster.broker_health.health_policy();
        let broker_health = if needs_own_health {
            own_health(cluster, health_policy, injects_aborts, before)
        } else {
            cluster.broker_health.clone()
        };

        let delivery_timeout = timeout.map_or(options.delivery_timeout, |(timeout, _)| timeout.get().min(FAR));
        Self {
            backoff: retries.map_or(RETRY_BACKOFF, |(section, _)| backoff_under(section)),
            faults,
            rates: if options.role.allows_pacing() { Rate::find(set, scope) } else { Vec::new() },
            timeouts_by: timeout.map(|(_, active)| active.id.clone()),
            retries_by: retries.map(|(_, active)| active.id.clone()),
            breaker_by: breaker.map(|(_, active)| active.id.clone()),
            ..Self::new(delivery_timeout, broker_health)
        }
    }

    /// The circuit breaker of each partition; `None` if breakers are off.
    pub(crate) fn circuit_breaker(&self) -> Option<CircuitBreaker> {
        self.broker_health.health_policy().circuit_breaker
    }

    pub(crate) fn faults_by(&self) -> Option<&PolicyRef> {
        self.faults.as_ref().map(|faults| &faults.policy)
    }

    /// The policy that set what blocks a batch, if one did.
    pub(crate) fn blocker(&self, blocked_by: BlockReason) -> Option<(PolicyRef, PolicyAction)> {
        Some(match blocked_by {
            BlockReason::RetryBudget(_) => (self.retries_by.clone()?, PolicyAction::Retry),
            BlockReason::PartitionBreaker | BlockReason::BrokerBreaker(_) => {
                (self.breaker_by.clone()?, PolicyAction::Breaker)
            }
        })
    }
}

/// The broker health of a producer that can't share the client's: the one from `before` if still valid, or a new one.
fn own_health(
    cluster: &Cluster,
    health_policy: HealthPolicy,
    injects_aborts: bool,
    before: Option<&Settings>,
) -> Arc<BrokerHealth> {
    if let Some(before) = before {
        // Failures that were injected say nothing about the brokers, so they end with their fault.
        let have_aborts_ended = before.faults.as_ref().is_some_and(Faults::may_abort) && !injects_aborts;
        let was_shared = Arc::ptr_eq(&before.broker_health, &cluster.broker_health);
        if !have_aborts_ended && !was_shared && before.broker_health.health_policy() == health_policy {
            return before.broker_health.clone();
        }
    }
    Arc::new(BrokerHealth::new(health_policy))
}

/// The backoff under a policy. A bound that the policy leaves out gives way to the one that it sets.
fn backoff_under(section: &policy::Retries) -> Backoff {
    let [base, cap] = [section.backoff, section.backoff_max].map(|period| period.map(|period| period.get().min(FAR)));
    let cap = cap.unwrap_or_else(|| BACKOFF_MAX.max(base.unwrap_or_default()));
    Backoff::new(base.unwrap_or(BACKOFF_MIN), cap)
}

fn budget_under(section: &policy::Retries, code: Option<RetryBudget>) -> Option<RetryBudget> {
    let Some(percent) = section.budget_percent else { return code };
    Some(RetryBudget { percent: whole_percent(percent), ..code.unwrap_or_default() })
}

fn breaker_under(section: &policy::Breaker, code: Option<CircuitBreaker>) -> Option<CircuitBreaker> {
    let mut breaker = code.unwrap_or_default();
    if let Some(failures) = section.failures {
        breaker.consecutive_failures = failures;
        // Otherwise the failure rate would open it after fewer failures.
        breaker.min_responses = breaker.min_responses.max(failures.saturating_mul(2));
    }

    if let Some(open_for) = section.open_for.map(Period::get) {
        breaker.open_min = open_for.min(FAR);
        breaker.open_max = open_for.min(FAR);
    }
    Some(breaker)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backoff_bound_that_is_left_out_gives_way() {
        for (json, first_ms, last_ms) in [
            ("{}", 10, 1000),
            (r#"{"backoff": "50ms", "backoff_max": "2s"}"#, 50, 2000),
            (r#"{"backoff": "5s"}"#, 5000, 5000),
            (r#"{"backoff_max": "2ms"}"#, 2, 2),
        ] {
            let backoff = backoff_under(&serde_json::from_str(json).expect("a section"));
            assert_eq!([0, 30].map(|failures| backoff.after(failures).delay().as_millis()), [first_ms, last_ms]);
        }
    }

    #[test]
    fn fields_that_a_policy_leaves_out_keep_the_values_from_code() {
        let section = serde_json::from_str(r#"{"open_for": "7s"}"#).expect("a section");
        let breaker = breaker_under(&section, Some(CircuitBreaker::after(9))).expect("a breaker");
        assert_eq!((breaker.consecutive_failures, breaker.open_min.as_secs(), breaker.open_max.as_secs()), (9, 7, 7));
        let section = serde_json::from_str(r#"{"budget_percent": 35}"#).expect("a section");
        assert_eq!(budget_under(&section, Some(RetryBudget::new(3, 1))), Some(RetryBudget::new(3, 35)));
        assert_eq!(budget_under(&policy::Retries::default(), None), None);
    }
}
