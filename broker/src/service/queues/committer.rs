//! Commits the windows of this node. One call for each shard is in flight, and the next has all windows that have changed
//! meanwhile. So many workers share an entry.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_delivery::{state::STATE_BYTES_MAX, window::Snapshot};
use busbar_machine::group::{
    Committed, HeldClaim, PartitionKey,
    queue::{Call, CommitResult, QueueCommit, Reply},
};
use busbar_proto::{CommitNumber, GroupId, GroupName, Refusal};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{calls, reopen};
use crate::{
    cluster::LocalNode,
    env::clock::deadline_after,
    queue::{Handle, LocalQueue, Stage},
};

/// A call takes no further commit once it has about this size.
const CALL_BYTES: usize = 1 << 20;
const COMMIT_OVERHEAD_BYTES: usize = 512;

type Window = (Arc<LocalQueue>, Arc<Handle>);

#[derive(Default)]
struct Pending {
    windows: BTreeMap<(GroupName, PartitionKey), Window>,
    /// Where the next call starts, if the last one was full.
    next: Option<(GroupName, PartitionKey)>,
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

    /// Has a window committed, or its claim checked. Its task is woken afterwards, and must ask again if that failed.
    pub(super) fn request(self: &Arc<Self>, shard: GroupId, queue: &Arc<LocalQueue>, handle: &Arc<Handle>) {
        let mut shards = self.shards.lock();
        let is_running = shards.contains_key(&shard);
        let windows = &mut shards.entry(shard).or_default().windows;
        windows.insert((queue.name.clone(), handle.key), (queue.clone(), handle.clone()));
        drop(shards);
        if !is_running {
            self.node.tasks.spawn("commit queues", self.clone().run(shard));
        }
    }

    /// Takes the windows in turn.
    fn take(&self, shard: GroupId, is_first: bool) -> Option<Window> {
        let mut shards = self.shards.lock();
        let pending = shards.get_mut(&shard)?;
        let after = pending.next.as_ref().and_then(|next| pending.windows.range(next..).next());
        let Some(key) = after.or(pending.windows.first_key_value()).map(|(key, _)| key.clone()) else {
            is_first.then(|| shards.remove(&shard));
            return None;
        };
        let window = pending.windows.remove(&key);
        pending.next = Some(key);
        window
    }

    async fn run(self: Arc<Self>, shard: GroupId) {
        while let Some(first) = self.take(shard, true) {
            let (mut batch, mut next) = (Batch::default(), Some(first));
            let now = deadline_after(Duration::ZERO);
            while let Some(window) = next {
                batch.add(window, now);
                next = (batch.bytes < CALL_BYTES).then(|| self.take(shard, false)).flatten();
            }
            let Batch { windows, commits, outcomes, .. } = batch;
            if windows.is_empty() {
                continue;
            }
            let call = Call::Commit { commits, outcomes: outcomes.into_iter().collect() };
            match calls::to_leader(&self.node, shard, call).await {
                Ok(Reply::Committed(results)) if results.len() == windows.len() => {
                    windows
                        .iter()
                        .zip(results)
                        .for_each(|((window, snapshot), result)| finish(window, snapshot, result, now));
                }
                other => {
                    let refusal: Refusal = other.map_or_else(|refusal| refusal, |reply| calls::unexpected(&reply));
                    tracing::debug!(%shard, %refusal, "queues could not commit; retrying");
                    tokio::time::sleep(calls::RETRY_DELAY).await;
                }
            }
            windows.iter().for_each(|((_, handle), _)| handle.wake.notify_one());
        }
    }
}

/// The content of one call.
#[derive(Default)]
struct Batch {
    windows: Vec<(Window, Option<Snapshot>)>,
    commits: Vec<QueueCommit>,
    outcomes: BTreeMap<GroupName, (u64, u64)>,
    bytes: usize,
}

impl Batch {
    fn add(&mut self, (queue, handle): Window, now: Instant) {
        let mut state = queue.state.lock();
        let Some(slot) = state.slot(&handle) else { return };
        let Some(partition) = slot.partition.as_mut().filter(|it| it.window.is_dirty() || slot.needs_check) else {
            return;
        };
        let snapshot = partition.window.is_dirty().then(|| partition.window.snapshot(now));
        let bytes = snapshot.as_ref().map_or(0, |snapshot| snapshot.state.len());
        if bytes > STATE_BYTES_MAX {
            // The shard would refuse the other commits of the call too.
            tracing::error!(group = %queue.name, partition = %handle.key.partition, bytes, "a queue's state is too large");
            return state.close(&handle, reopen("its state was too large"));
        }
        let outcomes = std::mem::take(&mut partition.outcomes);
        if outcomes.deliveries > 0 {
            let sum = self.outcomes.entry(queue.name.clone()).or_default();
            *sum = (sum.0 + outcomes.deliveries, sum.1 + outcomes.failures);
        }
        slot.commits += 1;
        let committed =
            |it: &Snapshot| Committed { offset: it.offset, state: it.state.clone(), record_time_ms: it.record_time_ms };
        self.commits.push(QueueCommit {
            group: queue.name.clone(),
            held: HeldClaim { key: handle.key, claim: slot.claim },
            number: CommitNumber::new(slot.commits),
            committed: snapshot.as_ref().map(committed),
            totals: partition.totals,
        });
        drop(state);
        self.bytes += bytes + COMMIT_OVERHEAD_BYTES;
        self.windows.push(((queue, handle), snapshot));
    }
}

fn finish((queue, handle): &Window, snapshot: &Option<Snapshot>, result: CommitResult, sent_at: Instant) {
    let mut state = queue.state.lock();
    let CommitResult::Accepted { is_full, canary } = result else {
        return state.close(handle, reopen("the queue was reset or deleted, or the partition has another leader"));
    };
    let Some(slot) = state.slot(handle) else { return };
    (slot.confirmed_at, slot.needs_check) = (sent_at, false);
    let Some(partition) = &mut slot.partition else { return };
    (partition.is_shard_full, partition.canary) = (is_full, canary);
    if let Some(snapshot) = snapshot {
        partition.window.committed(snapshot);
        slot.durable = snapshot.version;
        let is_open = matches!(*handle.stage.borrow(), Stage::Open(_));
        if is_open {
            handle.stage.send_replace(Stage::Open(snapshot.version));
        }
    }
}
