//! Makes a cluster match a file of settings, and writes that file.
//!
//! ```text
//!   file ──▶ plan: each step is tried on a copy of the catalog ──▶ the handlers of single changes
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `file`, `units` | the format |
//! | `plan` | the steps, their order and their descriptions |
//! | `defaults`, `topics`, `queues`, `rules`, `policies` | one section each: its keys, its export and its steps |
//!
//! Invariants: nothing is changed unless the whole plan is valid and allowed. Nothing is remembered of an earlier file,
//! so a request can always be repeated.

mod defaults;
mod file;
mod plan;
mod policies;
mod queues;
mod rules;
mod topics;
mod units;

use std::time::Duration;

use busbar_machine::catalog::{Access, Catalog, Growth};
use busbar_proto::{
    Reason, Refusal,
    ops::{ApplySettingsRequest, ApplySettingsResponse, ExportSettingsResponse, PolicyChangeOptions},
};
use futures::future::BoxFuture;

pub use self::file::{FILE_BYTES_MAX, schema};
use self::{
    file::SettingsFile,
    plan::{Action, Plan, Step},
};
use super::{Broker, RequestContext, topic_configs::defaults::ALL_BROKERS};

/// A request starts no step after this time, so that it responds within its deadline however long the file is.
const STEPS_TIME_MAX: Duration = Duration::from_secs(10);

/// Checks a file, and makes its changes.
pub fn apply<'a>(
    broker: &'a Broker,
    context: &'a RequestContext,
    request: ApplySettingsRequest,
) -> BoxFuture<'a, Result<ApplySettingsResponse, Refusal>> {
    Box::pin(async move {
        broker.authorizer.require(context, Access::Admin).await?;
        let ApplySettingsRequest { file, dry_run, prune, allow_data_loss, .. } = request;
        let file = broker.tasks().spawn_blocking(move || SettingsFile::read(&file)).await.map_err(internal)??;
        let Plan { mut steps, unlisted, .. } = Plan::make(broker, context, &file, prune).await?;
        let mut response = ApplySettingsResponse::default();
        let lossy = steps.iter().flat_map(|step| &step.changes).find(|change| !change.loss.is_empty());
        if let Some(change) = lossy.filter(|_| !allow_data_loss) {
            response.failure =
                format!("nothing was changed, because {} can lose records: add --allow-data-loss", change.subject);
        } else if !dry_run {
            response.failure = run_steps(broker, context, &mut steps).await.err().unwrap_or_default();
        }
        response.changes = steps.into_iter().flat_map(|step| step.changes).collect();
        response.unlisted = unlisted;
        Ok(response)
    })
}

/// Runs steps until one fails or the time is over, and marks them as done.
async fn run_steps(broker: &Broker, context: &RequestContext, steps: &mut [Step]) -> Result<(), String> {
    let end = broker.clock().now() + STEPS_TIME_MAX;
    for step in steps {
        if let Err(refusal) = run(broker, context, step.action.clone()).await {
            let subject = step.changes.first().map_or("", |change| &change.subject);
            tracing::warn!(subject, %refusal, "a file of settings is applied only in part");
            return Err(format!("stopped at {subject}: {refusal}. Apply the file again for the rest"));
        }
        step.changes.iter_mut().for_each(|change| change.done = true);
        if broker.clock().now() >= end {
            break;
        }
    }
    Ok(())
}

/// The handlers authorize and audit each change, as if it had been asked for alone.
async fn run(broker: &Broker, context: &RequestContext, action: Action) -> Result<(), Refusal> {
    let options = PolicyChangeOptions::default();
    match action {
        Action::SetDefaults(values) => broker.entity_configs.alter(context, ALL_BROKERS, Ok(values), false).await,
        Action::SetQueue(group, changes) => broker.queue_admin.set_settings(context, &group, changes, false).await,
        Action::CreateTopic(name, wanted) => broker.topics.create_with(context, name, *wanted).await.map(drop),
        Action::GrowTopic(name, partitions) => {
            broker.topics.grow(context, name, Growth { partitions, ..Growth::default() }).await
        }
        Action::ConfigureTopic(wanted) => topics::configure(broker, context, &wanted).await,
        Action::DeleteTopic(topic) => broker.topics.delete_exactly(context, &topic).await,
        Action::AddRules(effect, principal, permissions) => {
            broker.acls.add(context, effect, principal, permissions).await.map(drop)
        }
        Action::AddKafkaAcl(acl) => broker.acls.editor(context).await?.add_kafka(vec![acl]).await,
        Action::RemoveRule(rule) => broker.acls.editor(context).await?.remove(&[rule]).await,
        Action::ApplyPolicies(text) => broker.policies.apply(context, text.as_bytes(), options).await.map(drop),
        Action::DeletePolicy(name) => broker.policies.delete(context, &name, options).await.map(drop),
    }
}

/// The settings as a file, all from one version of the catalog.
pub async fn export(broker: &Broker, context: &RequestContext) -> Result<ExportSettingsResponse, Refusal> {
    broker.authorizer.require(context, Access::Admin).await?;
    let catalog = broker.catalog().read(Catalog::clone);
    let file = SettingsFile {
        defaults: Some(defaults::export(&catalog)),
        topics: Some(topics::export(broker.config(), &catalog)),
        queues: Some(queues::export(&catalog)),
        rules: Some(rules::export(&catalog)),
        kafka_acls: Some(rules::export_kafka(&catalog)),
        policies: Some(policies::export(&catalog)?),
    };
    let mut response = ExportSettingsResponse::default();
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
