//! Plans the topics of a restore, from the source's catalog, manifests and offsets. It changes nothing.
//!
//! `target` is this cluster's catalog.

use std::collections::BTreeMap;

use busbar_machine::{
    catalog::{
        Catalog, Command, ObjectCheck, Origin, Pin, RESTORE_CAUSE_BYTES_MAX, RemoteConfig, RestoreCommand,
        RestoredTopic, Topic, TopicConfig,
    },
    group::PartitionKey,
};
use busbar_proto::{
    Offset, PartitionId, ProducerId, Reason, Refusal, TopicId,
    ops::{self, restored_topic::Status},
    topic_configs::{BACKUP, REMOTE_STORAGE},
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};

use super::{
    Report,
    comparison::Comparison,
    count, incomplete, offsets,
    records::{PinnedSet, SourceSet},
    skip,
    source::{Source, SourceTopic},
    source_ends::SourceEnds,
};
use crate::{
    cluster::{LocalNode, placement::avoided_nodes},
    env::BucketError,
    remote::{offsets::Targets, refusal},
    service::topic_configs::with_default_backup,
};

/// Retention by age pauses this long, so that it does not delete an old backup at once.
const RETENTION_PAUSE_MS: i64 = 24 * 3_600_000;
/// The source may have given out producer ids after its last backup.
const PRODUCER_ID_GAP: i64 = 1 << 30;
/// The Raft groups that are checked at once. To check its contents, each holds an object in memory.
const SETS_MAX: usize = 16;
const READ_SETS_MAX: usize = 4;

pub(super) struct PlannedTopic {
    /// The topic's id in this cluster.
    pub(super) id: TopicId,
    /// The topic to create; `None` if an earlier restore has created the topic.
    pub(super) wanted: Option<RestoredTopic>,
    pub(super) pins: BTreeMap<PartitionId, Pin>,
    /// The topic's id in the source; `None` unless the topic gets records.
    pub(super) source: Option<TopicId>,
    /// The pinned end of each partition that gets records.
    ends: BTreeMap<PartitionId, Offset>,
    pub(super) report: ops::RestoredTopic,
    /// The bytes that the restore copies to the nodes' disks.
    pub(super) local_bytes: u64,
    /// The topic's partitions that get records.
    targets: Targets,
    /// What the topic's Raft groups lack.
    warnings: Vec<String>,
}

impl PlannedTopic {
    pub(super) fn start(&self) -> Option<Command> {
        Some(Command::Restore(RestoreCommand::Start(Box::new(self.wanted.clone()?))))
    }

    pub(super) fn needs_shards(&self) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| wanted.offset_backups > 0)
    }

    /// The offset below which a partition gets the source's records.
    pub(super) fn end_of(&self, partition: PartitionId) -> Offset {
        self.ends.get(&partition).copied().unwrap_or_default()
    }

    pub(super) fn set_id(&mut self, id: TopicId) {
        self.id = id;
        self.report.topic_id = Bytes::copy_from_slice(id.as_bytes());
    }

    fn new(name: &str, id: TopicId, config: &TopicConfig, status: Status) -> Self {
        let mut report = ops::RestoredTopic::default();
        report.name = name.to_owned();
        report.status = status.into();
        report.replicas = config.replicas;
        report.reads_source = config.remote.is_restoring && config.moves_records_to_bucket();
        report.expires_from_ms = config.remote.expires_from_ms.unwrap_or_default();
        let mut planned = Self {
            id,
            wanted: None,
            pins: BTreeMap::new(),
            source: None,
            ends: BTreeMap::new(),
            report,
            local_bytes: 0,
            targets: Targets::new(),
            warnings: Vec::new(),
        };
        planned.set_id(id);
        planned
    }

    fn add_set(&mut self, source: TopicId, members: &[PartitionId], pinned: PinnedSet) {
        self.report.partitions.extend(pinned.partitions);
        if self.report.status() == Status::AlreadyRestored {
            return;
        }

        self.source = Some(source);
        for (&partition, range) in members.iter().zip(pinned.pin.offsets()) {
            self.ends.insert(partition, range.end);
            let here = PartitionKey { topic: self.id, partition };
            self.targets.insert(PartitionKey { topic: source, partition }, (here, range));
        }
        if !self.report.reads_source {
            let copies = pinned.bytes.saturating_mul(self.report.replicas.into());
            self.local_bytes = self.local_bytes.saturating_add(copies);
        }
        self.pins.insert(members[0], pinned.pin);
        self.warnings.extend(pinned.warnings);
    }

    /// Has the catalog remember what the topic lacks. A later request leaves the topic as it is, and can't tell that
    /// from the source, which may be repaired by then.
    fn keep_findings(&mut self, offset_warnings: &[String]) {
        if let Some(wanted) = self.wanted.as_mut().filter(|wanted| wanted.config.remote.is_restoring) {
            wanted.findings = summary(&self.warnings).into_iter().chain(summary(offset_warnings)).collect();
        }
    }
}

/// The first warning and the number of the others, because the catalog holds this for each topic.
pub(super) fn summary(warnings: &[String]) -> Option<String> {
    let (first, others) = warnings.split_first()?;
    let first = &first[..first.floor_char_boundary(RESTORE_CAUSE_BYTES_MAX)];
    Some(if others.is_empty() { first.to_owned() } else { format!("{first} (and {} more)", others.len()) })
}

/// A topic's plan, or why it is left out.
type Plan = Result<PlannedTopic, String>;

/// Plans the topics that the request asks for.
pub(super) async fn plan(
    node: &LocalNode,
    source: &Source,
    target: &Catalog,
    request: &ops::RestoreRequest,
    report: &mut Report,
) -> Result<Vec<PlannedTopic>, Refusal> {
    // The ends are read before the manifests, which gives a running source the most time to reach them.
    let ends = SourceEnds::read(source, target, report).await.map_err(|outage| refusal(&outage))?;
    let mut plans: Vec<Plan> = source.topics.iter().map(|topic| plan_topic(node, source, target, topic)).collect();
    pin_records(source, target, request, &mut plans, report).await.map_err(|outage| refusal(&outage))?;

    let mut planned = Vec::new();
    let mut replica_warnings = Vec::new();
    let mut without_backup = Vec::new();
    for (topic, plan) in source.topics.iter().zip(plans) {
        let name = &topic.description.name;
        match plan {
            Ok(plan) => {
                warn_of_gaps(target, topic, &plan, report);
                warn_of_fewer_replicas(topic, &plan, &mut replica_warnings);
                planned.push(plan);
                let topics = source.catalog.topics();
                if topics.by_id(topic.id).is_some_and(|known| topics.lacks_backup(known)) {
                    without_backup
                        .push(format!("topic {name} had no backup, and had not opted out: its records are lost"));
                }
            }
            Err(reason) if topic.is_named => {
                return Err(Refusal::new(
                    Reason::FailedPrecondition,
                    format!("topic '{name}' can't be restored: {reason}"),
                ));
            }
            Err(reason) => {
                // Only a topic with remote storage has records that the restore now lacks.
                if topic.description.config.remote.is_enabled {
                    report.is_complete = false;
                }
                skip(report, "topic", name, reason);
            }
        }
    }

    if let Some(warning) = summary(&without_backup) {
        incomplete(report, warning);
    }

    // Choose the backups of the groups' offsets for all partitions that get records.
    let mut targets = Targets::new();
    for topic in &mut planned {
        targets.append(&mut topic.targets);
    }
    let first_offset_warning = report.warnings.len();
    if !targets.is_empty() {
        let mut wanted: Vec<_> = planned.iter_mut().filter_map(|topic| topic.wanted.as_mut()).collect();
        let planner = offsets::Planner { source, request, targets: &targets, target };
        planner.plan(&mut wanted, report).await.map_err(|outage| refusal(&outage))?;
    }

    for topic in &mut planned {
        topic.keep_findings(&report.warnings[first_offset_warning..]);
    }
    Comparison { source, ends: &ends, target, request }.judge(&mut planned, report);

    // A report has a limited number of warnings, and missing records come first.
    report.warnings.append(&mut replica_warnings);
    Ok(planned)
}

/// A topic keeps its number of replicas when more nodes join. No record is missing, so the restore is still complete.
fn warn_of_fewer_replicas(topic: &SourceTopic, plan: &PlannedTopic, warnings: &mut Vec<String>) {
    let name = &topic.description.name;
    let before = topic.description.config.replicas;
    let after = plan.report.replicas;
    if after < before {
        warnings.push(format!(
            "topic {name} has only {after} of the source's {before} replicas: once the cluster has enough nodes, set \
             `replicas: {before}` with `busbar apply`"
        ));
    }
}

fn warn_of_gaps(target: &Catalog, topic: &SourceTopic, plan: &PlannedTopic, report: &mut Report) {
    let name = &topic.description.name;
    if target.restores().has_gaps(plan.id) {
        incomplete(
            report,
            format!("topic {name}: an earlier call has restored it without records that the source lacked"),
        );
    }
    for finding in target.restores().findings(plan.id) {
        let remedy = "To restore it from a repaired source, delete the topic first";
        incomplete(
            report,
            format!("topic {name} stays as an earlier call has restored it, which found: {finding}. {remedy}"),
        );
    }
}

fn plan_topic(node: &LocalNode, source: &Source, target: &Catalog, topic: &SourceTopic) -> Plan {
    let origin = source.origin_of(topic.id);
    let name = topic.description.name.as_str();
    if let Some(known) = target.topics().by_name(name) {
        return plan_known(target, known, &origin);
    }

    let mut config = topic.description.config;
    if let Some(Origin { url, cluster, .. }) = source.catalog.restores().origin(topic.id)
        && config.remote.is_restoring
    {
        return Err(format!("the source was still restoring it; restore it from cluster {cluster} in {url}"));
    }

    let mut properties = topic.description.properties.clone();
    let has_records = config.remote.is_enabled;
    let nodes = count(target.nodes().iter().filter(|node| !node.draining));
    config.replicas = config.replicas.min(nodes.max(1));
    let opts_out = source.catalog.topics().opts_out(name, &config.remote);
    let has_bucket = node.config.remote.url.is_some();
    // A downloaded log gets gaps where the bucket has no aborted records.
    let stays_in_bucket = has_bucket && config.remote.has_remote_storage() && !config.key_index;
    config.was_compacted |= has_records && !stays_in_bucket;
    if !has_bucket && has_records {
        config.remote = RemoteConfig::default();
        properties.remove(REMOTE_STORAGE);
        properties.remove(BACKUP);
    }
    if !opts_out {
        config = with_default_backup(&node.config, target, (name, &properties), config);
    }
    config.remote.was_uploaded = false;
    config.remote.is_restoring = has_records;
    config.remote.expires_from_ms = has_records.then(|| node.clock.unix_ms().saturating_add(RETENTION_PAUSE_MS));

    let id = TopicId::from_bytes(rand::random());
    let wanted = RestoredTopic {
        name: name.to_owned(),
        id,
        origin,
        config,
        properties,
        layout: topic.description.layout.clone(),
        offset_backups: 0,
        offset_pins: Vec::new(),
        findings: Vec::new(),
        producer_floor: ProducerId::new(source.catalog.producers().next_id().get().saturating_add(PRODUCER_ID_GAP)),
        unreachable: avoided_nodes(node, config.replicas),
        node_replicas_max: node.config.limits.replicas_max,
    };
    let status = if has_records { Status::Started } else { Status::Empty };
    Ok(PlannedTopic { wanted: Some(wanted), ..PlannedTopic::new(name, id, &config, status) })
}

/// The plan for a topic whose name this cluster has.
fn plan_known(target: &Catalog, known: &Topic, origin: &Origin) -> Plan {
    let Some(begun) = target.restores().origin(known.id).filter(|begun| begun.is_same(origin)) else {
        return Err("this cluster has another topic of that name; delete that one, or undelete with --as".to_owned());
    };

    let is_restoring = known.config.remote.is_restoring;
    if is_restoring && begun != origin {
        return Err(format!("it is being restored from {}; delete it to restore it from here", begun.url));
    }
    let status = if is_restoring { Status::Continued } else { Status::AlreadyRestored };
    Ok(PlannedTopic::new(known.name.as_str(), known.id, &target.config_of(known), status))
}

/// What the bucket has for one set.
struct SetRead<'a> {
    /// The position of the set's topic among the source's topics, and so among the plans.
    topic_index: usize,
    members: &'a [PartitionId],
    /// `None` if the topic is restored already, and the catalog has kept no pin of it.
    pinned: Option<Result<PinnedSet, BucketError>>,
    /// A warning if the bucket has records of the set that were set aside.
    diverged: Result<Option<String>, BucketError>,
}

/// Prepares a read for each set of the planned topics that have records. A set keeps the pin of an earlier request.
fn set_reads<'a>(
    source: &'a Source,
    target: &'a Catalog,
    plans: &[Plan],
    check: ObjectCheck,
) -> Vec<BoxFuture<'a, SetRead<'a>>> {
    let mut reads = Vec::new();
    for (topic_index, (topic, plan)) in source.topics.iter().zip(plans).enumerate() {
        let Ok(plan) = plan else { continue };
        if plan.report.status() == Status::Empty {
            continue;
        }

        let gets_records = plan.report.status() != Status::AlreadyRestored;
        let earlier_pins = target.restores().pins(plan.id);
        // If an earlier request has created the topic, leave out the sets that the source has added since.
        let partitions = target.topics().by_id(plan.id).map_or(u32::MAX, Topic::partition_count);
        for members in topic.description.sets.iter().filter(|members| members[0].get() < partitions) {
            let dir = source.dir.topic(topic.id).set(members[0]);
            let set = SourceSet { dir, topic: topic.description.name.as_str(), members };
            let earlier_pin = earlier_pins.and_then(|pins| pins.get(&members[0]));
            let read = async move {
                let pinned = match earlier_pin {
                    Some(pin) => Some(Ok(set.with_pin(pin).await)),
                    None if gets_records => Some(set.pin(check).await),
                    None => None,
                };
                let diverged = set.diverged().await;
                SetRead { topic_index, members, pinned, diverged }
            };
            reads.push(read.boxed());
        }
    }
    reads
}

/// Pins the Raft groups of the topics that get records. Damage turns the topic's plan into an error, except for lost
/// records that the request accepts. Only an outage of the bucket fails the call.
async fn pin_records(
    source: &Source,
    target: &Catalog,
    request: &ops::RestoreRequest,
    plans: &mut [Plan],
    report: &mut Report,
) -> Result<(), BucketError> {
    let check = if request.verify { ObjectCheck::Contents } else { ObjectCheck::Sizes };
    let reads = set_reads(source, target, plans, check);

    let mut results = stream::iter(reads).buffered(if request.verify { READ_SETS_MAX } else { SETS_MAX });
    while let Some(SetRead { topic_index, members, pinned, diverged }) = results.next().await {
        if let Some(warning) = diverged? {
            incomplete(report, warning);
        }

        let topic = &source.topics[topic_index];
        let Some(pinned) = pinned else { continue };
        // Another set of the topic may have failed already.
        let Ok(plan) = &mut plans[topic_index] else { continue };
        let mut pinned = match pinned {
            Ok(pinned) => pinned,
            Err(outage @ BucketError::Unavailable(_)) => return Err(outage),
            Err(damage) => {
                plans[topic_index] = Err(damage.to_string());
                continue;
            }
        };

        if let Some(lost) = pinned.lost.take() {
            if !request.accept_data_loss {
                plans[topic_index] =
                    Err(format!("{lost}. Put the objects back, or restore the rest with --accept-data-loss"));
                continue;
            }
            pinned.pin.gaps = Some(check);
            pinned.warnings.push(format!("topic {}: {lost}; it is restored without them", topic.description.name));
        }

        for warning in &pinned.warnings {
            incomplete(report, warning.clone());
        }
        plan.add_set(topic.id, members, pinned);
    }
    Ok(())
}
