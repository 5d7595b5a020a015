//! Serves the calls about queues on the node that leads their shard or partition. The caller has checked the client's
//! rights.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::{
    progress::Progress,
    queue_state::{SavedQueue, SavedStage},
};
use busbar_machine::catalog::Topic;
use busbar_machine::group::{
    Command, Committed, Group, GroupShard, Outcome, PartitionKey,
    queue::{
        Call, CanaryReport, Change, Description, LeaderStatus, PartitionStatus, QueueCommand, QueueUpdate, Reply,
        Worker,
    },
};
use busbar_proto::{
    GroupName, NodeId, Offset, Reason, Refusal, TopicId,
    derived::ReplayTopic,
    limits,
    ops::{Obstacle, RecordInspection, RecordStage},
    policy::{RateLimit, Scope},
};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all};
use prost::Message as _;

use super::{WorkerKind, calls, clock, kind, leader::IDLE_TIME};
use crate::{
    cluster::{
        LocalNode,
        shard_topics::{show_undeleted, topic_updates},
        shards::{group_of, leader_of, led_shard, locate},
    },
    groups::{Shard, failure_rate::Outcomes, shard::no_leader},
    partition::PublishBatch,
    queue::{Batches, inspect},
    service::{
        groups::{
            lag::{self, Backlog, Unfinished},
            record_times,
        },
        topic_lookup::require_undisputed,
    },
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
        Call::Change(Change::SetPatterns { group, patterns }) => {
            let shard = shard_of(node, &group)?;
            if shard.read().group(&group).is_none_or(|found| found.patterns() == patterns) {
                return Ok(Reply::Done);
            }
            propose(node, &shard, Change::SetPatterns { group, patterns }).await
        }
        Call::Change(Change::Overwrite(overwrite)) => {
            propose(node, &*shard_of(node, overwrite.group())?, Change::Overwrite(overwrite)).await
        }
        Call::Change(change) => {
            let (Change::Create(group) | Change::Leave { group, .. } | Change::DeleteOffsets { group, .. }) = &change
            else {
                return Err(Refusal::new(Reason::InvalidArgument, "this change of a queue has a call of its own"));
            };
            let shard = shard_of(node, group)?;
            if matches!(change, Change::Leave { .. }) {
                shard.queue_sessions().lock().note_leave(group.clone(), node.clock.now());
            }
            propose(node, &shard, change).await
        }
        Call::Heartbeat { group, id, worker } => heartbeat(node, group, id, worker).await,
        Call::Claim { group, key, start, term } => {
            require_newest(node, key, term)?;
            propose(node, &*shard_of(node, &group)?, Change::Claim { group, key, start }).await
        }
        Call::Resume { group, key, term } => {
            require_newest(node, key, term)?;
            propose(node, &*shard_of(node, &group)?, Change::Resume { group, key }).await
        }
        Call::Update { updates, outcomes } => {
            for QueueUpdate { commit, .. } in updates.iter().filter(|update| update.is_used) {
                note_request(node, &commit.group, commit.held.key.topic)?;
            }
            commit(node, updates, outcomes).await
        }
        Call::Isolate { group, worker, node: caller, token, duration_ms } => {
            let shard = shard_of(node, &group)?;
            let now = node.clock.now();
            let until = now + Duration::from_millis(duration_ms).min(busbar_delivery::state::WAIT_MAX);
            Ok(Reply::Isolated(shard.queue_sessions().lock().isolate((group, worker), (caller, token), now, until)))
        }
        Call::TakeTurn { group, key, twin, is_replay } => {
            take_turn(node, &group, key, twin, is_replay).await.map(Reply::Turn)
        }
        Call::ReportCanary { group, report } => record_canary(node, group, report).map(Reply::StableTopics),
        Call::ReadIndex(shard) => led_shard(node, group_of(node, shard)?)?.read_index().await.map(Reply::ReadIndex),
        Call::Describe(group) => {
            show_undeleted(node, &*shard_of(node, &group)?, &group).await?;
            follow_catalog(node, &group).await?;
            describe(node, &group).await.map(Reply::Described)
        }
        Call::Status { group, partitions } => {
            // The caller's catalog may be ahead. `turns::announce` relies on this wait.
            let knows_all =
                node.catalog.read(|all| partitions.iter().all(|(key, _)| all.topics().by_id(key.topic).is_some()));
            if !knows_all && !node.catalog.catch_up().await {
                return Err(no_leader());
            }

            let statuses = futures::stream::iter(partitions).map(|(key, offset)| status(node, &group, key, offset));
            Ok(Reply::Status(statuses.buffered(STATUS_READS_MAX).collect().await))
        }
        Call::Inspect { group, key, offset } => {
            let inspection = inspect_record(node, &group, key, offset);
            Ok(Reply::Inspected(inspection.map(|inspection| inspection.encode_to_vec().into())))
        }
        Call::WorkerKinds { group, topic } => Ok(worker_kinds(node, &group, topic)),
        Call::Publish { key, batch } => publish(node, key, batch).await.map(|()| Reply::Done),
    }
}

/// A worker with patterns finds out from the description where it starts. So that must not show a deleted topic's state
/// under the name of a new one, as it would until the coordinator's next round.
async fn follow_catalog(node: &LocalNode, group: &GroupName) -> Result<(), Refusal> {
    let shard = shard_of(node, group)?;
    if shard.read().group(group).is_none_or(|found| found.patterns().is_empty()) {
        return Ok(());
    }

    let view = node.catalog.read(|catalog| topic_updates(catalog, &shard.read(), [], []));
    match view.filter(|view| !view.known.is_empty() || !view.gone.is_empty()) {
        Some(view) => shard.propose(&Command::UpdateTopics(view)).await.map(drop),
        None => Ok(()),
    }
}

/// Notes that a worker has asked for a topic's records.
fn note_request(node: &LocalNode, group: &GroupName, topic: TopicId) -> Result<(), Refusal> {
    let shard = shard_of(node, group)?;
    let is_replay_topic = shard
        .read()
        .topics()
        .get(&topic)
        .is_some_and(|topic| ReplayTopic::origin_for(topic.name.as_str(), group.as_str()).is_some());

    let now = node.clock.now();
    let mut sessions = shard.queue_sessions().lock();
    sessions.note_request(group, now);
    if is_replay_topic {
        sessions.note_replay_request(topic, now);
    }
    Ok(())
}

/// Decides by the rules of [`turns`](super::turns).
async fn take_turn(
    node: &LocalNode,
    name: &GroupName,
    key: PartitionKey,
    twin: PartitionKey,
    is_replay: bool,
) -> Result<bool, Refusal> {
    let shard = shard_of(node, name)?;
    if is_replay {
        shard.queue_sessions().lock().want_turn(key, node.clock.now());
    } else if shard.queue_sessions().lock().wants_turn(twin, node.clock.now()) {
        return Ok(false);
    }

    // A deposed coordinator could miss the twin's newest leases.
    shard.read_barrier().await?;
    let committed = shard.read().group(name).and_then(|group| group.partitions().get(&twin)?.committed.clone());
    let now_ms = node.clock.unix_ms();
    Ok(committed.is_none_or(|committed| saved_status(&committed, now_ms, now_ms).1.leased == 0))
}

/// The state of a record, including a rate limit that holds the queue's workers back.
fn inspect_record(node: &LocalNode, group: &GroupName, key: PartitionKey, offset: Offset) -> Option<RecordInspection> {
    let queue = node.queues.get(group)?;
    let mut inspection = inspect(queue.state.lock().get(key)?.partition.as_ref()?, offset, &clock(node));
    let is_waiting = matches!(inspection.stage(), RecordStage::Unread | RecordStage::Queued);
    if !is_waiting || inspection.obstacle() != Obstacle::Unspecified {
        return Some(inspection);
    }

    // A debtor is a principal that gets no lease in the topic until a rate limit has covered its earlier leases.
    let debtors = queue.state.lock().debtors(key);
    let limiting = node.catalog.read(|catalog| {
        let topic = catalog.topics().by_id(key.topic)?;
        let policies = catalog.policies().active();
        debtors
            .iter()
            .flat_map(|principal| policies.matching(Scope::new(topic.name.as_str(), principal, Some(group.as_str()))))
            .find(|active| active.policy.rate_limit.as_ref().is_some_and(RateLimit::limits_consuming))
            .map(|active| active.id.clone())
    });

    if let Some(policy) = limiting {
        inspection.set_obstacle(Obstacle::RateLimit);
        inspection.policy = policy.name.to_string();
        inspection.policy_version = policy.version;
    }
    Some(inspection)
}

fn worker_kinds(node: &LocalNode, group: &GroupName, topic: TopicId) -> Reply {
    let now = clock(node).now;
    let queue = node.queues.get(group);
    let has = |kind| queue.as_ref().is_some_and(|queue| queue.state.lock().was_asked_by(kind, topic, IDLE_TIME, now));
    Reply::WorkerKinds { has_kafka: has(WorkerKind::Kafka), has_native: has(WorkerKind::Native) }
}

/// Whether Kafka's share consumers, and no other workers, have lately used a topic. Only the partitions' leaders can
/// tell, because HTTP workers never join. False if a leader does not respond.
pub(crate) async fn has_only_kafka_workers(node: &LocalNode, name: &GroupName, topic: &Topic) -> bool {
    let leaders: BTreeSet<NodeId> = topic.groups().filter_map(|group| leader_of(node, group)).collect();
    let mut requests = Vec::new();
    for leader in leaders {
        let call = Call::WorkerKinds { group: name.clone(), topic: topic.id };
        requests.push(tokio::time::timeout(STATUS_TIMEOUT, calls::to_node(node, leader, call)));
    }

    let mut has_any = false;
    for reply in join_all(requests).await {
        let Ok(Ok(Reply::WorkerKinds { has_kafka, has_native: false })) = reply else { return false };
        has_any |= has_kafka;
    }
    has_any
}

/// Returns the topics that the queue's stable workers read.
fn record_canary(node: &LocalNode, name: GroupName, report: CanaryReport) -> Result<BTreeSet<TopicId>, Refusal> {
    let shard = shard_of(node, &name)?;
    let machine = shard.read();
    let is_current = |group: &&Group| group.canary().is_some_and(|canary| canary.rule.version == report.version);
    let Some(queue) = machine.group(&name).filter(is_current).and_then(Group::queue) else {
        return Ok(BTreeSet::new());
    };

    let now = node.clock.now();
    let mut states = shard.canaries().lock();
    let state = &mut states.entry(name).or_default().queue;
    state.record(report, queue, now);
    Ok(state.stable_topics(now))
}

/// Refuses a partition leader of `term` if this node knows of a later term.
fn require_newest(node: &LocalNode, key: PartitionKey, term: u64) -> Result<(), Refusal> {
    let newest = calls::group_of(node, key).and_then(|group| node.leaders.leader(group));
    if newest.is_some_and(|(_, newest)| newest.get() > term) {
        return Err(Refusal::new(Reason::StaleClaim, "the partition has a newer leader"));
    }
    Ok(())
}

/// Refuses a consumer that wants to join a queue in use as a group member. This covers workers that never join, such as
/// HTTP workers. The shard's state machine checks for the workers that have joined.
pub(crate) fn require_no_workers(node: &LocalNode, shard: &Shard, name: &GroupName) -> Result<(), Refusal> {
    let now_ms = node.clock.unix_ms();
    let commits: Vec<(Committed, i64)> = match shard.read().group(name).filter(|group| group.queue().is_some()) {
        Some(group) => {
            let commits = group.partitions().values().filter_map(|position| position.committed.clone());
            commits.map(|committed| (committed, group.idle_since_ms())).collect()
        }
        None => return Ok(()),
    };

    let has_leases = |(committed, used_ms): &(Committed, i64)| {
        let (_, counts) = saved_status(committed, *used_ms, now_ms);
        counts.leased > 0
    };
    let was_asked = shard.queue_sessions().lock().was_asked(name, node.clock.now());
    if was_asked || commits.iter().any(has_leases) {
        let message = format!("group '{name}' is a queue in use: join it as a worker, or stop its workers first");
        return Err(Refusal::new(Reason::GroupActive, message));
    }

    // A member would start from the offset alone, and repeat the records that are done beyond it.
    if commits.iter().any(|(committed, _)| committed.state.len() > limits::COMMIT_STATE_BYTES_MAX) {
        let message = format!(
            "group '{name}' is a queue with many unfinished records: join it as a worker, or reset its offsets first"
        );
        return Err(Refusal::new(Reason::GroupActive, message));
    }
    Ok(())
}

/// What is done as of a commit, and the counts of its jobs. An old state has no time, and counts from `used_ms`.
fn saved_status(committed: &Committed, used_ms: i64, now_ms: i64) -> (Progress, LeaderStatus) {
    let saved = SavedQueue::decode(committed.offset, &committed.state, used_ms).unwrap_or_default();
    let mut counts = LeaderStatus::default();
    for job in saved.jobs.values() {
        match job.stage {
            SavedStage::Leased { until_ms, .. } if until_ms > now_ms => counts.leased += 1,
            SavedStage::Backoff { until_ms, .. } if until_ms > now_ms => counts.delayed += 1,
            SavedStage::GivenUp { .. } => counts.given_up += 1,
            _ => {}
        }
    }
    (Progress::of_queue(committed.offset, &saved), counts)
}

fn shard_of(node: &LocalNode, group: &GroupName) -> Result<Arc<Shard>, Refusal> {
    led_shard(node, locate(node, group.as_str())?.1)
}

/// Runs a change through the shard's Raft log. The shard keeps its own copy of the topics' names and partition counts,
/// so a change that may name a new topic carries the updates of that copy. Such a change fails, to be retried, while
/// this node's catalog is older than the one that the shard has seen.
async fn propose(node: &LocalNode, shard: &Shard, change: Change) -> Result<Reply, Refusal> {
    if let Change::Create(group) | Change::Join { group, .. } | Change::Claim { group, .. } = &change {
        kind::admit_worker(node, shard, group).await?;
    }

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

/// Proposes the commits of a node's partitions. An update without a state only checks its claim. All updates are
/// for one shard.
async fn commit(
    node: &LocalNode,
    updates: Vec<QueueUpdate>,
    outcomes: Vec<(GroupName, (u64, u64))>,
) -> Result<Reply, Refusal> {
    let Some(first) = updates.first() else { return Ok(Reply::Committed(Vec::new())) };
    let shard = shard_of(node, &first.commit.group)?;
    let touch_interval_ms = match node.config.groups.offsets_retention_ms.map(|retention| retention.get()) {
        None | Some(0) => TOUCH_INTERVAL_MS,
        Some(retention_ms) => TOUCH_INTERVAL_MS.min(retention_ms / 4),
    };
    let touch_before_ms = node.clock.unix_ms().saturating_sub_unsigned(touch_interval_ms);

    {
        let machine = shard.read();
        record_canary_outcomes(&shard, &machine, outcomes);

        // A stale answer to a check of a claim does no harm, so the applied state can give it.
        if !updates.iter().any(|update| needs_raft_entry(&machine, update, touch_before_ms)) {
            return Ok(Reply::Committed(updates.iter().map(|update| update.commit.check(&machine)).collect()));
        }
    }
    propose(node, &shard, Change::Update(updates)).await
}

/// Adds the reported deliveries and failures to the failure rate of each queue's canary.
fn record_canary_outcomes(shard: &Shard, machine: &GroupShard, outcomes: Vec<(GroupName, (u64, u64))>) {
    for (group, (deliveries, failures)) in outcomes {
        if let Some(canary) = machine.group(&group).and_then(Group::canary) {
            let report = Outcomes { deliveries, failures };
            shard.canaries().lock().entry(group).or_default().failure_rate.record(&canary.rule, report);
        }
    }
}

/// Whether an update has a state to store, or must renew the queue's time of last use. The offsets of a queue without
/// members expire, so that time is renewed if it is before `touch_before_ms`.
fn needs_raft_entry(machine: &GroupShard, update: &QueueUpdate, touch_before_ms: i64) -> bool {
    if update.commit.committed.is_some() {
        return true;
    }
    if !update.is_used {
        return false;
    }

    let Some(group) = machine.group(&update.commit.group) else { return false };
    group.member_count() == 0 && group.idle_since_ms() < touch_before_ms
}

/// Describes a queue whose shard this node leads. Cancel safe.
pub(crate) async fn describe(node: &LocalNode, name: &GroupName) -> Result<Description, Refusal> {
    let (mut description, mut commits, used_ms) = describe_applied(&*shard_of(node, name)?, name)?;
    add_missing_partitions(node, &mut description, &mut commits);
    let mut by_leader: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (index, partition) in description.partitions.iter().enumerate() {
        if let Some(leader) = calls::group_of(node, partition.key).and_then(|group| leader_of(node, group)) {
            by_leader.entry(leader).or_default().push(index);
        }
    }

    let now_ms = node.clock.unix_ms();
    let status_of = |committed| saved_status(committed, used_ms, now_ms);
    let mut saved: Vec<_> = commits.iter().map(|it| it.as_ref().map(status_of).unwrap_or_default()).collect();
    let starts = commits.iter().zip(&saved).map(|(it, (progress, _))| start_of_work(it.as_ref(), progress, now_ms));
    let starts: Vec<_> = starts.collect();

    // Ask each leader about its partitions. A partition whose leader does not respond is described without counts.
    let requests = by_leader.iter().map(|(leader, indexes)| {
        let partitions = indexes.iter().map(|index| (description.partitions[*index].key, starts[*index]));
        let call = Call::Status { group: name.clone(), partitions: partitions.collect() };
        tokio::time::timeout(STATUS_TIMEOUT, calls::to_node(node, *leader, call))
    });

    let mut reported = Vec::new();
    let mut unfinished = Vec::new();
    for (indexes, reply) in by_leader.values().zip(join_all(requests).await) {
        let Ok(Ok(Reply::Status(statuses))) = reply else { continue };
        for (&index, status) in indexes.iter().zip(statuses) {
            let Some(status) = status else { continue };
            let partition = &description.partitions[index];
            let (progress, counts) = std::mem::take(&mut saved[index]);
            let first = status.log_start.max(partition.offset);
            unfinished.push((partition.key, Unfinished::within(progress, first, status.end)));
            reported.push((index, status, counts));
        }
    }

    let backlogs = lag::backlogs(node, &unfinished).await;
    // A leader has looked up the first record from the start, which may not be due.
    let mut other_oldest = BTreeMap::new();
    for ((index, mut status, counts), backlog) in reported.into_iter().zip(backlogs) {
        let partition = &mut description.partitions[index];
        if backlog.oldest != Some(starts[index].max(status.log_start)) {
            status.oldest_ms = None;
            other_oldest.extend(backlog.oldest.map(|oldest| ((partition.key, oldest), index)));
        }
        add_status(partition, status, &counts, &backlog);
    }

    let times = Box::pin(record_times::look_up(node, other_oldest.keys().copied().collect())).await;
    for (location, index) in other_oldest {
        if let Some(status) = &mut description.partitions[index].leader {
            status.oldest_ms = status.oldest_ms.into_iter().chain(times.get(&location).copied()).min();
        }
    }
    Ok(description)
}

/// Adds the partitions that the queue has not begun, without a commit.
fn add_missing_partitions(node: &LocalNode, description: &mut Description, commits: &mut Vec<Option<Committed>>) {
    let known = description.partitions.iter().map(|partition| partition.key).collect();
    node.catalog.read(|catalog| {
        for key in lag::missing_partitions(catalog, &known, []) {
            let Some(topic) = catalog.topics().by_id(key.topic).map(|topic| topic.name.clone()) else { continue };
            let totals = description.queue.totals(key);
            let status = PartitionStatus { key, topic, offset: Offset::ZERO, totals, unfinished: 0, leader: None };
            let index = description.partitions.partition_point(|partition| partition.key < key);
            description.partitions.insert(index, status);
            commits.insert(index, None);
        }
    });
}

/// The offset from which a partition may have work. Delayed ranges are none until one of them is due.
fn start_of_work(committed: Option<&Committed>, progress: &Progress, now_ms: i64) -> Offset {
    // Only a worker can begin a partition, so its leader must not be asked to open it.
    let Some(committed) = committed else { return Offset::new(u64::MAX) };
    let has_due_range = progress.delayed().iter().any(|range| range.due_ms <= now_ms);
    if has_due_range { committed.offset } else { progress.first_unfinished() }
}

/// Completes a partition's description with its leader's status, and the counts of the jobs in its last commit.
fn add_status(partition: &mut PartitionStatus, mut status: LeaderStatus, saved: &LeaderStatus, backlog: &Backlog) {
    // A leader has counts only for the partitions that it has open, and only of the records that it has read.
    if !status.is_open {
        status.leased = saved.leased;
        status.given_up = saved.given_up;
    }
    status.delayed = status.delayed.max(saved.delayed + backlog.delayed);
    status.oldest_ms = status.oldest_ms.into_iter().chain(backlog.due_since_ms).min();

    partition.unfinished = backlog.lag + backlog.delayed;
    partition.leader = Some(status);
}

/// Also returns each partition's commit, and when the queue was last used.
fn describe_applied(shard: &Shard, name: &GroupName) -> Result<(Description, Vec<Option<Committed>>, i64), Refusal> {
    let machine = shard.read();
    let found = machine.group(name).and_then(|group| Some((group, group.queue()?)));
    let (group, queue) =
        found.ok_or_else(|| Refusal::new(Reason::UnknownGroup, format!("there is no queue '{name}'")))?;
    let partitions = group.partitions().iter().filter_map(|(&key, position)| {
        let committed = position.committed.clone()?;
        let topic = machine.topics().get(&key.topic)?.name.clone();
        let offset = committed.offset;
        let totals = queue.totals(key);
        Some((PartitionStatus { key, topic, offset, totals, unfinished: 0, leader: None }, Some(committed)))
    });

    let (partitions, commits) = partitions.unzip();
    Ok((Description { queue: queue.clone(), partitions }, commits, group.idle_since_ms()))
}

/// Reports on a partition that this node leads, and has it opened if it has unfinished records.
async fn status(node: &LocalNode, group: &GroupName, key: PartitionKey, offset: Offset) -> Option<LeaderStatus> {
    let replica = node.replica(key.topic, key.partition).ok()?;
    require_undisputed(node, &replica).ok()?;
    let (log_start, end) = replica.bounds();

    let mut handle = None;
    let mut status = LeaderStatus { log_start, end, ..LeaderStatus::default() };
    if let Some(queue) = node.queues.get(group)
        && let Some(slot) = queue.state.lock().get(key)
        && let Some(partition) = &slot.partition
    {
        let clock = clock(node);
        let counts = partition.backlog.counts(&clock);
        status.is_open = true;
        status.leased = counts.leased;
        status.delayed = counts.delayed;
        status.given_up = counts.given_up;
        status.is_paused = partition.gate.is_paused(clock.now);
        status.dead_letter_error = partition.dead_letter_error.clone();
        handle = Some(slot.handle.clone());
    }

    if !status.is_open && offset < end {
        node.queues.request_resume(group, key);
    }

    let first = offset.max(log_start);
    let unopened = Batches::new(replica, node.queues.cache_budget.clone());
    if first < end {
        let batches = handle.as_ref().map_or(&unopened, |handle| &handle.batches);
        status.oldest_ms = batches.first_timestamp(first).await;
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
