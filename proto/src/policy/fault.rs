//! The section for fault injection. A *fault* is a delay, abort or duplicate that a policy injects for a limited time.
//! Pure: the caller supplies the brokers' time, and a new random number for each draw.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Percent, Period, Policy};

/// Faults that clients inject, and brokers for Kafka clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Fault {
    /// Where they act. Default: `delivery` if the policy names groups, otherwise `publish`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applies_to: Option<FaultTarget>,
    /// The injected delay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<Period>,
    /// The share that is delayed. Default 100 if `delay` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_percent: Option<Percent>,
    /// The share that fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abort_percent: Option<Percent>,
    /// The share that is duplicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duplicate_percent: Option<Percent>,
    /// The share of Kafka producers' batches that are stored, and reported as timed out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_response_percent: Option<Percent>,
    /// The faults end this long after this section is first applied, or changed.
    pub expires_after: Period,
}

/// Where faults act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum FaultTarget {
    /// In producers.
    Publish,
    /// In the members of consumer groups.
    Delivery,
    /// In both.
    Both,
}

impl Fault {
    /// Whether this section of `policy` acts on `target`, which is publishing or delivery.
    pub fn acts_on(&self, policy: &Policy, target: FaultTarget) -> bool {
        let default = if policy.groups.is_empty() { FaultTarget::Publish } else { FaultTarget::Delivery };
        [target, FaultTarget::Both].contains(&self.applies_to.unwrap_or(default))
    }

    /// When the faults end, in milliseconds since the Unix epoch by the brokers' clock.
    pub fn expires_at_ms(&self, applied_at_ms: i64) -> i64 {
        applied_at_ms.saturating_add(i64::try_from(self.expires_after.get().as_millis()).unwrap_or(i64::MAX))
    }

    /// How much longer the faults act; `None` once they have expired. Both times are by the brokers' clock. A clock
    /// that is behind `applied_at_ms` does not make it longer than `expires_after`.
    pub fn remaining(&self, applied_at_ms: i64, now_ms: i64) -> Option<Duration> {
        let left_ms = u64::try_from(self.expires_at_ms(applied_at_ms).saturating_sub(now_ms)).ok()?;
        (left_ms > 0).then(|| Duration::from_millis(left_ms).min(self.expires_after.get()))
    }

    /// The delay to inject, if `random` selects one.
    pub fn draw_delay(&self, random: u64) -> Option<Duration> {
        self.delay.filter(|_| self.delay_percent.unwrap_or(Percent::ALL).includes(random)).map(Period::get)
    }

    /// Whether `random` selects a failure.
    pub fn draw_abort(&self, random: u64) -> bool {
        self.abort_percent.is_some_and(|percent| percent.includes(random))
    }

    /// Whether `random` selects the loss of a response.
    pub fn draw_lost_response(&self, random: u64) -> bool {
        self.lost_response_percent.is_some_and(|percent| percent.includes(random))
    }

    /// Whether `random` selects a duplicate.
    pub fn draw_duplicate(&self, random: u64) -> bool {
        self.duplicate_percent.is_some_and(|percent| percent.includes(random))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(groups: &str, fault: &str) -> (Policy, Fault) {
        let json = format!(r#"{{"name": "p", "groups": [{groups}], "fault": {{{fault}}}}}"#);
        let policy: Policy = serde_json::from_str(&json).expect("a policy");
        (policy.clone(), policy.fault.expect("a fault"))
    }

    #[test]
    fn the_target_follows_the_selectors_unless_it_is_named() {
        for (groups, applies_to, want) in [
            ("", "null", [true, false]),
            (r#""g""#, "null", [false, true]),
            ("", r#""delivery""#, [false, true]),
            ("", r#""both""#, [true, true]),
        ] {
            let (policy, fault) = parse(groups, &format!(r#""applies_to": {applies_to}, "expires_after": "1s""#));
            let acts = [FaultTarget::Publish, FaultTarget::Delivery].map(|target| fault.acts_on(&policy, target));
            assert_eq!(acts, want, "{groups} {applies_to}");
        }
    }

    #[test]
    fn faults_expire() {
        let (_, fault) = parse("", r#""expires_after": "1s""#);
        let left_ms = [i64::MIN, 5000, 5999, 6000, i64::MAX].map(|now| Some(fault.remaining(5000, now)?.as_millis()));
        assert_eq!(left_ms, [Some(1000), Some(1000), Some(1), None, None]);
    }

    #[test]
    fn draws_follow_the_percentages() {
        let (_, fault) = parse("", r#""delay": "1s", "abort_percent": 5, "expires_after": "1s""#);
        let count = |draw: &dyn Fn(u64) -> bool| (0..1000).filter(|number| draw(number * 1000)).count();
        assert_eq!(count(&|random| fault.draw_delay(random).is_some()), 1000);
        assert_eq!(count(&|random| fault.draw_abort(random)), 50);
        assert_eq!(count(&|random| fault.draw_duplicate(random)), 0);
    }
}
