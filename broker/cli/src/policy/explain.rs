//! `busbar policy explain`: each effective value for a scope, and the policy or default that it comes from.

use anyhow::Context;
use busbar_client::{CircuitBreaker, RetryBudget};
use busbar_proto::{
    GroupName, TopicName, ops,
    policy::{FaultTarget, Period, Policy, Scope},
};
use serde::Serialize;
use serde_json::{Value, json};

use super::{CommonArgs, parse_document, settings, time_text, value_text};
use crate::output::{self, Table};

/// The sections in the order in which they are shown.
const SECTIONS: [&str; 9] =
    ["timeouts", "retries", "breaker", "redelivery", "rate_limit", "split", "shadow", "fault", "canary"];

#[derive(clap::Args)]
pub(super) struct Args {
    /// The topic
    #[arg(long, value_name = "TOPIC")]
    topic: TopicName,
    /// The client's principal [default: this command's]
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
    /// Show the breaker, redelivery, faults and canary of this consumer group's members
    #[arg(long, value_name = "GROUP")]
    group: Option<GroupName>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct Explanation<'a> {
    topic: &'a str,
    principal: &'a str,
    group: Option<&'a str>,
    values: Vec<Effective>,
}

#[derive(Serialize)]
struct Effective {
    key: String,
    value: Value,
    /// `policy` or `default`.
    source: &'static str,
    policy: Option<String>,
    version: Option<u64>,
    /// False if a policy sets the value without effect; `note` says why.
    active: bool,
    note: Option<String>,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<()> {
    let client = args.common.server.connect().await?;
    let listed = client.admin().policies().list().await.context("can't list the policies")?;
    let principal = match &args.principal {
        Some(principal) => principal.clone(),
        None => client.policies().await.context("can't find this command's principal")?.principal().to_string(),
    };
    let (topic, group) = (args.topic.as_str(), args.group.as_ref().map(GroupName::as_str));
    let values = SECTIONS.iter().flat_map(|section| explain(section, &listed, Scope::new(topic, &principal, group)));
    let explanation = Explanation { topic, principal: &principal, group, values: values.collect() };
    Ok(args.common.output.print(&explanation, explanation_text)?)
}

/// The values that policies set in `section`, then the defaults of its other keys.
fn explain(section: &str, listed: &ops::ListPoliciesResponse, scope: Scope<'_>) -> Vec<Effective> {
    let mut values = Vec::new();
    for stored in &listed.policies {
        let document = parse_document(&stored.document);
        let Ok(policy) = Policy::from_json(&stored.document) else {
            if section == SECTIONS[0] {
                output::diagnose(format_args!("policy {} is left out: this version can't read it", stored.name));
            }
            continue;
        };
        let is_other_canary = |group: &str| section == "canary" && document["canary"]["group"] != group;
        if document[section].is_null() || !scope.is_selected_by(&policy) || scope.group.is_some_and(is_other_canary) {
            continue;
        }
        let (active, note) = match section {
            "fault" => fault_note(&policy, stored.applied_at_ms, listed.time_ms),
            _ => section_note(section, &policy, &document, scope),
        };
        values.extend(settings(&json!({section: document[section]})).into_iter().map(|(key, value)| Effective {
            key,
            value,
            source: "policy",
            policy: Some(stored.name.clone()),
            version: Some(stored.version),
            active,
            note: note.clone(),
        }));
    }
    for (key, value) in defaults(section, scope) {
        let is_set = |set: &Effective| set.active && (set.key == key || key == section);
        if !values.iter().any(is_set) {
            let key = key.to_owned();
            values.push(Effective {
                key,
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

/// Whether the fault still acts, where, and until when.
fn fault_note(policy: &Policy, applied_at_ms: i64, now_ms: i64) -> (bool, Option<String>) {
    let Some(fault) = &policy.fault else { return (false, None) };
    let end_ms = fault.expires_at_ms(applied_at_ms);
    let target = match [FaultTarget::Publish, FaultTarget::Delivery].map(|target| fault.acts_on(policy, target)) {
        [true, true] => "publishing and delivery",
        [true, false] => "publishing",
        [false, _] => "delivery",
    };
    let state = if now_ms < end_ms { "expires" } else { "expired" };
    (now_ms < end_ms, Some(format!("on {target}; {state} {}", time_text(end_ms))))
}

/// Whether a section that the selectors match has an effect, and what else there is to know.
fn section_note(section: &str, policy: &Policy, document: &Value, scope: Scope<'_>) -> (bool, Option<String>) {
    match section {
        "split" | "shadow" if policy.routes_to(scope.topic) => {
            (false, Some("not applied: this topic is a target of the policy".to_owned()))
        }
        "rate_limit" => {
            let default = if document["principals"].is_null() { "topic" } else { "principal" };
            (true, Some(format!("per {}", document[section]["per"].as_str().unwrap_or(default))))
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
        _ => SECTIONS.into_iter().filter(|key| *key == section).map(|key| (key, Value::Null)).collect(),
    }
}

fn explanation_text(explanation: &Explanation<'_>) -> String {
    let Explanation { topic, principal, group, values } = explanation;
    let mut table = Table::new(["setting", "value", "from", "note"]);
    for Effective { key, value, policy, version, note, .. } in values {
        let from = policy.as_ref().zip(*version).map(|(name, version)| format!("policy {name} version {version}"));
        table.row([
            key.clone(),
            value_text(value),
            from.unwrap_or_else(|| "default".to_owned()),
            note.clone().unwrap_or_default(),
        ]);
    }
    let group = group.map(|group| format!(", group {group}")).unwrap_or_default();
    format!(
        "topic {topic}, principal {principal}{group}\n\n{table}\n\nA client's code can replace a default, but no policy's value."
    )
}
