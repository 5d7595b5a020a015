//! The rules, policies and queue settings that treat a renamed topic differently, because they go by name.

use busbar_machine::catalog::{AnyRule, Catalog, Effect, NameChange, Right, Role, Tie};
use busbar_proto::{ops, policy::Policy};

use super::effect;
use crate::queue::settings::{DEAD_LETTER_TOPIC, DEFAULT_DEAD_LETTER_TOPIC, dead_letter_topic};

pub(super) fn effects(catalog: &Catalog, changes: &[NameChange]) -> Vec<ops::RenameEffect> {
    let mut effects = Vec::new();
    for rule in catalog.acls().all() {
        if let Some(difference) = difference(changes, |name| rule.bears_on_topic(name)) {
            effects.push(effect("rule", &rule.id().to_string(), format!("{rule} {difference}")));
        }
    }

    if let Some(NameChange { id, from, to }) = changes.first() {
        let derived = catalog.topics().owned_by(*id).filter(|(_, link)| link.tie == Tie::Derived);
        for (letters, _) in derived.filter(|(_, link)| link.role == Role::DeadLetters) {
            if changes.iter().all(|change| change.id != letters.id) {
                let name = letters.name.as_str();
                let text = format!(
                    "topic {name} is shared, so it keeps its name; rights on {from} or {to} then don't cover it, and \
                     its readers need a rule that names it"
                );
                effects.push(effect("topic", name, text));
            }
        }
    }

    for active in catalog.policies().active().policies() {
        let name = &active.policy.name;
        if let Some(difference) = difference(changes, |topic| selects(&active.policy, topic)) {
            effects.push(effect("policy", name, format!("policy {name} {difference}")));
        }
    }

    for (queue, texts) in catalog.entity_configs().queues() {
        let setting = texts.get(DEAD_LETTER_TOPIC).filter(|setting| *setting != DEFAULT_DEAD_LETTER_TOPIC);
        if let Some(difference) = setting.and_then(|setting| other_dead_letters(catalog, setting, changes)) {
            effects.push(effect("queue", queue, format!("queue {} {difference}", queue.escape_debug())));
        }
    }
    effects
}

/// Whether a principal that may read the topic under its old name may be unable to under the new one.
pub(super) fn may_close_to_readers(catalog: &Catalog, changes: &[NameChange]) -> bool {
    catalog.acls().all().iter().any(|rule| {
        let rule_effect = match rule {
            AnyRule::Native(rule) if rule.permission.right == Right::Subscribe => rule.effect,
            AnyRule::Native(_) => return false,
            AnyRule::Kafka(rule) => rule.acl.effect,
        };
        changes.iter().any(|change| {
            let before = rule.bears_on_topic(change.from.as_str());
            let after = rule.bears_on_topic(change.to.as_str());
            if rule_effect == Effect::Allow { before && !after } else { after && !before }
        })
    })
}

/// Describes the first topic for which `applies` changes with the name.
fn difference(changes: &[NameChange], applies: impl Fn(&str) -> bool) -> Option<String> {
    changes.iter().find_map(|NameChange { from, to, .. }| match (applies(from.as_str()), applies(to.as_str())) {
        (true, false) => Some(format!("applies to {from}, but not to {to}")),
        (false, true) => Some(format!("applies to {to}, but not to {from}")),
        _ => None,
    })
}

fn selects(policy: &Policy, topic: &str) -> bool {
    policy.topics.is_empty() || policy.topics.iter().any(|pattern| pattern.matches(topic))
}

/// A template such as `failed-{topic}` gives another name afterwards, and the existing letters stay where they are.
fn other_dead_letters(catalog: &Catalog, setting: &str, changes: &[NameChange]) -> Option<String> {
    let topic = changes.first()?;
    let before = dead_letter_topic(setting, topic.from.as_str())?;
    let after = dead_letter_topic(setting, topic.to.as_str())?;
    let stays = catalog.topics().by_name(&before).is_some() && changes.iter().all(|it| it.from.as_str() != before);
    (before != after && stays).then(|| format!("puts further dead letters into {after}, and no longer into {before}"))
}
