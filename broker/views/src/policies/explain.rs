//! Each effective value for a scope, and the policy or default that it comes from.
//!
//! A *scope* is a topic, a principal and possibly a group, which a policy's selectors match or not.

use busbar_client::{CircuitBreaker, Policies, RetryBudget};
use busbar_proto::{
    ops,
    policy::{FaultTarget, LimitKey, Period, Policy, Scope},
    time::time_text,
};
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use super::{ClientFilter, Reach, connected_clients, parse_document, settings};

/// The sections in the order in which they are shown.
const SECTIONS: [&str; 11] = [
    "timeouts",
    "retries",
    "breaker",
    "redelivery",
    "rate_limit",
    "storage_quota",
    "split",
    "shadow",
    "fault",
    "canary",
    "paused",
];

#[derive(Debug, Serialize, ToSchema)]
pub struct Explanation {
    pub topic: String,
    pub principal: String,
    #[schema(required)]
    pub group: Option<String>,
    pub values: Vec<EffectiveValue>,
    /// The policies that are left out, because a newer version wrote them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreadable: Vec<String>,
    #[serde(flatten)]
    pub reach: Reach,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct EffectiveValue {
    pub key: String,
    pub value: Value,
    /// `policy` or `default`.
    pub source: &'static str,
    #[schema(required)]
    pub policy: Option<String>,
    #[schema(required)]
    pub version: Option<u64>,
    /// False if a policy sets the value without effect; `note` says why.
    pub active: bool,
    #[schema(required)]
    pub note: Option<String>,
}

impl Explanation {
    /// Explains every section for `scope`. Also asks the nodes for the clients of the scope's topic and group on which
    /// a section has no effect, limited to the clients of `principal` if one is given.
    pub async fn new(
        listed: &ops::ListPoliciesResponse,
        scope: Scope<'_>,
        principal: Option<&str>,
        policies: &Policies,
    ) -> Self {
        let nodes = connected_clients(policies).await;
        let only = ClientFilter { topic: Some(scope.topic), principal, group: scope.group };
        let unreadable = listed.policies.iter().filter(|stored| Policy::from_json(&stored.document).is_err());
        Self {
            topic: scope.topic.to_owned(),
            principal: scope.principal.to_owned(),
            group: scope.group.map(str::to_owned),
            values: SECTIONS.iter().flat_map(|section| explain(section, listed, scope)).collect(),
            unreadable: unreadable.map(|stored| stored.name.clone()).collect(),
            reach: Reach::new(&listed.policies, listed.time_ms, &nodes, only),
        }
    }
}

/// The values that policies set in `section`, then the defaults of its other keys.
fn explain(section: &str, listed: &ops::ListPoliciesResponse, scope: Scope<'_>) -> Vec<EffectiveValue> {
    let mut values = Vec::new();
    for stored in &listed.policies {
        values.extend(policy_values(section, stored, scope, listed.time_ms));
    }

    for (key, value) in defaults(section, scope) {
        // A section that is off by default has one null under its own name, which any of its keys replaces.
        let is_whole_section = key == section;
        let is_replaced = values.iter().any(|set: &EffectiveValue| set.active && (is_whole_section || set.key == key));
        if !is_replaced {
            values.push(EffectiveValue {
                key: key.to_owned(),
                value,
                source: "default",
                policy: None,
                version: None,
                active: true,
                note: None,
            });
        }
    }
    values
}

/// The values that one policy sets in `section`. Empty if the policy is unreadable, or does not apply to `scope`.
fn policy_values(section: &str, stored: &ops::PolicyVersion, scope: Scope<'_>, now_ms: i64) -> Vec<EffectiveValue> {
    // The parsed policy decides what applies. The plain document has the keys and values to show.
    let Ok(policy) = Policy::from_json(&stored.document) else { return Vec::new() };
    let document = parse_document(&stored.document);
    if document[section].is_null() || !scope.is_selected_by(&policy) {
        return Vec::new();
    }

    // A canary names its group itself, apart from the selectors.
    if section == "canary" && scope.group.is_some_and(|group| document["canary"]["group"] != group) {
        return Vec::new();
    }

    let (active, note) = match section {
        "fault" => fault_note(&policy, super::fault_start_ms(stored), now_ms),
        _ => section_note(section, &policy, scope),
    };

    let only_section = json!({section: document[section]});
    let mut values = Vec::new();
    for (key, value) in settings(&only_section) {
        values.push(EffectiveValue {
            key,
            value,
            source: "policy",
            policy: Some(stored.name.clone()),
            version: Some(stored.version),
            active,
            note: note.clone(),
        });
    }
    values
}

/// Whether the fault still acts, where, and until when.
fn fault_note(policy: &Policy, start_ms: i64, now_ms: i64) -> (bool, Option<String>) {
    let Some(fault) = &policy.fault else { return (false, None) };
    let end_ms = fault.expires_at_ms(start_ms);
    let target = if !fault.acts_on(policy, FaultTarget::Publish) {
        "delivery"
    } else if fault.acts_on(policy, FaultTarget::Delivery) {
        "publishing and delivery"
    } else {
        "publishing"
    };
    let state = if now_ms < end_ms { "expires" } else { "expired" };
    (now_ms < end_ms, Some(format!("on {target}; {state} {}", time_text(end_ms))))
}

/// Whether a section that the selectors match has an effect, and what else there is to know.
fn section_note(section: &str, policy: &Policy, scope: Scope<'_>) -> (bool, Option<String>) {
    match section {
        "split" | "shadow" if policy.routes_to(scope.topic) => {
            (false, Some("not applied: this topic is a target of the policy".to_owned()))
        }
        "rate_limit" => {
            let per = match policy.rate_limit.as_ref().map(|limit| limit.key(policy)) {
                Some(LimitKey::Group) => return (true, Some("per group".to_owned())),
                Some(LimitKey::Principal) => "principal",
                _ => "topic",
            };
            (true, Some(format!("per {}{per}", if policy.groups.is_empty() { "" } else { "group and " })))
        }
        _ => (true, None),
    }
}

/// What this version's client does if neither a policy nor its code sets a value.
fn defaults(section: &str, scope: Scope<'_>) -> Vec<(&'static str, Value)> {
    let breaker = CircuitBreaker::default();
    match section {
        "timeouts" => vec![("timeouts.delivery", json!("30s"))],
        "retries" => vec![
            ("retries.backoff", json!("10ms")),
            ("retries.backoff_max", json!("1s")),
            ("retries.budget_percent", json!(RetryBudget::default().percent)),
        ],
        "breaker" if scope.group.is_none() => vec![
            ("breaker.failures", json!(breaker.consecutive_failures)),
            (
                "breaker.open_for",
                json!(format!("{} to {}", Period::from(breaker.open_min), Period::from(breaker.open_max))),
            ),
        ],
        "redelivery" => vec![
            ("redelivery.max_deliveries", json!(5)),
            ("redelivery.lease", json!("30s")),
            ("redelivery.backoff", json!("200ms")),
            ("redelivery.backoff_max", json!("1m")),
        ],
        "paused" | "storage_quota" => Vec::new(),
        _ => SECTIONS.into_iter().filter(|key| *key == section).map(|key| (key, Value::Null)).collect(),
    }
}
