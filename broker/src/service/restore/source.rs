//! Finds the source of a restore, and the topics that a request means.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::catalog::{Catalog, DerivedTopic, Origin, TopicDescription, TopicKind};
use busbar_proto::{ErrorCode, Reason, Refusal, TopicId, limits::TOPIC_NAME_BYTES_MAX, ops};

use super::{Report, incomplete};
use crate::{
    cluster::LocalNode,
    controller::remote::deleted_topics::{is_restorable, restorable_time},
    env::BucketError,
    remote::{BackupName, ClusterChoice, DIVERGED, Dir, SourceCluster, refusal},
};

/// The cluster that a restore reads.
pub(super) struct Source {
    pub(super) dir: Dir,
    pub(super) catalog: Catalog,
    /// The topics that are asked for.
    pub(super) topics: Vec<SourceTopic>,
}

pub(super) struct SourceTopic {
    pub(super) id: TopicId,
    pub(super) description: TopicDescription,
    /// Whether the request names it. The request fails if such a topic can't be restored.
    pub(super) is_named: bool,
}

impl Source {
    pub(super) async fn find(
        node: &LocalNode,
        request: &ops::RestoreRequest,
        target: &Catalog,
        report: &mut Report,
    ) -> Result<Self, Refusal> {
        let cluster = find_cluster(node, request, target).await?;
        let (catalog, written_ms) = cluster.require_catalog()?.clone();
        report.source = cluster.dir.to_string();
        report.cluster_id = catalog.incarnation().unwrap_or_default().to_owned();
        report.catalog_written_at_ms = written_ms;
        for damage in &cluster.catalog.damage {
            incomplete(report, format!("{damage}; an older backup is used"));
        }
        let topics = if request.deleted {
            deleted_topics(node, &catalog, &request.topics)?
        } else {
            request.topics.iter().try_for_each(|name| cluster.require_topic(name))?;
            existing_topics(&catalog, &request.topics)
        };
        let source = Self { dir: cluster.dir, catalog, topics };
        if request.topics.is_empty() {
            source.report_left_out(report).await.map_err(|error| refusal(&error))?;
        }
        Ok(source)
    }

    pub(super) fn origin_of(&self, topic: TopicId) -> Origin {
        let at = self.dir.source();
        let cluster = self.catalog.incarnation().unwrap_or_default().to_owned();
        Origin { url: at.url.clone(), path: at.path.clone(), cluster, topic }
    }

    /// Names what the bucket has beside the history of its newest catalog.
    async fn report_left_out(&self, report: &mut Report) -> Result<(), BucketError> {
        let diverged = self.dir.join(DIVERGED).catalog();
        if let Some(name) = diverged.names::<BackupName>().await?.last() {
            let kept = diverged.join(name);
            incomplete(
                report,
                format!("{kept} has the topics, users and rules of another history, which are left out"),
            );
        }
        let deleted = self.catalog.deleted_topics();
        let is_known = |id| self.catalog.topics().by_id(id).is_some() || deleted.version_of(id).is_some();
        for name in self.dir.topics().list_dirs().await? {
            if name.parse().is_ok_and(|id| !is_known(id)) {
                let warning = format!(
                    "{} is of a topic that the catalog's backup lacks, and is left out; `busbar log export --remote \
                     URL --topic {name}` prints its records",
                    self.dir.topics().join(&name)
                );
                incomplete(report, warning);
            }
        }
        Ok(())
    }
}

async fn find_cluster(
    node: &LocalNode,
    request: &ops::RestoreRequest,
    own: &Catalog,
) -> Result<SourceCluster, Refusal> {
    let now_ms = node.clock.unix_ms();
    let wanted = Some(request.cluster_id.as_str()).filter(|id| !id.is_empty());
    let is_own_url = request.url.is_empty() || node.config.remote.url.as_ref() == Some(&request.url);
    if request.deleted && is_own_url && wanted.is_none_or(|id| Some(id) == own.incarnation()) {
        return Ok(SourceCluster::own(node.remote_dir(), own.clone(), now_ms));
    }
    let choice = ClusterChoice { wanted, own: own.incarnation(), now_ms };
    SourceCluster::find(&node.remote.root(&request.url), choice).await
}

/// The topics with these `names`, or all. A topic comes with its dead letters, because its groups are past their records.
fn existing_topics(catalog: &Catalog, names: &[String]) -> Vec<SourceTopic> {
    let names: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    let mut topics = Vec::new();
    for topic in catalog.topics().iter().filter(|topic| topic.kind == TopicKind::Records) {
        let is_named = names.contains(topic.name.as_str());
        let has_dead_letters = topic.config.remote.is_enabled && has_dead_letters_of(topic.name.as_str(), &names);
        if names.is_empty() || is_named || has_dead_letters {
            topics.push(SourceTopic { id: topic.id, description: TopicDescription::of(topic), is_named });
        }
    }
    topics
}

fn has_dead_letters_of(name: &str, origins: &BTreeSet<&str>) -> bool {
    match DerivedTopic::of(name) {
        Some(DerivedTopic::DeadLetters { origin }) => origins.contains(origin),
        Some(DerivedTopic::Journal { origin }) => origins.contains(origin) || has_dead_letters_of(origin, origins),
        Some(DerivedTopic::Replies { .. }) | None => false,
    }
}

/// The deleted topics with these names or ids.
fn deleted_topics(node: &LocalNode, catalog: &Catalog, names: &[String]) -> Result<Vec<SourceTopic>, Refusal> {
    if names.is_empty() {
        return Err(Refusal::new(Reason::InvalidArgument, "name the deleted topics that are to be restored"));
    }
    let mut topics: Vec<SourceTopic> = Vec::new();
    for name in names {
        let id = find_deleted(node, catalog, name)?;
        let description = catalog.deleted_topics().restorable()[&id].description.clone();
        if topics.iter().all(|known| known.id != id) {
            topics.push(SourceTopic { id, description, is_named: true });
        }
    }
    Ok(topics)
}

fn find_deleted(node: &LocalNode, catalog: &Catalog, name: &str) -> Result<TopicId, Refusal> {
    let mut found: Vec<_> = catalog.deleted_topics().restorable().iter().collect();
    found.retain(|(id, topic)| topic.description.name.as_str() == name || id.to_string() == name);
    // Another cluster's directory has whatever that one has not deleted yet.
    if node.catalog.read(|own| own.incarnation() == catalog.incarnation()) {
        found.retain(|(_, topic)| is_restorable(node, topic));
    }
    let shown = &name[..name.floor_char_boundary(TOPIC_NAME_BYTES_MAX)];
    match found[..] {
        [(id, _)] => Ok(*id),
        [] => Err(ErrorCode::NotFound.refusal(format!(
            "no deleted topic '{shown}' can be restored: that needs remote storage and feature level 9, and ends {} \
             after the deletion",
            humantime::format_duration(restorable_time(node))
        ))),
        _ => {
            let now_ms = node.clock.unix_ms();
            found.sort_by_key(|(_, topic)| topic.deleted_ms.unwrap_or(now_ms));
            let choices = found.iter().take(20).map(|(id, topic)| {
                let age_ms = now_ms.saturating_sub(topic.deleted_ms.unwrap_or(now_ms)).max(0).unsigned_abs();
                format!("{id} (deleted {} ago)", humantime::format_duration(Duration::from_secs(age_ms / 1000)))
            });
            let choices = choices.collect::<Vec<_>>().join(", ");
            let message = format!("several topics '{shown}' were deleted; name one by its id: {choices}");
            Err(Refusal::new(Reason::InvalidArgument, message))
        }
    }
}
