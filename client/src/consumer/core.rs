//! The state that a consumer and its tasks share: the subscriptions, the streams and the inbox.
//!
//! A *subscription* reads one partition.
//!
//! ```text
//!  stream      --> handle_response --> subscription (lock) --> inbox --> next()
//!  next()      --> consumed --> subscription (lock) --credit--> stream
//!  maintenance --> sweep: leaders, backoffs, overdue opens --> each subscription
//! ```
//! Partitions may be added and removed. Each assignment has an epoch, and data from an earlier epoch is discarded.
//!
//! Invariants: locks are taken in the order registry, subscription, then streams or inbox, and never two subscriptions
//! at once. A batch enters the inbox under the lock that accepted it, so a later stream cannot overtake an earlier one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use busbar_proto::{
    NodeId, Offset, PartitionId, Reason, Refusal,
    v1::{self, subscribe_response::Event},
};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::{sync::Notify, time::Instant};

use crate::{
    cluster::{
        Cluster, rack,
        watch::{TopicSet, TopicWatch},
    },
    consumer::{
        fetch_budget::Reservations,
        filter_check,
        inbox::{Inbox, Item},
        opening::{AssignmentEpoch, StreamId, SubscriptionId},
        partition_map::PartitionMap,
        routing::Sources,
        selection::Selection,
        shared_credit,
        start::StartAt,
        subscribe_stream::Streams,
        subscription::{self, MessageError, Subscription},
    },
    error::ConsumeError,
    runtime::{
        task::{Kind, Tasks},
        timer::Timer,
    },
};

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) topic: Arc<TopicWatch>,
    pub(crate) tasks: Tasks,
    pub(crate) inbox: Arc<Inbox>,
    /// Notified when a subscription opens or halts.
    pub(crate) changed: Notify,
    pub(crate) selection: Selection,
    pub(super) reservations: Reservations,
    registry: RwLock<PartitionMap<Arc<Mutex<Subscription>>>>,
    pub(super) sources: Sources,
    streams: Arc<Streams>,
    pub(super) timer: Timer,
    has_met_erasure: AtomicBool,
}

impl Core {
    /// Reads a topic's partitions from `streams` into `inbox`. Other topics may share both.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        topic: Arc<TopicWatch>,
        tasks: Tasks,
        streams: Arc<Streams>,
        inbox: Arc<Inbox>,
        mut selection: Selection,
        subscriptions: impl IntoIterator<Item = Subscription>,
    ) -> Arc<Self> {
        // A reader names few topics, and each of those keeps its own credit.
        selection.shared_credit.take_if(|_| !topic.view().is_matched);
        let subscriptions = subscriptions.into_iter().map(|it| it.sharing(selection.shared_credit.as_ref()));
        let by_partition = |subscription: Subscription| (subscription.partition(), Arc::new(Mutex::new(subscription)));
        let subscriptions = PartitionMap::new(subscriptions.map(by_partition).collect());
        let core = Arc::new(Self {
            tasks,
            inbox,
            changed: Notify::new(),
            selection,
            registry: RwLock::new(subscriptions),
            reservations: Reservations::default(),
            sources: Sources::default(),
            streams,
            timer: Timer::new(cluster.env.now()),
            has_met_erasure: AtomicBool::new(false),
            cluster,
            topic,
        });

        if core.selection.check.is_pending() {
            core.tasks.spawn(Kind::ConsumerMaintenance, filter_check::watch(core.clone()));
        }
        core
    }

    /// Applies a function to each subscription, one at a time.
    pub(crate) fn read<T>(&self, inspect: impl Fn(&Subscription) -> T) -> Vec<(PartitionId, T)> {
        let inspect = |subscription: Arc<Mutex<Subscription>>| {
            let subscription = subscription.lock();
            (subscription.partition(), inspect(&subscription))
        };
        self.all().into_iter().map(inspect).collect()
    }

    /// Starts reading another partition under this assignment epoch.
    pub(crate) fn add(&self, subscription: Subscription, assignment_epoch: AssignmentEpoch) {
        let partition = subscription.partition();
        let subscription = subscription.sharing(self.selection.shared_credit.as_ref());
        let subscription = Arc::new(Mutex::new(subscription.with_assignment(assignment_epoch)));
        let previous = self.registry.write().insert(partition, subscription);
        assert!(previous.is_none(), "a partition is read once");
        self.timer.wake_now();
    }

    /// Stops reading a partition if it still has this assignment epoch. Its batches stay in the inbox.
    pub(crate) fn remove(&self, partition: PartitionId, assignment_epoch: AssignmentEpoch) {
        let mut registry = self.registry.write();
        let Some(subscription) = registry.get(partition).cloned() else { return };
        let mut subscription = subscription.lock();
        if subscription.assignment_epoch() != assignment_epoch {
            return;
        }

        if let Some(stream) = subscription.stream_id() {
            self.close(stream, subscription.id());
        }

        subscription.close();
        self.sources.remove(partition);
        registry.remove(partition);
    }

    /// Stops the tasks and closes all subscriptions, because the streams may go on for other topics.
    pub(crate) fn stop(&self) {
        self.tasks.stop();
        for subscription in self.all() {
            let mut subscription = subscription.lock();
            if let Some(stream) = subscription.stream_id() {
                self.close(stream, subscription.id());
            }
            subscription.close();
        }
    }

    /// Drops a partition's batches in the inbox, and reads it again from `offset` after `delay`.
    pub(crate) fn seek(&self, partition: PartitionId, offset: Offset, delay: Duration) {
        let Some(subscription) = self.one(partition) else { return };
        let mut subscription = subscription.lock();
        if let Some(stream) = subscription.stream_id() {
            self.close(stream, subscription.id());
        }

        subscription.seek(offset, self.cluster.env.now() + delay);
        let unread = self.inbox.discard(partition, subscription.assignment_epoch());
        subscription.consumed(unread as u64);
        self.timer.wake_now();
    }

    /// Sets the credit window of every partition.
    pub(crate) fn resize(&self, window: u64) {
        self.all().iter().for_each(|subscription| subscription.lock().resize(window));
    }

    fn all(&self) -> Vec<Arc<Mutex<Subscription>>> {
        self.registry.read().values().cloned().collect()
    }

    pub(crate) fn one(&self, partition: PartitionId) -> Option<Arc<Mutex<Subscription>>> {
        self.registry.read().get(partition).cloned()
    }

    /// Opens the subscription if it is due, moves it to a new leader, and abandons an overdue open.
    ///
    /// `route.leader` is the node to read from, which may be a follower if `any_replica` is set. `source_failed`
    /// returns true if the failed node was the chosen follower in the client's rack; routes then avoid the rack for a
    /// while.
    fn maintain(self: &Arc<Self>, subscription: &mut Subscription, now: Instant) {
        if self.topic.view().gone {
            return self.end(subscription);
        }

        let (route, any_replica) = self.route(subscription, now);
        if let Some(route) = route
            && let Some(old_stream) = subscription.follow(route)
        {
            self.close(old_stream, subscription.id());
        }

        if subscription.is_overdue(now)
            && let Some(stream) = subscription.stream_id()
        {
            self.close(stream, subscription.id());
            subscription.lost(stream, now, self.cluster.env.random());
            let leaves_rack = self.source_failed(subscription.partition(), stream.node, &"it did not respond");
            if leaves_rack {
                // `route` names the silent replica in the client's rack, so choose again. The subscription is no longer
                // overdue, which ends the recursion.
                return self.maintain(subscription, now);
            }
        }

        subscription.tick(now);
        if subscription.is_due()
            && let Some(route) = route
        {
            let stream = self.streams.with_room(route.leader);
            let opening = subscription.subscribe(stream.id, stream.next_id(), now);
            subscription.may_read_follower = any_replica;
            let is_queued = stream.subscribe(self, subscription.partition(), opening, any_replica);
            if !is_queued {
                subscription.lost(stream.id, now, self.cluster.env.random());
            }
        }

        subscription.free_spare_room();
        self.timer.set(subscription.wake_at());
    }

    /// The topic was deleted: reports that to the application each time it reads on, unless the topic was only matched.
    fn end(&self, subscription: &mut Subscription) {
        if let Some(stream) = subscription.stream_id() {
            self.close(stream, subscription.id());
        }

        if !subscription.halt() {
            return;
        }
        if !self.is_matched() {
            let text = "the topic was deleted or renamed; build another consumer once there is a topic of that name";
            let refusal = Refusal::new(Reason::UnknownTopic, text);
            self.report_error(subscription, self.refused(subscription, refusal));
        }
        self.changed.notify_waiters();
    }

    pub(crate) fn is_matched(&self) -> bool {
        self.topic.view().is_matched
    }

    /// Whether an erasure has begun since a subscription first opened.
    pub(super) fn has_met_erasure(&self) -> bool {
        self.has_met_erasure.load(Ordering::Acquire)
    }

    /// Puts an error into the inbox for the application.
    fn report_error(&self, subscription: &Subscription, error: ConsumeError) {
        self.inbox.put([Item::Error(subscription.partition(), subscription.assignment_epoch(), error)]);
    }

    fn close(&self, stream: StreamId, id: SubscriptionId) {
        if let Some(stream) = self.streams.get(stream) {
            stream.close(id);
        }
    }

    /// Handles a message from a node.
    pub(super) fn handle_response(
        self: &Arc<Self>,
        stream: StreamId,
        partition: PartitionId,
        event: v1::SubscribeResponse,
    ) {
        let id = SubscriptionId::new(event.subscription);
        let Some(subscription) = self.one(partition) else { return };
        let Some(event) = event.event else { return };

        // Verifying the checksums of a large message takes a while, so do it outside the lock.
        let (checked, bytes) = match &event {
            Event::Batches(batches) => (subscription::check(batches.batches.clone()), batches.batches.len() as u64),
            _ => (Ok(Vec::new()), 0),
        };

        let mut subscription = subscription.lock();
        if subscription.id() != id || subscription.stream_id() != Some(stream) {
            return; // The subscription was closed before this message arrived.
        }

        if bytes > 0 && !subscription.admit(bytes) {
            self.close(stream, id);
            return self.maintain(&mut subscription, self.cluster.env.now());
        }

        if let Event::Opened(opened) = &event
            && subscription.note_erasures(opened.erasure_count)
        {
            self.has_met_erasure.store(true, Ordering::Release);
            self.inbox.wake();
        }

        match event {
            // The broker repeats the event when the log start moves, and after an erasure.
            Event::Opened(opened) if subscription.is_open() => {
                self.follow_log_start(&subscription, Offset::new(opened.log_start));
            }
            Event::Opened(opened) => {
                self.follow_log_start(&subscription, Offset::new(opened.log_start));
                let skipped = subscription.skipped();
                subscription.opened(Offset::new(opened.start_offset), Offset::new(opened.high_watermark));
                // The subscription may have opened without credit, and the application may have read since.
                let credit = subscription.refill();
                self.grant(&mut subscription, credit);
                self.inbox.put(subscription.removed_since(skipped).map(Item::Batch));
                self.changed.notify_waiters();
                self.source_opened(subscription.partition(), stream.node);

                if self.rack().is_some() {
                    // The leader may only have been needed for the start offset.
                    self.maintain(&mut subscription, self.cluster.env.now());
                }
            }
            Event::Batches(batches) => {
                self.take(&mut subscription, stream, bytes, checked, Offset::new(batches.high_watermark));
            }
            Event::CaughtUp(caught_up) => subscription.caught_up(Offset::new(caught_up.high_watermark)),
            Event::Passed(passed) => self.pass(&mut subscription, stream, passed),
            Event::Ended(error) => self.ended(&mut subscription, stream.node, Refusal::from_wire(error)),
        }
        subscription.free_spare_room();
    }

    /// Handles the log start that a subscription's node has reported.
    fn follow_log_start(self: &Arc<Self>, subscription: &Subscription, reported: Offset) {
        if subscription.log_start().is_none_or(|known| reported <= known.get()) {
            return;
        }

        if subscription.may_read_follower {
            // A follower that is catching up may not know of the older records in the bucket, so the leader decides.
            self.fetch_log_start(subscription.partition());
        } else {
            self.raise_log_start(subscription, reported);
        }
    }

    fn raise_log_start(&self, subscription: &Subscription, log_start: Offset) {
        if let Some(known) = subscription.log_start() {
            known.raise(log_start);
            self.inbox.wake();
        }
    }

    /// Puts a message's batches into the inbox and renews the credit, or rejects the whole message.
    fn take(
        self: &Arc<Self>,
        subscription: &mut Subscription,
        stream: StreamId,
        bytes: u64,
        checked: Result<subscription::Checked, MessageError>,
        high_watermark: Offset,
    ) {
        match subscription.batches(bytes, checked, high_watermark) {
            Ok(accepted) => {
                let item = |(batch, from)| Item::Batch(subscription.fetched(Some(batch), from));
                self.inbox.put(accepted.into_iter().map(item));
                let credit = subscription.refill();
                self.grant(subscription, credit);
            }
            Err(error) => self.refuse(subscription, stream, error),
        }
    }

    /// Handles the broker's notice that it has skipped offsets, for example because of the filter.
    fn pass(
        self: &Arc<Self>,
        subscription: &mut Subscription,
        stream: StreamId,
        passed: v1::subscribe_response::Passed,
    ) {
        let next = Offset::new(passed.next_offset);
        let end = Offset::new(passed.high_watermark);
        match subscription.passed(next, end) {
            Ok(position) => {
                let item = |from| Item::Batch(subscription.fetched(None, from));
                self.inbox.put(position.map(item));
                let credit = subscription.refill();
                self.grant(subscription, credit);
            }
            Err(error) => self.refuse(subscription, stream, error),
        }
    }

    /// Rejects a message and reopens the subscription. Reports the error to the application if it persists.
    fn refuse(self: &Arc<Self>, subscription: &mut Subscription, stream: StreamId, error: MessageError) {
        let partition = subscription.partition();
        tracing::warn!(topic = %self.topic.name, %partition, node = %stream.node, %error, "invalid message; reopening");
        self.close(stream, subscription.id());
        self.source_failed(partition, stream.node, &error);

        let now = self.cluster.env.now();
        if let Some(error) = subscription.reject_message(error, now, self.cluster.env.random()) {
            self.report_error(subscription, self.corrupt(subscription, &error));
        }
        self.timer.set(subscription.wake_at());
    }

    /// Handles a subscription that `node` has ended with a refusal: reopens it, or reports the error.
    fn ended(self: &Arc<Self>, subscription: &mut Subscription, node: NodeId, mut refusal: Refusal) {
        let partition = subscription.partition();
        tracing::debug!(topic = %self.topic.name, %partition, %node, %refusal, "subscription ended");
        let leaves_rack = self.source_failed(partition, node, &refusal);
        if leaves_rack && !refusal.reason.is_retryable() {
            // The application gets an error only if the leader refuses too.
            refusal = Refusal::new(Reason::NotLeader, refusal.message);
        }

        if TopicSet::may_have_left(&refusal) && self.is_matched() {
            // The subscription is retried until the topic leaves its set, which alone decides what is read.
            refusal = Refusal::new(Reason::NoLeader, refusal.message);
        }

        match refusal.reason {
            Reason::NotLeader => self.topic.hint(partition, node, refusal.leader),
            Reason::NoLeader => self.topic.request_refresh(),
            Reason::OffsetOutOfRange => self.fetch_log_start(partition),
            _ => {}
        }

        // The application gets no error for an overload, however long it lasts, so log it.
        if refusal.reason == Reason::Overloaded && subscription.count_overload() {
            tracing::warn!(topic = %self.topic.name, %partition, %node, %refusal, "can't read; retrying");
        }

        let now = self.cluster.env.now();
        if let Some(refusal) = subscription.ended(refusal, now, self.cluster.env.random()) {
            self.report_error(subscription, self.refused(subscription, refusal));
            self.changed.notify_waiters();
        }

        self.maintain(subscription, now);
    }

    /// Fetches the partition's bounds, to distinguish an offset that retention removed from one not yet written.
    fn fetch_log_start(self: &Arc<Self>, partition: PartitionId) {
        let core = self.clone();
        self.tasks.spawn(Kind::Bounds, async move {
            let topic_id = Bytes::copy_from_slice(core.topic.view().id.as_bytes());
            let request = v1::OffsetsRequest { topic_id, partition: partition.get(), at_time_ms: None };

            // Without a response, the subscription retries as after any failure.
            let Ok(bounds) = core.cluster.ask("read the bounds of a partition", &request).await else { return };
            core.handle_bounds(partition, Offset::new(bounds.log_start), Offset::new(bounds.high_watermark));
        });
    }

    /// If retention has removed a subscription's next record, skips ahead or reports an error, as the application
    /// chose.
    fn handle_bounds(self: &Arc<Self>, partition: PartitionId, log_start: Offset, high_watermark: Offset) {
        let Some(subscription) = self.one(partition) else { return };
        let mut subscription = subscription.lock();
        self.raise_log_start(&subscription, log_start);

        let StartAt::Offset(wanted) = subscription.next() else { return };
        // An open subscription has found a replica that still has the record.
        if wanted >= log_start.get() || subscription.readable_end().is_some() {
            return;
        }

        // If the round trip is longer than the backoff, the bounds always arrive during the next attempt to open, which
        // would be refused like the last.
        if let Some(stream) = subscription.stream_id() {
            self.close(stream, subscription.id());
        }

        let skipped_before = subscription.skipped();
        let continues = subscription.below_log_start(log_start, high_watermark);
        if !continues {
            let text = format!(
                "offset {wanted} is gone, the log starts at {log_start}: a trim or retention has removed unread records"
            );
            let refusal = Refusal::new(Reason::OffsetOutOfRange, text);
            self.report_error(&subscription, self.refused(&subscription, refusal));
        }
        self.inbox.put(subscription.removed_since(skipped_before).map(Item::Batch));
        self.maintain(&mut subscription, self.cluster.env.now());
    }

    /// Handles the end of a stream that carried a partition. `denial` is set if the node has denied the stream.
    pub(super) fn stream_lost(self: &Arc<Self>, stream: StreamId, partition: PartitionId, denial: Option<&Refusal>) {
        let Some(subscription) = self.one(partition) else { return };
        let mut subscription = subscription.lock();
        if subscription.stream_id() != Some(stream) {
            return;
        }
        if let Some(denial) = denial {
            return self.ended(&mut subscription, stream.node, denial.clone());
        }

        let now = self.cluster.env.now();
        subscription.lost(stream, now, self.cluster.env.random());
        self.source_failed(partition, stream.node, &"the connection was lost");
        self.topic.request_refresh();
        self.maintain(&mut subscription, now);
    }

    /// Releases the credit of a batch that the application has read.
    pub(crate) fn consumed(self: &Arc<Self>, partition: PartitionId, assignment_epoch: AssignmentEpoch, bytes: usize) {
        let Some(subscription) = self.one(partition) else { return };
        let mut subscription = subscription.lock();
        if subscription.assignment_epoch() != assignment_epoch {
            return;
        }

        let credit = subscription.consumed(bytes as u64);
        self.grant(&mut subscription, credit);
        if subscription.stream_id().is_none() {
            self.timer.wake_now(); // The subscription may be waiting for free credit to reopen.
        }
    }

    /// Resumes a halted subscription after the application has received its error, or its batch has room.
    pub(crate) fn resume(&self, partition: PartitionId) {
        if let Some(subscription) = self.one(partition) {
            subscription.lock().resume();
            self.timer.wake_now();
        }
    }

    /// Stops or resumes the credit of a partition that shares it. Credit that it has already stays until it reopens.
    pub(crate) fn set_parked(self: &Arc<Self>, partition: PartitionId, is_parked: bool) {
        let Some(subscription) = self.one(partition) else { return };
        let mut subscription = subscription.lock();
        if let Some(share) = &mut subscription.share {
            share.is_parked = is_parked;
        }

        let credit = subscription.refill();
        self.grant(&mut subscription, credit);
    }

    pub(super) fn grant(self: &Arc<Self>, subscription: &mut Subscription, credit: Option<u64>) {
        if let (Some(credit), Some(stream)) = (credit, subscription.stream_id()) {
            let has_room = shared_credit::reserve(self, subscription);
            let sent = has_room && self.streams.get(stream).is_some_and(|it| it.grant(subscription.id(), credit));
            if !sent {
                // If the queue is full or the stream is closing, the credit is granted after the next batch, or on
                // reopening.
                subscription.revoke_credit(credit);
            }
        }
        subscription.free_spare_room();
    }

    /// The maintenance task. It sweeps on timers and on metadata changes.
    pub(crate) async fn run_maintenance(self: Arc<Self>) {
        let mut metadata = self.topic.subscribe();
        let mut racks = self.rack().map(rack::Rack::subscribe);
        loop {
            if self.topic.view().gone && self.registry.read().is_empty() {
                return;
            }

            self.timer.begin_sweep();
            let now = self.cluster.env.now();
            self.timer.set(self.rack().and_then(|_| rack::refresh(&self.cluster, now)));

            for subscription in self.all() {
                self.maintain(&mut subscription.lock(), now);
            }

            tokio::select! {
                () = self.timer.wait() => {}
                // Fails only when the topic watch is dropped, and `self` holds it.
                _ = metadata.changed() => {}
                Some(()) = async { racks.as_mut()?.changed().await.ok() } => {}
            }
        }
    }

    fn refused(&self, subscription: &Subscription, refusal: Refusal) -> ConsumeError {
        let position = match subscription.next() {
            StartAt::Earliest => "earliest".to_owned(),
            StartAt::Latest => "latest".to_owned(),
            StartAt::Offset(offset) => offset.to_string(),
            StartAt::Time(time_ms) => format!("time {time_ms} ms"),
        };
        let partition = subscription.partition().get();
        ConsumeError::Refused { topic: self.topic.name.to_string(), partition, position, refusal }
    }

    fn corrupt(&self, subscription: &Subscription, error: &MessageError) -> ConsumeError {
        let offset = match subscription.next() {
            StartAt::Offset(offset) => offset,
            StartAt::Earliest | StartAt::Latest | StartAt::Time(_) => 0,
        };
        let partition = subscription.partition().get();
        ConsumeError::Corrupt { topic: self.topic.name.to_string(), partition, offset, fault: error.to_string() }
    }
}
