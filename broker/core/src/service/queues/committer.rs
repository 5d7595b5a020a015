//! Commits the state of the queue partitions that this node leads. One call for each shard is in flight, and the next
//! call has all partitions that have changed meanwhile. So many workers share a Raft entry.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use busbar_delivery::window::Clock;
use busbar_machine::group::{
    PartitionKey,
    queue::{Call, CommitResult, QueueUpdate, Reply},
};
use busbar_proto::{GroupId, GroupName, Refusal};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{calls, clock, leader::USE_TIME, reopen};
use crate::{
    cluster::{LocalNode, shards::RETRY_DELAY},
    queue::{Handle, LocalQueue, StateTooLarge, TakenCommit, Version},
};

/// A call takes no further commit once it has about this size.
const CALL_BYTES: usize = 1 << 20;
const COMMIT_OVERHEAD_BYTES: usize = 512;

type Partition = (Arc<LocalQueue>, Arc<Handle>);

#[derive(Default)]
struct Pending {
    partitions: BTreeMap<(GroupName, PartitionKey), Partition>,
    /// The next call goes on after this partition, if the last one was full.
    last_taken: Option<(GroupName, PartitionKey)>,
}

pub(super) struct Committer {
    node: Arc<LocalNode>,
    /// The shards that have a task.
    shards: Mutex<BTreeMap<GroupId, Pending>>,
}

impl Committer {
    pub(super) fn new(node: Arc<LocalNode>) -> Arc<Self> {
        Arc::new(Self { node, shards: Mutex::default() })
    }

    /// Has a partition committed, or its claim checked. The partition's task is woken afterwards, and must ask again if
    /// that failed.
    pub(super) fn request(self: &Arc<Self>, shard: GroupId, queue: &Arc<LocalQueue>, handle: &Arc<Handle>) {
        let mut shards = self.shards.lock();
        let is_running = shards.contains_key(&shard);
        let partitions = &mut shards.entry(shard).or_default().partitions;
        partitions.insert((queue.name.clone(), handle.key), (queue.clone(), handle.clone()));
        drop(shards);
        if !is_running {
            self.node.tasks.spawn("commit queues", self.clone().run(shard));
        }
    }

    /// Takes the first pending partition after the last one taken, wrapping around. `None` if none is pending.
    fn take(&self, shard: GroupId) -> Option<Partition> {
        let mut shards = self.shards.lock();
        let pending = shards.get_mut(&shard)?;
        let key = next_key(&pending.partitions, pending.last_taken.as_ref())?.clone();

        let partition = pending.partitions.remove(&key);
        pending.last_taken = Some(key);
        partition
    }

    /// Ends the shard's task, unless a partition has asked meanwhile.
    fn try_stop(&self, shard: GroupId) -> bool {
        let mut shards = self.shards.lock();
        let is_idle = shards.get(&shard).is_none_or(|pending| pending.partitions.is_empty());
        if is_idle {
            shards.remove(&shard);
        }
        is_idle
    }

    async fn run(self: Arc<Self>, shard: GroupId) {
        while !self.try_stop(shard) {
            let clock = clock(&self.node);
            let mut batch = Batch::default();
            while batch.bytes < CALL_BYTES
                && let Some(partition) = self.take(shard)
            {
                batch.add(partition, &clock);
            }

            if !batch.sent.is_empty() {
                self.send(shard, batch, clock.now).await;
            }
        }
    }

    /// Sends one call to the shard's leader, gives each partition its result, and wakes the partitions' tasks. After a
    /// failure those tasks ask again.
    async fn send(&self, shard: GroupId, batch: Batch, now: Instant) {
        let Batch { sent, updates, outcomes, .. } = batch;
        let outcomes = outcomes.into_iter().collect();

        match calls::to_leader(&self.node, shard, Call::Update { updates, outcomes }).await {
            Ok(Reply::Committed(results)) if results.len() == sent.len() => {
                for (sent, result) in sent.iter().zip(results) {
                    sent.finish(result, now);
                }
            }
            other => {
                let refusal: Refusal = match other {
                    Ok(reply) => calls::unexpected(&reply),
                    Err(refusal) => refusal,
                };
                tracing::debug!(%shard, %refusal, "queues could not commit; retrying");
                sent.iter().for_each(Sent::fail);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        sent.iter().for_each(|sent| sent.handle.wake.notify_one());
    }
}

/// The first key after `last_taken`, wrapping around. `last_taken` itself comes last: otherwise a busy partition that
/// fills a whole call would be taken every time, and starve the others.
fn next_key<'a, K: Ord, V>(pending: &'a BTreeMap<K, V>, last_taken: Option<&K>) -> Option<&'a K> {
    if let Some(last) = last_taken
        && let Some((key, _)) = pending.range((Bound::Excluded(last), Bound::Unbounded)).next()
    {
        return Some(key);
    }
    pending.keys().next()
}

/// The content of one call.
#[derive(Default)]
struct Batch {
    sent: Vec<Sent>,
    updates: Vec<QueueUpdate>,
    /// The deliveries and failures of each queue's canary: a new version of its workers that is on trial.
    outcomes: BTreeMap<GroupName, (u64, u64)>,
    bytes: usize,
}

impl Batch {
    fn add(&mut self, (queue, handle): Partition, clock: &Clock) {
        let mut state = queue.state.lock();
        let taken = match state.take_commit(&queue.name, &handle, USE_TIME, clock) {
            Ok(Some(taken)) => taken,
            Ok(None) => return,
            Err(StateTooLarge { bytes }) => {
                // If this state were sent, the shard could not decode the other commits of the call either.
                tracing::error!(group = %queue.name, partition = %handle.key.partition, bytes, "a queue's state is too large");
                return state.close(&handle, reopen("its state was too large"));
            }
        };
        drop(state);

        let TakenCommit { update, version, state_bytes, outcomes } = taken;
        if outcomes.deliveries > 0 {
            let (deliveries, failures) = self.outcomes.entry(queue.name.clone()).or_default();
            *deliveries += outcomes.deliveries;
            *failures += outcomes.failures;
        }

        self.bytes += state_bytes + COMMIT_OVERHEAD_BYTES;
        self.updates.push(update);
        self.sent.push(Sent { queue, handle, version });
    }
}

/// A commit in flight.
struct Sent {
    queue: Arc<LocalQueue>,
    handle: Arc<Handle>,
    /// `None` if the commit only checks the claim.
    version: Option<Version>,
}

impl Sent {
    fn finish(&self, result: CommitResult, sent_at: Instant) {
        let mut state = self.queue.state.lock();
        let CommitResult::Accepted { is_full, canary } = result else {
            let why = reopen("the queue was reset or deleted, or the partition has another leader");
            return state.close(&self.handle, why);
        };

        state.finish_commit(&self.handle, self.version, sent_at, is_full, canary);
    }

    fn fail(&self) {
        self.queue.state.lock().fail_commit(&self.handle, self.version);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_that_is_pending_again_waits_for_the_others() {
        let pending = BTreeMap::from([(1, ()), (3, ()), (5, ())]);
        for (last_taken, want) in [(None, 1), (Some(1), 3), (Some(2), 3), (Some(3), 5), (Some(5), 1)] {
            assert_eq!(next_key(&pending, last_taken.as_ref()), Some(&want), "after {last_taken:?}");
        }
        assert_eq!(next_key(&BTreeMap::from([(1, ())]), Some(&1)), Some(&1));
        assert_eq!(next_key(&BTreeMap::<u32, ()>::new(), Some(&1)), None);
    }
}
