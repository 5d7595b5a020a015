//! Plans the rest of a full restore: ACL rules, users, quotas, the configs of groups, topics' defaults, and policies.
//!
//! `theirs` is the catalog of the source cluster. Each command is first applied to `trial`, a copy of this cluster's
//! catalog.
//!
//! Invariants: nothing that this cluster has is replaced, and the caller can still administer it. A rule that names a
//! user of the source is skipped if this cluster has another user of that name. A rule with a pattern is copied, with a
//! warning for such a user.

use std::collections::BTreeMap;

use busbar_machine::catalog::{
    Access, AclCommand, AnyRule, Catalog, Command, Effect, Entity, EntityChange, EntityValues, PolicyAction,
    PolicyCommand, QueueTexts, Requester, User, UserChange, UserCommand,
};
use busbar_proto::{Reason, Refusal};

use super::{Trial, skip};
use crate::{
    config::Config,
    groups::bans,
    service::topic_configs::defaults::{ALL_BROKERS, DEFAULT_KEYS, DefaultKey, REPLICAS, TopicDefaults},
};

/// The rules in one command. They fit with the longest names.
const RULES_PER_COMMAND: usize = 16;
const EXISTS: &str = "this cluster has its own";

/// The commands, in the order in which they are submitted.
#[derive(Default)]
pub(super) struct Settings {
    /// The rules that deny, so that an interrupted restore allows no more than the source did.
    pub(super) denials: Vec<Command>,
    pub(super) others: Vec<Command>,
    /// The policies, which are submitted after the topics that they name.
    pub(super) policies: Vec<Command>,
}

impl Settings {
    /// `caller` is `None` if no rule can take its rights.
    pub(super) fn plan(
        node: &Config,
        trial: &mut Trial,
        theirs: &Catalog,
        caller: Option<Requester<'_>>,
    ) -> Result<Self, Refusal> {
        let caller = caller.filter(|caller| is_admin(&trial.catalog, *caller));
        let denials = rules(trial, theirs, Effect::Deny, caller)?;
        let mut others = rules(trial, theirs, Effect::Allow, None)?;
        if caller.is_some_and(|caller| !is_admin(&trial.catalog, caller)) {
            let message = "the source's ACL rules would lock the caller out: restore as one of security.admins";
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }

        others.extend(users(trial, theirs)?);
        others.extend(configs(trial, theirs)?);
        others.extend(defaults(node, trial, theirs)?);
        Ok(Self { denials, others, policies: policies(trial, theirs) })
    }
}

fn is_admin(catalog: &Catalog, caller: Requester<'_>) -> bool {
    catalog.decide(caller, Access::Admin).is_allowed()
}

/// The commands that copy the source's rules with one effect. A rule is left out if this cluster has it, if it would
/// lock `caller` out, or if it names and gives rights to a local user who is not the source's user of that name.
fn rules(
    trial: &mut Trial,
    theirs: &Catalog,
    effect: Effect,
    caller: Option<Requester<'_>>,
) -> Result<Vec<Command>, Refusal> {
    let existing = trial.catalog.acls().all();
    let strangers = strangers(&trial.catalog, theirs);
    let mut copied = Vec::new();
    for rule in theirs.acls().all() {
        if effect_of(&rule) != effect {
            continue;
        }
        if caller.is_some_and(|caller| applies_to(&rule, caller) && locks_out(&trial.catalog, &rule, caller)) {
            skip(&mut trial.report, "acl", &rule, "it would lock the caller out");
            continue;
        }
        if has_rule(&trial.catalog, &existing, &rule) {
            continue;
        }

        // A stranger is a user of this cluster whom the source does not know with the same credentials.
        if effect == Effect::Allow
            && let Some(name) = strangers.iter().find(|name| applies_to(&rule, Requester::from(name.as_str())))
        {
            if !is_for_many(&rule) {
                skip(&mut trial.report, "acl", &rule, format!("user {name} of this cluster is not the source's"));
                continue;
            }
            // Without the rule, the source's other users would lose their rights.
            trial.report.warnings.push(format!("the ACL rule {rule} also gives rights to user {name} of this cluster"));
        }

        trial.report.acl_rules += 1;
        copied.push(rule);
    }

    let commands = commands_to_add(copied, effect);
    for command in &commands {
        trial.apply(command)?;
    }
    Ok(commands)
}

fn effect_of(rule: &AnyRule) -> Effect {
    match rule {
        AnyRule::Native(it) => it.effect,
        AnyRule::Kafka(it) => it.acl.effect,
    }
}

/// Whether `catalog`, whose rules are `existing`, has the same rule under any id.
fn has_rule(catalog: &Catalog, existing: &[AnyRule], rule: &AnyRule) -> bool {
    match rule {
        AnyRule::Native(it) => catalog.acls().find(it.effect, &it.subject, &it.permission).is_some(),
        AnyRule::Kafka(it) => {
            existing.iter().any(|other| matches!(other, AnyRule::Kafka(other) if other.acl == it.acl))
        }
    }
}

/// Packs rules with one effect into commands. A command for native rules has only one subject.
fn commands_to_add(rules: Vec<AnyRule>, effect: Effect) -> Vec<Command> {
    let mut native = BTreeMap::new();
    let mut kafka = Vec::new();
    for rule in rules {
        match rule {
            AnyRule::Native(it) => native.entry(it.subject.clone()).or_insert_with(Vec::new).push(it),
            AnyRule::Kafka(it) => kafka.push(it.acl),
        }
    }

    let native = native.values().flat_map(|rules| rules.chunks(RULES_PER_COMMAND)).map(|rules| {
        let permissions = rules.iter().map(|rule| rule.permission.clone()).collect();
        AclCommand::Add { effect, subject: rules[0].subject.clone(), permissions }
    });
    let kafka = kafka.chunks(RULES_PER_COMMAND).map(|acls| AclCommand::AddKafka { acls: acls.to_vec() });
    native.chain(kafka).map(Command::Acl).collect()
}

/// The users of this cluster whom the source does not know with the same credentials.
fn strangers(own: &Catalog, theirs: &Catalog) -> Vec<String> {
    let is_stranger = |(name, user): &(&str, &User)| theirs.users().get(name).is_none_or(|it| !is_same(it, user));
    own.users().iter().filter(is_stranger).map(|(name, _)| name.to_owned()).collect()
}

fn is_same(one: &User, other: &User) -> bool {
    one.token == other.token && one.passwords == other.passwords
}

fn applies_to(rule: &AnyRule, requester: Requester<'_>) -> bool {
    match rule {
        AnyRule::Native(it) => it.applies_to(requester),
        AnyRule::Kafka(it) => requester.is_named_by(&it.acl),
    }
}

/// Whether a rule's principal is a pattern.
fn is_for_many(rule: &AnyRule) -> bool {
    match rule {
        AnyRule::Native(it) => it.subject.name().prefix().is_some(),
        AnyRule::Kafka(it) => it.acl.principal == "User:*",
    }
}

fn locks_out(catalog: &Catalog, rule: &AnyRule, caller: Requester<'_>) -> bool {
    let command = match rule.clone() {
        AnyRule::Native(it) => {
            AclCommand::Add { effect: it.effect, subject: it.subject, permissions: vec![it.permission] }
        }
        AnyRule::Kafka(it) => AclCommand::AddKafka { acls: vec![it.acl] },
    };
    let mut catalog = catalog.clone();
    catalog.apply(Command::Acl(command)).into_result().is_ok() && !is_admin(&catalog, caller)
}

fn users(trial: &mut Trial, theirs: &Catalog) -> Result<Vec<Command>, Refusal> {
    let mut commands = Vec::new();
    let seen = trial.catalog.users().revision();
    for (name, user) in theirs.users().iter() {
        match trial.catalog.users().get(name) {
            Some(own) if is_same(own, user) => {}
            Some(_) => skip(&mut trial.report, "user", name, EXISTS),
            None => {
                let change = UserChange::Restore(Box::new(user.clone()));
                let now_ms = trial.report.now_ms;
                let command = Command::ChangeUser(UserCommand { name: name.to_owned(), seen, now_ms, change });
                trial.apply(&command)?;
                trial.report.users += 1;
                commands.push(command);
            }
        }
    }
    Ok(commands)
}

/// The quotas and the configs of groups. Apart from the defaults, the brokers' configs are about the source's nodes.
///
/// Bans are left out: one in this cluster would pass for the group's own configs, and keep out the source's.
fn entities(catalog: &Catalog) -> BTreeMap<Entity, (EntityValues, QueueTexts)> {
    let configs = catalog.entity_configs();
    let mut all = BTreeMap::<_, (EntityValues, QueueTexts)>::new();
    for (entity, values) in configs.iter().filter(|(entity, _)| !matches!(entity, Entity::Broker(_))) {
        let mut values = values.clone();
        values.retain(|name, _| !bans::is_ban(name));
        if !values.is_empty() {
            all.entry(entity.clone()).or_default().0 = values;
        }
    }
    for (group, texts) in configs.queues() {
        all.entry(Entity::Group(group.clone())).or_default().1 = texts.clone();
    }
    all
}

fn configs(trial: &mut Trial, theirs: &Catalog) -> Result<Vec<Command>, Refusal> {
    let mut commands = Vec::new();
    let own = entities(&trial.catalog);
    for (entity, wanted) in entities(theirs) {
        match own.get(&entity) {
            Some(own) if *own == wanted => {}
            Some(_) => skip(&mut trial.report, "config", entity_text(&entity), EXISTS),
            None => {
                let values = wanted.0.into_iter().map(|(name, value)| (name, Some(value))).collect();
                let texts = wanted.1.into_iter().map(|(name, text)| (name, Some(text))).collect();
                let command = Command::ConfigureEntity(EntityChange { entity, number: rand::random(), values, texts });
                trial.apply(&command)?;
                trial.report.configs += 1;
                commands.push(command);
            }
        }
    }
    Ok(commands)
}

/// The defaults for new topics, each on its own.
fn defaults(node: &Config, trial: &mut Trial, theirs: &Catalog) -> Result<Option<Command>, Refusal> {
    let mut values = BTreeMap::new();
    for key in DEFAULT_KEYS {
        let Some(wanted) = TopicDefaults::of(theirs).get(key) else { continue };
        let checked = match TopicDefaults::of(&trial.catalog).get(key) {
            Some(own) if own == wanted => continue,
            Some(_) => Err(EXISTS.to_owned()),
            None => usable_default(node, &trial.catalog, key, &wanted).map_err(|refusal| refusal.message),
        };
        match checked {
            Ok(value) => values.extend([(key.name.to_owned(), Some(value))]),
            Err(reason) => skip(&mut trial.report, "config", key.name, reason),
        }
    }

    if values.is_empty() {
        return Ok(None);
    }
    let change = EntityChange { entity: ALL_BROKERS, number: rand::random(), values, texts: BTreeMap::new() };
    let command = Command::ConfigureEntity(change);
    trial.apply(&command)?;
    trial.report.configs += 1;
    Ok(Some(command))
}

/// The stored form of a default, unless this cluster could create no topic with it.
fn usable_default(node: &Config, catalog: &Catalog, key: &DefaultKey, text: &str) -> Result<u64, Refusal> {
    let value = key.encode(node, text)?;
    if key.config == REPLICAS && value > catalog.nodes().iter().filter(|node| !node.draining).count() as u64 {
        return Err(Refusal::new(Reason::FailedPrecondition, format!("this cluster has fewer than {value} nodes")));
    }
    Ok(value)
}

fn entity_text(entity: &Entity) -> String {
    match entity {
        Entity::Group(name) => format!("group '{name}'"),
        Entity::Broker(name) => format!("broker '{name}'"),
        Entity::Clients { user, client_id } => {
            let parts = [("user", user), ("client id", client_id)].into_iter();
            let parts = parts.filter_map(|(kind, name)| Some(format!("{kind} '{}'", name.as_ref()?)));
            format!("quota of {}", parts.collect::<Vec<_>>().join(", "))
        }
    }
}

fn policies(trial: &mut Trial, theirs: &Catalog) -> Vec<Command> {
    let mut commands = Vec::new();
    for version in theirs.policies().in_force() {
        let document = &version.document;
        let applied = &version.applied;
        let own = trial.catalog.policies().in_force().find(|own| own.document.name == document.name);
        match own {
            Some(own) if own.document.policy_json() == document.policy_json() => {}
            Some(_) => skip(&mut trial.report, "policy", &document.name, EXISTS),
            None => {
                let command = Command::Policies(PolicyCommand {
                    number: rand::random(),
                    author: applied.author.clone(),
                    // With its own time, a fault that has ended does not begin again.
                    now_ms: applied.at_ms,
                    expected_version: Some(0),
                    action: PolicyAction::Apply(vec![document.clone()]),
                });
                match trial.apply(&command) {
                    Ok(()) => commands.push(command),
                    Err(refusal) => skip(&mut trial.report, "policy", &document.name, refusal.message),
                }
            }
        }
    }
    trial.report.policies = super::count(&commands);
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::bans::{Ban, Subject};

    #[test]
    fn a_ban_is_no_config_to_restore() {
        let ban = Ban { subject: Subject::Name("web".to_owned()), until_ms: 7 };
        let mut catalog = Catalog::new();
        assert!(catalog.apply(bans::replace("g", &[], &[ban])).into_result().is_ok());
        assert!(entities(&catalog).is_empty());
    }
}
