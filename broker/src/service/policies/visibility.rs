//! What a client gets of a policy: nothing if it can't apply to the client, and otherwise the document without the
//! names that the client may not see.

use busbar_machine::catalog::PolicyDocument;
use busbar_proto::{NamePattern, policy::HIDDEN_TOPIC};
use serde_json::{Map, Value, json};

/// What one caller may see.
pub(super) trait Viewer {
    fn principal(&self) -> &str;
    /// Whether it may see some topic that matches.
    fn sees_topic(&self, pattern: &NamePattern) -> bool;
    /// Whether it may see some group that matches.
    fn sees_group(&self, pattern: &NamePattern) -> bool;
}

/// The JSON of `document` for `viewer`. It is edited as JSON, so that fields of a newer node are kept.
pub(super) fn visible_json(document: &PolicyDocument, viewer: &impl Viewer) -> Option<String> {
    let footprint = &document.footprint;
    let principals = narrow(&footprint.principals, |pattern| pattern.matches(viewer.principal()))?;
    let topics = narrow(&footprint.topics, |pattern| viewer.sees_topic(pattern))?;
    let groups = narrow(&footprint.groups, |pattern| viewer.sees_group(pattern))?;
    let hides_canary =
        footprint.canary_group.iter().flat_map(|group| group.parse()).any(|group| !viewer.sees_group(&group));
    let selectors = [
        ("principals", principals, &footprint.principals),
        ("topics", topics, &footprint.topics),
        ("groups", groups, &footprint.groups),
    ];
    let is_hidden = |target: &str| !target.parse().is_ok_and(|target| viewer.sees_topic(&target));
    let hides_target = footprint.targets.iter().any(|target| is_hidden(target));
    if !hides_canary && !hides_target && selectors.iter().all(|(_, kept, all)| kept.len() == all.len()) {
        return Some(document.json.clone());
    }
    let mut fields: Map<String, Value> = serde_json::from_str(&document.json).ok()?;
    for (key, kept, _) in selectors.into_iter().filter(|(_, kept, _)| !kept.is_empty()) {
        fields.insert(key.to_owned(), json!(kept));
    }
    if hides_canary {
        fields.remove("canary");
    }
    // A hidden target keeps its entry. Otherwise a key's side of the split would depend on who publishes it.
    for (key, section) in &mut fields {
        let routes = match (key.as_str(), section) {
            ("split", Value::Array(entries)) => entries.as_mut_slice(),
            ("shadow", shadow) => std::slice::from_mut(shadow),
            _ => continue,
        };
        for route in routes.iter_mut().filter(|route| route["topic"].as_str().is_some_and(is_hidden)) {
            route["topic"] = json!(HIDDEN_TOPIC);
        }
    }
    Some(Value::Object(fields).to_string())
}

/// The patterns that `keep` accepts. `None` if it accepts none of several, because an empty selector matches all.
fn narrow(patterns: &[NamePattern], keep: impl Fn(&NamePattern) -> bool) -> Option<Vec<&NamePattern>> {
    let kept: Vec<_> = patterns.iter().filter(|pattern| keep(pattern)).collect();
    (patterns.is_empty() || !kept.is_empty()).then_some(kept)
}
