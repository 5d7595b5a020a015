//! The sections `rules`, `roles` and `kafka_acls` of a settings file: their export, and the steps that apply them.
//!
//! Invariants:
//! - No step takes away the caller's right to administer the cluster.
//! - A subject that the file lists has no grant but those in the file, as far as the file has their sections.
//! - Without pruning, a denial is lifted only by an entry that states `deny`. It may have been added in an incident.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::{
    Access, AclCommand, AnyRule, Catalog, Command, Effect, KafkaAcl, Operation, PatternType, Permission,
    RULES_PER_COMMAND_MAX, ResourceType, Right, Subject,
};
use busbar_proto::{NamePattern, Refusal, ops::SettingsChange};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    file::{SettingsFile, mapping},
    invalid,
    plan::{Action, Plan, Step, describe, within},
};
use crate::service::policies::warnings::unknown_user;

mapping! {
    /// All the rules of one principal or role.
    RulesSpec {
        /// What it may do. Its other grants are revoked.
        allow: Permissions,
        /// What it may not do, whatever other rules allow. Its other denials are lifted.
        deny: Permissions,
    }
}

mapping! {
    /// Rights. A name that ends with * is a prefix.
    Permissions {
        /// Topics to publish to.
        publish: Vec<NamePattern>,
        /// Topics to read.
        subscribe: Vec<NamePattern>,
        /// Topics to create, change and delete.
        manage: Vec<NamePattern>,
        /// Consumer groups and queues.
        group: Vec<NamePattern>,
        /// Producer names and transactional ids.
        producer: Vec<NamePattern>,
        /// Seeing the cluster's state and metrics.
        monitor: bool,
        /// Everything.
        admin: bool,
    }
}

impl RulesSpec {
    fn permissions(&self, effect: Effect) -> Vec<Permission> {
        let Some(it) = (if effect == Effect::Allow { &self.allow } else { &self.deny }) else { return Vec::new() };
        let mut permissions = Vec::new();
        for (right, names) in [
            (Right::Publish, &it.publish),
            (Right::Subscribe, &it.subscribe),
            (Right::Manage, &it.manage),
            (Right::Group, &it.group),
            (Right::Producer, &it.producer),
        ] {
            let names: BTreeSet<NamePattern> = names.iter().flatten().cloned().collect();
            permissions.extend(names.into_iter().map(|name| Permission { right, name: Some(name) }));
        }
        for (right, is_given) in [(Right::Monitor, it.monitor), (Right::Admin, it.admin)] {
            permissions.extend((is_given == Some(true)).then_some(Permission { right, name: None }));
        }
        permissions
    }

    fn insert(&mut self, effect: Effect, Permission { right, name }: Permission) {
        let it = if effect == Effect::Allow { &mut self.allow } else { &mut self.deny }.get_or_insert_default();
        let add = |names: &mut Option<Vec<NamePattern>>| {
            let names = names.get_or_insert_default();
            names.extend(name);
            names.sort();
        };
        match right {
            Right::Publish => add(&mut it.publish),
            Right::Subscribe => add(&mut it.subscribe),
            Right::Manage => add(&mut it.manage),
            Right::Group => add(&mut it.group),
            Right::Producer => add(&mut it.producer),
            Right::Monitor => it.monitor = Some(true),
            Right::Admin => it.admin = Some(true),
        }
    }
}

/// An ACL as Kafka defines it.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub(super) struct KafkaAclSpec {
    #[schemars(with = "String", extend("enum" = ["allow", "deny"]))]
    effect: Effect,
    /// Such as User:shop.
    principal: String,
    /// Such as read, write, describe_configs or all.
    #[schemars(with = "String")]
    operation: Operation,
    /// Such as topic, group, cluster or transactional_id.
    #[schemars(with = "String")]
    resource: ResourceType,
    /// The resource's name, or * for all.
    name: String,
    /// Whether the name is a prefix.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    prefixed: bool,
    /// The client's IP address, or a network such as 10.0.0.0/8; any if it is left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host: Option<String>,
}

impl From<KafkaAclSpec> for KafkaAcl {
    fn from(KafkaAclSpec { effect, principal, operation, resource, name, prefixed, host }: KafkaAclSpec) -> Self {
        let pattern = if prefixed { PatternType::Prefixed } else { PatternType::Literal };
        Self { effect, principal, host: host.unwrap_or_else(|| "*".to_owned()), operation, resource, pattern, name }
    }
}

impl From<KafkaAcl> for KafkaAclSpec {
    fn from(KafkaAcl { effect, principal, host, operation, resource, pattern, name }: KafkaAcl) -> Self {
        let host = Some(host).filter(|host| host != "*");
        Self { effect, principal, operation, resource, name, prefixed: pattern == PatternType::Prefixed, host }
    }
}

pub(super) fn export(catalog: &Catalog, is_wanted: fn(&Subject) -> bool) -> BTreeMap<NamePattern, RulesSpec> {
    let mut rules: BTreeMap<NamePattern, RulesSpec> = BTreeMap::new();
    for rule in catalog.acls().all() {
        if let AnyRule::Native(rule) = rule
            && is_wanted(&rule.subject)
        {
            rules.entry(rule.subject.name().clone()).or_default().insert(rule.effect, rule.permission);
        }
    }
    rules
}

pub(super) fn export_kafka(catalog: &Catalog) -> Vec<KafkaAclSpec> {
    let acls = by_title(catalog).into_values().filter_map(|rule| match rule {
        AnyRule::Kafka(rule) => Some(rule.acl.into()),
        AnyRule::Native(_) => None,
    });
    acls.collect()
}

fn native_title(effect: Effect, subject: &Subject, permission: &Permission) -> String {
    format!("rule {} {subject} {permission}", effect.as_str())
}

fn kafka_title(acl: &KafkaAcl) -> String {
    format!("Kafka ACL {acl}")
}

/// The rules by title. A title is a text with all of a rule but its id, so it also identifies the rule in a file.
fn by_title(catalog: &Catalog) -> BTreeMap<String, AnyRule> {
    let title = |rule: &AnyRule| match rule {
        AnyRule::Native(rule) => native_title(rule.effect, &rule.subject, &rule.permission),
        AnyRule::Kafka(rule) => kafka_title(&rule.acl),
    };
    catalog.acls().all().into_iter().map(|rule| (title(&rule), rule)).collect()
}

/// Plans four phases: add denials, add grants, remove grants, remove denials. So no step allows what both the old and
/// the new rules forbid, or forbids what both allow.
pub(super) async fn plan(plan: &mut Plan<'_>, file: &SettingsFile) -> Result<(), Refusal> {
    let mut titles = Titles { current: by_title(&plan.catalog), listed: BTreeSet::new() };
    let of_principals = file.rules.iter().flatten().map(|(name, spec)| (Subject::Principal(name.clone()), spec));
    let of_roles = file.roles.iter().flatten().map(|(name, spec)| (Subject::Role(name.clone()), spec));
    let native: Vec<(Subject, &RulesSpec)> = of_principals.chain(of_roles).collect();
    plan.warnings.extend(native.iter().filter_map(|(subject, _)| subject.principal()?.principal_warning()));
    if native.iter().any(|(subject, _)| subject.is_role()) {
        plan.warnings.extend(plan.broker.authorizer.role_warning());
    }

    for effect in [Effect::Deny, Effect::Allow] {
        for (subject, spec) in &native {
            add_native_rules(plan, &mut titles, effect, subject, spec).await?;
        }
        for spec in file.kafka_acls.as_deref().unwrap_or_default() {
            if spec.effect == effect {
                add_kafka_acl(plan, &mut titles, KafkaAcl::from(spec.clone())).await?;
            }
        }
    }

    let subjects = ListedSubjects::of(file);
    for effect in [Effect::Allow, Effect::Deny] {
        remove_unlisted(plan, &titles, effect, &subjects).await?;
    }
    Ok(())
}

/// The rules that the cluster has, and those seen in the file so far.
struct Titles {
    current: BTreeMap<String, AnyRule>,
    listed: BTreeSet<String>,
}

impl Titles {
    /// Notes that the file lists a rule. Returns whether the rule is new: neither listed before nor in the cluster.
    fn note_listed(&mut self, title: &str) -> bool {
        let is_first_mention = self.listed.insert(title.to_owned());
        is_first_mention && !self.current.contains_key(title)
    }
}

/// Plans to add a subject's rules with one effect, as far as the cluster lacks them.
async fn add_native_rules(
    plan: &mut Plan<'_>,
    titles: &mut Titles,
    effect: Effect,
    subject: &Subject,
    spec: &RulesSpec,
) -> Result<(), Refusal> {
    let mut missing = Vec::new();
    for permission in spec.permissions(effect) {
        let is_new = titles.note_listed(&native_title(effect, subject, &permission));
        if is_new {
            missing.push(permission);
        }
    }

    // Warn of a misspelt user. In a cluster without users, every principal comes from a certificate or a JWT.
    let has_users = plan.catalog.users().iter().next().is_some();
    if !missing.is_empty()
        && has_users
        && let Some(principal) = subject.principal()
        && let Some(warning) = unknown_user(principal, &plan.catalog)
        && !plan.warnings.contains(&warning)
    {
        plan.warnings.push(warning);
    }

    for chunk in missing.chunks(RULES_PER_COMMAND_MAX) {
        let command = AclCommand::Add { effect, subject: subject.clone(), permissions: chunk.to_vec() };
        rehearse(plan, command).await.map_err(within(&format!("rules of {}", subject.name())))?;
        let changes = chunk.iter().map(|it| creation(&native_title(effect, subject, it)));
        let action = Action::AddRules(effect, subject.clone(), chunk.to_vec());
        plan.steps.push_back(Step { action, changes: changes.collect() });
    }
    Ok(())
}

async fn add_kafka_acl(plan: &mut Plan<'_>, titles: &mut Titles, acl: KafkaAcl) -> Result<(), Refusal> {
    let title = kafka_title(&acl);
    let is_new = titles.note_listed(&title);
    if is_new {
        acl.validate_new().map_err(within(&title))?;
        plan.broker.authorizer.check_kafka_acls_apply().map_err(within(&title))?;
        rehearse(plan, AclCommand::AddKafka { acls: vec![acl.clone()] }).await.map_err(within(&title))?;
        plan.push(Action::AddKafkaAcl(acl), creation(&title));
    }
    Ok(())
}

/// Describes a new rule. Its title says everything, so it has no values.
fn creation(title: &str) -> SettingsChange {
    describe(title, None, Some(&()))
}

/// What the file says about a rule that it lacks.
enum Omission {
    /// The file has neither the rule's section nor its subject.
    Untouched,
    /// The file has the rule's section, but not its subject.
    OfOtherSubject,
    /// The subject's entry replaces the rule.
    Replaced,
    /// A denial of a listed subject, whose entry does not say whether the denial is to go. Has the remedy.
    Ambiguous(&'static str),
    /// A Kafka ACL that allows something to a listed principal, in a file without `kafka_acls`.
    GrantElsewhere,
}

/// The principals and roles that a file lists.
struct ListedSubjects<'a> {
    file: &'a SettingsFile,
    /// As Kafka's ACLs name them, such as `User:shop`.
    kafka_principals: BTreeSet<String>,
}

impl<'a> ListedSubjects<'a> {
    fn of(file: &'a SettingsFile) -> Self {
        let of_rules = file.rules.iter().flatten().map(|(name, _)| format!("User:{}", name.as_str()));
        let of_acls = file.kafka_acls.iter().flatten().map(|spec| spec.principal.clone());
        Self { file, kafka_principals: of_rules.chain(of_acls).collect() }
    }

    fn omission_of(&self, rule: &AnyRule) -> Omission {
        match rule {
            AnyRule::Native(rule) => self.native_omission(rule.effect, &rule.subject),
            AnyRule::Kafka(rule) => self.kafka_omission(&rule.acl),
        }
    }

    fn native_omission(&self, effect: Effect, subject: &Subject) -> Omission {
        let section = if subject.is_role() { &self.file.roles } else { &self.file.rules };
        let Some(section) = section else { return Omission::Untouched };
        match section.get(subject.name()) {
            None => Omission::OfOtherSubject,
            Some(entry) if effect == Effect::Allow || entry.deny.is_some() => Omission::Replaced,
            Some(_) => Omission::Ambiguous("add it under `deny`, or write `deny: {}` to lift it"),
        }
    }

    fn kafka_omission(&self, acl: &KafkaAcl) -> Omission {
        let has_section = self.file.kafka_acls.is_some();
        let is_listed = self.kafka_principals.contains(&acl.principal);
        match (has_section, is_listed, acl.effect) {
            (true, false, _) => Omission::OfOtherSubject,
            (true, true, Effect::Allow) => Omission::Replaced,
            (true, true, Effect::Deny) => Omission::Ambiguous("add it to `kafka_acls`, or use `busbar acl remove`"),
            (false, true, Effect::Allow) => Omission::GrantElsewhere,
            (false, ..) => Omission::Untouched,
        }
    }
}

fn effect_of(rule: &AnyRule) -> Effect {
    match rule {
        AnyRule::Native(rule) => rule.effect,
        AnyRule::Kafka(rule) => rule.acl.effect,
    }
}

/// Plans to remove the rules with one effect that the file does not list, or reports those that stay.
async fn remove_unlisted(
    plan: &mut Plan<'_>,
    titles: &Titles,
    effect: Effect,
    subjects: &ListedSubjects<'_>,
) -> Result<(), Refusal> {
    for (title, rule) in &titles.current {
        if effect_of(rule) != effect || titles.listed.contains(title) {
            continue;
        }

        let is_removed = match subjects.omission_of(rule) {
            Omission::Untouched => false,
            Omission::OfOtherSubject => plan.prunes(title),
            Omission::Replaced => true,
            Omission::Ambiguous(_) if plan.prunes => true,
            Omission::Ambiguous(remedy) => {
                return Err(within(title)(invalid(format!(
                    "the file lists its subject without this denial: {remedy}"
                ))));
            }
            Omission::GrantElsewhere => {
                plan.warnings.push(format!("{title} stays, because the file has no section `kafka_acls`"));
                false
            }
        };
        if is_removed {
            rehearse(plan, AclCommand::Remove { ids: vec![rule.id()] }).await.map_err(within(title))?;
            plan.push(Action::RemoveRule(rule.clone()), describe(title, Some(&()), None));
        }
    }
    Ok(())
}

/// Tries a command on the plan's copy of the catalog, and fails if the caller would then be no administrator.
async fn rehearse(plan: &mut Plan<'_>, command: AclCommand) -> Result<(), Refusal> {
    plan.rehearse(Command::Acl(command)).await?;
    let authorizer = &plan.broker.authorizer;
    let caller = plan.context.caller.principal();
    let needs_rule = authorizer.is_enforcing() && !authorizer.is_configured_admin(caller);
    if needs_rule && !plan.catalog.decide(plan.context.requester(), Access::Admin).is_allowed() {
        return Err(invalid(format!("the file would lock out '{caller}', who applies it: allow it `admin: true`")));
    }
    Ok(())
}
