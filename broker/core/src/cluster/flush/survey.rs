//! One round of a flush: the request that goes to the nodes, and what each node does and reports.
//!
//! A set's mark grows with each record.

use std::{collections::BTreeMap, sync::Arc};

use busbar_peer::{DescribeUploadsRequest, DescribeUploadsResponse, FinalMark, FlushOrder, GroupUploads};
use busbar_proto::{GroupId, NodeId, TopicId};
use futures::future::join_all;

use crate::{
    cluster::{LocalNode, uploads},
    groups::Shard,
    partition::{PartitionSet, remote::RemoteJob},
    raft::GroupHandle,
};

/// The responses of the nodes that are in reach.
#[derive(Default)]
pub(super) struct Survey {
    replicas: BTreeMap<GroupId, BTreeMap<NodeId, GroupUploads>>,
    pub(super) responders: Vec<NodeId>,
    /// Where the logs of a deleted topic have ended.
    pub(super) final_marks: BTreeMap<(GroupId, NodeId), u64>,
}

impl Survey {
    /// Sends an order to all nodes. With a `topic`, the nodes report only on that topic.
    pub(super) async fn take(node: &LocalNode, topic: Option<TopicId>, order: FlushOrder) -> Self {
        let flushed_topic = topic.map(|id| id.as_bytes().to_vec().into()).unwrap_or_default();
        let request = DescribeUploadsRequest { hello: None, flushed_topic, order: Some(order) };

        // A node that hangs would cost each round a timeout.
        let mut peers: Vec<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
        peers.retain(|peer| node.is_in_contact(*peer));
        let responses = join_all(peers.iter().map(|peer| uploads::ask(node, *peer, request.clone()))).await;

        let mut survey = Self::default();
        for (peer, response) in peers.into_iter().zip(responses) {
            let Some(response) = response else { continue };
            survey.responders.push(peer);
            for mut report in response.groups {
                if !report.obstacle.is_empty() {
                    report.obstacle += &format!(" (on node {peer})");
                }
                survey.replicas.entry(GroupId::new(report.group)).or_default().insert(peer, report);
            }
            for FinalMark { group, mark } in response.final_marks {
                survey.final_marks.insert((GroupId::new(group), peer), mark);
            }
        }
        survey
    }

    /// The report of a group's leader, or why there is no such report.
    pub(super) fn leader(&self, node: &LocalNode, group: GroupId) -> Result<&GroupUploads, String> {
        let leader = self.replicas.get(&group).and_then(|replicas| {
            if group == GroupId::CATALOG {
                let voters = node.catalog.group().members().0.into_iter().collect();
                return uploads::leader_confirmed_by([&voters], replicas);
            }
            node.catalog.read(|catalog| uploads::confirmed_leader(catalog.placement().set(group)?, replicas))
        });

        leader.ok_or_else(|| "no leader with a quorum responds".to_owned())
    }
}

/// Carries out a request on this node, and describes the node's replicas.
pub(crate) fn respond(node: &LocalNode, request: &DescribeUploadsRequest) -> DescribeUploadsResponse {
    let Some(order) = &request.order else { return uploads::describe(node) };
    follow(node, order);

    let topic = TopicId::from_slice(&request.flushed_topic);
    let mut sets = node.replicas.sets();
    sets.retain(|set| set.config().remote.is_enabled && topic.is_none_or(|topic| topic == set.topic()));
    let mut groups: Vec<_> = sets.iter().map(|set| describe_records(node, set)).collect();
    if topic.is_none() {
        groups.push(describe_backups(node, node.catalog.group()));
        groups.extend(node.replicas.shards().iter().map(|shard| describe_backups(node, shard.group())));
    }

    if let Some(topic) = topic
        && let Some(version) = node.catalog.read(|catalog| catalog.deleted_topics().version_of(topic))
    {
        groups.extend(node.replicas.shards().iter().map(|shard| describe_final_offsets(node, shard, topic, version)));
    }

    let final_marks = topic.map(|topic| node.remote.flushes.final_marks(topic)).unwrap_or_default();
    let final_marks = final_marks.into_iter().map(|(group, mark)| FinalMark { group: group.get(), mark }).collect();
    DescribeUploadsResponse { groups, final_marks, ..Default::default() }
}

/// Carries out an order: closes and reopens groups to publishes, and has this node's leaders upload at once, check the
/// objects of doubted groups, and store backups.
fn follow(node: &LocalNode, order: &FlushOrder) {
    let local_set = |group: &u64| node.replicas.get(GroupId::new(*group))?.into_set();

    // Followers close too, because any of them may lead next.
    for set in order.closed_groups.iter().filter_map(local_set) {
        set.gate().close(order.closure, node.clock.now());
    }
    for set in order.reopened_groups.iter().filter_map(local_set) {
        set.gate().reopen(order.closure);
    }

    for set in order.hurried_groups.iter().filter_map(local_set) {
        // A request to an idle uploader would stay, and cause a small upload of the next record.
        let has_work = set.has_records_to_upload() || needs_manifest(node, &set);
        if has_work && set.require_leading().is_ok() {
            set.remote().hurry();
        }
    }
    for set in order.doubted_groups.iter().filter_map(local_set) {
        if set.require_leading().is_ok() {
            set.remote().doubted.notify_one();
        }
    }
    for wanted in &order.wanted_backups {
        let group = GroupId::new(wanted.group);
        let leads_catalog = group == GroupId::CATALOG && node.catalog.group().leadership().is_self;
        if leads_catalog || node.replicas.shard(group).is_some_and(|shard| shard.require_leading().is_ok()) {
            node.remote.flushes.backup_rounds(group).hurry(wanted.after_round);
        }
    }
}

fn describe_records(node: &LocalNode, set: &Arc<PartitionSet>) -> GroupUploads {
    // `has_publishes` and `mark` are read before the high watermarks, which must cover every finished publish and every
    // record that the mark counts.
    let has_publishes = set.has_publishes();
    let mark = set.group().mark();
    let report = uploads::describe_set(set);
    if !report.is_leading {
        return report;
    }

    // The manifest is read after the uploaded ends, so that the manifest covers those ends.
    let committed = set.group().machine().read().partitions().find_map(|(_, state)| state.remote()?.manifest);
    let manifest = committed.map(|id| id.to_string()).unwrap_or_default();

    let is_manifest_unfit = set.config().remote.is_restoring || needs_manifest(node, set);
    let obstacle = find_obstacle(set).unwrap_or_default();
    GroupUploads { has_publishes, mark, manifest, is_manifest_unfit, obstacle, ..report }
}

/// Whether the bucket is not current even without new records: the manifest is outdated, or another history of the
/// cluster may be in the group's directory, until a take-over has been ordered and carried out there.
fn needs_manifest(node: &LocalNode, set: &PartitionSet) -> bool {
    let has_other_history = node.catalog.read(|catalog| catalog.bucket().other_history.is_some());
    let lineage = set.group().machine().read().partitions().next().map(|(_, state)| state.lineage().clone());
    let awaits_take_over = has_other_history || lineage.is_some_and(|lineage| node.is_take_over_due(&lineage));
    awaits_take_over || set.remote().is_manifest_outdated(&set.bounds())
}

/// Why a leader can't upload all that the group has.
fn find_obstacle(set: &PartitionSet) -> Option<String> {
    if set.config().remote.is_restoring {
        return Some("the topic is being restored".to_owned());
    }

    let mut failures = set.remote().status.lock().failures.clone();
    if let Some(failure) = failures.remove(&RemoteJob::Upload) {
        return Some(failure);
    }

    if set.has_records_to_upload() {
        return None;
    }

    let machine = set.group().machine().read();
    if machine.partitions().any(|(_, state)| state.last_stable_offset() < state.high_watermark()) {
        return Some("an open transaction holds records back: see `busbar transaction list`".to_owned());
    }
    failures.remove(&RemoteJob::Repair)
}

/// Reports on a topic that the catalog lacks from `version` on.
fn describe_final_offsets(node: &LocalNode, shard: &Shard, topic: TopicId, version: u64) -> GroupUploads {
    // The leadership is read first, so that the state has all that earlier terms have committed.
    let report = describe_backups(node, shard.group());
    let is_saved = node.remote.flushes.backup_rounds(shard.group_id()).saved_topics.lock().contains(&(topic, version));
    let machine = shard.read();
    let dropped = machine.final_offsets();
    let is_known = machine.topics().contains_key(&topic) || dropped.topics().any(|id| id == topic);
    GroupUploads { has_saved_final_offsets: is_saved || (!is_known && dropped.covers(version)), ..report }
}

fn describe_backups(node: &LocalNode, group: &GroupHandle) -> GroupUploads {
    let leadership = group.leadership();
    let progress = node.remote.flushes.backup_rounds(group.id()).progress();
    let lacks_bucket = node.config.remote.url.is_none().then(|| format!("node {} has no remote.url", node.id()));
    GroupUploads {
        group: group.id().get(),
        term: leadership.term.get(),
        is_leading: leadership.is_self && group.progress().applied.is_some_and(|at| at.term == leadership.term),
        obstacle: lacks_bucket.or(progress.failure).unwrap_or_default(),
        backup_rounds_begun: Some(progress.begun),
        backup_round_stored: progress.stored,
        ..GroupUploads::default()
    }
}
