//! Applies a [`QueueCommand`] to its shard.
//!
//! A partition's leader first takes a *claim*, which fences earlier leaders. Under that claim the leader commits an
//! offset, and an opaque state for the records beyond that offset.

use busbar_planted::{Bug, planted};
use busbar_proto::{CommitNumber, ErrorCode, GroupName, Offset, Reason, Refusal, TopicId, TopicName, limits};
use bytes::{Bytes, BytesMut};

use super::{
    Change, Claimed, CommitResult, QUEUE_BYTES, Queue, QueueCommand, QueueCommit, QueueUpdate, Reply, Totals, Worker,
};
use crate::group::{
    Committed, Group, GroupShard, Membership, PartitionKey, Position, filter, refusal,
    state::{GROUP_BYTES, POSITION_BYTES, patterns_bytes},
    topic_view,
};

/// A shard or a group is full this far below its limit, so that the running leases can still be settled within it.
const RESERVE_BYTES: usize = 1 << 20;

pub(in crate::group) fn apply(shard: &mut GroupShard, command: QueueCommand) -> Result<Reply, Refusal> {
    let QueueCommand { now_ms, topics, change } = command;
    if let Some(seen) = &topics {
        topic_view::check_view(shard, seen)?;
        topic_view::apply_view(shard, seen);
    }

    match change {
        Change::Create(group) => open(shard, &group, 0, now_ms).map(|()| Reply::Done),
        Change::Join { group, id, worker } => join(shard, &group, &id, worker, now_ms),
        Change::Claim { group, key, start } => claim(shard, &group, key, start, now_ms),
        Change::Leave { group, workers } => {
            change_queue(shard, &group, now_ms, |queue| {
                for (id, epoch) in &workers {
                    if queue.workers.get(id).is_some_and(|(joined, _)| joined <= epoch) {
                        queue.set_worker(id, None);
                        queue.next_epoch();
                    }
                }
            });
            Ok(Reply::Done)
        }
        Change::Commit(commits) => {
            Ok(Reply::Committed(commits.into_iter().map(|it| commit(shard, it.into(), now_ms)).collect()))
        }
        Change::Update(updates) => {
            Ok(Reply::Committed(updates.into_iter().map(|it| commit(shard, it, now_ms)).collect()))
        }
        Change::Resume { group, key } => resume(shard, &group, key),
        Change::DeleteOffsets { group, topics } => delete_offsets(shard, &group, &topics),
        Change::SetPatterns { group, patterns } => set_patterns(shard, &group, patterns).map(|()| Reply::Done),
        Change::Overwrite(overwrite) => {
            overwrite.apply(shard);
            Ok(Reply::Done)
        }
    }
}

/// As in a consumer group, a worker without patterns clears them only if it is alone.
fn set_patterns(shard: &mut GroupShard, name: &GroupName, patterns: Vec<String>) -> Result<(), Refusal> {
    // Only the checkpoint of level 14 holds patterns.
    filter::require_level(shard)?;
    let Some(queue) = shard.group(name).and_then(Group::queue) else { return Ok(()) };
    if !patterns.is_empty() || queue.workers.len() <= 1 {
        shard.check_capacity(patterns_bytes(&patterns))?;
        shard.change(name, |group, _| group.set_patterns(patterns));
    }
    Ok(())
}

/// Drops the workers that list one of these names from each queue with patterns, when the names' topics are deleted or
/// renamed. A listed topic is one to which the queue's start may still apply, which a later topic of that name is not.
/// A running worker joins again with its next heartbeat, and keeps its leases.
pub(in crate::group) fn forget_names(shard: &mut GroupShard, names: &[TopicName]) {
    if names.is_empty() || !shard.limits.has_level_15 {
        return;
    }

    let mut outdated = Vec::new();
    for (name, group) in shard.groups.iter().filter(|(_, group)| !group.patterns().is_empty()) {
        for (id, (_, worker)) in group.queue().into_iter().flat_map(Queue::workers) {
            if names.iter().any(|topic| worker.topics.contains(topic)) {
                outdated.push((name.clone(), id.clone(), group.idle_since_ms));
            }
        }
    }
    for (name, id, idle_since_ms) in outdated {
        change_queue(shard, &name, idle_since_ms, |queue| {
            queue.set_worker(&id, None);
            queue.next_epoch();
        });
    }
}

/// Makes a group a queue that has room for `bytes` more.
fn open(shard: &mut GroupShard, name: &GroupName, bytes: usize, now_ms: i64) -> Result<(), Refusal> {
    let group = shard.groups.get(name);
    if group.is_some_and(|group| group.queue().is_some()) {
        return if bytes == 0 { Ok(()) } else { shard.check_capacity(bytes) };
    }

    // A transaction's offsets would overwrite the queue's.
    if group.is_some_and(|group| group.member_count() > 0 || !group.pending.is_empty()) {
        let message = format!("group '{name}' is in use as a consumer group, so it can't be a queue: stop its members");
        return Err(refusal(Reason::GroupActive, message));
    }

    if group.is_some_and(Group::is_filtered) {
        return Err(ErrorCode::FilterMismatch.refusal(format_args!(
            "group '{name}' has a filter, so it can't be a queue: use another name, or `busbar group set {name} \
             --filter off`"
        )));
    }

    shard.check_room_for(name)?;
    shard.check_capacity(GROUP_BYTES + name.as_str().len() + QUEUE_BYTES + bytes)?;
    shard.ensure_group(name);
    shard.change(name, |group, _| {
        group.idle_since_ms = now_ms;
        group.set_membership(Membership::Queue(Queue::default()));
    });
    Ok(())
}

/// Runs `change` on a queue, and records its new size and its use at `now_ms`; `None` if there is no such queue.
fn change_queue<T>(
    shard: &mut GroupShard,
    name: &GroupName,
    now_ms: i64,
    change: impl FnOnce(&mut Queue) -> T,
) -> Option<T> {
    let changed = shard.change(name, |group, _| {
        let Membership::Queue(queue) = &mut group.membership else { return None };
        let bytes = queue.bytes();
        let epoch = queue.epoch;
        let result = change(queue);
        group.bytes = group.bytes - bytes + queue.bytes();
        group.idle_since_ms = now_ms;
        if queue.epoch != epoch {
            group.bump_generation();
        }
        Some(result)
    });
    changed.flatten()
}

fn join(shard: &mut GroupShard, name: &GroupName, id: &str, worker: Worker, now_ms: i64) -> Result<Reply, Refusal> {
    let queue = shard.group(name).and_then(Group::queue);
    let bytes = worker.bytes(id);
    let others = queue.map_or(0, |queue| queue.workers.len() - usize::from(queue.workers.contains_key(id)));
    if others >= shard.limits.members || queue.map_or(0, Queue::bytes) + bytes > shard.limits.membership_bytes {
        let members = shard.limits.members;
        let bytes = shard.limits.membership_bytes;
        let message = format!("queue '{name}' may have {members} workers, whose names and topics take {bytes} bytes");
        return Err(refusal(Reason::LimitReached, message));
    }

    open(shard, name, bytes, now_ms)?;
    let joined = change_queue(shard, name, now_ms, |queue| {
        let epoch = queue.next_epoch();
        let topics = worker.topics.clone();
        queue.set_worker(id, Some((epoch, worker)));
        Reply::Joined { epoch, topics }
    });
    Ok(joined.unwrap_or(Reply::Done))
}

fn claim(
    shard: &mut GroupShard,
    name: &GroupName,
    key: PartitionKey,
    start: Offset,
    now_ms: i64,
) -> Result<Reply, Refusal> {
    if shard.topics.get(&key.topic).is_none_or(|topic| key.partition.get() >= topic.partitions) {
        let message = format!("the queue's shard does not know partition {} of topic {}", key.partition, key.topic);
        return Err(refusal(Reason::NoLeader, message));
    }

    let partitions = shard.group(name).map(Group::partitions);
    let is_new = partitions.is_none_or(|all| !all.contains_key(&key));
    if is_new && partitions.is_some_and(|all| all.len() >= limits::GROUP_PARTITIONS_MAX) {
        let message = format!("queue '{name}' may have at most {} partitions", limits::GROUP_PARTITIONS_MAX);
        return Err(refusal(Reason::LimitReached, message));
    }

    open(shard, name, if is_new { POSITION_BYTES } else { 0 }, now_ms)?;
    let claimed = shard.change(name, |group, _| {
        let claim = group.next_claim();
        let position = group.position(key);
        position.claim = claim;
        let first = || Committed { offset: start, state: Bytes::new(), record_time_ms: 0 };
        let committed = position.committed.clone().unwrap_or_else(first);
        // Storing the same commit under the new claim is what fences the earlier leader: `QueueCommit::check` compares
        // with the claim of the stored commit. The new leader's commit numbers start again.
        group.set_committed(key, committed.clone(), (claim, CommitNumber::new(0)));
        group.idle_since_ms = now_ms;
        let totals = group.queue().map(|queue| queue.totals(key)).unwrap_or_default();
        Reply::Claimed(Claimed { claim, committed, totals, canary: group.canary.clone() })
    });
    Ok(claimed.unwrap_or(Reply::Done))
}

fn resume(shard: &mut GroupShard, name: &GroupName, key: PartitionKey) -> Result<Reply, Refusal> {
    let queue = shard.group(name).filter(|group| group.queue().is_some());
    let found = queue.and_then(|group| Some((group.partitions.get(&key)?.committed.as_ref()?, group.idle_since_ms)));
    let Some((committed, idle_since_ms)) = found else {
        return Err(refusal(Reason::UnknownGroup, format!("queue '{name}' no longer reads this partition")));
    };
    claim(shard, name, key, committed.offset, idle_since_ms)
}

/// Stores one partition's commit, if the commit's claim is current.
///
/// Commits may arrive late or twice, so a commit whose number is not above the stored one stores no offset. A commit
/// that appends has only the tail of the state. That tail would corrupt any state but the one that `appends_to` names,
/// so a mismatch is reported as stale.
fn commit(shard: &mut GroupShard, update: QueueUpdate, now_ms: i64) -> CommitResult {
    let QueueUpdate { commit, appends_to, is_used } = update;
    let result = commit.check(shard);
    if result == CommitResult::Stale {
        return result;
    }
    let Some(group) = shard.group(&commit.group) else { return result };

    let QueueCommit { group: name, held, number, committed, totals } = commit;
    // Only a worker's request keeps the queue from expiring.
    let used_ms = if is_used { now_ms } else { group.idle_since_ms };
    let position = group.partitions.get(&held.key);
    let is_newer = position.is_some_and(|position| position.committed_number < number);

    // A commit without an offset only checks its claim.
    let mut is_stored = false;
    // `planted` is a deliberate bug for the simulator's self-test.
    if let Some(mut committed) = committed
        && (is_newer || planted(Bug::StaleQueueCommit))
    {
        if let Some(base) = appends_to
            && !can_append(position, base, &committed.state)
        {
            return CommitResult::Stale;
        }
        shard.change(&name, |group, _| {
            if appends_to.is_some() {
                committed.state = appended(group, held.key, &committed.state);
            }
            group.set_committed(held.key, committed, (held.claim, number));
        });
        is_stored = true;
    }

    change_queue(shard, &name, used_ms, |queue| {
        if is_stored && totals != Totals::default() {
            queue.totals.insert(held.key, totals);
        }
    });
    result
}

/// Whether a partition's stored state is that of commit `base`, and has room for `tail`.
fn can_append(position: Option<&Position>, base: CommitNumber, tail: &[u8]) -> bool {
    let Some(position) = position else { return false };
    let Some(stored) = &position.committed else { return false };
    position.committed_number == base && stored.state.len() + tail.len() <= limits::QUEUE_STATE_BYTES_MAX
}

/// Takes a partition's state out of its group, so that it can grow in place.
fn appended(group: &mut Group, key: PartitionKey, tail: &[u8]) -> Bytes {
    let committed = group.position(key).committed.as_mut();
    let mut state = BytesMut::from(committed.map(|it| std::mem::take(&mut it.state)).unwrap_or_default());
    // The caller's `set_committed` finds an empty state, and so counts the whole new one.
    group.bytes -= state.len();
    state.extend_from_slice(tail);
    state.freeze()
}

impl QueueCommit {
    /// The result that applying the commit would have.
    pub fn check(&self, shard: &GroupShard) -> CommitResult {
        let Some(group) = shard.group(&self.group).filter(|group| group.queue().is_some()) else {
            return CommitResult::Stale;
        };
        // `planted` is a deliberate bug for the simulator's self-test.
        let is_current = |claim| claim == self.held.claim || planted(Bug::StaleQueueCommit);
        if !group.partitions.get(&self.held.key).is_some_and(|position| is_current(position.committed_claim)) {
            return CommitResult::Stale;
        }
        let is_full = shard.free_bytes().min(group.room_for_offsets()) < RESERVE_BYTES;
        CommitResult::Accepted { is_full, canary: group.canary.clone() }
    }
}

fn delete_offsets(shard: &mut GroupShard, name: &GroupName, topics: &[TopicId]) -> Result<Reply, Refusal> {
    let group = shard.require(name)?;
    if group.queue().is_none() {
        return Err(refusal(Reason::UnknownGroup, format!("group '{name}' is not a queue")));
    }
    if group.member_count() > 0 {
        return Err(refusal(Reason::GroupActive, format!("queue '{name}' has workers: stop them first")));
    }
    let has_level_15 = shard.limits.has_level_15;
    shard.change(name, |group, _| {
        for topic in topics {
            if has_level_15 {
                group.note_offset_deletion(*topic);
            }
            group.remove_topic(*topic);
        }
    });
    Ok(Reply::Done)
}
