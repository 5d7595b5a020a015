//! Plans the topics of a restore, from the source's catalog, manifests and offsets. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::{
    catalog::{
        Catalog, Command, Origin, PartitionSet, Pin, RemoteConfig, RestoreCommand, RestoredTopic, Topic, TopicConfig,
        TopicKind,
    },
    group::{PartitionKey, SavedGroup},
};
use busbar_proto::{
    PartitionId, ProducerId, Reason, Refusal, TopicId,
    ops::{self, restored_topic::Status},
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};

use super::{count, skip};
use crate::{
    cluster::{LocalNode, placement::avoided_nodes},
    env::BucketError,
    remote::{
        Dir, MANIFESTS, SourceCluster, Tree, newest_tree,
        offsets::{Targets, fit},
        refusal, visit_groups,
    },
};

/// Retention by age pauses this long, so that it does not delete an old backup at once.
const RETENTION_PAUSE_MS: i64 = 24 * 3_600_000;
/// The source may have given out producer ids after its last backup.
const PRODUCER_ID_GAP: i64 = 1 << 30;
/// The manifests that are read at once.
const MANIFESTS_MAX: usize = 16;
/// The warnings in a report.
const WARNINGS_MAX: usize = 100;

pub(super) struct PlannedTopic {
    /// Its id here.
    pub(super) id: TopicId,
    source_id: TopicId,
    /// `None` if an earlier restore has created it.
    pub(super) wanted: Option<RestoredTopic>,
    pub(super) pins: BTreeMap<PartitionId, Pin>,
    pub(super) report: ops::RestoredTopic,
}

impl PlannedTopic {
    pub(super) fn start(&self) -> Option<Command> {
        Some(Command::Restore(RestoreCommand::Start(Box::new(self.wanted.clone()?))))
    }

    pub(super) fn needs_shards(&self) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| wanted.offset_backups > 0)
    }

    pub(super) fn set_id(&mut self, id: TopicId) {
        (self.id, self.report.topic_id) = (id, Bytes::copy_from_slice(id.as_bytes()));
    }

    fn new(source: &Topic, id: TopicId, config: &TopicConfig, status: Status) -> Self {
        let mut report = ops::RestoredTopic::default();
        (report.name, report.status, report.replicas) = (source.name.to_string(), status.into(), config.replicas);
        report.reads_source = config.remote.is_restoring && config.remote.is_enabled && !config.cleanup.compacts();
        report.expires_from_ms = config.remote.expires_from_ms.unwrap_or_default();
        let mut planned = Self { id, source_id: source.id, wanted: None, pins: BTreeMap::new(), report };
        planned.set_id(id);
        planned
    }
}

/// Plans the topics with these `names`, or all.
pub(super) async fn plan(
    node: &LocalNode,
    source: &SourceCluster,
    target: &Catalog,
    names: &[String],
    report: &mut ops::StartRestoreResponse,
) -> Result<Vec<PlannedTopic>, Refusal> {
    for name in names {
        source.require_topic(name)?;
    }
    let (dir, (theirs, _)) = (&source.dir, source.require_catalog()?);
    let (names, mut planned, mut left_out) =
        (names.iter().map(String::as_str).collect::<BTreeSet<_>>(), Vec::new(), BTreeMap::new());
    let is_wanted = |topic: &&Topic| names.is_empty() || names.contains(topic.name.as_str());
    let wanted = || theirs.topics().iter().filter(|topic| topic.kind == TopicKind::Records).filter(is_wanted);
    for topic in wanted() {
        match plan_topic(node, (dir, theirs), target, topic) {
            Ok(topic) => planned.push(topic),
            Err(reason) => drop(left_out.insert(topic.id, reason)),
        }
    }
    let mut targets = read_manifests((dir, theirs), target, &mut planned, &mut left_out, report).await?;
    for (topic, reason) in wanted().filter_map(|topic| Some((topic, left_out.get(&topic.id)?))) {
        if !names.is_empty() {
            let message = format!("topic '{}' can't be restored: {reason}", topic.name);
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }
        report.is_complete &= !topic.config.remote.is_enabled;
        skip(report, "topic", &topic.name, reason);
    }
    planned.retain(|topic| !left_out.contains_key(&topic.source_id));
    targets.retain(|key, _| !left_out.contains_key(&key.topic));
    if !targets.is_empty() {
        read_offsets((dir, theirs), &targets, &mut planned, report).await?;
    }
    if report.warnings.len() > WARNINGS_MAX {
        let more = report.warnings.drain(WARNINGS_MAX..).count();
        report.warnings.push(format!("{more} more warnings: see `busbar log verify --remote`"));
    }
    Ok(planned)
}

/// The error is why the topic is left out.
fn plan_topic(
    node: &LocalNode,
    (dir, theirs): (&Dir, &Catalog),
    target: &Catalog,
    topic: &Topic,
) -> Result<PlannedTopic, String> {
    let (url, path) = (dir.source().url.clone(), dir.source().path.clone());
    let origin = Origin { url, path, cluster: theirs.incarnation().unwrap_or_default().to_owned(), topic: topic.id };
    if let Some(known) = target.topics().by_name(topic.name.as_str()) {
        if !target.restores().origin(known.id).is_some_and(|known| known.is_same(&origin)) {
            return Err("this cluster has another topic of that name; delete that one to restore it".to_owned());
        }
        let begun = target.restores().origin(known.id).filter(|it| known.config.remote.is_restoring && **it != origin);
        if let Some(Origin { url, .. }) = begun {
            return Err(format!("it is being restored from {url}; delete it to restore it from here"));
        }
        let status = if known.config.remote.is_restoring { Status::Continued } else { Status::AlreadyRestored };
        return Ok(PlannedTopic::new(topic, known.id, &known.config, status));
    }
    if let Some(Origin { url, cluster, .. }) =
        theirs.restores().origin(topic.id).filter(|_| topic.config.remote.is_restoring)
    {
        return Err(format!("the source was still restoring it; restore it from cluster {cluster} in {url}"));
    }
    let (mut config, mut properties, has_records) =
        (topic.config, topic.properties.clone(), topic.config.remote.is_enabled);
    let nodes = count(target.nodes().iter().filter(|node| !node.draining));
    config.replicas = config.replicas.min(nodes.max(1));
    if node.config.remote.url.is_none() {
        // The log gets gaps where the bucket has no aborted records.
        (config.remote, config.was_compacted) = (RemoteConfig::default(), config.was_compacted || has_records);
        properties.remove("remote.storage.enable");
    }
    config.remote.is_restoring = has_records;
    config.remote.expires_from_ms = has_records.then(|| node.clock.unix_ms().saturating_add(RETENTION_PAUSE_MS));
    let (id, status) = (TopicId::from_bytes(rand::random()), if has_records { Status::Started } else { Status::Empty });
    let wanted = RestoredTopic {
        name: topic.name.to_string(),
        id,
        origin,
        config,
        properties,
        layout: RestoredTopic::layout_of(topic),
        offset_backups: 0,
        producer_floor: ProducerId::new(theirs.producers().next_id().get().saturating_add(PRODUCER_ID_GAP)),
        unreachable: avoided_nodes(node, config.replicas),
        node_replicas_max: node.config.limits.replicas_max,
    };
    Ok(PlannedTopic { wanted: Some(wanted), ..PlannedTopic::new(topic, id, &config, status) })
}

/// One Raft group of the source, as it will be restored.
struct PinnedSet {
    pin: Pin,
    partitions: Vec<ops::RestoredPartition>,
    warnings: Vec<String>,
}

/// Pins the Raft groups of the topics that get records. `left_out` gets the damage of those that can't.
async fn read_manifests(
    (dir, theirs): (&Dir, &Catalog),
    target: &Catalog,
    planned: &mut [PlannedTopic],
    left_out: &mut BTreeMap<TopicId, String>,
    report: &mut ops::StartRestoreResponse,
) -> Result<Targets, Refusal> {
    let mut reads = Vec::new();
    for (at, topic) in planned.iter().enumerate() {
        let gets_records = matches!(topic.report.status(), Status::Started | Status::Continued);
        let Some(source) = theirs.topics().by_id(topic.source_id).filter(|_| gets_records) else { continue };
        let progress = target.restores().running().get(&topic.id);
        // The source may have grown since the restore began.
        let partitions = target.topics().by_id(topic.id).map_or(u32::MAX, Topic::partition_count);
        for set in theirs.placement().sets_of(source).filter(|set| set.partition.get() < partitions) {
            let pinned = progress.and_then(|progress| progress.pins.get(&set.partition));
            reads.push(pin_set(dir, theirs, set, pinned).map(move |result| (at, set, result)).boxed());
        }
    }
    let (mut results, mut targets) = (stream::iter(reads).buffered(MANIFESTS_MAX), Targets::new());
    while let Some((at, set, result)) = results.next().await {
        let (topic, PinnedSet { pin, partitions, warnings }) = match result {
            Ok(pinned) => (&mut planned[at], pinned),
            Err(outage @ BucketError::Unavailable(_)) => return Err(refusal(&outage)),
            Err(damage) => {
                left_out.entry(set.topic).or_insert(damage.to_string());
                continue;
            }
        };
        targets.extend(set.members().zip(pin.offsets()).map(|(partition, range)| {
            (PartitionKey { topic: set.topic, partition }, (PartitionKey { topic: topic.id, partition }, range))
        }));
        report.is_complete &= pin.manifest().is_some();
        report.warnings.extend(warnings);
        topic.pins.insert(set.partition, pin);
        topic.report.partitions.extend(partitions);
    }
    planned.iter_mut().for_each(|topic| topic.report.partitions.sort_by_key(|partition| partition.partition));
    Ok(targets)
}

async fn pin_set(
    dir: &Dir,
    theirs: &Catalog,
    set: &PartitionSet,
    pinned: Option<&Pin>,
) -> Result<PinnedSet, BucketError> {
    let (dir, name, mut warnings) = (dir.topic(set.topic).set(set.partition), set.name(theirs.topics()), Vec::new());
    let tree = match pinned.map(Pin::manifest) {
        // It is needed only for the times in the report.
        Some(Some(id)) => Tree::open(&dir, MANIFESTS, id).await.ok(),
        Some(None) => None,
        None => newest_readable(&dir, &mut warnings).await?,
    };
    let manifest = tree.as_ref().map(Tree::manifest);
    let offsets = set.members().map(|partition| manifest.map(|it| it.offsets_of(partition)).unwrap_or_default());
    let pin = pinned.cloned().unwrap_or_else(|| Pin::new(manifest.map(|manifest| manifest.id), offsets));
    if pin.manifest().is_none() {
        warnings.push(format!("{name} has no manifest in {dir}, so it is restored empty"));
    }
    let mut partitions = Vec::new();
    for (partition, range) in set.members().zip(pin.offsets()) {
        let mut entry = ops::RestoredPartition::default();
        (entry.partition, entry.start_offset, entry.end_offset) = (partition.get(), range.start.get(), range.end.get());
        entry.newest_record_at_ms = manifest.and_then(|it| it.last_append_ms(partition)).unwrap_or_default();
        entry.manifest_written_at_ms = manifest.map_or(0, |manifest| manifest.written_ms);
        partitions.push(entry);
    }
    Ok(PinnedSet { pin, partitions, warnings })
}

async fn newest_readable(dir: &Dir, warnings: &mut Vec<String>) -> Result<Option<Tree>, BucketError> {
    let newest = newest_tree(dir).await?;
    let Some(tree) = newest.found else { return newest.damage.into_iter().next().map_or(Ok(None), Err) };
    warnings.extend(newest.damage.iter().map(|damage| format!("{damage}; an older manifest is used")));
    // A source that was itself restored may still need the bucket that it came from.
    let manifest = tree.manifest();
    if let Some(root) = manifest.roots.iter().find(|root| root.place.source > 0 && manifest.needs(root)) {
        tree.children(root).await?;
    }
    Ok(Some(tree))
}

/// Finds the groups that have offsets in the planned topics.
async fn read_offsets(
    (dir, theirs): (&Dir, &Catalog),
    targets: &Targets,
    planned: &mut [PlannedTopic],
    report: &mut ops::StartRestoreResponse,
) -> Result<(), Refusal> {
    let (mut topics, groups) = (BTreeSet::new(), &mut report.groups);
    let add = |group: SavedGroup| {
        let ((group, clamped), mut entry) = (fit(group, targets), ops::RestoredGroup::default());
        topics.extend(group.offsets.keys().map(|key| key.topic));
        (entry.name, entry.partitions, entry.clamped_partitions) =
            (group.name.to_string(), count(&group.offsets), clamped);
        groups.extend((entry.partitions > 0).then_some(entry));
    };
    let mut shards: BTreeMap<_, _> =
        visit_groups(dir, add).await.map_err(|error| refusal(&error))?.into_iter().collect();
    let readable = count(shards.values().filter(|shard| shard.found.is_some()));
    report.groups.sort_by(|a, b| a.name.cmp(&b.name));
    for shard in 0..theirs.topics().groups_topic().map_or(0, Topic::partition_count) {
        let (found, damage) = shards.remove(&shard.to_string()).map(|it| (it.found, it.damage)).unwrap_or_default();
        let outcome = if found.is_some() { "an older backup is used" } else { "its groups have no offsets" };
        report.warnings.extend(damage.iter().map(|damage| format!("{damage}; {outcome}")));
        if found.is_none() && damage.is_empty() {
            report.warnings.push(format!("shard {shard} has no backup in {}; {outcome}", dir.groups()));
        }
        report.is_complete &= found.is_some();
    }
    for wanted in planned.iter_mut().filter_map(|topic| topic.wanted.as_mut()) {
        wanted.offset_backups = if topics.contains(&wanted.id) { readable } else { 0 };
    }
    Ok(())
}
