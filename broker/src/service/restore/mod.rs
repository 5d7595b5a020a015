//! Restores from the bucket of another cluster. A request creates the topics and copies the rest of the catalog. The
//! leaders then bring in records and offsets (`controller/remote/restore.rs`).
//!
//! | file | contents |
//! |---|---|
//! | `topics` | reads the source's manifests and offsets, and plans the topics |
//! | `settings` | plans the users, rules, configs and policies |
//!
//! Invariant: every command is tried on a copy of the catalog before the first one is submitted. Each can be repeated.

mod settings;
mod topics;

use std::{collections::BTreeMap, sync::Arc};

use busbar_machine::catalog::{Access, Catalog, Command, FeatureLevel, Outcome, Pin, RestoreCommand};
use busbar_proto::{PartitionId, Reason, Refusal, TopicId, ops};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use tokio::sync::{Mutex, oneshot};

use self::{settings::Settings, topics::PlannedTopic};
use super::{RequestContext, authorization::Authorizer, groups::router::ShardRouter};
use crate::{
    cluster::{COMMAND_BYTES_MAX, LocalNode, placement::wait_for_racks},
    controller::remote::restore::source_dir,
    remote::{ClusterChoice, SourceCluster},
};

const URL_BYTES_MAX: usize = 512;
/// The commands in flight.
const COMMANDS_MAX: usize = 8;
/// What a pin takes in a command at most, for itself and for each partition.
const PIN_BYTES: usize = 96;
const PIN_PARTITION_BYTES: usize = 44;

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
        request: ops::StartRestoreRequest,
    ) -> BoxFuture<'static, Result<ops::StartRestoreResponse, Refusal>> {
        let (this, context) = (self.clone(), context.clone());
        Box::pin(async move {
            this.authorizer.require(&context, Access::Admin).await?;
            // An invalid URL is neither audited nor repeated, because it may have a secret.
            check_url(&this.node, &request.url)?;
            let (turn, (sender, result)) = (this.turn.clone().lock_owned().await, oneshot::channel());
            this.node.tasks.clone().spawn("restore", async move {
                let resource = [&request.url, &request.cluster_id].into_iter().chain(&request.topics);
                let resource = resource.filter(|part| !part.is_empty()).cloned().collect::<Vec<_>>().join(" ");
                let restore = this.restore(&context, &request).boxed();
                drop((
                    sender.send(this.authorizer.audit().record(&context, "restore", &resource, restore).await),
                    turn,
                ));
            });
            result.await.unwrap_or_else(|_| Err(Refusal::new(Reason::ShuttingDown, "the node is stopping")))
        })
    }

    /// The topics that are being restored.
    pub async fn list(&self, context: &RequestContext) -> Result<ops::ListRestoresResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        let mut response = ops::ListRestoresResponse::default();
        self.node.catalog.read(|catalog| {
            for (id, progress) in catalog.restores().running() {
                let Some((topic, origin)) = catalog.topics().by_id(*id).zip(catalog.restores().origin(*id)) else {
                    continue;
                };
                let mut entry = ops::RunningRestore::default();
                (entry.topic, entry.topic_id) = (topic.name.to_string(), Bytes::copy_from_slice(id.as_bytes()));
                (entry.source, entry.raft_groups) = (source_dir(&self.node, origin).to_string(), count(topic.groups()));
                (entry.raft_groups_left, entry.shards_left) =
                    (count(&progress.sets_left), count(&progress.shards_left));
                entry.failure = progress.failure.clone().unwrap_or_default();
                entry.is_interrupted = !progress.is_pinned();
                response.restores.push(entry);
            }
        });
        response.restores.sort_by(|a, b| a.topic.cmp(&b.topic));
        Ok(response)
    }

    async fn restore(
        &self,
        context: &RequestContext,
        request: &ops::StartRestoreRequest,
    ) -> Result<ops::StartRestoreResponse, Refusal> {
        let node = &self.node;
        node.catalog.require_level(FeatureLevel::V8).await?;
        wait_for_racks(node).await;
        self.authorizer.catch_up().await?;
        let (target, now_ms) = (node.catalog.read(Catalog::clone), node.clock.unix_ms());
        let wanted = Some(request.cluster_id.as_str()).filter(|id| !id.is_empty());
        let choice = ClusterChoice { wanted, own: target.incarnation(), now_ms };
        let source = SourceCluster::find(&node.remote.root(&request.url), choice).await?;
        let (theirs, written_ms) = source.require_catalog()?;
        let mut report = ops::StartRestoreResponse::default();
        (report.source, report.cluster_id) = (source.dir.to_string(), theirs.incarnation().unwrap_or_default().into());
        (report.catalog_written_at_ms, report.now_ms, report.is_complete) = (*written_ms, now_ms, true);
        report.warnings.extend(source.catalog.damage.iter().map(|damage| format!("{damage}; an older backup is used")));
        let mut topics = topics::plan(node, &source, &target, &request.topics, &mut report).await?;
        let starts: Vec<Command> = topics.iter().filter_map(PlannedTopic::start).collect();
        let mut adds_settings = request.topics.is_empty();
        // They may have been revoked here since.
        if adds_settings && target.restores().has_settings_of(&report.cluster_id) {
            skip(&mut report, "settings", "(users, ACLs, configs and policies)", "an earlier restore has added them");
            adds_settings = false;
        }
        let finish = RestoreCommand::FinishSettings { cluster: report.cluster_id.clone() };
        let finish = adds_settings.then_some(Command::Restore(finish));
        let (whole, context) = (adds_settings.then(|| theirs.clone()), context.clone());
        let is_admin = node.config.security.admins.iter().any(|admin| admin == context.caller.principal());
        let checked = node.tasks.spawn_blocking(move || {
            let mut trial = Trial { catalog: target, report };
            starts.iter().try_for_each(|start| trial.apply(start))?;
            let caller = (!is_admin).then(|| context.requester());
            let settings = whole.map(|theirs| Settings::plan(&mut trial, &theirs, caller)).transpose()?;
            Ok::<_, Refusal>((settings.unwrap_or_default(), trial.report))
        });
        let (settings, mut report) = checked.await.map_err(|it| Refusal::new(Reason::Internal, it.to_string()))??;
        self.submit(&mut topics, settings, finish).await.map_err(|refusal| Refusal {
            message: format!("the restore is incomplete, and continues if it is run again: {}", refusal.message),
            ..refusal
        })?;
        self.authorizer.catch_up().await?;
        report.topics = topics.into_iter().map(|topic| topic.report).collect();
        Ok(report)
    }

    /// Nothing is restored without its pin. So the pins come last, and no topic serves before its rules and policies.
    async fn submit(
        &self,
        topics: &mut [PlannedTopic],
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
    report: ops::StartRestoreResponse,
}

impl Trial {
    fn apply(&mut self, command: &Command) -> Result<(), Refusal> {
        if command.encode().len() > COMMAND_BYTES_MAX {
            return Err(Refusal::new(Reason::LimitReached, "an item of the source is too large for the catalog"));
        }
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

fn pin_commands(topic: TopicId, pins: &BTreeMap<PartitionId, Pin>) -> Vec<Command> {
    let largest = pins.values().map(|pin| PIN_BYTES + pin.offsets().len() * PIN_PARTITION_BYTES).max();
    let pins: Vec<_> = pins.clone().into_iter().collect();
    let command = |some: &[_]| Command::Restore(RestoreCommand::Pin { topic, pins: some.iter().cloned().collect() });
    pins.chunks((COMMAND_BYTES_MAX / 2 / largest.unwrap_or(PIN_BYTES)).max(1)).map(command).collect()
}

fn skip(report: &mut ops::StartRestoreResponse, kind: &str, name: impl ToString, reason: impl ToString) {
    let mut item = ops::SkippedItem::default();
    (item.kind, item.name, item.reason) = (kind.to_owned(), name.to_string(), reason.to_string());
    report.skipped.push(item);
}

fn count(items: impl IntoIterator) -> u32 {
    items.into_iter().count().try_into().unwrap_or(u32::MAX)
}
