//! The task of one open partition of a queue. It takes the claim, reads records into the window, fires its timers and has
//! it committed. It ends when this node stops leading, the claim ends, or no worker has asked for a while.

use std::{sync::Arc, time::Duration};

use busbar_machine::group::queue::{Call, Reply};
use busbar_proto::{GroupId, Offset, Reason, Refusal, Term, TopicName};
use futures::future::{BoxFuture, OptionFuture};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

use super::{Shared, calls, clock, dead_letters, reopen};
use crate::{
    controller::transactions::locate,
    partition::reader::Isolation,
    queue::{
        Handle, LocalQueue, QueuePartition, Stage,
        settings::{PartitionSettings, Rules, Settings, Start},
    },
    service::{groups::router::ShardRouter, topic_lookup::require_undisputed},
};

/// How often the task checks its leadership and its settings and, while workers ask, its claim.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a partition stays open after the last request for it.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// A read starts when fewer records than this wait for their first lease, and takes at most as many.
const READ_RECORDS: usize = 500;

/// What the task has to do next.
struct Plan {
    wake_at: Option<Instant>,
    /// The offset to read from, and the number of records.
    read: Option<(Offset, usize)>,
    isolation: Isolation,
    has_given_up: bool,
}

pub(super) struct Leader {
    pub(super) shared: Arc<Shared>,
    pub(super) queue: Arc<LocalQueue>,
    pub(super) handle: Arc<Handle>,
    pub(super) topic: TopicName,
    pub(super) term: Term,
    pub(super) _permit: OwnedSemaphorePermit,
}

impl Drop for Leader {
    fn drop(&mut self) {
        self.queue.state.lock().close(&self.handle, Refusal::new(Reason::ShuttingDown, "the node is stopping"));
    }
}

impl Leader {
    /// `start` and `rules` are those of the request that opens the partition.
    pub(super) async fn run(self, start: Start, rules: Arc<Rules>) {
        let why = match self.claim(start, rules).await {
            Ok(shard) => self.serve(shard).await,
            Err(refusal) => refusal,
        };
        tracing::debug!(group = %self.queue.name, topic = %self.topic, partition = %self.handle.key.partition, %why, "closed a queue's partition");
        self.queue.state.lock().close(&self.handle, why);
    }

    pub(super) fn settings(&self) -> (PartitionSettings, Option<Start>) {
        self.shared.node.catalog.read(|catalog| {
            let settings = Settings::of(catalog.entity_configs(), &self.queue.name);
            (settings.of_partition(self.topic.as_str()), settings.start())
        })
    }

    /// Takes over from the last commit, and returns the shard's Raft group.
    async fn claim(&self, start: Start, rules: Arc<Rules>) -> Result<GroupId, Refusal> {
        let (node, group, replica) = (&self.shared.node, &self.queue.name, &self.handle.batches.replica);
        // So that settings apply which were changed just before. Without a quorum, the known ones do.
        drop(tokio::time::timeout(CHECK_INTERVAL, self.shared.authorizer.catch_up()).await);
        let ((settings, configured), (log_start, last_stable, _)) = (self.settings(), replica.log().stable_bounds());
        let start = match configured.unwrap_or(start) {
            Start::Earliest => log_start,
            Start::Latest => last_stable,
            Start::Time(time_ms) => self.offset_at(time_ms).await?.min(last_stable),
            Start::Ago(age) => {
                let age_ms = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
                self.offset_at(node.clock.unix_ms().saturating_sub(age_ms)).await?.min(last_stable)
            }
        };
        ShardRouter::new(node.clone()).ensure_shards().await?;
        let call = Call::Claim { group: group.clone(), key: self.handle.key, start, term: self.term.get() };
        let claimed = match calls::to_shard(node, group, call).await {
            Ok(Reply::Claimed(claimed)) => claimed,
            Ok(other) => return Err(calls::unexpected(&other)),
            Err(stale) if stale.reason == Reason::StaleClaim => {
                return Err(Refusal::new(Reason::NotLeader, stale.message));
            }
            Err(refusal) => return Err(refusal),
        };
        let (now, share) = (clock(node).now, node.queues.window_share());
        let mut partition = QueuePartition::new(&claimed.committed, settings.clone(), rules, now);
        partition.configure(settings, share);
        (partition.totals, partition.canary) = (claimed.totals, claimed.canary);
        if let Some(slot) = self.queue.state.lock().slot(&self.handle) {
            (slot.partition, slot.claim, slot.confirmed_at) = (Some(partition), claimed.claim, now);
        }
        Ok(locate(node, group.as_str())?.1)
    }

    async fn offset_at(&self, time_ms: i64) -> Result<Offset, Refusal> {
        let replica = &self.handle.batches.replica;
        let end = replica.bounds().1;
        Ok(replica.first_record_at(time_ms).await?.map_or(end, |found| found.offset))
    }

    /// Returns why the partition is closed.
    async fn serve(&self, shard: GroupId) -> Refusal {
        let mut leadership = self.handle.batches.replica.group().watch_leadership();
        let mut reading: Option<((Offset, Isolation), BoxFuture<'_, ()>)> = None;
        let mut storing: Option<BoxFuture<'_, ()>> = None;
        let mut check_at = clock(&self.shared.node).now + CHECK_INTERVAL;
        loop {
            let Some(plan) = self.step(shard) else { return reopen("the partition was closed") };
            let running = reading.as_ref().map(|(read, _)| *read);
            if let Some((from, limit)) = plan.read.filter(|(from, _)| running != Some((*from, plan.isolation))) {
                reading = Some(((from, plan.isolation), Box::pin(self.read(from, limit, plan.isolation))));
            }
            if plan.has_given_up && storing.is_none() {
                storing = Some(Box::pin(dead_letters::store(self)));
            }
            let mut must_check = false;
            tokio::select! {
                biased;
                alive = leadership.changed() => match alive {
                    true => must_check = true,
                    false => return Refusal::new(Reason::NotLeader, "the partition left this node: look it up again"),
                },
                Some(()) = OptionFuture::from(reading.as_mut().map(|(_, read)| read)) => reading = None,
                Some(()) = OptionFuture::from(storing.as_mut()) => storing = None,
                () = self.handle.wake.notified() => {}
                () = tokio::time::sleep_until(plan.wake_at.map_or(check_at, |at| at.min(check_at))) => {}
            }
            tokio::task::coop::consume_budget().await;
            let now = clock(&self.shared.node).now;
            if must_check || now >= check_at {
                check_at = now + CHECK_INTERVAL;
                if let Err(refusal) = self.check(now) {
                    return refusal;
                }
            }
        }
    }

    /// Serves the requests that wait, and asks for a commit. `None` if the partition is closed.
    fn step(&self, shard: GroupId) -> Option<Plan> {
        let (clock, mut state) = (clock(&self.shared.node), self.queue.state.lock());
        state.slot(&self.handle)?;
        state.dispatch(self.handle.key, &clock);
        let ended_isolations = std::mem::take(&mut state.workers.ended_isolations);
        let slot = state.slot(&self.handle)?;
        let partition = slot.partition.as_mut()?;
        let (isolation, has_leases) = (partition.settings.isolation, partition.window.has_unread_leases());
        let end = self.handle.batches.end(isolation);
        let needs_records = partition.window.new_records() < READ_RECORDS || has_leases;
        let from = needs_records.then(|| partition.next_read(end, &clock)).flatten();
        let limit = if has_leases { READ_RECORDS } else { partition.window.room().clamp(1, READ_RECORDS) };
        slot.is_behind = from.is_some_and(|from| from < end);
        let is_opening = matches!(*self.handle.stage.borrow(), Stage::Opening);
        if is_opening && !(has_leases && slot.is_behind) {
            self.handle.stage.send_replace(Stage::Open(slot.durable));
        }
        let needs_commit = partition.window.is_dirty() || slot.needs_check;
        let (read, has_given_up) = (from.map(|from| (from, limit)), !partition.window.given_up().is_empty());
        let plan = Plan { wake_at: partition.wake_at(&clock), read, isolation, has_given_up };
        drop(state);
        if needs_commit {
            self.shared.committer.request(shard, &self.queue, &self.handle);
        }
        for (worker, token) in ended_isolations {
            let (node, group) = (self.shared.node.clone(), self.queue.name.clone());
            let call = Call::Isolate { group, worker, node: node.id().get(), token, duration_ms: 0 };
            // If this fails, the isolation ends with its lease.
            self.shared
                .node
                .tasks
                .spawn("end an isolation", async move { drop(calls::to_leader(&node, shard, call).await) });
        }
        Some(plan)
    }

    /// Checks that the partition should stay open, and adopts its settings.
    fn check(&self, now: Instant) -> Result<(), Refusal> {
        let (node, replica) = (&self.shared.node, &self.handle.batches.replica);
        require_undisputed(node, replica)?;
        if replica.group().leadership().term != self.term {
            return Err(reopen("the partition has had an election"));
        }
        self.handle.batches.remove_old(now);
        let ((settings, _), mut state) = (self.settings(), self.queue.state.lock());
        let Some(slot) = state.slot(&self.handle) else { return Ok(()) };
        slot.needs_check |= slot.confirmed_at + CHECK_INTERVAL / 2 <= now && now < slot.used_until + CHECK_INTERVAL;
        let Some(partition) = &mut slot.partition else { return Ok(()) };
        if settings.by_key != partition.settings.by_key {
            return Err(reopen("the queue's key order has changed"));
        }
        partition.configure(settings, node.queues.window_share());
        if now >= slot.used_until + IDLE_TIME && !partition.window.is_dirty() {
            let counts = partition.window.counts();
            if counts.leased + counts.given_up == 0 {
                return Err(reopen("no worker has asked for records"));
            }
        }
        Ok(())
    }

    /// Waits for records from an offset on, and inserts them. Cancel safe.
    async fn read(&self, from: Offset, limit: usize, isolation: Isolation) {
        let batches = &self.handle.batches;
        let (log_start, end) = batches.replica.bounds();
        if from < log_start {
            let truncated =
                self.queue.state.lock().partition(&self.handle).and_then(|it| it.window.truncate(log_start));
            if let Some(records) = truncated.map(|truncated| truncated.records) {
                let (group, topic, partition) = (&self.queue.name, &self.topic, self.handle.key.partition);
                tracing::warn!(%group, %topic, %partition, records, "retention removed records that a queue had not finished");
            }
            return;
        }
        if from > end {
            // An operator has set the offset beyond the end.
            return tokio::time::sleep(CHECK_INTERVAL).await;
        }
        let scanned = async {
            batches.replica.reader(from)?.isolated(isolation).readable().await?;
            batches.scan(from, limit, isolation).await
        };
        match scanned.await {
            Ok(chunk) => {
                let (clock, end) = (clock(&self.shared.node), batches.end(isolation));
                // Records that follow a change of the isolation must not be judged by the old one.
                let current = self.settings().0.isolation;
                match self.queue.state.lock().partition(&self.handle) {
                    Some(partition) if current == isolation => partition.insert(chunk, end, &clock),
                    Some(partition) => partition.settings.isolation = current,
                    None => {}
                }
            }
            Err(refusal) => {
                tracing::debug!(group = %self.queue.name, topic = %self.topic, %from, %refusal, "a queue can't read; retrying");
                tokio::time::sleep(CHECK_INTERVAL / 4).await;
            }
        }
    }
}
