//! The section `policies` of a settings file. Exports the policies, and plans the steps that make them match the file.
//! Each step is rehearsed: tried on a copy of the cluster's metadata.

use std::collections::BTreeMap;

use busbar_machine::catalog::{Catalog, Command, PolicyAction};
use busbar_proto::{
    Refusal,
    ops::SettingsChange,
    policy::{
        Policy,
        limits::{DOCUMENTS_PER_FILE_MAX, TEXT_BYTES_MAX},
    },
};

use super::{
    file::to_yaml,
    internal,
    plan::{Action, Plan, Step, describe, within},
};
use crate::service::policies::{
    document,
    warnings::{self, CanaryGroup},
};

/// Leaves out what `busbar group pause` has stored. Otherwise the file would pause the group again after its resume.
pub(super) fn export(catalog: &Catalog, notes: &mut Vec<String>) -> Result<Vec<Policy>, Refusal> {
    let (pauses, others): (Vec<_>, Vec<_>) = in_force(catalog)?.into_iter().partition(Policy::is_group_pause);
    notes
        .extend(pauses.iter().map(|pause| format!("policy {} is left out, because it is a group's pause", pause.name)));
    Ok(others)
}

fn in_force(catalog: &Catalog) -> Result<Vec<Policy>, Refusal> {
    catalog.policies().in_force().map(|version| Policy::from_json(&version.document.json).map_err(internal)).collect()
}

/// Plans the policies of which only the storage quota changes. They come before the topics, which may need the room.
pub(super) async fn plan_storage_quotas(plan: &mut Plan<'_>, wanted: &[Policy]) -> Result<(), Refusal> {
    let mut current = BTreeMap::new();
    let mut changed = Vec::new();
    for before in in_force(&plan.catalog)? {
        let Some(after) = wanted.iter().find(|it| it.name == before.name) else { continue };
        let mut with_new_quota = before.clone();
        with_new_quota.storage_quota = after.storage_quota;
        if before.storage_quota.is_some() && with_new_quota == *after {
            changed.push(with_new_quota);
            current.insert(before.name.clone(), before);
        }
    }
    plan_changes(plan, &current, &changed).await
}

pub(super) async fn plan(plan: &mut Plan<'_>, wanted: &[Policy]) -> Result<(), Refusal> {
    let current: BTreeMap<String, Policy> =
        in_force(&plan.catalog)?.into_iter().map(|it| (it.name.clone(), it)).collect();

    // Deletions are first, because a renamed policy would overlap its old self.
    for (name, policy) in current.iter().filter(|(name, _)| wanted.iter().all(|it| it.name != **name)) {
        if policy.is_group_pause() {
            // A deployment during maintenance must not resume the group.
            plan.warnings.push(format!("policy {name} keeps its group paused until `busbar group resume`"));
        } else if plan.prunes(&format!("policy {name}")) {
            rehearse(plan, PolicyAction::Delete { name: name.clone() }).await?;
            plan.push(Action::DeletePolicy(name.clone()), change(name, Some(policy), None));
        }
    }

    plan_changes(plan, &current, wanted).await
}

async fn plan_changes(
    plan: &mut Plan<'_>,
    current: &BTreeMap<String, Policy>,
    wanted: &[Policy],
) -> Result<(), Refusal> {
    // One step changes as many policies as fit, so that a topic can pass from one policy to another.
    let mut batches: Vec<(String, Vec<SettingsChange>)> = Vec::new();
    for policy in wanted.iter().filter(|policy| current.get(&policy.name) != Some(*policy)) {
        let canary_group = CanaryGroup::find(plan.broker.node(), policy);
        plan.warnings.extend(warnings::of_policy(policy, &canary_group, &plan.catalog));

        let text = format!("---\n{}", to_yaml(policy)?);
        let change = change(&policy.name, current.get(&policy.name), Some(policy));
        match batches.last_mut() {
            Some((file, changes))
                if file.len() + text.len() <= TEXT_BYTES_MAX && changes.len() < DOCUMENTS_PER_FILE_MAX =>
            {
                file.push_str(&text);
                changes.push(change);
            }
            _ => batches.push((text, vec![change])),
        }
    }

    for (file, changes) in batches {
        let documents = document::read(file.as_bytes()).map_err(within(&changes[0].subject))?;
        rehearse(plan, PolicyAction::Apply(documents)).await?;
        plan.steps.push_back(Step { action: Action::ApplyPolicies(file), changes });
    }
    Ok(())
}

fn change(name: &str, before: Option<&Policy>, after: Option<&Policy>) -> SettingsChange {
    let mut change = describe(&format!("policy {name}"), before, after);
    change.differences.retain(|difference| difference.key != "name");
    change
}

async fn rehearse(plan: &mut Plan<'_>, action: PolicyAction) -> Result<(), Refusal> {
    let command = plan.broker.policies.command(plan.context, action, None)?;
    plan.rehearse(Command::Policies(command)).await
}
