//! Requests to change, list and check the ACL rules. They work in every mode, so that rules can be prepared.

use std::sync::Arc;

use busbar_machine::catalog::{
    Access, AclCommand, Acls, Alias, AnyRule, Decision, Effect, KafkaAcl, Permission, PrincipalTag,
    RULES_PER_COMMAND_MAX, Requester, Right, Rule, RuleId, Subject,
};
use busbar_proto::{ANONYMOUS, ErrorCode, NamePattern, Reason, Refusal};

use super::{
    Authorizer,
    authorizer::{Verdict, no_rule},
};
use crate::{
    cluster::COMMAND_BYTES_MAX,
    config::{SecurityMode, schema::Jwt},
    service::RequestContext,
};

/// The rules to remove.
pub enum RuleSelection {
    Ids(Vec<RuleId>),
    /// Rules that are spelt out by their content. Without an `effect`, each permission must match only one rule.
    Spelt {
        effect: Option<Effect>,
        subject: Subject,
        permissions: Vec<Permission>,
    },
}

/// The rules to list. The default selects all.
#[derive(Clone, Copy, Default)]
pub struct RuleFilter<'a> {
    /// With `roles`: only the rules that apply to this principal or have it as their pattern, and those of the roles.
    pub principal: Option<&'a str>,
    pub roles: &'a [String],
    /// Only the rules that can decide who may use this topic.
    pub topic: Option<&'a str>,
}

/// What an enforcing node decides for a request.
pub struct CheckedAccess {
    pub is_allowed: bool,
    pub rule: Option<AnyRule>,
    pub reason: String,
    /// The roles with which the request was decided.
    pub roles: Vec<String>,
    /// What the decision leaves out, for people.
    pub notes: Vec<String>,
}

/// Administers the rules.
pub struct AclHandler {
    authorizer: Arc<Authorizer>,
}

impl AclHandler {
    pub(crate) fn new(authorizer: Arc<Authorizer>) -> Self {
        Self { authorizer }
    }

    /// Adds a rule for each permission, and returns the rules.
    pub async fn add(
        &self,
        context: &RequestContext,
        effect: Effect,
        subject: Subject,
        permissions: Vec<Permission>,
    ) -> Result<Vec<Rule>, Refusal> {
        let editor = self.editor(context).await?;
        check_count(permissions.len())?;

        let describe = |permission| format!("{} {subject} {permission}", effect.as_str());
        let resources: Vec<String> = permissions.iter().map(describe).collect();
        let command = AclCommand::Add { effect, subject: subject.clone(), permissions: permissions.clone() };
        editor.submit("acl.add", resources, command).await?;

        let acls = self.authorizer.rules.current();
        Ok(permissions.iter().filter_map(|permission| acls.find(effect, &subject, permission).cloned()).collect())
    }

    /// Checks the right to change the rules, once for a whole request: its first changes may take that right away.
    pub async fn editor<'a>(&'a self, context: &'a RequestContext) -> Result<AclEditor<'a>, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        Ok(AclEditor { authorizer: &self.authorizer, context })
    }

    /// Removes rules, and returns them.
    pub async fn remove(&self, context: &RequestContext, selection: RuleSelection) -> Result<Vec<AnyRule>, Refusal> {
        let editor = self.editor(context).await?;
        let selected = select(&*editor.current().await?, &selection)?;
        editor.remove(&selected).await?;
        Ok(selected)
    }

    /// The rules that `filter` selects, by id.
    pub async fn list(&self, context: &RequestContext, filter: RuleFilter<'_>) -> Result<Vec<AnyRule>, Refusal> {
        self.authorizer.require(context, Access::ListRules).await?;
        let mut rules = self.authorizer.rules.current().all();
        if let Some(principal) = filter.principal {
            let requester = self.requester(principal, filter.roles);
            rules.retain(|rule| match rule {
                AnyRule::Native(rule) => rule.applies_to(requester),
                AnyRule::Kafka(rule) => requester.is_named_by(&rule.acl) || rule.acl.principal == principal,
            });
        } else if !filter.roles.is_empty() {
            let holder = self.requester("", filter.roles);
            rules.retain(|rule| matches!(rule, AnyRule::Native(it) if it.subject.is_role() && it.applies_to(holder)));
        }

        rules.retain(|rule| filter.topic.is_none_or(|topic| rule.bears_on_topic(topic)));
        Ok(rules)
    }

    /// The rights that a list of rules does not show, for people. Only an administrator learns who else is one.
    pub fn notes_on_list(&self, context: &RequestContext, filter: RuleFilter<'_>) -> Vec<String> {
        if !self.authorizer.allows(context, Access::Admin) {
            return Vec::new();
        }

        let admins = &self.authorizer.node.config.security.admins;
        let Some(principal) = filter.principal else {
            let is_needed = filter.topic.is_some() && filter.roles.is_empty() && !admins.is_empty();
            let note =
                || format!("those in security.admins are administrators, and need no rule: {}", admins.join(", "));
            return Vec::from_iter(is_needed.then(note));
        };

        let requester = self.requester(principal, filter.roles);
        let as_admin = self.authorizer.decide(requester, Access::Admin, |verdict| match verdict {
            Verdict::ConfiguredAdmin => Some("by security.admins: it may do everything, whatever the rules say".into()),
            Verdict::ByRules(Decision::Allowed(rule)) => {
                Some(format!("by rule {}: it may do everything that no rule denies", rule.id))
            }
            Verdict::ByRules(Decision::Kafka(rule)) if verdict.is_allowed() => {
                Some(format!("by rule {}: it may change the cluster and its rules", rule.id))
            }
            Verdict::ByRules(_) => None,
        });
        let as_admin = as_admin.map(|cause: String| format!("'{principal}' is an administrator {cause}"));
        as_admin.into_iter().chain(self.note_on_unknown_roles(requester)).collect()
    }

    /// Roles are only in tokens, so a node can't look up those of another principal.
    fn note_on_unknown_roles(&self, Requester { principal, roles, .. }: Requester<'_>) -> Option<String> {
        let may_have_roles = self.role_providers().any(|provider| principal.starts_with(&provider.principal_prefix));
        let is_needed = roles.is_empty() && may_have_roles && self.authorizer.rules.current().has_roles();
        is_needed.then(|| format!("the roles of '{principal}' are only in its token, and are left out: name them too"))
    }

    /// Only a connection has a host and a certificate.
    fn note_on_unknown_connection(&self, requester: Requester<'_>) -> Option<String> {
        let rules = self.authorizer.rules.current();
        let is_needed = rules.names_a_subject() || rules.names_a_host_for(requester);
        let note = "Kafka's ACLs for a host or a certificate's subject are left out, and may decide otherwise: \
                    check with the principal's own credentials, from its host";
        is_needed.then(|| note.to_owned())
    }

    fn role_providers(&self) -> impl Iterator<Item = &Jwt> {
        self.authorizer.node.config.jwt.all_providers().filter(|provider| provider.roles_claim.is_some())
    }

    /// Stands for any principal that has `role`: the bare prefix of the role's provider, which only patterns match.
    fn holder_of(&self, role: &str) -> &str {
        let providers = self.role_providers().filter(|provider| role.starts_with(&provider.role_prefix));
        let provider = providers.max_by_key(|provider| provider.role_prefix.len());
        provider.map_or("", |provider| provider.principal_prefix.as_str())
    }

    /// A caller of which only the principal and the roles are known.
    fn requester<'a>(&self, principal: &'a str, roles: &'a [String]) -> Requester<'a> {
        let jwt = &self.authorizer.node.config.jwt;
        let prefixes = jwt.all_providers().map(|provider| provider.principal_prefix.as_str());
        let claim = prefixes.filter_map(|prefix| principal.strip_prefix(prefix)).min_by_key(|claim| claim.len());
        Requester { principal, roles, alias: claim.map(Alias::Claim), address: None }
    }

    /// Decides a request of `principal` with `roles` as an enforcing node does. With neither, it is the caller's.
    pub async fn check(
        &self,
        context: &RequestContext,
        principal: Option<&str>,
        roles: &[String],
        permission: &Permission,
    ) -> Result<CheckedAccess, Refusal> {
        let holder = roles.first().map(|role| self.holder_of(role));
        let principal = principal.or(holder).unwrap_or(context.caller.principal());
        let is_caller = principal == context.caller.principal() && roles.is_empty();
        let requester = if is_caller {
            self.authorizer.admit(context).await.map(|()| context.requester())?
        } else {
            self.authorizer.require(context, Access::Admin).await.map(|()| self.requester(principal, roles))?
        };
        let mut notes = Vec::from_iter(self.note_on_unknown_roles(requester).filter(|_| !is_caller));
        notes.extend(self.note_on_unknown_connection(requester).filter(|_| !is_caller));
        notes.extend(self.authorizer.role_warning().filter(|_| !roles.is_empty()));

        let by = |rule: AnyRule| (Some(rule.clone()), format!("by {rule}"));
        let access = access_of(permission)?;
        Ok(self.authorizer.decide(requester, access, |verdict| {
            let (rule, reason) = match verdict {
                _ if principal == ANONYMOUS => (None, "an enforcing node requires credentials".to_owned()),
                Verdict::ConfiguredAdmin => (None, "the principal is in security.admins".to_owned()),
                Verdict::ByRules(Decision::NoRule) => (None, no_rule(access)),
                Verdict::ByRules(Decision::Allowed(rule) | Decision::Denied(rule)) => by(AnyRule::Native(rule.clone())),
                Verdict::ByRules(Decision::Kafka(rule)) => by(AnyRule::Kafka(rule.clone())),
                Verdict::ByRules(Decision::Unrestricted) => (None, "it needs no rule".to_owned()),
            };
            let is_allowed = verdict.is_allowed() && principal != ANONYMOUS;
            CheckedAccess { is_allowed, rule, reason, roles: requester.roles.to_vec(), notes }
        }))
    }

    /// The suffix of the caller's private reply topics; `None` if it uses the shared ones.
    pub async fn reply_suffix(&self, context: &RequestContext) -> Result<Option<String>, Refusal> {
        self.authorizer.admit(context).await?;
        let principal = context.caller.principal();
        let is_private = self.authorizer.mode() != SecurityMode::Open && principal != ANONYMOUS;
        Ok(is_private.then(|| PrincipalTag::of(principal).reply_suffix()))
    }
}

/// Makes and audits the changes of an authorized request, each of at most [`RULES_PER_COMMAND_MAX`] rules.
pub struct AclEditor<'a> {
    authorizer: &'a Authorizer,
    context: &'a RequestContext,
}

impl AclEditor<'_> {
    /// The rules, with every change that was complete before this call.
    pub async fn current(&self) -> Result<Arc<Acls>, Refusal> {
        self.authorizer.rules.confirm().await?;
        Ok(self.authorizer.rules.current())
    }

    /// How many of these valid ACLs always fit into one call of [`Self::add_kafka`].
    pub fn kafka_acls_per_change<'a>(acls: impl Iterator<Item = &'a KafkaAcl>) -> usize {
        // In JSON, escaping can double a text.
        const FIELDS_BYTES_MAX: usize = 256;
        let largest = 2 * acls.map(KafkaAcl::text_bytes).max().unwrap_or(0) + FIELDS_BYTES_MAX;
        (COMMAND_BYTES_MAX / largest).clamp(1, RULES_PER_COMMAND_MAX)
    }

    /// Adds ACLs of Kafka, all or none.
    pub async fn add_kafka(&self, acls: Vec<KafkaAcl>) -> Result<(), Refusal> {
        let resources = acls.iter().map(KafkaAcl::to_string).collect();
        self.submit("acl.add", resources, AclCommand::AddKafka { acls }).await
    }

    /// Removes `rules`. The command names ids, so a delayed copy of the command can't remove a rule that was added
    /// again.
    pub async fn remove(&self, rules: &[AnyRule]) -> Result<(), Refusal> {
        let command = AclCommand::Remove { ids: rules.iter().map(AnyRule::id).collect() };
        self.submit("acl.remove", rules.iter().map(AnyRule::to_string).collect(), command).await
    }

    async fn submit(&self, action: &str, resources: Vec<String>, command: AclCommand) -> Result<(), Refusal> {
        let Authorizer { rules, audit, .. } = self.authorizer;
        audit.record_each(self.context, action, &resources, rules.submit(command)).await
    }
}

fn check_count(rules: usize) -> Result<(), Refusal> {
    if (1..=RULES_PER_COMMAND_MAX).contains(&rules) {
        return Ok(());
    }
    Err(Refusal::new(Reason::InvalidArgument, format!("name 1 to {RULES_PER_COMMAND_MAX} rules at once, not {rules}")))
}

/// The rules that a removal names, by id and without repeats. Fails if any of them does not exist.
fn select(acls: &Acls, selection: &RuleSelection) -> Result<Vec<AnyRule>, Refusal> {
    let mut selected: Vec<AnyRule> = Vec::new();
    match selection {
        RuleSelection::Ids(ids) => {
            check_count(ids.len())?;
            let rules = acls.all();
            for id in ids {
                let rule = rules.iter().find(|rule| rule.id() == *id).ok_or_else(|| missing_rule(&id.to_string()))?;
                selected.push(rule.clone());
            }
        }
        RuleSelection::Spelt { effect, subject, permissions } => {
            check_count(permissions.len())?;
            for permission in permissions {
                selected.push(find_spelt(acls, *effect, subject, permission)?);
            }
        }
    }

    selected.sort_unstable_by_key(AnyRule::id);
    selected.dedup();
    Ok(selected)
}

/// The one rule with this content. Without an `effect`, the rule may allow or deny.
fn find_spelt(
    acls: &Acls,
    effect: Option<Effect>,
    subject: &Subject,
    permission: &Permission,
) -> Result<AnyRule, Refusal> {
    let allow = if effect == Some(Effect::Deny) { None } else { acls.find(Effect::Allow, subject, permission) };
    let deny = if effect == Some(Effect::Allow) { None } else { acls.find(Effect::Deny, subject, permission) };
    match (allow, deny) {
        (Some(rule), None) | (None, Some(rule)) => Ok(AnyRule::Native(rule.clone())),
        (Some(allow), Some(deny)) => {
            let message = format!("both {allow} and {deny} match: name the effect or the id");
            Err(Refusal::new(Reason::InvalidArgument, message))
        }
        (None, None) => Err(missing_rule(&format!("for {subject} {permission}"))),
    }
}

fn missing_rule(what: &str) -> Refusal {
    ErrorCode::NotFound.refusal(format!("there is no ACL rule {what}: nothing was removed"))
}

fn access_of(permission: &Permission) -> Result<Access<'_>, Refusal> {
    permission.validate()?;
    if let Some(pattern) = permission.name.as_ref().filter(|name| name.prefix().is_some()) {
        return Err(Refusal::new(Reason::InvalidArgument, format!("'{pattern}' is a prefix: check one name")));
    }

    let name = permission.name.as_ref().map_or("", NamePattern::as_str);
    Ok(match permission.right {
        Right::Publish => Access::Publish(name),
        Right::Subscribe => Access::Subscribe(name),
        Right::Manage => Access::ManageTopic(name),
        Right::Group => Access::Group(name),
        Right::Producer => Access::Producer(name),
        Right::Monitor => Access::Monitor,
        Right::Admin => Access::Admin,
    })
}
