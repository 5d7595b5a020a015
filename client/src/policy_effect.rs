//! What policies did to a producer's records. Reports, errors, spans, metrics and statistics all name it this way.

use std::fmt;

use busbar_proto::policy::PolicyRef;

/// One way in which a version of a policy acted on records.
///
/// ```no_run
/// # async fn example(producer: busbar_client::Producer) -> Result<(), Box<dyn std::error::Error>> {
/// let delivered = producer.send("paid").await?.await?;
/// for effect in delivered.report.policy_effects() {
///     println!("{effect}"); // policy orders version 3: split
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyEffect {
    /// The policy and its version.
    pub policy: PolicyRef,
    /// What the policy did.
    pub action: PolicyAction,
    /// The number of records that the policy acted on.
    pub records: u64,
}

/// What a policy did to a record.
///
/// ```
/// assert_eq!(busbar_client::PolicyAction::Split.as_str(), "split");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PolicyAction {
    /// The policy's delivery timeout expired.
    Timeout,
    /// The policy's backoff or retry budget timed a retry.
    Retry,
    /// The policy's circuit breaker was open.
    Breaker,
    /// The policy's rate limit held the record back.
    RateLimit,
    /// The policy sent the record to another topic.
    Split,
    /// The policy stored a copy in the shadow topic.
    Shadow,
    /// The policy dropped the copy for the shadow topic, or the copy's outcome is unknown.
    ShadowDropped,
    /// The policy injected a delay.
    Delay,
    /// The policy injected a failed attempt.
    Abort,
    /// The policy injected a duplicate.
    Duplicate,
    /// The policy's split selects the record but can't move it, so it stayed in the producer's topic. That happens to
    /// the records of named producers, relays and transactions, and to one that names a partition.
    Unsplit,
}

impl PolicyAction {
    /// A stable name, for labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::Retry => "retry",
            Self::Breaker => "breaker",
            Self::RateLimit => "rate_limit",
            Self::Split => "split",
            Self::Shadow => "shadow",
            Self::ShadowDropped => "shadow_dropped",
            Self::Delay => "delay",
            Self::Abort => "abort",
            Self::Duplicate => "duplicate",
            Self::Unsplit => "unsplit",
        }
    }
}

impl fmt::Display for PolicyAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Display for PolicyEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.policy, self.action)
    }
}

/// Counts `records` in the matching effect, which is appended if there is none.
pub(crate) fn add(effects: &mut Vec<PolicyEffect>, policy: &PolicyRef, action: PolicyAction, records: u64) {
    match effects.iter_mut().rfind(|effect| effect.action == action && effect.policy == *policy) {
        Some(effect) => effect.records += records,
        None => effects.push(PolicyEffect { policy: policy.clone(), action, records }),
    }
}

/// The effects in one line: `policy a version 3: abort, breaker; policy b version 1: split`.
pub(crate) fn describe(effects: &[PolicyEffect]) -> String {
    let of_policy = |effects: &[PolicyEffect]| {
        let actions: Vec<_> = effects.iter().map(|effect| effect.action.as_str()).collect();
        format!("{}: {}", effects[0].policy, actions.join(", "))
    };
    effects.chunk_by(|first, second| first.policy == second.policy).map(of_policy).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effects_are_merged_by_version_and_action() {
        let mut effects = Vec::new();
        for (version, action) in
            [(1, PolicyAction::Abort), (1, PolicyAction::Breaker), (1, PolicyAction::Abort), (2, PolicyAction::Abort)]
        {
            add(&mut effects, &PolicyRef::new("a", version), action, 2);
        }
        assert_eq!(effects.iter().map(|effect| effect.records).collect::<Vec<_>>(), [4, 2, 2]);
        assert_eq!(describe(&effects), "policy a version 1: abort, breaker; policy a version 2: abort");
    }
}
