//! A producer's *core* (the state that its handles and tasks share for one topic), and the dispatch of batches from its
//! partitions to its streams.
//!
//! Each partition's queue has a batcher and a window. A batch that is not full needs a send slot of its node. Each
//! target of a policy's split or shadow has its own core.
//!
//! ```text
//!  send()      --> Enqueue         --> queue (lock) --dispatch--> stream --> node
//!  stream      --> ResponseHandler --> queue (lock) --dispatch--> ...
//!  maintenance --> sweep: deadlines, backoffs, leaders --> each queue --dispatch--> ...
//! ```
//! The task that changes a queue also dispatches it, so no other task sits between a record and its stream.
//!
//! Invariants: a queue is locked before the streams or the scheduler, and never two queues at once; outcomes are
//! completed outside all locks; the buffer permits held equal the bytes of unfinished records.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use busbar_proto::{NodeId, PartitionId, Refusal, v1};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    cluster::{Cluster, policies::ClientPolicies, watch::TopicWatch},
    context::metrics,
    error::DeliveryError,
    partition_table::PartitionTable,
    partitioner::Partitioner,
    policy_effect::PolicyAction,
    producer::{
        batcher::BatcherOptions,
        buffer_pool::BufferPool,
        clock_skew::ClockSkew,
        completion::{Delivery, report_of},
        identity::{self, IdentityState, Named},
        key_routing::KeyRouting,
        lingers::Lingers,
        once_stream::OnceStreams,
        outcome::{AbortReason, FinishedBatch},
        pacer::Pacer,
        partition_queue::{Clock, PartitionQueue, QueueOptions},
        policy::{EffectTotals, Role, Settings, faults},
        publish_stream::{Correlation, Outgoing, PublishStream, PublishStreams},
        scheduler::Scheduler,
        sealed::SealedBatch,
        send_slots::{SendSlots, SlotState},
        stats::{Counters, Ending},
        unseen::UnseenFailures,
        window::Identity,
    },
    resilience::broker_health::{Blocked, HealthPolicy},
    runtime::{task::Tasks, timer::Timer},
};

/// A leader that does not respond to a batch for this long may be frozen. The metadata is then refreshed, repeatedly
/// while it stays silent. Its stream is kept until a node names another leader or the response timeout expires.
pub(super) const SUSPECT_AFTER: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// A producer with more throughput, about 2 MB/s, does not pipeline partial batches: the brokers need them large.
const PIPELINED_BYTES_PER_MS_MAX: u128 = 2 << 10;

/// The options that the core itself applies.
#[derive(Clone, Debug)]
pub(crate) struct CoreOptions {
    pub(crate) in_flight_max: usize,
    /// The application has not set `eager_batches`, so [`Core::pipeline_at`] applies.
    pub(crate) adapts_pipelining: bool,
    pub(crate) buffer_bytes: usize,
    pub(crate) parked_bytes: usize,
    pub(crate) response_timeout: Duration,
    pub(crate) batch_bytes: usize,
    /// The topic's batch limit when the producer starts.
    pub(crate) batch_bytes_max: usize,
    /// The limit is updated only by an explicit call of [`Core::refresh_batch_limit`].
    pub(crate) steady: bool,
    /// `delivery_timeout` and `health_policy` are the application's values, which a policy may override. [`Settings`]
    /// has the values in force.
    pub(crate) delivery_timeout: Duration,
    pub(crate) health_policy: HealthPolicy,
    pub(crate) role: Role,
    pub(crate) compacted: bool,
    pub(crate) key_index: bool,
    pub(crate) named: Option<Named>,
    pub(crate) transactional_id: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) topic: Arc<TopicWatch>,
    pub(crate) tasks: Tasks,
    pub(super) buffer: BufferPool,
    pub(super) pacer: Pacer,
    pub(crate) counters: Arc<Counters>,
    pub(super) effects: Arc<EffectTotals>,
    pub(super) unseen: Arc<UnseenFailures>,
    pub(super) options: CoreOptions,
    /// The partitions' queues. This table grows last, so a partition with a queue is also in the tables of the buffer,
    /// the partitioner and the scheduler.
    pub(super) queues: PartitionTable<Mutex<PartitionQueue>>,
    /// Locked before any queue, while queues are added or their batch limit or settings change.
    queue_options: Mutex<QueueOptions>,
    pub(super) key_routing: KeyRouting,
    /// The topic's batch limit in bytes, as the queues currently apply it.
    batch_bytes_max: AtomicUsize,
    pub(super) streams: PublishStreams,
    pub(super) once_streams: OnceStreams,
    pub(super) scheduler: Scheduler,
    pub(super) partitioner: Partitioner,
    pub(super) timer: Timer,
    pub(super) lingers: Lingers,
    pub(super) identity: IdentityState,
    pub(super) clock_skew: ClockSkew,
    /// When a partition last said that it remembers no [older id](busbar_proto::once), and after how many growths.
    pub(super) without_older_ids: Mutex<BTreeMap<u32, (Instant, usize)>>,
    pub(super) retention_checks: Mutex<super::schedule::Confirmations>,
    closed: AtomicBool,
    /// The topic was deleted, and all queued records have been failed.
    pub(super) gone: AtomicBool,
}

/// What a core takes from the producer that it is a part of. The target of a split or a shadow is a part of the producer
/// of the source topic, and each topic of a multi-topic producer is a part of that one.
#[derive(Clone, Copy)]
pub(super) struct Parent<'a> {
    pub(super) tasks: &'a Tasks,
    /// `None` if the core gets a buffer of its own.
    pub(super) buffer: Option<&'a BufferPool>,
    pub(super) counters: &'a Arc<Counters>,
    pub(super) effects: &'a Arc<EffectTotals>,
    pub(super) unseen: &'a Arc<UnseenFailures>,
    /// A policy routes the parent's records to the core.
    pub(super) is_split: bool,
}

impl Core {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        topic: Arc<TopicWatch>,
        options: CoreOptions,
        queue_options: QueueOptions,
        parent: Option<Parent<'_>>,
    ) -> Arc<Self> {
        let unseen = parent.map(|parent| parent.unseen.clone()).unwrap_or_default();
        let queue = |partition| Mutex::new(new_queue(&topic, partition, queue_options.clone(), options.role, &unseen));
        let partitions = topic.view().partitions();
        let first = PartitionId::new((cluster.env.random() % u64::from(partitions)) as u32);

        // A split's records are the application's, and share its buffer. Shadow copies must not take that space.
        let sharing = parent.filter(|_| options.role != Role::Shadow);
        let counters = sharing.map(|parent| parent.counters.clone()).unwrap_or_default();
        let shared = sharing.and_then(|parent| Some(parent.buffer?.share(partitions, parent.is_split)));
        let buffer = shared.unwrap_or_else(|| BufferPool::new(partitions, options.buffer_bytes, options.parked_bytes));

        Arc::new(Self {
            tasks: parent.map_or(&cluster.tasks, |parent| parent.tasks).child(),
            buffer,
            pacer: Pacer::new(&queue_options),
            counters,
            effects: parent.map_or_else(|| EffectTotals::new(&cluster.server), |parent| parent.effects.clone()),
            queues: PartitionTable::new(partitions, queue),
            unseen,
            queue_options: Mutex::new(queue_options),
            key_routing: KeyRouting::new(partitions),
            batch_bytes_max: AtomicUsize::new(options.batch_bytes_max),
            streams: PublishStreams::default(),
            once_streams: OnceStreams::default(),
            scheduler: Scheduler::new(partitions, cluster.env.now()),
            partitioner: Partitioner::new(partitions, first, cluster.env.now()),
            timer: Timer::new(cluster.env.now()),
            lingers: Lingers::new(cluster.env.now()),
            identity: IdentityState::new(options.named.clone()),
            clock_skew: ClockSkew::default(),
            without_older_ids: Mutex::default(),
            retention_checks: Mutex::default(),
            closed: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            cluster,
            topic,
            options,
        })
    }

    /// The parent for the targets of this topic's splits and shadows.
    pub(super) fn as_parent(&self) -> Parent<'_> {
        let Self { tasks, buffer, counters, effects, unseen, .. } = self;
        Parent { tasks, buffer: Some(buffer), counters, effects, unseen, is_split: true }
    }

    /// Whether no record is unfinished.
    pub(super) fn is_drained(&self) -> bool {
        self.queues.iter().all(|queue| queue.lock().is_empty())
    }

    /// The options of batches, as the application has set them.
    pub(super) fn batching(&self) -> BatcherOptions {
        self.queue_options.lock().batching.clone()
    }

    pub(crate) fn partitions(&self) -> u32 {
        self.queues.count()
    }

    /// Adds the partitions that the topic has got, and returns their new total.
    pub(super) fn add_partitions(&self) -> u32 {
        let partitions = self.topic.view().partitions();
        if partitions > self.partitions() {
            let options = self.queue_options.lock();
            let limit = self.batch_bytes_max();
            let now = self.cluster.env.now();
            self.buffer.grow(partitions);
            self.partitioner.grow(partitions);
            self.scheduler.grow(partitions);

            self.queues.grow(partitions, |partition| {
                let options = QueueOptions { now, ..options.clone() };
                let mut queue = new_queue(&self.topic, partition, options, self.options.role, &self.unseen);
                queue.limit(self.options.batch_bytes.min(limit), limit, now);
                Mutex::new(queue)
            });

            // Keyless records may be waiting because all partitions were stuck.
            self.buffer.wake();
        }

        partitions
    }

    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.batch_bytes_max.load(Ordering::Relaxed)
    }

    /// Adopts the topic's current batch limit and returns it.
    pub(crate) fn refresh_batch_limit(&self) -> usize {
        let limit = self.topic.view().batch_bytes_max;
        if self.batch_bytes_max.swap(limit, Ordering::Relaxed) != limit {
            let _no_growth = self.queue_options.lock();
            let now = self.cluster.env.now();
            for queue in self.queues.iter() {
                queue.lock().limit(self.options.batch_bytes.min(limit), limit, now);
            }
        }
        limit
    }

    /// The settings in force. Under a queue's lock, use the queue's `settings` instead, because of the lock order.
    pub(super) fn settings(&self) -> Arc<Settings> {
        self.queue_options.lock().settings.clone()
    }

    /// Puts the policies in force. A sweep must follow, which sets the timers.
    pub(super) fn apply_policies(&self, policies: &ClientPolicies) {
        let mut options = self.queue_options.lock();
        let now = self.cluster.env.now();
        let settings =
            Settings::resolve(&self.cluster, &self.topic.name, &self.options, policies, Some(&options.settings));
        self.pacer.set_rates(&settings.rates, now);
        options.settings = Arc::new(settings);
        self.queues.iter().for_each(|queue| queue.lock().apply(&options.settings, now));
    }

    /// Gives all partitions, and those that the topic gets later, the identity of a new transaction.
    pub(super) fn restart(&self, identity: Identity) {
        let mut options = self.queue_options.lock();
        options.claimed = Some(identity);
        self.queues.iter().for_each(|queue| queue.lock().window.restart(identity));
    }

    /// Waits until [`Self::is_closed`]. Cancel safe.
    pub(super) async fn closed(&self) {
        loop {
            // Created before the check, so that no change is missed.
            let change = self.buffer.change();
            if self.is_closed() {
                return;
            }
            change.await;
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Stops sending because another instance has the name. Batches in flight may be stored, so they are awaited; then
    /// all remaining batches fail.
    pub(super) fn fence(&self, refusal: Refusal) {
        if self.identity.fenced.set(refusal).is_ok() {
            tracing::warn!(producer = ?self.identity.name(), "producer fenced: another instance took over its name");
            self.buffer.close();
            self.timer.wake_now();
        }
    }

    /// Accepts no more records, and fails the calls of `send()` that wait for buffer space.
    pub(crate) fn refuse_records(&self) {
        self.closed.store(true, Ordering::Release);
        self.buffer.close();
    }

    pub(super) fn clock(&self, now: Instant) -> Clock {
        Clock { now, random: self.cluster.env.random() }
    }

    /// Never panics: partition numbers are validated on entry.
    pub(super) fn queue(&self, partition: PartitionId) -> &Mutex<PartitionQueue> {
        &self.queues[partition]
    }

    /// Sends the batches that may be sent now, and sets the timer for the rest.
    ///
    /// A partition has no task of its own. Code that changes a queue must call this, or a batch that has become ready
    /// could wait without a timer. Sending stops at the first blocked batch, so that no later batch overtakes it.
    pub(super) fn dispatch(self: &Arc<Self>, queue: &mut PartitionQueue, now: Instant) {
        queue.follow(self.topic.view().route(queue.partition), now);
        queue.window.tick(now);
        if self.identity.is_fenced() {
            self.drain_fenced(queue, now);
            self.update_stuck_bytes(queue, now);
            return;
        }

        self.send_ready_batches(queue, now);

        // A queue that waits for a producer id and epoch either has them already and must first have the older epochs
        // fenced, or must get them from the cluster.
        if queue.wants_identity() {
            match queue.next_identity {
                Some(next_identity) => identity::start_fencing(self, queue, next_identity),
                None => identity::start_allocation(self),
            }
        }

        self.update_stuck_bytes(queue, now);
        self.set_timers(queue, now);
    }

    /// Sends the partition's batches in order, until none is ready or one is held back. A batch that is held back gives
    /// up the partition's send slot, so that other partitions can use the slot.
    fn send_ready_batches(self: &Arc<Self>, queue: &mut PartitionQueue, now: Instant) {
        self.fill_window(queue, now);
        while let Some((node, is_retry)) = queue.destination(now) {
            if let Err(until) = self.admit(queue, node, is_retry, now) {
                self.scheduler.release(node, queue.partition);
                self.timer.set(Some(until));
                break;
            }

            let was_aborted_by_policy = faults::inject_abort(self, queue, node, now);
            if was_aborted_by_policy {
                self.scheduler.release(node, queue.partition);
                break;
            }

            self.send(queue, node, now);
            self.fill_window(queue, now);
        }
    }

    /// Sets a timer for everything that must happen in the partition even if no response or record arrives.
    fn set_timers(&self, queue: &mut PartitionQueue, now: Instant) {
        self.timer.set(queue.window.wake_at(self.options.response_timeout));
        // While the leader is silent, the metadata is refreshed at intervals.
        let refresh_at = queue.window.sent_at().map(|sent| (sent + SUSPECT_AFTER).max(now + REFRESH_INTERVAL));
        self.timer.set(refresh_at);
        self.timer.set(queue.batcher.first_deadline());

        let linger_end = queue.batcher.linger_end(queue.ahead());
        self.lingers.set(queue.partition, &mut queue.linger_end, linger_end);
    }

    /// Checks whether the partition's next batch may be sent to `node` now, and if so counts it as sent. Otherwise
    /// returns when to check again. `again` means that the batch was sent to that node before.
    fn admit(&self, queue: &mut PartitionQueue, node: NodeId, again: bool, now: Instant) -> Result<(), Instant> {
        if let Some(policy) = queue.settings.faults_by()
            && let Some(until) = queue.window.next_waiting(now).and_then(|next| next.batch.delayed_until)
            && until > now
        {
            queue.hold(&policy.clone(), PolicyAction::Delay);
            return Err(until);
        }

        let admitted = queue.settings.broker_health.admit(node, queue.breaker.as_mut(), again, now);
        let Err(Blocked { blocked_by, until }) = admitted else { return Ok(()) };
        if queue.park(blocked_by, now) {
            tracing::debug!(partition = %queue.partition, %blocked_by, "partition blocked");
            self.counters.held(blocked_by);
        }
        Err(until)
    }

    /// Puts the partition's next batch on the stream to `node`.
    fn send(self: &Arc<Self>, queue: &mut PartitionQueue, node: NodeId, now: Instant) {
        let stream = self.stream_of(queue, node);
        let partition = queue.partition;
        let Some(entry) = queue.send(stream.id, node, now) else { return };

        self.counters.sent(entry.attempts);
        let correlation = Correlation { partition, attempt: entry.attempt_id() };
        let deadline = self.clock_skew.deadline_to_send(entry.deadlines, entry.attempts);
        let request = self.request(correlation, &entry.batch, deadline);
        let outgoing = Outgoing { request, send_state: entry.batch.send_state.clone() };

        let queued_max = self.partitions() as usize * self.options.in_flight_max;
        let is_queued = stream.put(outgoing, queued_max, now);
        if !is_queued {
            queue.stream = None;
            queue.stream_lost(stream.id, &stream.closed(), self.clock(now));
        }
    }

    /// Updates whether a partition is stuck and how many bytes it then holds. Call it after every change to either.
    pub(super) fn update_stuck_bytes(&self, queue: &mut PartitionQueue, now: Instant) {
        queue.update_stuck(now, SUSPECT_AFTER);
        let was_stuck = std::mem::replace(&mut queue.counted_as_stuck, queue.stuck);
        if !was_stuck && !queue.stuck {
            // Nothing would change, and each table of a wide topic costs a cache miss.
            return;
        }

        self.partitioner.load(queue.partition).hold_back(queue.stuck);
        let stuck_with = queue.stuck.then(|| queue.held_bytes() as u64);
        self.buffer.recount(queue.partition, &mut queue.counted_bytes, stuck_with);
    }

    /// A fenced producer sends nothing. Once nothing is in flight, the maintenance task fails the remaining batches.
    fn drain_fenced(&self, queue: &PartitionQueue, now: Instant) {
        if queue.window.sent_at().is_none() && !queue.is_empty() {
            self.timer.wake_now();
        }
        self.timer.set(queue.window.wake_at(self.options.response_timeout).map(|at| at.max(now + REFRESH_INTERVAL)));
    }

    fn request(&self, correlation: Correlation, batch: &SealedBatch, deadline: Instant) -> v1::PublishRequest {
        let skewed = self.clock_skew.is_confirmed();
        v1::PublishRequest {
            correlation: correlation.pack(),
            topic_id: bytes::Bytes::copy_from_slice(self.topic.view().id.as_bytes()),
            partition: correlation.partition.get(),
            batch: batch.bytes.clone(),
            envelope: Some(v1::Envelope {
                digest: batch.digest.clone(),
                keys: batch.keys.clone(),
                unsplit_records: batch.effects.unsplit_records(),
            }),
            deadline_unix_ms: if skewed { 0 } else { self.cluster.env.unix_ms_at(deadline) },
            once: None,
        }
    }

    /// The stream to the partition's leader.
    fn stream_of(self: &Arc<Self>, queue: &mut PartitionQueue, node: NodeId) -> Arc<PublishStream> {
        match &queue.stream {
            Some(stream) if stream.node == node && stream.is_open() => stream.clone(),
            _ => queue.stream.insert(self.streams.get_or_open(self, node)).clone(),
        }
    }

    /// Moves due batches into a partition's window while it has capacity. A batch that is not full needs a send slot.
    fn fill_window(&self, queue: &mut PartitionQueue, now: Instant) {
        queue.renew();

        let pipeline_at = self.pipeline_at(queue);
        queue.batcher.set_pipeline_at(pipeline_at);

        while queue.may_fill(|| now) {
            let needs_slot = !queue.batcher.has_full();
            if needs_slot && !self.scheduler.acquire(queue, now) {
                break;
            }

            // A policy may inject a delay before the batch's first attempt.
            let delayed_until =
                queue.settings.faults.as_ref().and_then(|faults| faults.draw_delay(&self.cluster.env, now));
            queue.admit_oldest(delayed_until);
        }
    }

    /// When a partial batch may follow the batches in flight, or `None` if it waits for their responses. Batches are
    /// spread over the round trip. Sent at once, they would fill the window, and later records would wait as before.
    fn pipeline_at(&self, queue: &PartitionQueue) -> Option<Instant> {
        let sent_at = queue.window.newest_sent_at().filter(|_| self.options.adapts_pipelining)?;
        let round_trip = queue.latency.unloaded_round_trip()?;

        // By Little's law, the unfinished bytes are the throughput times the latency.
        let is_light = u128::from(self.buffer.used()) <= round_trip.as_millis() * PIPELINED_BYTES_PER_MS_MAX;
        is_light.then(|| sent_at + round_trip / self.options.in_flight_max as u32)
    }

    /// Updates a node's send slots, then grants the free ones. Call it outside all locks.
    pub(super) fn update_slots(self: &Arc<Self>, node: NodeId, now: Instant, update: impl FnOnce(&mut SendSlots)) {
        if self.scheduler.update(node, update) {
            self.grant_slots(node, now);
        }
    }

    /// Lets waiting partitions send while the node has free slots. Call it outside all locks.
    pub(super) fn grant_slots(self: &Arc<Self>, node: NodeId, now: Instant) {
        while let Some(partition) = self.scheduler.next_waiter(node, now) {
            let mut queue = self.queue(partition).lock();
            if queue.slot == SlotState::Waiting(node) {
                queue.slot = SlotState::Granted;
                self.dispatch(&mut queue, now);

                // The batch may have filled up and been sent meanwhile. An unused slot is not kept for later.
                if queue.slot == SlotState::Granted {
                    queue.slot = SlotState::Idle;
                }
            }
        }
    }

    /// Sends all lingering batches, and returns a delivery for each unfinished batch.
    pub(crate) fn expedite(self: &Arc<Self>) -> Vec<Delivery> {
        (0..self.partitions()).flat_map(|partition| self.expedite_partition(PartitionId::new(partition))).collect()
    }

    /// [`Self::expedite`] for one partition.
    pub(super) fn expedite_partition(self: &Arc<Self>, partition: PartitionId) -> Vec<Delivery> {
        let mut queue = self.queue(partition).lock();
        queue.batcher.expedite();
        self.dispatch(&mut queue, self.cluster.env.now());
        queue.completions().map(|completion| Delivery::observer(completion.clone())).collect()
    }

    /// Fails all unfinished records because the topic was deleted.
    pub(super) fn abort_for_deleted_topic(&self) {
        // Set before the loop, so that a record that arrives later is refused under its queue's lock.
        self.gone.store(true, Ordering::Release);
        self.buffer.wake();
        self.abort_all(&AbortReason::TopicGone);
    }

    /// Stops the producer at once and fails all unfinished records.
    pub(crate) fn abandon(&self, reason: &AbortReason) {
        self.refuse_records();
        self.tasks.stop();
        self.abort_all(reason);
    }

    pub(super) fn abort_all(&self, reason: &AbortReason) {
        self.queues.iter().for_each(|queue| self.abort_if(queue, reason, |_| true));
    }

    /// Fails a partition's unfinished records if `applies` holds under its lock. Call it outside all locks.
    pub(super) fn abort_if(
        &self,
        queue: &Mutex<PartitionQueue>,
        reason: &AbortReason,
        applies: impl FnOnce(&PartitionQueue) -> bool,
    ) {
        let clock = self.clock(self.cluster.env.now());
        let mut finished = Vec::new();
        {
            let mut queue = queue.lock();
            if applies(&queue) {
                queue.abort(reason, clock, &mut finished);
                self.update_stuck_bytes(&mut queue, clock.now);
            }
        }
        self.complete(finished);
    }

    /// Counts finished batches, frees their buffer space and resolves their deliveries. Call it outside all locks.
    pub(super) fn complete(&self, finished: impl IntoIterator<Item = FinishedBatch>) {
        for finished in finished {
            self.counters.finished(finished.records, Ending::of(&finished.outcome));
            let report = report_of(&finished.outcome);
            metrics::sent(
                &self.cluster.server,
                &self.topic.name,
                finished.records,
                report.took(),
                finished.outcome.as_ref().err().map(DeliveryError::kind),
            );
            if self.options.role == Role::Shadow {
                self.effects.count_copies(&self.topic.name, report.policy_effects(), finished.outcome.is_ok());
            } else {
                for effect in report.policy_effects() {
                    self.effects.count(&self.topic.name, &effect.policy, effect.action, effect.records);
                }
            }

            self.partitioner.load(finished.partition).finished(finished.held_bytes);
            if let Some(took) = finished.latency {
                self.partitioner.acknowledged(finished.partition, took, self.cluster.env.now());
            }

            self.buffer.space.add_permits(finished.held_bytes);
            self.pacer.finished(finished.held_bytes);
            finished.completion.resolve(finished.outcome);
        }
    }
}

fn new_queue(
    topic: &TopicWatch,
    partition: PartitionId,
    options: QueueOptions,
    role: Role,
    unseen: &Arc<UnseenFailures>,
) -> PartitionQueue {
    let mut queue = PartitionQueue::new(topic.name.clone(), partition, options);
    // A transaction reports its own failures, and failed shadow copies are only counted.
    queue.unseen = (!matches!(role, Role::Shadow | Role::Transactional)).then(|| unseen.clone());
    queue
}
