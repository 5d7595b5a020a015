//! Restores from a bucket, and the take-over of this cluster's own. A request creates the topics and copies the rest of
//! the catalog. The leaders then bring in records and offsets (`controller/remote/restore.rs`).
//!
//! The source is the cluster that wrote to the bucket. Each Raft group is restored from a pinned manifest, so that a
//! repeated request restores the same records.
//!
//! | file | contents |
//! |---|---|
//! | `undelete` | brings topics back from the trash, which needs no bucket, and purges them |
//! | `source` | finds the source, and the topics that are asked for |
//! | `topics` | plans the topics |
//! | `records` | pins a Raft group's manifest, and checks its objects |
//! | `offsets` | pins the backups of the groups' offsets |
//! | `source_ends`, `comparison` | read how far the source had got, and compare the pins with that |
//! | `relations` | finds the topics' companions, and copies their relations |
//! | `erasures` | continues the source's open erasures |
//! | `settings` | plans the users, rules, configs and policies |
//!
//! Invariant: every command is tried on a copy of the catalog before the first one is submitted, except the pins and
//! relations, which need the final ids. Each can be repeated.

mod comparison;
mod erasures;
mod offsets;
mod records;
mod relations;
mod settings;
mod source;
mod source_ends;
mod topics;
mod undelete;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use busbar_machine::catalog::{Access, BucketCommand, Catalog, Command, Erasures, Outcome, Pin, RestoreCommand};
use busbar_proto::{PartitionId, Reason, Refusal, TopicId, ops};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use tokio::sync::{Mutex, oneshot};

use self::{relations::Relations, settings::Settings, source::Source, topics::PlannedTopic};
use super::{RequestContext, authorization::Authorizer, groups::router::ShardRouter};
use crate::{
    cluster::{
        COMMAND_BYTES_MAX, LocalNode,
        placement::{wait_for_disks, wait_for_racks},
        storage_quotas::with_context,
    },
    controller::remote::{
        deleted_topics::{expiry_ms, undeletable},
        restore::source_dir,
    },
};

type Report = ops::StartRestoreResponse;

const URL_BYTES_MAX: usize = 512;
/// The commands in flight.
const COMMANDS_MAX: usize = 8;
/// What a pin takes in a command at most, for itself and for each partition.
const PIN_BYTES: usize = 168;
const PIN_PARTITION_BYTES: usize = 44;
/// The warnings in a report.
const WARNINGS_MAX: usize = 100;

/// Starts and lists restores.
#[derive(Clone)]
pub struct RestoreHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    /// One request at a time holds a source's catalog in memory.
    turn: Arc<Mutex<()>>,
}

impl RestoreHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer, turn: Arc::default() }
    }

    /// Starts or continues a restore. Once it has its turn, it goes on without its caller.
    pub fn start(
        &self,
        context: &RequestContext,
        request: ops::RestoreRequest,
    ) -> BoxFuture<'static, Result<Report, Refusal>> {
        let this = self.clone();
        let context = context.clone();
        Box::pin(async move {
            let is_plain_undelete = request.deleted
                && [&request.url, &request.cluster_id, &request.new_name].iter().all(|it| it.is_empty());
            let deleter = this.authorize(&context, is_plain_undelete).await?;
            source::new_name(&request)?;
            // An invalid URL is neither audited nor repeated, because it may have a secret.
            if !(request.deleted && request.url.is_empty()) {
                check_url(&this.node, &request.url)?;
            }

            // An undelete from the trash does not wait for its turn, which another restore may hold for an hour.
            let mut request = request;
            let undeleted = this.undelete_from_trash(&context, &mut request, deleter.as_deref()).await?;
            if !undeleted.topics.is_empty() && request.topics.is_empty() {
                return Ok(undeleted);
            }

            let turn = this.turn.clone().lock_owned().await;
            let (sender, result) = oneshot::channel();
            this.node.tasks.clone().spawn("restore", async move {
                let resource =
                    [&request.url, &request.cluster_id].into_iter().chain(&request.topics).chain([&request.new_name]);
                let resource = resource.filter(|part| !part.is_empty()).cloned().collect::<Vec<_>>().join(" ");
                let restore = this.restore(&context, &request, deleter.as_deref()).boxed();
                let _ = sender.send(this.authorizer.audit().record(&context, "restore", &resource, restore).await);
                drop(turn);
            });
            let stopping = |_| Refusal::new(Reason::ShuttingDown, "the node is stopping");
            let mut report: Report = result.await.map_err(stopping)??;
            report.topics.extend(undeleted.topics);
            report.topics.sort_by(|a, b| a.name.cmp(&b.name));
            report.warnings.extend(undeleted.warnings);
            Ok(report)
        })
    }

    /// Requires an administrator or, if `is_for_deleters`, a principal that has deleted a topic. Returns such a
    /// principal, which is limited to the topics that it has deleted.
    async fn authorize(&self, context: &RequestContext, is_for_deleters: bool) -> Result<Option<String>, Refusal> {
        if is_for_deleters && !self.authorizer.allows(context, Access::Admin) {
            self.authorizer.admit(context).await?;
            self.authorizer.catch_up().await?;
            let principal = context.caller.principal();
            let has_deleted = |catalog: &Catalog| {
                let mut deleted = catalog.deleted_topics().restorable().values();
                deleted.any(|topic| topic.deleted_by.as_deref() == Some(principal))
                    || catalog.topics().trash().values().any(|topic| topic.deleted_by == principal)
            };
            if self.node.catalog.read(has_deleted) && !self.authorizer.allows(context, Access::Admin) {
                return Ok(Some(principal.to_owned()));
            }
        }
        self.authorizer.require(context, Access::Admin).await.map(|()| None)
    }

    /// The deleted topics that the caller can undelete, by name. A principal that has deleted nothing gets an empty list.
    pub async fn list_deleted(&self, context: &RequestContext) -> Result<ops::ListRestoresResponse, Refusal> {
        self.authorizer.admit(context).await?;
        if !self.authorizer.allows(context, Access::Admin) {
            // This node may not know of the caller's deletion or new rights yet.
            self.authorizer.catch_up().await?;
        }
        let is_admin = self.authorizer.allows(context, Access::Admin);
        let deleter = (!is_admin).then(|| context.caller.principal().to_owned());
        let catalog = self.node.catalog.read(Catalog::clone);

        let mut response = ops::ListRestoresResponse::default();
        let mut owned = BTreeMap::<TopicId, Vec<String>>::new();
        for trashed in catalog.topics().trash().values().filter(|trashed| !trashed.is_root()) {
            owned.entry(trashed.deleted_with).or_default().push(trashed.topic.name.to_string());
        }
        for topic in undeletable(&self.node, &catalog, deleter.as_deref()) {
            let mut entry = ops::DeletedTopic::default();
            entry.name = topic.name.to_string();
            entry.id = topic.id.to_string();
            entry.deleted_by = topic.deleted_by.unwrap_or_default().to_owned();
            entry.deleted_at_ms = topic.deleted_ms;
            entry.expires_at_ms = expiry_ms(&self.node, topic.deleted_ms);
            entry.in_trash = topic.is_in_trash;
            entry.owned_topics = owned.remove(&topic.id).unwrap_or_default();
            entry.owned_topics.sort();
            response.deleted.push(entry);
        }
        response.deleted.sort_by(|a, b| (&a.name, a.deleted_at_ms).cmp(&(&b.name, b.deleted_at_ms)));
        Ok(response)
    }

    /// The topics that are being restored. Only an administrator sees those that the caller has not deleted.
    ///
    /// Nobody is denied: a principal that waits for its undelete has no deletion left once the trash has returned it.
    pub async fn list(&self, context: &RequestContext) -> Result<ops::ListRestoresResponse, Refusal> {
        self.authorizer.admit(context).await?;
        let is_admin = self.authorizer.allows(context, Access::Admin);
        let deleter = (!is_admin).then(|| context.caller.principal().to_owned());
        let mut response = ops::ListRestoresResponse::default();
        self.node.catalog.read(|catalog| {
            for (id, progress) in catalog.restores().running() {
                let Some((topic, origin)) = catalog.topics().by_id(*id).zip(catalog.restores().origin(*id)) else {
                    continue;
                };
                let source = catalog.deleted_topics().restorable().get(&origin.topic);
                if deleter.is_some() && source.is_none_or(|source| source.deleted_by != deleter) {
                    continue;
                }

                let mut entry = ops::RunningRestore::default();
                entry.topic = topic.name.to_string();
                entry.topic_id = Bytes::copy_from_slice(id.as_bytes());
                entry.source = source_dir(&self.node, origin).to_string();
                entry.raft_groups = count(topic.groups());
                entry.raft_groups_left = count(&progress.sets_left);
                entry.shards_left = count(&progress.shards_left);
                entry.failure = progress.failure.clone().unwrap_or_default();
                entry.is_interrupted = !progress.is_pinned();
                response.restores.push(entry);
            }
        });
        response.restores.sort_by(|a, b| a.topic.cmp(&b.topic));
        Ok(response)
    }

    /// Lets this cluster write to its bucket again, after it has found objects of another history there: of a copy of
    /// this cluster that went on separately. The uploaders set the other history aside.
    pub async fn take_over(
        &self,
        context: &RequestContext,
        is_dry_run: bool,
    ) -> Result<ops::TakeOverBucketResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        self.authorizer.catch_up().await?;
        let standing = self.node.catalog.read(|catalog| catalog.bucket().clone());
        let mut response = ops::TakeOverBucketResponse::default();
        let has_bucket = self.node.config.remote.url.is_some();
        response.has_taken_over = has_bucket && standing.take_overs > 0;
        let Some(evidence) = standing.other_history else { return Ok(response) };

        if !is_dry_run {
            let command = Command::Bucket(BucketCommand::TakeOver { take_overs: standing.take_overs });
            let submitted = self.node.catalog.submit(command);
            let _: Outcome = self.authorizer.audit().record(context, "bucket.take_over", &evidence, submitted).await?;
            response.has_taken_over = has_bucket;
        }
        response.other_history = evidence;
        Ok(response)
    }

    /// Plans the restore, tries the commands on a copy of the catalog, submits them, and reports what is missing.
    async fn restore(
        &self,
        context: &RequestContext,
        request: &ops::RestoreRequest,
        deleter: Option<&str>,
    ) -> Result<Report, Refusal> {
        let node = &self.node;
        wait_for_racks(node).await;
        wait_for_disks(node, 0).await;
        self.authorizer.catch_up().await?;

        let target = node.catalog.read(Catalog::clone);
        let mut report = Report::default();
        report.now_ms = node.clock.unix_ms();
        report.is_complete = true;

        let source = Source::find(node, request, deleter, &target, &mut report).await?;
        // The name may have gone to another team since.
        for topic in source.topics.iter().filter(|topic| topic.is_named && deleter.is_some()) {
            self.authorizer.require(context, Access::DeleteTopic(topic.description.name.as_str())).await?;
        }
        let mut topics = topics::plan(node, &source, &target, request, &mut report).await?;
        let erasures = source.catalog.erasures().clone();
        let undeletes = source.trashed.iter().map(|it| undelete::command(node, &it.root, it.name.as_str()));
        let mut starts: Vec<Command> = undeletes.chain(topics.iter().filter_map(PlannedTopic::start)).collect();
        starts.extend(erasures::commands(&erasures, &topics));
        let copies: Vec<_> = topics.iter().map(|topic| (topic.report.name.as_str(), topic.local_bytes)).collect();
        node.catalog.storage_quotas.check_copies(&target, &copies)?;
        let relations = Relations::plan(&source, target.feature_level(), &mut report);

        // Only a restore of all topics adds the source's settings, and only once. A second one would bring back users
        // and rules that were revoked here since.
        let mut adds_settings = request.topics.is_empty();
        if adds_settings && target.restores().has_settings_of(&report.cluster_id) {
            skip(&mut report, "settings", "(users, ACLs, configs and policies)", "an earlier restore has added them");
            adds_settings = false;
        }
        let mark_as_added = RestoreCommand::FinishSettings { cluster: report.cluster_id.clone() };
        let finish_settings = adds_settings.then_some(Command::Restore(mark_as_added));
        let settings_source = adds_settings.then_some(source.catalog);

        let trial = Trial { catalog: target, report };
        let (settings, mut report) = self.rehearse(context, trial, starts, settings_source).await?;

        // These come first, or a running group could give their names to new topics.
        for companion in &source.trashed {
            self.undelete(&companion.root, companion.name.as_str(), &mut report).await?;
        }
        self.submit(&mut topics, &relations, &erasures, settings, finish_settings)
            .await
            .map_err(|refusal| with_context(refusal, "the restore is incomplete, and continues if it is run again"))?;

        self.authorizer.catch_up().await?;
        node.catalog.read(|catalog| comparison::confirm_pins(catalog, &topics, &mut report));
        report.topics.extend(topics.into_iter().map(|topic| topic.report));
        self.finish_report(&mut report);
        Ok(report)
    }

    /// Tries the commands for the topics and erasures, and then plans the settings of `settings_source`, if any. Both
    /// run on a blocking thread, against the trial's copy of the catalog.
    async fn rehearse(
        &self,
        context: &RequestContext,
        mut trial: Trial,
        starts: Vec<Command>,
        settings_source: Option<Catalog>,
    ) -> Result<(Settings, Report), Refusal> {
        let context = context.clone();
        let node = self.node.clone();
        let is_configured_admin = node.config.security.admins.iter().any(|admin| admin == context.caller.principal());

        let rehearsal = self.node.tasks.spawn_blocking(move || -> Result<(Settings, Report), Refusal> {
            for start in &starts {
                node.catalog.storage_quotas.check_command(&trial.catalog, start)?;
                trial.apply(start)?;
            }

            // The restored rules must not lock the caller out. No rule can do that to one of `security.admins`.
            let caller_at_risk = if is_configured_admin { None } else { Some(context.requester()) };
            let settings = match settings_source {
                Some(source) => Settings::plan(&node.config, &mut trial, &source, caller_at_risk)?,
                None => Settings::default(),
            };
            Ok((settings, trial.report))
        });
        rehearsal.await.map_err(|error| Refusal::new(Reason::Internal, error.to_string()))?
    }

    fn finish_report(&self, report: &mut Report) {
        if report.warnings.len() > WARNINGS_MAX {
            let more = report.warnings.drain(WARNINGS_MAX..).count();
            report.warnings.push(format!("{more} more warnings: see `busbar log verify --remote`"));
        }
        if !report.is_complete {
            self.node.remote.incomplete_restores.fetch_add(1, Relaxed);
            let skipped = report.skipped.iter().filter(|item| item.kind == "topic").count();
            tracing::warn!(source = report.source, skipped, warnings = ?report.warnings, "a restore is incomplete");
        }
    }

    /// Nothing is restored without its pin. So the pins come last, and no topic serves before its rules, policies
    /// and erasures.
    async fn submit(
        &self,
        topics: &mut [PlannedTopic],
        relations: &Relations,
        erasures: &Erasures,
        settings: Settings,
        finish_settings: Option<Command>,
    ) -> Result<(), Refusal> {
        if topics.iter().any(PlannedTopic::needs_shards) {
            ShardRouter::new(self.node.clone()).ensure_shards().await?;
        }

        self.submit_all(settings.denials).await?;
        self.submit_all(settings.others).await?;
        let created = self.submit_all(topics.iter().filter_map(PlannedTopic::start).collect()).await?;
        // Another node may have started the same restore meanwhile, with other ids.
        for (topic, outcome) in topics.iter_mut().filter(|topic| topic.wanted.is_some()).zip(created) {
            if let Outcome::TopicCreated { id } = outcome {
                topic.set_id(id);
            }
        }

        self.submit_all(relations.commands(topics)).await?;
        self.submit_all(erasures::commands(erasures, topics)).await?;
        self.submit_all(settings.policies).await?;
        self.submit_all(finish_settings.into_iter().collect()).await?;
        self.submit_all(topics.iter().flat_map(|topic| pin_commands(topic.id, &topic.pins)).collect()).await.map(drop)
    }

    fn submit_all(&self, commands: Vec<Command>) -> BoxFuture<'_, Result<Vec<Outcome>, Refusal>> {
        let submitted = stream::iter(commands).map(|command| self.node.catalog.submit(command));
        submitted.buffered(COMMANDS_MAX).try_collect().boxed()
    }
}

/// A copy of the catalog that gets the planned commands.
struct Trial {
    catalog: Catalog,
    report: Report,
}

impl Trial {
    fn apply(&mut self, command: &Command) -> Result<(), Refusal> {
        if command.encode().len() > COMMAND_BYTES_MAX {
            return Err(Refusal::new(Reason::LimitReached, "an item of the source is too large for the catalog"));
        }
        self.catalog.feature_level().require(command.required_level())?;
        self.catalog.apply(command.clone()).into_result().map(drop)
    }
}

fn check_url(node: &LocalNode, url: &str) -> Result<(), Refusal> {
    let fault = match url.len() {
        1..=URL_BYTES_MAX => node.remote.check(url).err().map(|error| error.to_string()),
        _ => Some(format!("its URL must have 1 to {URL_BYTES_MAX} bytes")),
    };
    fault.map_or(Ok(()), |fault| Err(Refusal::new(Reason::InvalidArgument, format!("can't open the source: {fault}"))))
}

/// Splits a topic's pins into commands that fill at most half of the size limit.
fn pin_commands(topic: TopicId, pins: &BTreeMap<PartitionId, Pin>) -> Vec<Command> {
    let largest = pins.values().map(|pin| PIN_BYTES + pin.offsets().len() * PIN_PARTITION_BYTES).max();
    let pins: Vec<_> = pins.clone().into_iter().collect();
    let command = |some: &[_]| Command::Restore(RestoreCommand::Pin { topic, pins: some.iter().cloned().collect() });
    let pins_per_command = (COMMAND_BYTES_MAX / 2 / largest.unwrap_or(PIN_BYTES)).max(1);
    pins.chunks(pins_per_command).map(command).collect()
}

fn skip(report: &mut Report, kind: &str, name: impl ToString, reason: impl ToString) {
    let mut item = ops::SkippedItem::default();
    item.kind = kind.to_owned();
    item.name = name.to_string();
    item.reason = reason.to_string();
    report.skipped.push(item);
}

/// Says what the restore lacks or leaves out.
fn incomplete(report: &mut Report, warning: String) {
    report.is_complete = false;
    report.warnings.push(warning);
}

fn count(items: impl IntoIterator) -> u32 {
    items.into_iter().count().try_into().unwrap_or(u32::MAX)
}
