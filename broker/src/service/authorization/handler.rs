//! Requests to change, list and check the ACL rules. They work in every mode.

use std::sync::Arc;

use busbar_machine::catalog::{
    Access, AclCommand, Acls, Decision, Effect, Permission, PrincipalTag, RULES_PER_COMMAND_MAX, Right, Rule, RuleId,
};
use busbar_proto::{ANONYMOUS, ErrorCode, NamePattern, Reason, Refusal};

use super::{
    Authorizer,
    authorizer::{Verdict, no_rule},
};
use crate::{config::SecurityMode, service::RequestContext};

/// The rules to remove.
pub enum RuleSelection {
    Ids(Vec<RuleId>),
    /// Without an effect, each permission must have only one rule.
    Spelt {
        effect: Option<Effect>,
        principal: NamePattern,
        permissions: Vec<Permission>,
    },
}

/// What an enforcing node decides for a request.
pub struct CheckedAccess {
    pub is_allowed: bool,
    pub rule: Option<Rule>,
    pub reason: String,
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
        principal: NamePattern,
        permissions: Vec<Permission>,
    ) -> Result<Vec<Rule>, Refusal> {
        let Authorizer { rules, audit, .. } = &*self.authorizer;
        self.authorizer.require(context, Access::Admin).await?;
        check_count(permissions.len())?;
        let describe = |permission| format!("{} '{principal}' {permission}", effect.as_str());
        let resources: Vec<String> = permissions.iter().map(describe).collect();
        let command = AclCommand::Add { effect, principal: principal.clone(), permissions: permissions.clone() };
        audit.record_each(context, "acl.add", &resources, rules.submit(command)).await?;
        let acls = rules.current();
        Ok(permissions.iter().filter_map(|permission| acls.find(effect, &principal, permission).cloned()).collect())
    }

    /// Removes rules, and returns them.
    pub async fn remove(&self, context: &RequestContext, selection: RuleSelection) -> Result<Vec<Rule>, Refusal> {
        let Authorizer { rules, audit, .. } = &*self.authorizer;
        self.authorizer.require(context, Access::Admin).await?;
        rules.confirm().await?;
        // The command names ids, so a delayed copy of it can't remove a rule that was added again.
        let selected = select(&rules.current(), &selection)?;
        let resources: Vec<String> = selected.iter().map(Rule::to_string).collect();
        let command = AclCommand::Remove { ids: selected.iter().map(|rule| rule.id).collect() };
        audit.record_each(context, "acl.remove", &resources, rules.submit(command)).await?;
        Ok(selected)
    }

    /// All rules, or those that apply to a principal or have it as their pattern.
    pub async fn list(&self, context: &RequestContext, principal: Option<&str>) -> Result<Vec<Rule>, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        let acls = self.authorizer.rules.current();
        let rules = acls.rules().into_iter().filter(|rule| principal.is_none_or(|it| rule.applies_to(it)));
        Ok(rules.cloned().collect())
    }

    /// Decides a request of `principal`, or of the caller, as an enforcing node does.
    pub async fn check(
        &self,
        context: &RequestContext,
        principal: Option<&str>,
        permission: &Permission,
    ) -> Result<CheckedAccess, Refusal> {
        let principal = principal.unwrap_or(context.caller.principal());
        match principal == context.caller.principal() {
            true => self.authorizer.admit(context).await?,
            false => self.authorizer.require(context, Access::Admin).await?,
        }
        let access = access_of(permission)?;
        Ok(self.authorizer.decide(principal, access, |verdict| {
            let (rule, reason) = match verdict {
                _ if principal == ANONYMOUS => (None, "an enforcing node requires credentials".to_owned()),
                Verdict::ConfiguredAdmin => (None, "the principal is in security.admins".to_owned()),
                Verdict::ByRules(Decision::NoRule) => (None, no_rule(access)),
                Verdict::ByRules(Decision::Allowed(rule) | Decision::Denied(rule)) => {
                    (Some(rule.clone()), format!("by {rule}"))
                }
            };
            CheckedAccess { is_allowed: verdict.is_allowed() && principal != ANONYMOUS, rule, reason }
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

fn check_count(rules: usize) -> Result<(), Refusal> {
    if (1..=RULES_PER_COMMAND_MAX).contains(&rules) {
        return Ok(());
    }
    Err(Refusal::new(Reason::InvalidArgument, format!("name 1 to {RULES_PER_COMMAND_MAX} rules at once, not {rules}")))
}

fn select(acls: &Acls, selection: &RuleSelection) -> Result<Vec<Rule>, Refusal> {
    let missing =
        |what: String| ErrorCode::NotFound.refusal(format!("there is no ACL rule {what}: nothing was removed"));
    let mut selected: Vec<Rule> = match selection {
        RuleSelection::Ids(ids) => {
            check_count(ids.len())?;
            let rules = acls.rules();
            let find = |id: &RuleId| rules.iter().find(|rule| rule.id == *id).map(|&rule| rule.clone());
            ids.iter().map(|id| find(id).ok_or_else(|| missing(id.to_string()))).collect::<Result<_, _>>()?
        }
        RuleSelection::Spelt { effect, principal, permissions } => {
            check_count(permissions.len())?;
            let find = |permission: &Permission| {
                let effects =
                    [Effect::Allow, Effect::Deny].into_iter().filter(|it| effect.is_none_or(|one| one == *it));
                let mut found = effects.filter_map(|effect| acls.find(effect, principal, permission));
                match (found.next(), found.next()) {
                    (Some(rule), None) => Ok(rule.clone()),
                    (Some(allow), Some(deny)) => {
                        let message = format!("both {allow} and {deny} match: name the effect or the id");
                        Err(Refusal::new(Reason::InvalidArgument, message))
                    }
                    (None, _) => Err(missing(format!("for '{principal}' {permission}"))),
                }
            };
            permissions.iter().map(find).collect::<Result<_, _>>()?
        }
    };
    selected.sort_unstable_by_key(|rule| rule.id);
    selected.dedup();
    Ok(selected)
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
