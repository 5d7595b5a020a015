//! The task of one open partition of a queue. It takes the claim, reads records, fires the timers and has the backlog
//! committed. It ends when this node stops leading, the claim ends, or all is done and no worker has asked for a while.
//!
//! A job is *suspended* while the bucket fails to return it. A *slot* is a partition's entry in its queue's state.
//!
//! A partition with unfinished records is open whether or not it has workers, so its timers and counts don't depend on
//! them. After an election, the coordinator's next request for its status opens it again.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_delivery::age_limit::AgeLimit;
use busbar_machine::{
    catalog::Topic,
    group::{
        PartitionKey,
        queue::{Call, Claimed, Reply},
    },
};
use busbar_planted::{Bug, planted};
use busbar_proto::{GroupId, GroupName, Offset, Reason, Refusal, Term, TopicName};
use futures::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Shared, WorkerKind, calls, clock, dead_letters, erasure, letter_target, policies::current_canary, reopen,
    source_of, timers, turns,
};
use crate::{
    cluster::{LocalNode, floor, shards::locate},
    partition::{Replica, reader::Isolation},
    queue::{
        Batches, Handle, LedPartition, LocalQueue, Memory, OutageReport, PageRequest, QueuePartition, Stage,
        settings::{PartitionSettings, Rules, Settings, Start},
    },
    service::{groups::router::ShardRouter, policies::faults, topic_lookup::require_undisputed, views},
};

/// How often the task checks its leadership and its settings and, while workers ask, its claim.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the task checks its claim while no worker asks.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A partition counts as in use for this long after a request.
pub(super) const USE_TIME: Duration = Duration::from_secs(2);
/// How long a partition without unfinished records stays open after the last request for it.
pub(super) const IDLE_TIME: Duration = Duration::from_secs(60);
/// The pause after a read has failed.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// What the task has to do next.
struct Plan {
    wake_at: Option<Instant>,
    /// The offsets to read from. The two reads run side by side, so that local records never wait for the bucket.
    remote_read: Option<Offset>,
    local_read: Option<Offset>,
    /// The most records of a read.
    read_limit: usize,
    isolation: Isolation,
    /// A request for the delayed records that are due.
    page: Option<PageRequest>,
    has_letters: bool,
    has_suspended_jobs: bool,
    has_unchecked_timers: bool,
    has_turn: bool,
}

/// A read in progress.
struct Reading<'a> {
    from: Offset,
    isolation: Isolation,
    done: BoxFuture<'a, ()>,
}

/// What the request that opens a partition contributes.
pub(super) struct Opener {
    /// `None` if there is no request, so that the queue must exist already.
    pub(super) start: Option<Start>,
    pub(super) rules: Arc<Rules>,
}

pub(super) struct Leader {
    pub(super) shared: Arc<Shared>,
    pub(super) queue: Arc<LocalQueue>,
    pub(super) handle: Arc<Handle>,
    /// For a partition of the queue's replay topic, the origin.
    pub(super) topic: TopicName,
    pub(super) has_replays: bool,
    /// Whether the topic had timers when the partition was opened.
    had_timers: bool,
    term: Term,
    memory: Mutex<Memory>,
}

impl Drop for Leader {
    fn drop(&mut self) {
        self.queue.state.lock().close(&self.handle, Refusal::new(Reason::ShuttingDown, "the node is stopping"));
    }
}

/// Opens the partitions that have unfinished records and no worker. Runs until the node stops.
pub(super) async fn resume_partitions(shared: Arc<Shared>) {
    // No client is needed to get here, and the cluster's earlier program may not be able to read a leader's commits.
    floor::wait_reached(&shared.node).await;
    loop {
        for (group, key) in shared.node.queues.next_to_resume().await {
            if let Err(refusal) = resume(&shared, &group, key) {
                tracing::debug!(%group, partition = %key.partition, %refusal, "a queue's partition stays closed");
            }
        }
    }
}

fn resume(shared: &Arc<Shared>, group: &GroupName, key: PartitionKey) -> Result<(), Refusal> {
    let node = &shared.node;
    let replica = node.replica(key.topic, key.partition)?;
    let topic = node.catalog.read(|catalog| {
        let topic = catalog.topics().by_id(key.topic).filter(|topic| !topic.config.remote.is_restoring)?;
        Some(topic.name.clone())
    });
    let Some(topic) = topic else { return Ok(()) };
    // The planted bug is deliberate, for the simulator's self-test.
    if node.queues.is_crowded() || planted(Bug::IdleQueueStaysClosed) {
        return Ok(());
    }

    let rules = Arc::new(shared.rules(group, topic.as_str(), "", WorkerKind::Native));
    Leader::open(shared, &node.queues.open(group), replica, key, topic, Opener { start: None, rules }).map(drop)
}

fn enables_timers(node: &LocalNode, replica: &Replica) -> bool {
    node.catalog.read(|catalog| catalog.topics().by_id(replica.topic()).is_some_and(views::enables_timers))
}

impl Leader {
    /// Starts the task of a partition, unless that is running.
    pub(super) fn open(
        shared: &Arc<Shared>,
        queue: &Arc<LocalQueue>,
        replica: Arc<Replica>,
        key: PartitionKey,
        topic: TopicName,
        opener: Opener,
    ) -> Result<Arc<Handle>, Refusal> {
        let node = &shared.node;
        let now = clock(node).now;
        let enables_timers = enables_timers(node, &replica);
        let mut state = queue.state.lock();
        let mut leader = None;
        if state.get(key).is_none() {
            let memory = Mutex::new(node.queues.admit()?);
            let term = replica.group().leadership().term;
            let source = source_of(topic.as_str(), &queue.name);
            let has_replays = source != topic.as_str();
            let mut batches = Batches::new(replica, node.queues.cache_budget.clone());
            batches.has_replays = has_replays;
            batches.enables_timers = enables_timers;
            let had_timers = batches.has_timers();
            let handle = Handle::new(key, batches);
            state.add(handle.clone(), now);
            let topic = source.parse().unwrap_or_else(|_| topic.clone());
            leader = Some(Self {
                shared: shared.clone(),
                queue: queue.clone(),
                handle,
                topic,
                has_replays,
                had_timers,
                term,
                memory,
            });
        }

        let handle = state.get(key).map(|slot| {
            if opener.start.is_some() {
                slot.note_request(opener.rules.kind, now);
            }
            slot.handle.clone()
        });

        // A leader takes the lock when it is dropped.
        drop(state);
        if let Some(leader) = leader {
            node.tasks.spawn("lead a queue's partition", leader.run(opener));
        }
        handle.ok_or_else(|| reopen("the partition was closed"))
    }

    async fn run(self, opener: Opener) {
        let why = match self.take_over(opener).await {
            Ok(shard) => tokio::select! {
                biased;
                refusal = self.handle.batches.replica.set().wait_for_trash() => refusal,
                refusal = self.serve(shard) => refusal,
            },
            Err(refusal) => refusal,
        };
        tracing::debug!(group = %self.queue.name, topic = %self.topic, partition = %self.handle.key.partition, %why, "closed a queue's partition");
        self.queue.state.lock().close(&self.handle, why);
    }

    fn read_settings<T>(&self, read: impl FnOnce(Settings<'_>) -> T) -> T {
        self.shared.node.catalog.read(|catalog| read(Settings::of(catalog.entity_configs(), &self.queue.name)))
    }

    pub(super) fn settings(&self) -> PartitionSettings {
        self.read_settings(|settings| settings.of_partition(self.topic.as_str()))
    }

    fn age_limit(&self) -> AgeLimit {
        let limits = self.handle.batches.replica.config().retention_at(self.shared.node.clock.unix_ms());
        AgeLimit(limits.ms.map(Duration::from_millis))
    }

    /// Goes on from the last commit, and returns the shard's Raft group.
    async fn take_over(&self, Opener { start, rules }: Opener) -> Result<GroupId, Refusal> {
        let node = &self.shared.node;
        // Catch up with the catalog, so that settings which were just changed apply. Without a quorum, the known
        // settings do.
        let _ = tokio::time::timeout(CHECK_INTERVAL, self.shared.authorizer.catch_up()).await;
        let claimed = self.claim(start).await?;
        let clock = clock(node);
        let settings = self.settings();
        letter_target::approve(self, &settings);
        letter_target::back_up_earlier_letters(self, &settings);

        let mut partition = QueuePartition::new(&claimed.committed, settings, rules, &clock);
        partition.backlog.totals = claimed.totals;
        partition.age_limit = self.age_limit();
        partition.gate.topic = self.handle.key.topic;
        partition.gate.canary = current_canary(node, &self.queue.name, claimed.canary);
        let partitions = node.catalog.read(|all| all.topics().by_id(self.handle.key.topic).map(Topic::partition_count));
        partition.outage = self.queue.outage_of(self.handle.key, partitions.unwrap_or(1), clock.now);

        if let Some(slot) = self.queue.state.lock().slot(&self.handle) {
            self.handle.stage.send_replace(Stage::Open(partition.backlog.durable()));
            slot.partition = Some(partition);
            slot.claim = claimed.claim;
            slot.confirmed_at = clock.now;
        }
        Ok(locate(node, self.queue.name.as_str())?.1)
    }

    async fn claim(&self, start: Option<Start>) -> Result<Claimed, Refusal> {
        let node = &self.shared.node;
        let group = self.queue.name.clone();
        let key = self.handle.key;
        let term = self.term.get();
        let call = match start {
            Some(start) => {
                let setting = self.read_settings(|it| it.start()).filter(|_| start != Start::FirstRecord);
                let start = self.first_offset(setting.unwrap_or(start)).await?;
                ShardRouter::new(node.clone()).ensure_shards().await?;
                Call::Claim { group, key, start, term }
            }
            None => Call::Resume { group, key, term },
        };

        match calls::to_shard(node, &self.queue.name, call).await {
            Ok(Reply::Claimed(claimed)) => Ok(claimed),
            Ok(other) => Err(calls::unexpected(&other)),
            Err(stale) if stale.reason == Reason::StaleClaim => Err(Refusal::new(Reason::NotLeader, stale.message)),
            // A worker may have come meanwhile, whose request would create the queue again.
            Err(gone) if gone.reason == Reason::UnknownGroup => Err(reopen("the queue was deleted")),
            Err(refusal) => Err(refusal),
        }
    }

    async fn first_offset(&self, start: Start) -> Result<Offset, Refusal> {
        let replica = &self.handle.batches.replica;
        let (log_start, last_stable, _) = replica.log().stable_bounds();
        let time_ms = match start {
            Start::Earliest | Start::FirstRecord => return Ok(log_start),
            Start::Latest => return Ok(last_stable),
            Start::Time(time_ms) => time_ms,
            Start::Ago(age) => {
                let age_ms = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
                self.shared.node.clock.unix_ms().saturating_sub(age_ms)
            }
        };
        Ok(replica.first_record_at(time_ms).await?.map_or(last_stable, |found| found.offset.min(last_stable)))
    }

    /// Runs the partition until it closes, and returns why. Reads and dead letters run as futures beside the loop, so
    /// that none of them delays a timer or a waiting request.
    async fn serve(&self, shard: GroupId) -> Refusal {
        let mut leadership = self.handle.batches.replica.group().watch_leadership();
        let mut remote_read = None;
        let mut local_read = None;
        let mut paging: Option<BoxFuture<'_, ()>> = None;
        let mut resuming: Option<BoxFuture<'_, ()>> = None;
        let mut storing: Option<BoxFuture<'_, ()>> = None;
        let mut checking_timers: Option<BoxFuture<'_, ()>> = None;
        let mut asking_for_turn: Option<BoxFuture<'_, ()>> = None;
        let mut erasure_changes = self.handle.batches.replica.set().erasure_changes();
        let mut erasing = self.begin_erasure();
        let mut check_at = clock(&self.shared.node).now + CHECK_INTERVAL;

        loop {
            let Some(plan) = self.step(shard, paging.is_none()) else { return reopen("the partition was closed") };
            self.start_read(&mut remote_read, plan.remote_read, &plan);
            self.start_read(&mut local_read, plan.local_read, &plan);
            if let Some(request) = plan.page {
                paging = Some(Box::pin(self.read_page(request)));
            }
            if plan.has_suspended_jobs && resuming.is_none() {
                resuming = Some(Box::pin(self.try_resume()));
            }

            if plan.has_letters && storing.is_none() {
                if let Err(refusal) = self.require_same_name() {
                    return refusal;
                }
                storing = Some(Box::pin(dead_letters::store(self)));
            }

            if plan.has_unchecked_timers && checking_timers.is_none() {
                checking_timers = Some(Box::pin(timers::check(self)));
            }

            if !plan.has_turn && asking_for_turn.is_none() {
                asking_for_turn = Some(Box::pin(turns::retry(&self.shared.node, &self.queue, &self.handle)));
            }

            let mut must_check = false;
            tokio::select! {
                biased;
                alive = leadership.changed() => if alive {
                    must_check = true;
                } else {
                    return Refusal::new(Reason::NotLeader, "the partition left this node: look it up again");
                },
                Ok(()) = erasure_changes.changed() => {
                    // A read that began earlier could make a job of an erased record after the check has passed it.
                    remote_read = None;
                    local_read = None;
                    paging = None;
                    erasing = self.begin_erasure();
                },
                Some(()) = OptionFuture::from(erasing.as_mut()) => erasing = None,
                Some(()) = OptionFuture::from(remote_read.as_mut().map(|read| &mut read.done)) => remote_read = None,
                Some(()) = OptionFuture::from(local_read.as_mut().map(|read| &mut read.done)) => local_read = None,
                Some(()) = OptionFuture::from(paging.as_mut()) => paging = None,
                Some(()) = OptionFuture::from(resuming.as_mut()) => resuming = None,
                Some(()) = OptionFuture::from(storing.as_mut()) => storing = None,
                Some(()) = OptionFuture::from(checking_timers.as_mut()) => checking_timers = None,
                Some(()) = OptionFuture::from(asking_for_turn.as_mut()) => asking_for_turn = None,
                () = self.handle.wake.notified() => {}
                () = tokio::time::sleep_until(plan.wake_at.map_or(check_at, |at| at.min(check_at))) => {}
            }

            tokio::task::coop::consume_budget().await;
            let now = clock(&self.shared.node).now;
            if must_check || now >= check_at {
                check_at = now + CHECK_INTERVAL;
                self.truncate();
                if let Err(refusal) = self.check(now) {
                    return refusal;
                }
            }
        }
    }

    /// The check for erased jobs; `None` if the partition needs none.
    fn begin_erasure(&self) -> Option<BoxFuture<'_, ()>> {
        let batches = &self.handle.batches;
        let erasure_version = batches.erasure_version();
        batches.remove_all();
        if batches.replica.set().unwanted(self.handle.key.partition).end() > Offset::ZERO {
            return Some(Box::pin(erasure::check(self)));
        }

        let mut state = self.queue.state.lock();
        let slot = state.slot(&self.handle)?;
        slot.checked_erasures = Some(erasure_version);
        // The index of due times has lost the rows of an erasure that has ended.
        slot.partition.as_mut()?.backlog.request_count();
        None
    }

    /// Replaces the `running` read if another one is wanted.
    fn start_read<'a>(&'a self, running: &mut Option<Reading<'a>>, from: Option<Offset>, plan: &Plan) {
        let Some(from) = from else { return };
        let isolation = plan.isolation;
        if running.as_ref().is_none_or(|read| read.from != from || read.isolation != isolation) {
            *running = Some(Reading { from, isolation, done: Box::pin(self.read(from, plan.read_limit, isolation)) });
        }
    }

    /// Tries once to load the records for which jobs are suspended, and resumes the jobs if the bucket responds. Cancel
    /// safe.
    async fn try_resume(&self) {
        let awaited = match self.queue.state.lock().partition(&self.handle) {
            Some(partition) => partition.backlog.awaited_records().to_vec(),
            None => return,
        };

        // Any other failure, such as a lost object, is for the workers to see.
        if let Err(refusal) = self.handle.batches.load(&awaited).await
            && refusal.reason == Reason::Overloaded
        {
            self.report_bucket_failure(&refusal);
            return tokio::time::sleep(CHECK_INTERVAL).await;
        }

        if let Some(partition) = self.queue.state.lock().partition(&self.handle) {
            partition.backlog.resume_remote_jobs();
        }
    }

    fn report_outage(&self, report: &OutageReport) {
        if report.spared_failures > 0 {
            self.shared.node.queues.spared_failures.fetch_add(report.spared_failures, Relaxed);
        }

        // The worker's reason may quote a record, and this log goes into debug bundles.
        if report.unavailable.is_some() && self.queue.dependency_log.lock().note(clock(&self.shared.node).now) {
            tracing::warn!(
                group = %self.queue.name,
                topic = %self.topic,
                "a dependency is unavailable; jobs wait, and use up no deliveries. `busbar group describe` says why"
            );
        }

        if report.has_begun && self.shared.outage_log.note(self.shared.node.clock.now()).is_some() {
            tracing::warn!(
                           group = %self.queue.name,
                           topic = %self.topic,
                           "{}",
            busbar_delivery::outage::NOTICE
                       );
        }
    }

    fn report_bucket_failure(&self, refusal: &Refusal) {
        self.shared.node.remote.deferred_queue_reads.fetch_add(1, Relaxed);

        if self.shared.bucket_log.note(self.shared.node.clock.now()).is_some() {
            let partition = self.handle.key.partition;
            tracing::warn!(group = %self.queue.name, topic = %self.topic, %partition, %refusal, "a queue's older jobs wait for the bucket");
        }
    }

    /// Serves the requests that wait, asks for a commit, and plans the next reads. `None` if the partition is closed.
    fn step(&self, shard: GroupId, may_request_page: bool) -> Option<Plan> {
        let node = &self.shared.node;
        let clock = clock(node);
        let mut state = self.queue.state.lock();
        state.slot(&self.handle)?;
        state.dispatch(self.handle.key, &clock);
        let ended_solo_deliveries = std::mem::take(&mut state.workers.ended_isolations);
        let workers_wake_at = state.workers.wake_at(clock.now);

        let slot = state.slot(&self.handle)?;
        let partition = slot.partition.as_mut()?;
        let backlog = &mut partition.backlog;
        // Report the jobs to the node's memory budget, and adopt the limit that it returns.
        let jobs_max = self.memory.lock().update(backlog.job_count());
        backlog.set_jobs_max(jobs_max, self.memory.lock().share());

        // If the next record is only in the bucket, a second read starts with the local records.
        let isolation = backlog.settings.isolation;
        let end = self.handle.batches.end(isolation);
        let remote_only = self.handle.batches.replica.remote_only();
        let from = backlog.next_read(Offset::ZERO..end);
        let remote_read = from.filter(|from| remote_only.contains(from));
        let local_read = if remote_read.is_some() { backlog.next_read(remote_only.end..end) } else { from };
        let (log_start, _) = self.handle.batches.replica.bounds();
        let page = if may_request_page { backlog.next_page(log_start, &clock) } else { None };
        let has_unchecked_timers = backlog.timers_to_check().next().is_some();
        slot.is_behind =
            backlog.has_unchecked_timers() || backlog.has_due_records(&clock) || from.is_some_and(|from| from < end);

        let needs_commit = backlog.is_dirty() || slot.needs_check;
        let plan = Plan {
            remote_read,
            local_read,
            read_limit: backlog.read_limit(),
            isolation,
            page,
            has_letters: backlog.has_letters(),
            has_suspended_jobs: !backlog.awaited_records().is_empty(),
            has_unchecked_timers,
            has_turn: partition.has_turn,
            wake_at: partition.wake_at(&clock).into_iter().chain(workers_wake_at).min(),
        };

        // Take the work that has accumulated under the queue's lock, and do it without the lock.
        let injected_faults = std::mem::take(&mut partition.gate.injected);
        let outage = std::mem::take(&mut partition.outage.report);
        let refunds = std::mem::take(&mut partition.refunds);
        drop(state);

        self.report_outage(&outage);
        for charge in refunds {
            charge.refund(&node.admission.quotas);
        }

        if needs_commit {
            self.shared.committer.request(shard, &self.queue, &self.handle);
        }

        for (policy, kind) in injected_faults {
            faults::count(node, policy, kind);
        }

        for (worker, token) in ended_solo_deliveries {
            self.end_solo_delivery(shard, worker, token);
        }
        Some(plan)
    }

    /// A record that may have crashed a worker is delivered alone ("isolated", which is unrelated to transactions),
    /// and the coordinator reserves the worker for it. This ends the reservation in the background, so that other nodes
    /// can make one. If the call fails, the reservation ends with the lease.
    fn end_solo_delivery(&self, shard: GroupId, worker: u64, token: u64) {
        let node = &self.shared.node;
        let group = self.queue.name.clone();
        let call = Call::Isolate { group, worker, node: node.id().get(), token, duration_ms: 0 };
        let caller = node.clone();
        node.tasks.spawn("end an isolation", async move { _ = calls::to_leader(&caller, shard, call).await });
    }

    /// Checks that the partition should stay open, and adopts its settings.
    fn check(&self, now: Instant) -> Result<(), Refusal> {
        let node = &self.shared.node;
        let replica = &self.handle.batches.replica;
        require_undisputed(node, replica)?;
        if replica.group().leadership().term != self.term {
            return Err(reopen("the partition has had an election"));
        }

        // The jobs that were read before are not known as timers, so the cancelled ones would still be leased.
        if !self.had_timers && self.handle.batches.has_timers_if(enables_timers(node, replica)) {
            return Err(reopen("the topic has got timers"));
        }

        self.require_same_name()?;
        self.handle.batches.remove_old(now);
        let settings = self.settings();
        let age_limit = self.age_limit();

        let mut state = self.queue.state.lock();
        let has_waiter = state.has_waiter_for(self.handle.key);
        let Some(slot) = state.slot(&self.handle) else { return Ok(()) };
        if has_waiter {
            slot.asked_at = Some(now);
        }

        let interval = if slot.was_asked_within(USE_TIME, now) { CHECK_INTERVAL / 2 } else { IDLE_CHECK_INTERVAL };
        slot.needs_check |= slot.confirmed_at + interval <= now;
        if self.is_needless(slot, now) {
            return Err(reopen("no worker has asked for records"));
        }

        let Some(partition) = &mut slot.partition else { return Ok(()) };
        if settings.by_key != partition.backlog.settings.by_key {
            return Err(reopen("the queue's key order has changed"));
        }

        partition.backlog.configure(settings);
        partition.age_limit = age_limit;
        if self.handle.batches.has_timers() {
            partition.backlog.sweep_timers(replica.bounds().1, now);
        }
        Ok(())
    }

    /// The dead-letter topic follows from the name, and another topic may have the old name by now.
    fn require_same_name(&self) -> Result<(), Refusal> {
        let has_other_name = |topic: &Topic| source_of(topic.name.as_str(), &self.queue.name) != self.topic.as_str();
        let id = self.handle.key.topic;
        if self.shared.node.catalog.read(|catalog| catalog.topics().by_id(id).is_some_and(has_other_name)) {
            return Err(reopen("the topic was renamed"));
        }
        Ok(())
    }

    /// Whether the partition can close: no worker asks, all is committed, and no record is left or the node needs the
    /// room.
    fn is_needless(&self, slot: &LedPartition, now: Instant) -> bool {
        let Some(QueuePartition { backlog, .. }) = &slot.partition else { return false };
        if slot.was_asked_within(IDLE_TIME, now) || backlog.version() > backlog.durable() {
            return false;
        }
        let (_, end) = self.handle.batches.replica.bounds();
        backlog.offset() >= end || self.shared.node.queues.is_crowded()
    }

    /// Finishes the records that retention has removed.
    pub(super) fn truncate(&self) {
        let (log_start, _) = self.handle.batches.replica.bounds();
        let records = self.queue.state.lock().partition(&self.handle).map(|it| it.backlog.truncate(log_start));
        self.report_dropped(records.unwrap_or(0), "retention removed records that a queue had not finished");
    }

    pub(super) fn report_dropped(&self, records: u64, what: &str) {
        if records > 0 && self.shared.dropped_log.note(self.shared.node.clock.now()).is_some() {
            let partition = self.handle.key.partition;
            tracing::warn!(group = %self.queue.name, topic = %self.topic, %partition, records, "{what}");
        }
    }

    /// Asks the index of due times, and inserts the due records. While it is unavailable, they wait. Cancel safe.
    async fn read_page(&self, request: PageRequest) {
        let node = &self.shared.node;
        let result = self.handle.batches.page(&request).await;
        // A read from a bucket that is unavailable is refused as an overload.
        if result.as_ref().is_err_and(|refusal| refusal.reason == Reason::Overloaded) {
            node.remote.deferred_queue_reads.fetch_add(1, Relaxed);
        }
        if let Err(refusal) = &result
            && self.shared.due_log.note(node.clock.now()).is_some()
        {
            let partition = self.handle.key.partition;
            tracing::warn!(group = %self.queue.name, topic = %self.topic, %partition, %refusal, "a queue's scheduled jobs can't be read; retrying");
        }

        let clock = clock(node);
        let mut lost = 0;
        if let Some(QueuePartition { backlog, .. }) = self.queue.state.lock().partition(&self.handle) {
            match result {
                Ok(Some(page)) => lost = backlog.insert_page(&request, page, &clock),
                Ok(None) => backlog.page_failed(&request, clock.now),
                Err(_) => backlog.page_failed(&request, clock.now + RETRY_DELAY),
            }
        }
        self.report_dropped(lost, "retention removed records that a queue had not finished");
    }

    /// Waits for records from an offset on, and inserts them. Cancel safe.
    async fn read(&self, from: Offset, limit: usize, isolation: Isolation) {
        let batches = &self.handle.batches;
        let (log_start, end) = batches.replica.bounds();
        if from < log_start {
            return self.truncate();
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
                let clock = clock(&self.shared.node);
                // If the transaction isolation level has changed during the read, the records are read again under the
                // new level.
                let current = self.settings().isolation;
                match self.queue.state.lock().partition(&self.handle) {
                    Some(partition) if current == isolation => partition.backlog.insert(&chunk, &clock),
                    Some(partition) => partition.backlog.settings.isolation = current,
                    None => {}
                }
            }
            Err(refusal) => {
                tracing::debug!(group = %self.queue.name, topic = %self.topic, %from, %refusal, "a queue can't read; retrying");
                if batches.replica.is_remote(from) {
                    self.report_bucket_failure(&refusal);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
