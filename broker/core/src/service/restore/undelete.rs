//! Undeletes and purges the topics in the trash, for an administrator or for the principal that deleted them.
//!
//! An undelete is one command of the catalog. The topic keeps its id, its replicas and its groups' offsets.

use std::time::Duration;

use busbar_machine::catalog::{Access, Catalog, Command, NameChange, Role, TrashCommand, Trashed};
use busbar_macros::boxed;
use busbar_proto::{ErrorCode, Reason, Refusal, TopicId, limits::TOPIC_NAME_BYTES_MAX, ops};
use bytes::Bytes;

use super::{Report, RestoreHandler, source};
use crate::{
    cluster::{LocalNode, usage},
    controller::remote::deleted_topics::{Undeletable, undeletable},
    service::{
        RequestContext,
        audit::Changes,
        replica_states,
        trash::{Purge, family_of},
    },
};

/// How long this node waits to apply a change that the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(10);

impl RestoreHandler {
    /// Removes the topic with this name or id from the trash.
    #[boxed]
    pub async fn purge_deleted(
        &self,
        context: &RequestContext,
        topic: &str,
    ) -> Result<ops::PurgeDeletedResponse, Refusal> {
        let is_for_deleters = true;
        let deleter = self.authorize(context, is_for_deleters).await?;
        self.authorizer.catch_up().await?;

        let node = &self.node;
        let found = node.catalog.read(|catalog| {
            let trashed = undeletable(node, catalog, deleter.as_deref()).filter(|it| it.is_in_trash);
            choose(node, trashed, topic).map(|found| found.map(|it| it.id))
        })?;
        let family = found.map(|id| family_of(node, id)).unwrap_or_default();
        let Some(name) = family.first().map(|first| first.topic.name.to_string()) else {
            let shown = &topic[..topic.floor_char_boundary(TOPIC_NAME_BYTES_MAX)];
            return Err(ErrorCode::NotFound.refusal(format!("no topic '{shown}' is in the trash")));
        };
        // The principal may have lost the name since.
        self.authorizer.require(context, Access::DeleteTopic(&name)).await?;

        let mut changes = Changes::default();
        for trashed in &family {
            changes.set(&format!("{} id", trashed.topic.name), trashed.topic.id);
        }
        let purge = async { Purge::plan(node, family).await.submit(node).await };
        self.authorizer.audit().record_changes(context, ("topic.purge", name.as_str()), changes, purge).await
    }

    /// Undeletes those of the request's topics that are in the trash, and removes them from the request.
    #[boxed]
    pub(super) async fn undelete_from_trash(
        &self,
        context: &RequestContext,
        request: &mut ops::RestoreRequest,
        deleter: Option<&str>,
    ) -> Result<Report, Refusal> {
        let node = &self.node;
        let mut report = Report::default();
        if !node.catalog.read(|catalog| source::is_own_undelete(node, request, catalog)) {
            return Ok(report);
        }
        self.authorizer.catch_up().await?;

        // All names are looked up before anything changes.
        let (trashed, others) = node.catalog.read(|catalog| split(node, catalog, &request.topics, deleter))?;
        for root in &trashed {
            let name = if request.new_name.is_empty() { root.topic.name.as_str() } else { request.new_name.as_str() };
            // The name may have gone to another team since.
            if deleter.is_some() {
                self.authorizer.require(context, Access::DeleteTopic(name)).await?;
            }
            let resource = [root.topic.name.as_str(), request.new_name.as_str()].join(" ");
            let undelete = self.undelete(root, name, &mut report);
            self.authorizer.audit().record(context, "restore", resource.trim_end(), undelete).await?;
        }

        report.source = "the trash".to_owned();
        report.cluster_id = node.catalog.read(|catalog| catalog.incarnation().unwrap_or_default().to_owned());
        report.now_ms = node.clock.unix_ms();
        report.is_complete = true;
        report.complete_until_ms = report.now_ms;
        request.topics = others;
        Ok(report)
    }

    pub(super) async fn undelete(&self, root: &Trashed, name: &str, report: &mut Report) -> Result<(), Refusal> {
        let node = &self.node;
        let id = root.topic.id;
        let changes = node.catalog.read(|catalog| catalog.check_undelete(id, root.version, name))?;
        self.check_quota(&changes).await?;
        node.catalog.submit(command(node, root, name)).await.map(drop)?;
        node.catalog.wait_until(APPLIED_WAIT, |catalog| catalog.topics().by_id(id).is_some()).await;

        for NameChange { id, to, .. } in &changes {
            let mut topic = ops::RestoredTopic::default();
            topic.name = to.to_string();
            topic.topic_id = Bytes::copy_from_slice(id.as_bytes());
            topic.set_status(ops::restored_topic::Status::Undeleted);
            topic.replicas = node.catalog.read(|all| all.topics().by_id(*id).map_or(0, |it| all.replicas_of(it)));
            for state in replica_states::gather(node, Some(*id)).await.states.into_values() {
                let mut partition = ops::RestoredPartition::default();
                partition.partition = state.partition;
                partition.start_offset = state.log_start;
                partition.end_offset = state.high_watermark;
                partition.source_end_offset = Some(state.high_watermark);
                topic.partitions.push(partition);
            }
            report.topics.push(topic);
        }
        report.warnings.extend(node.catalog.read(|catalog| deleted_letters(node, catalog, id, name)));
        Ok(())
    }

    /// Checks that the storage quotas have room for the topics' bytes. The catalog's leader checks their partitions.
    async fn check_quota(&self, changes: &[NameChange]) -> Result<(), Refusal> {
        let node = &self.node;
        let has_quota = |catalog: &Catalog| {
            changes.iter().any(|change| catalog.policies().active().storage_quota_of(change.to.as_str()).is_some())
        };
        if !node.catalog.read(has_quota) {
            return Ok(());
        }

        let (sizes, _) = usage::gather(node, &node.unreachable_nodes()).await;
        node.catalog.read(|catalog| {
            let mut copies = Vec::new();
            for NameChange { id, to, .. } in changes {
                let groups = catalog.topics().stored_by_id(*id).into_iter().flat_map(|topic| topic.groups());
                let measured = groups.filter_map(|group| sizes.groups.get(&group));
                copies.push((to.as_str(), measured.flat_map(|group| group.bytes_on.values()).sum::<u64>()));
            }
            node.catalog.storage_quotas.check_copies(catalog, &copies)
        })
    }
}

/// The command that takes `root` out of the trash as `name`.
pub(super) fn command(node: &LocalNode, root: &Trashed, name: &str) -> Command {
    Command::Trash(TrashCommand::Undelete {
        id: root.topic.id,
        version: root.version,
        name: name.to_owned(),
        unreachable: node.unreachable_nodes(),
        node_replicas_max: node.config.limits.replicas_max,
    })
}

/// The topics in the trash that `names` mean, and the names that are left for the bucket.
fn split(
    node: &LocalNode,
    catalog: &Catalog,
    names: &[String],
    deleter: Option<&str>,
) -> Result<(Vec<Trashed>, Vec<String>), Refusal> {
    let trash = catalog.topics().trash();
    let mut roots: Vec<Trashed> = Vec::new();
    let mut unknown = Vec::new();
    let mut others = Vec::new();
    for name in names {
        match choose(node, undeletable(node, catalog, deleter), name)? {
            Some(found) if !found.is_in_trash => others.push(name.clone()),
            Some(found) if roots.iter().all(|root| root.topic.id != found.id) => {
                roots.extend(trash.get(&found.id).cloned())
            }
            Some(_) => {}
            None => unknown.push(name),
        }
    }

    for name in unknown {
        let visible =
            trash.values().filter(|it| !it.is_root() && deleter.is_none_or(|deleter| it.deleted_by == deleter));
        let owners = visible.filter(|it| is_named(it.topic.id, it.topic.name.as_str(), name)).map(|it| it.deleted_with);
        let owners: Vec<TopicId> = owners.collect();
        if roots.iter().any(|root| owners.contains(&root.topic.id)) {
            continue;
        }
        let Some(owner) = owners.first().and_then(|id| trash.get(id)) else {
            return Err(source::not_deleted(node, name));
        };
        let message = format!("topic '{name}' was deleted with '{}', and comes back with that topic", owner.topic.name);
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }
    Ok((roots, others))
}

fn is_named(id: TopicId, name: &str, wanted: &str) -> bool {
    name == wanted || id.to_string() == wanted
}

/// The one of `deleted` that has this name or id.
fn choose<'a>(
    node: &LocalNode,
    deleted: impl Iterator<Item = Undeletable<'a>>,
    name: &str,
) -> Result<Option<Undeletable<'a>>, Refusal> {
    let mut found: Vec<_> = deleted.filter(|it| is_named(it.id, it.name.as_str(), name)).collect();
    if found.len() > 1 {
        return Err(source::ambiguous(node, name, found.iter().map(|it| (it.deleted_ms, it.id)).collect()));
    }
    Ok(found.pop())
}

/// Names the dead-letter topics of an undeleted topic that were deleted by themselves. Its groups are past their records.
fn deleted_letters(node: &LocalNode, catalog: &Catalog, owner: TopicId, name: &str) -> Vec<String> {
    let holds_letters = |id: TopicId| {
        let mut links = catalog.topics().ownership().links_of(id).iter();
        links.any(|link| link.role == Role::DeadLetters && link.owner == Some(owner))
    };
    let warning = |letters: Undeletable<'_>| {
        format!("dead letters of {name} were deleted with topic {}, which can be undeleted by itself", letters.name)
    };
    undeletable(node, catalog, None).filter(|it| holds_letters(it.id)).map(warning).collect()
}
