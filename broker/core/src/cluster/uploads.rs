//! Collects the high watermark and the uploaded end of each partition with remote storage. The query goes to every
//! node, and wakes no Raft group.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::{catalog::PlacedSet, group::PartitionKey, remote::RecordEnds};
use busbar_peer::{DescribeUploadsRequest, DescribeUploadsResponse, GroupUploads};
use busbar_proto::{GroupId, NodeId, Offset, Reason, Refusal};
use futures::future::join_all;

use super::{LocalNode, flush, quorum};
use crate::{
    partition::{PartitionSet, remote::RemoteJob},
    remote::Duty,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The ends of the partitions that have remote storage, or are about to get it.
#[derive(Default)]
pub(crate) struct Uploads {
    /// Each record that was acknowledged before [`gather`] was called is below these offsets.
    pub(crate) high_watermarks: RecordEnds,
    /// The bucket has all records below these offsets.
    pub(crate) uploaded: RecordEnds,
}

impl Uploads {
    /// Adds the partitions of one Raft group. The `leader` reports their offsets in the order of the set's members.
    fn add_set(&mut self, set: &PlacedSet, leader: Option<&GroupUploads>) {
        for (at, partition) in set.members().enumerate() {
            let key = PartitionKey { topic: set.topic, partition };
            let high_watermark = leader.and_then(|leader| leader.high_watermarks.get(at).copied());
            self.high_watermarks.raise(key, high_watermark.map_or(RecordEnds::UNKNOWN, Offset::new));

            let uploaded_end = leader.and_then(|leader| leader.uploaded_ends.get(at).copied());
            self.uploaded.raise(key, Offset::new(uploaded_end.unwrap_or(0)));
        }
    }
}

/// Describes the uploads of this node's replicas.
pub(crate) fn describe(node: &LocalNode) -> DescribeUploadsResponse {
    let mut sets = node.replicas.sets();
    sets.retain(|set| set.config().remote.is_enabled);
    let groups = sets.iter().map(describe_set).collect();

    let jobs = &node.remote.failing_jobs;
    // In an idle cluster, only the heartbeat finds that the bucket has stopped taking writes.
    let backup_failure = backup_failure(node).or_else(|| jobs.cause(Duty::Heartbeat));
    let sweep_failure = |set: &Arc<PartitionSet>| set.remote().status.lock().failures.get(&RemoteJob::Sweep).cloned();
    let deletion_failure = jobs.cause(Duty::Deletion).or_else(|| sets.iter().find_map(sweep_failure));
    DescribeUploadsResponse { groups, backup_failure, deletion_failure, ..Default::default() }
}

/// A former leader keeps its last failure, so only what this node leads counts.
fn backup_failure(node: &LocalNode) -> Option<String> {
    let catalog = node.catalog.group().leadership().is_self.then_some(GroupId::CATALOG);
    let shards = node.replicas.shards();
    let led = shards.iter().filter(|shard| shard.require_leading().is_ok()).map(|shard| shard.group_id());
    catalog.into_iter().chain(led).find_map(|group| node.remote.flushes.backup_rounds(group).progress().failure)
}

pub(super) fn describe_set(set: &Arc<PartitionSet>) -> GroupUploads {
    let term = set.group().leadership().term.get();
    let is_leading = set.require_leading().is_ok();
    let mut described = GroupUploads { group: set.group_id().get(), term, is_leading, ..GroupUploads::default() };

    // The offsets are read last, so that they are not from before this replica became the leader.
    if is_leading {
        described.is_failing = set.remote().status.lock().failures.contains_key(&RemoteJob::Upload);
        for (_, state) in set.group().machine().read().partitions() {
            described.high_watermarks.push(state.high_watermark().get());
            described.uploaded_ends.push(state.upload_start().get());
        }
    }
    described
}

/// Asks all nodes for the ends of their partitions. A partition without a confirmed leader gets an unknown high
/// watermark, and counts as not uploaded.
///
/// Backups record the high watermarks, so that a restore can tell whether the bucket lacks records. The deletion of old
/// backups uses the uploaded ends to keep a backup whose records are all there. Followers are asked too, because their
/// terms confirm the leader.
pub(crate) async fn gather(node: &LocalNode) -> Result<Uploads, Refusal> {
    // A topic that was just created may have records.
    if !node.catalog.catch_up().await {
        return Err(Refusal::new(Reason::NoLeader, "the catalog has no quorum"));
    }

    let nodes: Vec<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
    let mut by_group = BTreeMap::<u64, BTreeMap<NodeId, GroupUploads>>::new();
    let responses = join_all(nodes.iter().map(|id| ask(node, *id, DescribeUploadsRequest::default()))).await;
    for (id, response) in nodes.iter().zip(responses) {
        for group in response.into_iter().flat_map(|response| response.groups) {
            by_group.entry(group.group).or_default().insert(*id, group);
        }
    }

    let mut uploads = Uploads::default();
    node.catalog.read(|catalog| {
        let topics = catalog.topics();
        let remote = topics.iter().filter(|topic| topics.should_be_remote(topic) && !topic.config.remote.is_restoring);
        for set in remote.flat_map(|topic| catalog.placement().sets_of(topic)) {
            let leader = by_group.get(&set.group.get()).and_then(|replicas| confirmed_leader(set, replicas));
            uploads.add_set(set, leader);
        }
    });
    Ok(uploads)
}

/// The last uploads and deletions that have failed.
pub(crate) struct Failures {
    /// The sorted names of the topics.
    pub(crate) topics: Vec<String>,
    /// One cause, if a backup of the catalog or of a shard has failed.
    pub(crate) backup: Option<String>,
    /// One cause, if obsolete objects could not be deleted.
    pub(crate) deletion: Option<String>,
}

/// Asks the leaders. Only live nodes are asked.
pub(crate) async fn failures(node: &LocalNode) -> Failures {
    let now = node.clock.now();
    let mut nodes: Vec<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
    nodes.retain(|id| *id == node.id() || node.leaders.is_alive(*id, now));
    let responses = join_all(nodes.iter().map(|id| ask(node, *id, DescribeUploadsRequest::default()))).await;

    let backup = responses.iter().flatten().find_map(|response| response.backup_failure.clone());
    let deletion = responses.iter().flatten().find_map(|response| response.deletion_failure.clone());
    let groups = responses.into_iter().flatten().flat_map(|response| response.groups);
    let failing: BTreeSet<u64> = groups.filter(|group| group.is_failing).map(|group| group.group).collect();
    let mut names: Vec<String> = node.catalog.read(|catalog| {
        let topics = catalog.topics().iter().filter(|topic| topic.groups().any(|group| failing.contains(&group.get())));
        topics.map(|topic| topic.name.to_string()).collect()
    });
    names.sort();
    Failures { topics: names, backup, deletion }
}

pub(super) async fn ask(
    node: &LocalNode,
    id: NodeId,
    request: DescribeUploadsRequest,
) -> Option<DescribeUploadsResponse> {
    if id == node.id() {
        return Some(flush::survey::respond(node, &request));
    }

    let callee = node.callee(id)?;
    let response = node.rpc.describe_uploads(&callee, request, CALL_TIMEOUT).await;
    response.inspect_err(|refusal| tracing::debug!(node = %id, %refusal, "a node did not describe its uploads")).ok()
}

/// The leader's response, if a quorum knows of no later term. A deposed leader lacks records that were acknowledged.
pub(super) fn confirmed_leader<'a>(
    set: &PlacedSet,
    replicas: &'a BTreeMap<NodeId, GroupUploads>,
) -> Option<&'a GroupUploads> {
    // During a move, only the leader knows which of the two lists votes.
    leader_confirmed_by(std::iter::once(&set.replicas).chain(&set.moving_to), replicas)
}

/// Like [`confirmed_leader`], with a quorum of any of these lists of voters.
pub(super) fn leader_confirmed_by<'a, 'b>(
    lists: impl IntoIterator<Item = &'b Vec<NodeId>>,
    replicas: &'a BTreeMap<NodeId, GroupUploads>,
) -> Option<&'a GroupUploads> {
    let leader = replicas.values().filter(|replica| replica.is_leading).max_by_key(|replica| replica.term)?;
    let knows_no_later_term = |id: NodeId| replicas.get(&id).is_some_and(|replica| replica.term <= leader.term);
    for voters in lists {
        if quorum::is_quorum(&voters.iter().copied().collect(), knows_no_later_term) {
            return Some(leader);
        }
    }
    None
}
