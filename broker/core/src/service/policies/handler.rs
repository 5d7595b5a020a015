//! Administration of policies. A call needs [`Access::Admin`], because a policy can redirect any topic's records. But
//! whoever may use a group may pause it, and anyone may list the policies that apply to them.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{
    Access, Command, Outcome, Policies, PolicyAction, PolicyCommand, PolicyOutcome, PolicyVersion,
};
use busbar_proto::{
    ErrorCode, Reason, Refusal, TopicId, ops,
    policy::{Policy, limits::POLICIES_MAX},
};
use tokio::sync::Notify;

use super::{
    clients::Clients,
    document, fault_starts,
    faults::{self, BatchFaults},
    kafka_clients::{KafkaClients, KafkaRegistration},
    visibility,
    warnings::{self, CanaryGroup},
    watch::{PolicyWatch, monitor_contact},
};
use crate::{
    cluster::{COMMAND_BYTES_MAX, LocalNode},
    service::{
        RequestContext,
        audit::Changes,
        authorization::{Authorizer, visible_names::VisibleNames},
    },
};

/// How long this node waits to apply a change that the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(10);
/// How long a caller may wait for a revision that this node lacks.
const REVISION_WAIT: Duration = Duration::from_secs(1);

/// Only an administrator can add a pause beyond this many, so that the owners of groups leave room for other policies.
const PAUSES_MAX: usize = POLICIES_MAX / 4;
/// A longer file is no pause, and is not parsed before the caller's right is checked.
const PAUSE_BYTES_MAX: usize = 1024;

/// Changes policies through the catalog, and reads them from this node's copy.
pub struct PolicyHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    clients: Arc<Clients>,
    kafka_clients: Arc<KafkaClients>,
    no_contact: Arc<Notify>,
}

impl PolicyHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        let no_contact = monitor_contact(&node);
        Self { node, authorizer, no_contact, clients: Arc::default(), kafka_clients: Arc::default() }
    }

    /// Stores all documents of a file, or none.
    pub async fn apply(
        &self,
        context: &RequestContext,
        file: &[u8],
        options: ops::PolicyChangeOptions,
    ) -> Result<ops::PolicyChanges, Refusal> {
        let options = self.authorize_change(context, exact_pause(file), options).await?;
        let documents = document::read(file).and_then(|documents| match (documents.len(), options.expected_version) {
            (2.., Some(_)) => Err(Refusal::new(Reason::InvalidArgument, "an expected version needs a single document")),
            _ => Ok(documents),
        });
        let names = match &documents {
            Ok(documents) => documents.iter().map(|document| document.name.clone()).collect(),
            Err(_) => vec!["(invalid file)".to_owned()],
        };
        self.change(context, "policy.apply", &names, documents.map(PolicyAction::Apply), options).await
    }

    /// Applies an earlier version again.
    pub async fn rollback(
        &self,
        context: &RequestContext,
        name: &str,
        to: Option<u64>,
        options: ops::PolicyChangeOptions,
    ) -> Result<ops::PolicyChanges, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        let action = PolicyAction::Rollback { name: valid_name(name)?.to_owned(), to };
        self.change(context, "policy.rollback", &[name.to_owned()], Ok(action), options).await
    }

    pub async fn delete(
        &self,
        context: &RequestContext,
        name: &str,
        options: ops::PolicyChangeOptions,
    ) -> Result<ops::PolicyChanges, Refusal> {
        let pause = self.in_force(name).and_then(|stored| pause_of(&stored));
        let options = self.authorize_change(context, pause, options).await?;
        let action = PolicyAction::Delete { name: valid_name(name)?.to_owned() };
        self.change(context, "policy.delete", &[name.to_owned()], Ok(action), options).await
    }

    /// Checks the right to a change, which may apply or delete a group's `pause`. Returns the options to change with.
    async fn authorize_change(
        &self,
        context: &RequestContext,
        pause: Option<Policy>,
        mut options: ops::PolicyChangeOptions,
    ) -> Result<ops::PolicyChangeOptions, Refusal> {
        self.authorizer.admit(context).await?;
        let existing = pause.as_ref().and_then(|pause| self.in_force(&pause.name));
        let replaces_other = existing.as_ref().is_some_and(|stored| pause_of(stored).is_none());
        let by_owner = pause.filter(|_| !replaces_other && !self.authorizer.allows(context, Access::Admin));
        let Some(group) = by_owner.as_ref().and_then(|pause| pause.groups.first()) else {
            self.authorizer.require(context, Access::Admin).await?;
            return Ok(options);
        };

        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        let pauses = self.node.catalog.read(|catalog| {
            catalog.policies().active().policies().iter().filter(|active| active.policy.is_group_pause()).count()
        });
        if existing.is_none() && pauses >= PAUSES_MAX {
            let message = format!("{pauses} groups are paused: resume one, or ask an administrator");
            return Err(Refusal::new(Reason::LimitReached, message));
        }

        // This node's catalog may lag, so the change must meet the very version that was checked.
        options.expected_version = Some(existing.map_or(0, |stored| stored.version));
        Ok(options)
    }

    fn in_force(&self, name: &str) -> Option<Arc<PolicyVersion>> {
        self.node.catalog.read(|catalog| catalog.policies().in_force().find(|it| it.document.name == name).cloned())
    }

    /// Runs or tries an action, and audits it under `verb` unless it is a dry run. An invalid action is passed in as
    /// an error, and fails only inside the audited step, so that the audit log also has the refused attempts.
    async fn change(
        &self,
        context: &RequestContext,
        verb: &str,
        names: &[String],
        action: Result<PolicyAction, Refusal>,
        options: ops::PolicyChangeOptions,
    ) -> Result<ops::PolicyChanges, Refusal> {
        let action = async { self.with_fault_starts(action?, &options).await }.await;
        let command = action.and_then(|action| self.command(context, action, options.expected_version));
        if options.dry_run {
            return self.dry_run(command?);
        }

        let planned = command.clone().and_then(|command| self.dry_run(command)).unwrap_or_default();
        let changes_of = |name: &String| {
            let change = planned.changes.iter().find(|change| change.name == *name);
            (name.clone(), change.map(Changes::of_policy).unwrap_or_default())
        };
        let audited: Vec<_> = names.iter().map(changes_of).collect();
        // A shadow's target must be linked while it is empty, and only if the change will be accepted.
        if let Some(mut expected) = command.as_ref().ok().and_then(|command| self.dry_run(command.clone()).ok()) {
            Box::pin(super::shadows::link_targets(&self.node, &mut expected)).await;
        }

        let submit = async { self.submit(command?).await };
        let outcome = self.authorizer.audit().record_each_with_changes(context, verb, audited, submit).await?;

        // The response shows the stored documents, which this node has only once it has applied the change.
        self.node.catalog.wait_until(APPLIED_WAIT, |catalog| catalog.policies().revision() >= outcome.revision).await;
        let changes = self.node.catalog.read(|catalog| describe(catalog.policies(), &outcome));
        let mut changes = self.with_warnings(changes);
        // This covers a node that was behind for the dry run, and gives the warnings.
        Box::pin(super::shadows::link_targets(&self.node, &mut changes)).await;
        Ok(changes)
    }

    async fn with_fault_starts(
        &self,
        action: PolicyAction,
        options: &ops::PolicyChangeOptions,
    ) -> Result<PolicyAction, Refusal> {
        // A node that lags could take an expired fault for a new one. A dry run is a read, and may be stale.
        if !options.dry_run && fault_starts::is_concerned(&action) && !self.node.catalog.catch_up().await {
            let message = "this node finds no leader of the catalog: is a quorum of the cluster's nodes running?";
            return Err(Refusal::new(Reason::NoLeader, message));
        }

        let now_ms = self.node.clock.unix_ms();
        self.node.catalog.read(|catalog| fault_starts::fix(action, catalog.policies(), options.restart_fault, now_ms))
    }

    fn with_warnings(&self, mut changes: ops::PolicyChanges) -> ops::PolicyChanges {
        for change in &mut changes.changes {
            let Some(after) = &change.after else { continue };
            let Ok(policy) = Policy::from_json(&after.document) else { continue };

            let canary_group = CanaryGroup::find(&self.node, &policy);
            change.warnings = self.node.catalog.read(|catalog| warnings::of_policy(&policy, &canary_group, catalog));
            change.warnings.extend(fault_starts::expiry_warning(&policy, after, self.node.clock.unix_ms()));
        }
        changes
    }

    pub(crate) fn command(
        &self,
        context: &RequestContext,
        action: PolicyAction,
        expected_version: Option<u64>,
    ) -> Result<PolicyCommand, Refusal> {
        let author = context.caller.principal().to_owned();
        let now_ms = self.node.clock.unix_ms();
        let command = PolicyCommand { number: rand::random(), author, now_ms, expected_version, action };
        let bytes = Command::Policies(command.clone()).encode().len();
        if bytes > COMMAND_BYTES_MAX {
            let message =
                format!("the documents take {bytes} bytes when stored, and one change {COMMAND_BYTES_MAX} at most");
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }
        Ok(command)
    }

    async fn submit(&self, command: PolicyCommand) -> Result<PolicyOutcome, Refusal> {
        match self.node.catalog.submit(Command::Policies(command)).await? {
            Outcome::Policies(outcome) => Ok(outcome),
            other => Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {other:?}"))),
        }
    }

    fn dry_run(&self, command: PolicyCommand) -> Result<ops::PolicyChanges, Refusal> {
        let (policies, outcome) =
            self.node.catalog.read(|catalog| catalog.policies().after(command, catalog.topics()))?;
        Ok(self.with_warnings(describe(&policies, &outcome)))
    }

    pub async fn list(&self, context: &RequestContext) -> Result<ops::ListPoliciesResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        Ok(self.list_all())
    }

    /// Lists all policies for an administrator. Others get what their watch shows, with the usage of the quotas.
    pub async fn list_visible(&self, context: &RequestContext) -> Result<ops::ListPoliciesResponse, Refusal> {
        self.authorizer.admit(context).await?;
        let mut response = self.list_all();
        if self.authorizer.allows(context, Access::Admin) {
            return Ok(response);
        }

        let names = VisibleNames::new(&self.authorizer, context);
        response.policies.retain_mut(|listed| {
            let Some(stored) = self.in_force(&listed.name) else { return false };
            let Some(json) = visibility::visible_json(&stored.document, &names) else { return false };
            listed.document = json.into_owned();
            listed.text.clone_from(&listed.document);
            listed.author.clear();
            true
        });
        Ok(response)
    }

    fn list_all(&self) -> ops::ListPoliciesResponse {
        let mut response = ops::ListPoliciesResponse::default();
        response.time_ms = self.node.clock.unix_ms();
        self.node.catalog.read(|catalog| {
            response.revision = catalog.policies().revision();
            response.policies = catalog.policies().in_force().map(|version| view(version)).collect();
            for listed in &mut response.policies {
                let policy = Policy::from_json(&listed.document).ok().filter(|policy| policy.storage_quota.is_some());
                listed.storage_usage = policy.map(|policy| self.node.catalog.storage_quotas.usage(catalog, &policy));
            }
        });
        response
    }

    /// The versions that are kept of a policy, oldest first.
    pub async fn history(&self, context: &RequestContext, name: &str) -> Result<Vec<ops::PolicyVersion>, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        let name = valid_name(name)?;
        self.node.catalog.read(|catalog| {
            let versions: Vec<_> = catalog.policies().versions(name).map(|version| view(version)).collect();
            if versions.is_empty() { Err(catalog.policies().not_found(name)) } else { Ok(versions) }
        })
    }

    /// Waits briefly for a revision, and returns this node's. Any watch shows the revision, so this needs no right.
    pub async fn await_revision(&self, context: &RequestContext, revision: u64) -> Result<u64, Refusal> {
        self.authorizer.admit(context).await?;
        self.node.catalog.wait_until(REVISION_WAIT, |catalog| catalog.policies().revision() >= revision).await;
        Ok(self.revision())
    }

    /// The clients that watch on this node, and its Kafka clients.
    pub async fn clients(&self, context: &RequestContext) -> Result<ops::ListPolicyClientsResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        let mut response = self.clients.list();
        response.node = self.node.id().get();
        response.revision = self.revision();
        response.lists_all_kafka_clients = self.kafka_clients.list(&self.node, &mut response.kafka_clients);

        for ((policy, kind), count) in faults::injected(&self.node) {
            let mut id = ops::PolicyId::default();
            let mut injected = ops::InjectedFaults::default();
            id.name = policy.name.to_string();
            id.version = policy.version;
            injected.policy = Some(id);
            injected.fault = kind.to_owned();
            injected.count = count;
            response.injected_faults.push(injected);
        }
        response.unsplit_records = super::unsplit::counted(&self.node);
        Ok(response)
    }

    /// The Kafka producers and group members that are connected to this node, and whether the list has all of them.
    pub(crate) fn kafka_clients(&self) -> (Vec<ops::ConnectedKafkaClient>, bool) {
        let mut listed = Vec::new();
        let is_complete = self.kafka_clients.list(&self.node, &mut listed);
        (listed, is_complete)
    }

    /// Lists a Kafka client's connection among the clients.
    pub fn register_kafka_client(&self, context: &RequestContext, client_id: &str) -> KafkaRegistration {
        self.kafka_clients.register(context, client_id)
    }

    /// Draws the faults for a Kafka producer's batch.
    pub fn draw_faults(&self, context: &RequestContext, topic: TopicId) -> BatchFaults {
        BatchFaults::draw(&self.node, context, topic)
    }

    /// Starts a client's watch. It needs no right, because it shows only what the caller may see.
    pub async fn watch(&self, context: RequestContext) -> Result<PolicyWatch, Refusal> {
        self.authorizer.admit(&context).await?;
        let registration = self.clients.register(&context);
        Ok(PolicyWatch::new(self.node.clone(), self.authorizer.clone(), context, registration, self.no_contact.clone()))
    }

    fn revision(&self) -> u64 {
        self.node.catalog.read(|catalog| catalog.policies().revision())
    }
}

/// The group's pause that a file holds, in exactly the form that clients send.
fn exact_pause(file: &[u8]) -> Option<Policy> {
    let text = std::str::from_utf8(file).ok().filter(|text| text.len() <= PAUSE_BYTES_MAX)?;
    Policy::from_json(text).ok().filter(|policy| policy.is_group_pause() && policy.to_json() == text)
}

fn pause_of(stored: &PolicyVersion) -> Option<Policy> {
    Policy::from_json(&stored.document.json).ok().filter(Policy::is_group_pause)
}

fn valid_name(name: &str) -> Result<&str, Refusal> {
    let unknown = || {
        ErrorCode::NotFound.refusal(format!("no policy can have the name '{:.80}'", name.escape_debug().to_string()))
    };
    document::is_policy_name(name).then_some(name).ok_or_else(unknown)
}

/// Adds the documents to an outcome. A version that this node lacks has only its number.
fn describe(policies: &Policies, outcome: &PolicyOutcome) -> ops::PolicyChanges {
    let mut described = ops::PolicyChanges::default();
    described.revision = outcome.revision;
    for change in &outcome.changes {
        let find = |number: u64| {
            let stored = policies.versions(&change.name).find(|stored| stored.version == number);
            let mut version = stored.map(|stored| view(stored)).unwrap_or_default();
            version.name = change.name.clone();
            version.version = number;
            version
        };

        let mut entry = ops::PolicyChange::default();
        entry.name = change.name.clone();
        entry.before = change.before.map(find);
        entry.after = change.after.map(find);
        described.changes.push(entry);
    }
    described
}

fn view(stored: &PolicyVersion) -> ops::PolicyVersion {
    let mut version = ops::PolicyVersion::default();
    version.name = stored.document.name.clone();
    version.version = stored.version;
    version.document = stored.document.policy_json().into_owned();
    version.text = stored.document.text.clone();
    version.applied_at_ms = stored.applied.at_ms;
    version.fault_started_at_ms = stored.document.fault_start_ms();
    version.author = stored.applied.author.clone();
    version.rollback_of = stored.rollback_of;
    if let Some(deleted) = &stored.deleted {
        version.deleted_at_ms = Some(deleted.at_ms);
        version.deleted_by = deleted.author.clone();
    }
    version
}
