//! The rules for one document that its types don't express: ranges, and sections that could never apply.

use std::time::Duration;

use busbar_proto::{
    GroupName, NamePattern, TopicName,
    filter::Filter,
    policy::{
        Canary, Fault, FaultTarget, LimitKey, Percent, Period, Policy, RateLimit,
        limits::{FAULT_DURATION_MAX, NAME_BYTES_MAX, SELECTOR_PATTERNS_MAX, SPLITS_MAX},
    },
};

use super::quoted;

/// The range of every duration. A longer one is probably a mistake, such as `1M` (a month) for `1m`.
const PERIOD_MIN: Duration = Duration::from_millis(1);
const PERIOD_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The shortest lease that a group member accepts.
const LEASE_MIN: Duration = Duration::from_millis(10);
/// An idle group member reports this often.
const STALL_MIN: Duration = Duration::from_secs(1);
const ONLY_PRODUCERS: &str = "it can never apply: it is for producers, and a policy that names groups selects none; \
    a group's timeout and retries are in `redelivery`";

/// A broken rule.
pub(super) struct Violation {
    /// Such as `split.0.topic`.
    pub(super) path: String,
    pub(super) message: String,
}

type Checked = Result<(), Violation>;

fn violation(path: &str, message: impl ToString) -> Violation {
    Violation { path: path.to_owned(), message: message.to_string() }
}

fn require(holds: bool, path: &str, message: impl ToString) -> Checked {
    if holds { Ok(()) } else { Err(violation(path, message)) }
}

/// The keys of the sections that `policy` has. `paused` is no section, so several policies may pause one group.
pub(in crate::service::policies) fn sections(policy: &Policy) -> impl Iterator<Item = &'static str> {
    let all = [
        ("timeouts", policy.timeouts.is_some()),
        ("retries", policy.retries.is_some()),
        ("breaker", policy.breaker.is_some()),
        ("redelivery", policy.redelivery.is_some()),
        ("rate_limit", policy.rate_limit.is_some()),
        ("storage_quota", policy.storage_quota.is_some()),
        ("split", !policy.split.is_empty()),
        ("shadow", policy.shadow.is_some()),
        ("fault", policy.fault.is_some()),
        ("canary", policy.canary.is_some()),
    ];
    all.into_iter().filter_map(|(key, is_set)| is_set.then_some(key))
}

/// The topics that the splits and the shadow of `policy` write to.
pub(super) fn targets(policy: &Policy) -> impl Iterator<Item = &str> {
    policy.split.iter().map(|split| split.topic.as_str()).chain(policy.shadow.iter().map(|shadow| &*shadow.topic))
}

/// Whether `name` is a valid name of a policy.
pub(in crate::service::policies) fn is_policy_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && !name.starts_with('-') && name.parse::<TopicName>().is_ok()
}

pub(super) fn check(policy: &Policy) -> Checked {
    let name_rule = format!("a name has 1 to {NAME_BYTES_MAX} of a-z A-Z 0-9 . _ -, and does not start with -");
    require(is_policy_name(&policy.name), "name", name_rule)?;
    check_selectors(policy)?;
    check_pause(policy)?;
    for section in sections(policy).filter(|key| matches!(*key, "timeouts" | "retries" | "split" | "shadow")) {
        require(policy.groups.is_empty(), section, ONLY_PRODUCERS)?;
    }
    check_client_settings(policy)?;
    check_routing(policy)?;
    policy.rate_limit.iter().try_for_each(|limit| check_rate_limit(policy, limit))?;
    check_storage_quota(policy)?;
    policy.fault.iter().try_for_each(|fault| check_fault(policy, fault))?;
    policy.canary.iter().try_for_each(|canary| check_canary(policy, canary))
}

fn check_selectors(policy: &Policy) -> Checked {
    for (key, patterns) in [("topics", &policy.topics), ("principals", &policy.principals), ("groups", &policy.groups)]
    {
        let limit = format!("a selector has at most {SELECTOR_PATTERNS_MAX} entries: use a prefix, such as orders*");
        require(patterns.len() <= SELECTOR_PATTERNS_MAX, key, limit)?;

        // A principal's name may have any character, and so may the name of a Kafka share group to pause or limit.
        let is_free_text = key == "principals" || (key == "groups" && (policy.paused || policy.rate_limit.is_some()));
        if is_free_text {
            continue;
        }

        for (at, pattern) in patterns.iter().enumerate() {
            // Validate an example of the names that the pattern matches.
            let name = pattern.as_str().replace('*', "a");
            let rule =
                format!("{} matches no name: names have 1 to 249 of a-z A-Z 0-9 . _ -", quoted(pattern.as_str()));
            require(name.parse::<TopicName>().is_ok(), &format!("{key}.{at}"), rule)?;
        }
    }
    Ok(())
}

fn check_pause(policy: &Policy) -> Checked {
    let selects_whole_groups = !policy.groups.is_empty() && policy.topics.is_empty() && policy.principals.is_empty();
    let rule = "a pause holds for whole groups: set `groups`, and neither `topics` nor `principals`";
    require(!policy.paused || selects_whole_groups, "paused", rule)?;

    // The end deletes the whole policy.
    let rule = "only the pause of one group can have an end: use `busbar group pause GROUP --for DURATION`";
    require(policy.paused_until_ms.is_none() || policy.is_group_pause(), "paused_until_ms", rule)
}

fn check_period(path: &str, period: Option<Period>, min: Duration, max: Duration) -> Checked {
    let Some(period) = period.filter(|period| !(min..=max).contains(&period.get())) else { return Ok(()) };
    Err(violation(path, format!("{period} is out of range: write {} to {}", Period::from(min), Period::from(max))))
}

fn check_positive(path: &str, number: Option<impl Into<u64>>) -> Checked {
    require(number.is_none_or(|number| number.into() > 0), path, "it must be at least 1; or leave the key out")
}

fn check_not_empty<T: Default + PartialEq>(key: &str, section: &T) -> Checked {
    require(*section != T::default(), key, "it sets nothing: add a key, or remove the section")
}

fn check_client_settings(policy: &Policy) -> Checked {
    if let Some(timeouts) = &policy.timeouts {
        check_not_empty("timeouts", timeouts)?;
        check_period("timeouts.delivery", timeouts.delivery, PERIOD_MIN, PERIOD_MAX)?;
    }
    if let Some(retries) = &policy.retries {
        check_not_empty("retries", retries)?;
        check_period("retries.backoff", retries.backoff, PERIOD_MIN, PERIOD_MAX)?;
        let first = retries.backoff.map_or(PERIOD_MIN, Period::get);
        check_period("retries.backoff_max", retries.backoff_max, first, PERIOD_MAX)?;
    }
    if let Some(breaker) = &policy.breaker {
        check_not_empty("breaker", breaker)?;
        check_positive("breaker.failures", breaker.failures)?;
        check_period("breaker.open_for", breaker.open_for, PERIOD_MIN, PERIOD_MAX)?;
    }
    if let Some(redelivery) = &policy.redelivery {
        check_not_empty("redelivery", redelivery)?;
        check_positive("redelivery.max_deliveries", redelivery.max_deliveries)?;
        check_period("redelivery.lease", redelivery.lease, LEASE_MIN, PERIOD_MAX)?;
        check_period("redelivery.backoff", redelivery.backoff, PERIOD_MIN, PERIOD_MAX)?;
        let first = redelivery.backoff.map_or(PERIOD_MIN, Period::get);
        check_period("redelivery.backoff_max", redelivery.backoff_max, first, PERIOD_MAX)?;
    }
    Ok(())
}

fn check_routing(policy: &Policy) -> Checked {
    require(policy.split.len() <= SPLITS_MAX, "split", format!("it has at most {SPLITS_MAX} entries"))?;

    let mut total = 0;
    for (at, split) in policy.split.iter().enumerate() {
        let path = |key: &str| format!("split.{at}.{key}");
        split.topic.parse::<TopicName>().map_err(|error| violation(&path("topic"), error))?;
        require(split.percent.is_some() || split.when.is_some(), &path(""), "an entry needs `percent` or `when`")?;
        match &split.when {
            Some(when) => drop(when.parse::<Filter>().map_err(|error| violation(&path("when"), error))?),
            None => total += split.percent.map_or(0, Percent::per_million),
        }
        let sum = format!("the entries add up to {} percent, and 100 is the most", f64::from(total) / 10_000.0);
        require(total <= Percent::ALL.per_million(), &path("percent"), sum)?;
    }

    if let Some(shadow) = &policy.shadow {
        shadow.topic.parse::<TopicName>().map_err(|error| violation("shadow.topic", error))?;
    }

    let is_target = |pattern: &NamePattern| targets(policy).any(|target| target == pattern.as_str());
    let key = if policy.split.is_empty() { "shadow" } else { "split" };
    let cycle = "it would form a cycle: each topic that the policy selects is one of its own targets";
    require(policy.topics.is_empty() || !policy.topics.iter().all(is_target), key, cycle)
}

fn check_rate_limit(policy: &Policy, limit: &RateLimit) -> Checked {
    // `per` alone limits nothing, so it does not count as content.
    let mut limits = limit.clone();
    limits.per = None;
    check_not_empty("rate_limit", &limits)?;
    for (key, value) in [
        ("publish_records_per_second", limit.publish_records_per_second),
        ("publish_bytes_per_second", limit.publish_bytes_per_second),
        ("consume_records_per_second", limit.consume_records_per_second),
        ("consume_bytes_per_second", limit.consume_bytes_per_second),
        ("connections", limit.connections.map(u64::from)),
    ] {
        check_positive(&format!("rate_limit.{key}"), value)?;
    }

    for (direction, per_second, per_hour) in [
        ("publish", limit.publish_records_per_second, limit.publish_records_per_hour),
        ("consume", limit.consume_records_per_second, limit.consume_records_per_hour),
    ] {
        let path = format!("rate_limit.{direction}_records_per_hour");
        check_positive(&path, per_hour)?;

        let conflict = format!("`{direction}_records_per_second` sets the same limit: keep one of the two");
        require(per_second.is_none() || per_hour.is_none(), &path, conflict)?;
    }

    if policy.groups.is_empty() {
        return require(limit.per != Some(LimitKey::Group), "rate_limit.per", "it needs `groups`; '*' selects all");
    }
    let limits_others = limit.publish_record_rate().is_some()
        || limit.publish_bytes_per_second.is_some()
        || limit.connections.is_some();
    require(!limits_others, "rate_limit", "with `groups`, only consuming can be limited: use a second policy")
}

fn check_storage_quota(policy: &Policy) -> Checked {
    let Some(quota) = &policy.storage_quota else { return Ok(()) };
    check_not_empty("storage_quota", quota)?;
    check_positive("storage_quota.bytes", quota.bytes)?;
    check_positive("storage_quota.topics", quota.topics)?;
    check_positive("storage_quota.partitions", quota.partitions)?;

    let rule = "it holds for all users of its topics: set `topics`, and neither `principals` nor `groups`";
    require(policy.principals.is_empty() && policy.groups.is_empty(), "storage_quota", rule)
}

fn check_fault(policy: &Policy, fault: &Fault) -> Checked {
    check_period("fault.expires_after", Some(fault.expires_after), PERIOD_MIN, FAULT_DURATION_MAX)?;
    check_period("fault.delay", fault.delay, PERIOD_MIN, FAULT_DURATION_MAX)?;
    require(fault.delay.is_some() || fault.delay_percent.is_none(), "fault.delay_percent", "it needs a `delay`")?;

    let loses = fault.lost_response_percent.is_some();
    let acts = loses || fault.delay.is_some() || fault.abort_percent.is_some() || fault.duplicate_percent.is_some();
    let advice = "it injects nothing: add `delay`, `abort_percent`, `duplicate_percent` or `lost_response_percent`";
    require(acts, "fault", advice)?;

    let can_lose = fault.acts_on(policy, FaultTarget::Publish);
    require(can_lose || !loses, "fault.lost_response_percent", "it needs a fault that applies to publishing")?;
    let on_publish = matches!(fault.applies_to, Some(FaultTarget::Publish | FaultTarget::Both));
    require(policy.groups.is_empty() || !on_publish, "fault.applies_to", ONLY_PRODUCERS)
}

fn check_canary(policy: &Policy, canary: &Canary) -> Checked {
    canary.group.parse::<GroupName>().map_err(|error| violation("canary.group", error))?;
    let is_selected = policy.groups.is_empty() || policy.groups.iter().any(|pattern| pattern.matches(&canary.group));
    require(is_selected, "canary.group", "it can never apply: `groups` does not select this group")?;
    check_period("canary.rollback_after_stall", canary.rollback_after_stall, STALL_MIN, PERIOD_MAX)?;
    require(Canary::is_version(&canary.version), "canary.version", format!("a version has {}", Canary::VERSION_RULE))
}
