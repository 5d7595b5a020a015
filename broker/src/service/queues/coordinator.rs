//! Serves the calls about queues on the node that leads their shard or partition. The caller has checked the feature
//! level and the client's rights.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_delivery::state::State;
use busbar_machine::group::{
    Command, Committed, Group, Outcome, PartitionKey,
    queue::{Call, Change, Description, LeaderStatus, PartitionStatus, QueueCommand, QueueCommit, Reply, Worker},
};
use busbar_proto::{GroupName, NodeId, Offset, Reason, Refusal};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all};
use prost::Message as _;

use super::{calls, clock};
use crate::{
    cluster::{LocalNode, shard_topics::topic_updates},
    controller::transactions::{leader_of, led_shard, locate},
    groups::{Shard, failure_rate::Outcomes, shard::no_leader},
    partition::{PublishBatch, reader::Isolation},
    queue::Batches,
    service::topic_lookup::require_undisputed,
};

/// A queue that is only asked for records is marked as in use this often, so that its offsets are kept.
const TOUCH_INTERVAL_MS: u64 = 3_600_000;
/// A description goes without the leaders that take longer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The partitions whose oldest record is read at once.
const STATUS_READS_MAX: usize = 8;

/// Serves a call without forwarding it. Cancel safe.
pub(crate) async fn serve(node: &LocalNode, call: Call) -> Result<Reply, Refusal> {
    match call {
        Call::Change(change) => {
            let (Change::Create(group) | Change::Leave { group, .. } | Change::DeleteOffsets { group, .. }) = &change
            else {
                return Err(Refusal::new(Reason::InvalidArgument, "this change of a queue has a call of its own"));
            };
            propose(node, &*shard_of(node, group)?, change).await
        }
        Call::Heartbeat { group, id, worker } => heartbeat(node, group, id, worker).await,
        Call::Claim { group, key, start, term } => {
            let newest = calls::group_of(node, key).and_then(|group| node.leaders.leader(group));
            if newest.is_some_and(|(_, newest)| newest.get() > term) {
                return Err(Refusal::new(Reason::StaleClaim, "the partition has a newer leader"));
            }
            propose(node, &*shard_of(node, &group)?, Change::Claim { group, key, start }).await
        }
        Call::Commit { commits, outcomes } => commit(node, commits, outcomes).await,
        Call::Isolate { group, worker, node: caller, token, duration_ms } => {
            let (shard, now) = (shard_of(node, &group)?, node.clock.now());
            let until = now + Duration::from_millis(duration_ms).min(busbar_delivery::state::WAIT_MAX);
            Ok(Reply::Isolated(shard.queue_sessions().lock().isolate((group, worker), (caller, token), now, until)))
        }
        Call::Describe(group) => describe(node, &group).await.map(Reply::Described),
        Call::Status { group, partitions } => {
            let statuses = futures::stream::iter(partitions).map(|(key, offset)| status(node, &group, key, offset));
            Ok(Reply::Status(statuses.buffered(STATUS_READS_MAX).collect().await))
        }
        Call::Inspect { group, key, offset } => {
            let inspection = node
                .queues
                .get(&group)
                .and_then(|queue| Some(queue.state.lock().get(key)?.partition.as_ref()?.inspect(offset, &clock(node))));
            Ok(Reply::Inspected(inspection.map(|inspection| inspection.encode_to_vec().into())))
        }
        Call::Publish { key, batch } => publish(node, key, batch).await.map(|()| Reply::Done),
    }
}

fn shard_of(node: &LocalNode, group: &GroupName) -> Result<Arc<Shard>, Refusal> {
    led_shard(node, locate(node, group.as_str())?.1)
}

async fn propose(node: &LocalNode, shard: &Shard, change: Change) -> Result<Reply, Refusal> {
    let view = |names, id| node.catalog.read(|all| topic_updates(all, &shard.read(), names, id)).ok_or_else(no_leader);
    let topics = match &change {
        Change::Join { worker, .. } => Some(view(Vec::from_iter(&worker.topics), None)?),
        Change::Claim { key, .. } => Some(view(Vec::new(), Some(key.topic))?),
        _ => None,
    };
    let command = QueueCommand { now_ms: node.clock.unix_ms(), topics, change };
    match shard.propose(&Command::Queue(Box::new(command))).await? {
        Outcome::Queue(reply) => Ok(reply),
        other => Err(Refusal::new(Reason::Internal, format!("unexpected outcome of a queue's command: {other:?}"))),
    }
}

async fn heartbeat(node: &LocalNode, group: GroupName, id: String, worker: Option<Worker>) -> Result<Reply, Refusal> {
    let shard = shard_of(node, &group)?;
    if !node.leaders.leads_with_quorum(shard.group(), node.clock.now()) {
        return Err(no_leader());
    }
    let known = shard.read().group(&group).and_then(|found| found.queue()?.workers().get(&id).cloned());
    let changed = worker.filter(|worker| known.as_ref().is_none_or(|(_, known)| known != worker));
    let reply = match (changed, known) {
        (Some(worker), _) => {
            propose(node, &shard, Change::Join { group: group.clone(), id: id.clone(), worker }).await?
        }
        (None, Some((epoch, known))) => Reply::Joined { epoch, topics: known.topics },
        (None, None) => return Err(Refusal::new(Reason::UnknownMember, format!("queue '{group}' has no such worker"))),
    };
    shard.queue_sessions().lock().touch(group, id, node.clock.now());
    Ok(reply)
}

async fn commit(
    node: &LocalNode,
    commits: Vec<QueueCommit>,
    outcomes: Vec<(GroupName, (u64, u64))>,
) -> Result<Reply, Refusal> {
    let Some(first) = commits.first() else { return Ok(Reply::Committed(Vec::new())) };
    let shard = shard_of(node, &first.group)?;
    let interval = match node.config.groups.offsets_retention_ms.get() {
        0 => TOUCH_INTERVAL_MS,
        retention_ms => TOUCH_INTERVAL_MS.min(retention_ms / 4),
    };
    let touched_ms = node.clock.unix_ms().saturating_sub_unsigned(interval);
    {
        let machine = shard.read();
        for (group, (deliveries, failures)) in outcomes {
            if let Some(rule) = machine.group(&group).and_then(Group::canary).map(|canary| &canary.rule) {
                let report = Outcomes { deliveries, failures };
                shard.canaries().lock().entry(group).or_default().failure_rate.record(rule, report);
            }
        }
        // Nothing depends on a check being current, so it needs no entry.
        let is_recent = |group: &Group| group.member_count() > 0 || group.idle_since_ms() >= touched_ms;
        if commits.iter().all(|commit| commit.committed.is_none() && machine.group(&commit.group).is_none_or(is_recent))
        {
            return Ok(Reply::Committed(commits.iter().map(|commit| commit.check(&machine)).collect()));
        }
    }
    propose(node, &shard, Change::Commit(commits)).await
}

/// Describes a queue whose shard this node leads. Cancel safe.
pub(crate) async fn describe(node: &LocalNode, name: &GroupName) -> Result<Description, Refusal> {
    let (mut description, commits) = describe_applied(&*shard_of(node, name)?, name)?;
    let mut by_leader: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (index, partition) in description.partitions.iter().enumerate() {
        if let Some(leader) = calls::group_of(node, partition.key).and_then(|group| leader_of(node, group)) {
            by_leader.entry(leader).or_default().push(index);
        }
    }
    let requests = by_leader.iter().map(|(leader, indexes)| {
        let partitions = indexes.iter().map(|index| &description.partitions[*index]).map(|it| (it.key, it.offset));
        let call = Call::Status { group: name.clone(), partitions: partitions.collect() };
        tokio::time::timeout(STATUS_TIMEOUT, calls::to_node(node, *leader, call))
    });
    for (indexes, reply) in by_leader.values().zip(join_all(requests).await) {
        let Ok(Ok(Reply::Status(statuses))) = reply else { continue };
        for (&index, mut status) in indexes.iter().zip(statuses).filter_map(|(index, status)| Some((index, status?))) {
            let Committed { offset, state, .. } = &commits[index];
            let state = State::decode(*offset, state).unwrap_or(State::fresh(*offset));
            if !status.is_open {
                status.delayed = state.delayed.iter().map(|range| range.waiting).sum();
                status.given_up = state.given_up.len() as u64;
            }
            let partition = &mut description.partitions[index];
            let first = status.log_start.max(*offset);
            partition.unfinished = state.unfinished_within(first, status.end.max(first));
            partition.leader = Some(status);
        }
    }
    Ok(description)
}

fn describe_applied(shard: &Shard, name: &GroupName) -> Result<(Description, Vec<Committed>), Refusal> {
    let machine = shard.read();
    let found = machine.group(name).and_then(|group| Some((group, group.queue()?)));
    let (group, queue) =
        found.ok_or_else(|| Refusal::new(Reason::UnknownGroup, format!("there is no queue '{name}'")))?;
    let partitions = group.partitions().iter().filter_map(|(&key, position)| {
        let (committed, topic) = (position.committed.clone()?, machine.topics().get(&key.topic)?.name.clone());
        let (offset, totals) = (committed.offset, queue.totals(key));
        Some((PartitionStatus { key, topic, offset, totals, unfinished: 0, leader: None }, committed))
    });
    let (partitions, commits) = partitions.unzip();
    Ok((Description { queue: queue.clone(), partitions }, commits))
}

async fn status(node: &LocalNode, group: &GroupName, key: PartitionKey, offset: Offset) -> Option<LeaderStatus> {
    let replica = node.replica(key.topic, key.partition).ok()?;
    require_undisputed(node, &replica).ok()?;
    let ((log_start, end), mut handle) = (replica.bounds(), None);
    let mut status = LeaderStatus { log_start, end, ..LeaderStatus::default() };
    if let Some(queue) = node.queues.get(group)
        && let Some(slot) = queue.state.lock().get(key)
        && let Some(partition) = &slot.partition
    {
        let counts = partition.window.counts();
        (status.leased, status.delayed, status.given_up) = (counts.leased, counts.delayed, counts.given_up);
        (status.is_open, status.is_paused) = (true, partition.is_paused(clock(node).now));
        status.dead_letter_error = partition.dead_letter_error.clone();
        handle = Some(slot.handle.clone());
    }
    let (first, unopened) = (offset.max(log_start), Batches::new(replica, node.queues.cache_budget.clone()));
    if first < end {
        let batches = handle.as_ref().map_or(&unopened, |handle| &handle.batches);
        status.oldest_ms = batches.first_timestamp(first, Isolation::Committed).await;
    }
    Some(status)
}

async fn publish(node: &LocalNode, key: PartitionKey, batch: Bytes) -> Result<(), Refusal> {
    let request = PublishBatch {
        batch: batch.into(),
        digest: Bytes::new(),
        keys: Bytes::new(),
        scan: None,
        deadline_unix_ms: None,
        blocks_other_partitions: false,
        precondition: None,
        transaction: None,
    };
    let (sender, stored) = tokio::sync::oneshot::channel();
    node.replica(key.topic, key.partition)?.publish(request, Box::new(move |result| drop(sender.send(result)))).await;
    stored.await.map_err(|_| Refusal::new(Reason::OutcomeUnknown, "the partition has stopped"))?.map(drop)
}
