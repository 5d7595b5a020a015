//! Makes a cluster match a file of settings, and writes that file.
//!
//! ```text
//!   file ──▶ plan: each step is tried on a copy of the catalog ──▶ the handlers of single changes
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `file`, `units`, `readings` | the format, and warnings about doubtful values |
//! | `plan` | the steps, their order and their descriptions |
//! | `losses` | what the steps would lose of the stored records |
//! | `defaults`, `topics`, `queues`, `rules`, `policies` | one section each: its keys, its export and its steps |
//!
//! Invariants: nothing is changed unless the whole plan is valid and allowed. Nothing is remembered of an earlier file,
//! so a request can always be repeated, also while it runs elsewhere.

mod defaults;
mod file;
mod losses;
mod plan;
mod policies;
mod queues;
mod readings;
mod rules;
mod topics;
mod units;

use std::time::{Duration, Instant};

use busbar_machine::catalog::{Access, Catalog, Growth};
use busbar_macros::boxed;
use busbar_proto::{
    Reason, Refusal,
    ops::{ApplySettingsRequest, ApplySettingsResponse, ExportSettingsResponse, PolicyChangeOptions, SettingsChange},
};
use futures::future::{BoxFuture, join_all};

pub use self::file::{FILE_BYTES_MAX, schema};
use self::{
    file::SettingsFile,
    plan::{Action, Plan, Step},
};
use super::{Broker, RequestContext, loss::Consent, topic_configs::defaults::ALL_BROKERS};

/// A request starts no step after this time, so that it responds within its deadline however long the file is.
const STEPS_TIME_MAX: Duration = Duration::from_secs(10);
/// How many topics are created together. A creation mostly waits, for the catalog and then for elections.
pub const CREATIONS_AT_ONCE: usize = 64;
/// A response counts the warnings beyond this number.
const WARNINGS_MAX: usize = 100;

/// Checks a file, and makes its changes.
pub fn apply<'a>(
    broker: &'a Broker,
    context: &'a RequestContext,
    request: ApplySettingsRequest,
) -> BoxFuture<'a, Result<ApplySettingsResponse, Refusal>> {
    Box::pin(async move {
        broker.authorizer.require(context, Access::Admin).await?;

        let ApplySettingsRequest { file, dry_run, prune, allow_data_loss, .. } = request;
        let (file, readings) =
            broker.tasks().spawn_blocking(move || SettingsFile::read(&file)).await.map_err(internal)??;
        let mut plan = Plan::make(broker, context, &file, prune).await?;
        let consent = Consent::of(Some(allow_data_loss));
        losses::count(&mut plan, consent).await;

        let end = broker.clock().now() + STEPS_TIME_MAX;
        let mut response = ApplySettingsResponse::default();
        // Repeats with a new plan only if a concurrent request has made a step fail. After `end`, no step is started.
        loop {
            if !allow_data_loss && let Some(subject) = plan.first_loss() {
                let what = if response.changes.is_empty() { "nothing" } else { "nothing more" };
                response.failure = format!(
                    "{what} was changed, because {subject} can lose records or their order: add --allow-data-loss"
                );
                break;
            }
            if dry_run {
                break;
            }

            let Err(refusal) = run_steps(&mut plan, end, &mut response.changes).await else { break };
            let Some(new_plan) = plan_if_overtaken(&plan, &file, &refusal).await else {
                let subject = plan.changes().next().map_or("", |change| &change.subject);
                tracing::warn!(subject, %refusal, "a file of settings is applied only in part");
                response.failure = format!("stopped at {subject}: {refusal}. Apply the file again for the rest");
                break;
            };
            plan = new_plan;
            losses::count(&mut plan, consent).await;
        }

        // The steps that are left in the plan are reported as not done.
        response.changes.extend(plan.changes().cloned());
        response.unlisted = plan.unlisted;
        response.warnings = limited([readings, plan.warnings].concat());
        Ok(response)
    })
}

fn limited(mut warnings: Vec<String>) -> Vec<String> {
    let omitted = warnings.len().saturating_sub(WARNINGS_MAX);
    if omitted > 0 {
        warnings.truncate(WARNINGS_MAX);
        warnings.push(format!("and {omitted} more"));
    }
    warnings
}

/// Runs steps until one fails or the time is over. Each that succeeds passes from the plan to `done`. The refusal is
/// that of the plan's first step.
async fn run_steps(plan: &mut Plan<'_>, end: Instant, done: &mut Vec<SettingsChange>) -> Result<(), Refusal> {
    let broker = plan.broker;
    let context = plan.context;
    while !plan.steps.is_empty() && broker.clock().now() < end {
        // The plan has decided what a new topic takes from another one, so creations need no order among themselves.
        // But a name that is still taken gets free only when an earlier creation sets its topic aside.
        let is_free = |name: &str| broker.catalog().read(|catalog| catalog.topics().by_name(name).is_none());
        let is_creation = |step: &&Step| matches!(&step.action, Action::CreateTopic(name, _) if is_free(name.as_str()));
        let together = plan.steps.iter().take(CREATIONS_AT_ONCE).take_while(is_creation).count().max(1);
        let steps: Vec<Step> = plan.steps.drain(..together).collect();
        let runs: Vec<_> = steps.iter().map(|step| run(broker, context, step.action.clone())).collect();
        let outcomes = join_all(runs).await;

        let mut failed = Vec::new();
        for (mut step, outcome) in steps.into_iter().zip(outcomes) {
            if let Err(refusal) = outcome {
                failed.push((step, refusal));
            } else {
                step.changes.iter_mut().for_each(|change| change.done = true);
                done.append(&mut step.changes);
            }
        }

        // A step that may have made its change comes first, so that no new plan hides it.
        failed.sort_by_key(|(_, refusal)| refusal.reason != Reason::OutcomeUnknown);
        let mut outcome = Ok(());
        for (step, refusal) in failed.into_iter().rev() {
            plan.steps.push_front(step);
            outcome = Err(refusal);
        }
        outcome?;
    }
    Ok(())
}

/// A new plan, if the first step of `plan` has failed because another request was faster, for example with the same
/// file. Returns `None` if the new plan still has the failed step, because the failure is then real.
async fn plan_if_overtaken<'a>(plan: &Plan<'a>, file: &SettingsFile, refusal: &Refusal) -> Option<Plan<'a>> {
    // The step itself may have made the change, which must not go unreported.
    if refusal.reason == Reason::OutcomeUnknown {
        return None;
    }
    let failed = plan.steps.front()?;
    let next = Box::pin(Plan::make(plan.broker, plan.context, file, plan.prunes)).await.ok()?;
    // Only the losses of the earlier plan have been counted.
    let without_losses = |step: &Step| {
        let mut changes = step.changes.clone();
        changes.iter_mut().for_each(|change| change.loss.clear());
        changes
    };
    let failed = without_losses(failed);
    let is_obsolete = next.steps.iter().all(|step| without_losses(step) != failed);
    is_obsolete.then_some(next)
}

/// The handlers authorize and audit each change, as if it had been asked for alone. The plan has passed the
/// guard as a whole, so each change has consent.
async fn run(broker: &Broker, context: &RequestContext, action: Action) -> Result<(), Refusal> {
    let validate_only = false;
    let options = PolicyChangeOptions::default();
    match action {
        Action::SetDefaults(values) => {
            broker.entity_configs.alter(context, ALL_BROKERS, Ok(values), validate_only).await
        }
        Action::SetQueue(group, changes) => {
            broker.queue_admin.set_settings(context, &group, changes, validate_only).await
        }
        Action::CreateTopic(name, wanted) => broker.topics.create_with(context, name, *wanted).await.map(drop),
        Action::GrowTopic(name, partitions) => {
            broker.topics.grow(context, name, Growth { partitions, ..Growth::default() }, Consent::Given).await
        }
        Action::ChangeReplicas(change) => broker.topics.change_replicas(context, change).await,
        Action::ConfigureTopic(wanted) => topics::configure(broker, context, &wanted).await,
        Action::DeleteTopic { topic, spared } => broker.topics.delete_sparing(context, &topic, spared).await,
        Action::AddRules(effect, subject, permissions) => {
            broker.acls.add(context, effect, subject, permissions).await.map(drop)
        }
        Action::AddKafkaAcl(acl) => broker.acls.editor(context).await?.add_kafka(vec![acl]).await,
        Action::RemoveRule(rule) => broker.acls.editor(context).await?.remove(&[rule]).await,
        Action::ApplyPolicies(text) => broker.policies.apply(context, text.as_bytes(), options).await.map(drop),
        Action::DeletePolicy(name) => broker.policies.delete(context, &name, options).await.map(drop),
    }
}

/// The settings as a file, all from one version of the catalog.
#[boxed]
pub async fn export(broker: &Broker, context: &RequestContext) -> Result<ExportSettingsResponse, Refusal> {
    broker.authorizer.require(context, Access::Admin).await?;
    let catalog = broker.catalog().read(Catalog::clone);
    let mut notes = Vec::new();
    let file = SettingsFile {
        defaults: Some(defaults::export(&catalog)),
        topics: Some(topics::export(broker.config(), &catalog, &mut notes)),
        queues: Some(queues::export(&catalog)),
        rules: Some(rules::export(&catalog, |subject| !subject.is_role())),
        // A cluster that has no use for roles exports no empty section for them.
        roles: (catalog.acls().has_roles() || broker.authorizer.reads_roles())
            .then(|| rules::export(&catalog, |subject| subject.is_role())),
        kafka_acls: Some(rules::export_kafka(&catalog)),
        policies: Some(policies::export(&catalog, &mut notes)?),
    };

    let mut response = ExportSettingsResponse::default();
    response.notes = limited(notes);
    for policy in file.policies.iter().flatten().filter(|policy| policy.fault.is_some()) {
        response.notes.push(format!("policy {} has a fault, which starts in a cluster that lacks it", policy.name));
    }
    response.file = broker.tasks().spawn_blocking(move || file::to_yaml(&file)).await.map_err(internal)??;
    Ok(response)
}

fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message.into())
}

fn internal(error: impl std::fmt::Display) -> Refusal {
    Refusal::new(Reason::Internal, format!("the settings could not be read or written: {error}"))
}
