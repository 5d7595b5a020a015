//! What a client gets of a policy: nothing if it can't apply to the client, and otherwise the document without the
//! names that the client may not see.
//!
//! A document's footprint lists its selectors and targets. The targets are the topics to which a `split` diverts
//! records, or a `shadow` copies them.

use std::borrow::Cow;

use busbar_machine::catalog::PolicyDocument;
use busbar_proto::{NamePattern, policy::HIDDEN_TOPIC};
use serde_json::{Map, Value, json};

use crate::service::authorization::visible_names::VisibleNames;

/// The JSON of `document` for one caller. It is edited as JSON, so that fields of a newer node are kept.
/// `None` if a selector excludes the caller. Borrowed if it is the stored JSON.
pub(super) fn visible_json<'a>(document: &'a PolicyDocument, names: &VisibleNames<'_>) -> Option<Cow<'a, str>> {
    let footprint = &document.footprint;
    let principals = narrow(&footprint.principals, |pattern| pattern.matches(names.principal()))?;
    let topics = narrow(&footprint.topics, |pattern| names.includes_topic(pattern))?;
    let groups = narrow(&footprint.groups, |pattern| names.includes_group(pattern))?;
    let hides_patterns = principals.len() < footprint.principals.len()
        || topics.len() < footprint.topics.len()
        || groups.len() < footprint.groups.len();

    let canary_group = footprint.canary_group.as_ref().and_then(|group| group.parse::<NamePattern>().ok());
    let hides_canary = canary_group.is_some_and(|group| !names.includes_group(&group));
    let hides_target = footprint.targets.iter().any(|target| is_hidden(target, names));
    if !hides_patterns && !hides_canary && !hides_target {
        return Some(document.policy_json());
    }

    let mut fields: Map<String, Value> = serde_json::from_str(&document.policy_json()).ok()?;
    for (selector, visible_patterns) in [("principals", principals), ("topics", topics), ("groups", groups)] {
        if !visible_patterns.is_empty() {
            fields.insert(selector.to_owned(), json!(visible_patterns));
        }
    }
    if hides_canary {
        fields.remove("canary");
    }
    mask_hidden_targets(&mut fields, names);
    Some(Cow::Owned(Value::Object(fields).to_string()))
}

fn is_hidden(topic: &str, names: &VisibleNames<'_>) -> bool {
    !topic.parse().is_ok_and(|topic| names.includes_topic(&topic))
}

/// Replaces the name of each target that the caller may not see. The target's entry stays, because otherwise a key's
/// side of the split would depend on who publishes it.
fn mask_hidden_targets(fields: &mut Map<String, Value>, names: &VisibleNames<'_>) {
    for (key, section) in fields {
        let routes = match (key.as_str(), section) {
            ("split", Value::Array(entries)) => entries.as_mut_slice(),
            ("shadow", shadow) => std::slice::from_mut(shadow),
            _ => continue,
        };
        for route in routes {
            if route["topic"].as_str().is_some_and(|topic| is_hidden(topic, names)) {
                route["topic"] = json!(HIDDEN_TOPIC);
            }
        }
    }
}

/// The patterns that `keep` accepts. `None` if it accepts none of several, because an empty selector matches all.
fn narrow(patterns: &[NamePattern], keep: impl Fn(&NamePattern) -> bool) -> Option<Vec<&NamePattern>> {
    let kept: Vec<_> = patterns.iter().filter(|pattern| keep(pattern)).collect();
    (patterns.is_empty() || !kept.is_empty()).then_some(kept)
}
