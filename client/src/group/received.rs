//! A delivered record, with the methods that settle it.
//!
//! A member that owns a partition tracks the leases locally, in the partition's window. In a queue, no member owns a
//! partition, and the partition's leader tracks the leases.
//!
//! Invariant: each delivery is settled once. A record that is dropped unsettled is nacked.

use std::{
    fmt,
    ops::Deref,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::window::DeliveryId;
use tokio::time::Instant;

#[cfg(feature = "testing")]
use super::test_delivery::TestDelivery;
use super::{
    control::{Controls, DeliveryEvent, DeliverySettings, Settlement, describe},
    error::SettleError,
    member::Member,
    partition::{AssignedPartition, Next},
    queue_worker::Lease,
    stored_offsets::OffsetUpdate,
    worker::{
        handler::{HandlerError, Job, Remedy},
        renewal::{LeaseEnd, Renewal},
    },
};
use crate::{
    consumer::ConsumedRecord,
    context::{metrics, spans},
};

/// A record delivered by a group consumer. Settle it with [`finish`](Self::finish), or with [`ack`](Self::ack),
/// [`nack`](Self::nack), [`reject`](Self::reject) or [`release`](Self::release) to learn whether that was in time.
///
/// Settling is local and does not block; the result is committed in the background. The record's lease runs while the
/// application holds it: 30 s by default, renewed by [`Received::extend`]. Dropping an unsettled record acts like
/// [`Received::nack`], so after an early return or a panic the record is redelivered without waiting for its lease.
///
/// ```no_run
/// # async fn charge(_: &busbar_client::ConsumedRecord) -> Result<(), busbar_client::HandlerError> { Ok(()) }
/// # async fn example(mut consumer: busbar_client::GroupConsumer) -> Result<(), Box<dyn std::error::Error>> {
/// while let Some(record) = consumer.next().await? {
///     let result = charge(&record).await;
///     record.finish(result);
/// }
/// # Ok(()) }
/// ```
#[must_use = "a record that is dropped unsettled is delivered again"]
pub struct Received {
    record: Arc<ConsumedRecord>,
    pub(super) member: Arc<Member>,
    pub(super) source: Source,
    events: Vec<DeliveryEvent>,
    settled: bool,
    /// Only if the member tracks its activity.
    delivered_at: Option<Instant>,
    offset_update: Option<Arc<OffsetUpdate>>,
}

/// What holds the record's lease.
#[derive(Clone)]
pub(super) enum Source {
    Window(Arc<AssignedPartition>, DeliveryId),
    Queue(Lease),
    /// A test's record has no lease. The test learns how the record is settled.
    #[cfg(feature = "testing")]
    Test(TestDelivery),
}

impl Source {
    pub(super) fn settings(&self, member: &Member, record: &ConsumedRecord) -> Arc<DeliverySettings> {
        match self {
            Self::Window(owned, _) => owned.control.settings(),
            _ => Controls::of(member, record.topic()).settings(),
        }
    }

    pub(super) fn extend(&self, member: &Member, record: &ConsumedRecord, by: Duration) -> Result<(), SettleError> {
        match self {
            Self::Window(owned, delivery_id) => {
                let (result, events) = owned.extend(*delivery_id, by, &member.clock());
                member.handle_events(events);
                result
            }
            Self::Queue(lease) => lease.extend(record, by),
            #[cfg(feature = "testing")]
            Self::Test(_) => Ok(()),
        }
    }
}

impl Received {
    pub(super) fn new(
        record: Arc<ConsumedRecord>,
        member: Arc<Member>,
        owned: Arc<AssignedPartition>,
        delivery_id: DeliveryId,
        events: Vec<DeliveryEvent>,
    ) -> Self {
        member.counters.delivered.add(1);
        member.counters.redelivered.add(u64::from(delivery_id.delivery > 1));
        member.counters.tried.add(u64::from(delivery_id.solo));
        metrics::delivered(&member.cluster.server, record.topic(), &member.options.group, delivery_id.delivery);

        let delivered_at = member.activity.as_ref().map(|activity| {
            let now = member.cluster.env.now();
            activity.lock().delivered(now);
            now
        });
        let offset_update = owned.tracker().map(|tracker| Arc::new(tracker.update_for(delivery_id.offset)));
        let source = Source::Window(owned, delivery_id);
        Self { record, member, source, events, settled: false, delivered_at, offset_update }
    }

    pub(super) fn leased(
        record: Arc<ConsumedRecord>,
        member: Arc<Member>,
        lease: Lease,
        events: Vec<DeliveryEvent>,
    ) -> Self {
        metrics::delivered(&member.cluster.server, record.topic(), &member.options.group, lease.deliveries);
        Self {
            record,
            member,
            source: Source::Queue(lease),
            events,
            settled: false,
            delivered_at: None,
            offset_update: None,
        }
    }

    #[cfg(feature = "testing")]
    pub(super) fn for_test(record: Arc<ConsumedRecord>, member: Arc<Member>, delivery: TestDelivery) -> Self {
        Self {
            record,
            member,
            source: Source::Test(delivery),
            events: Vec::new(),
            settled: false,
            delivered_at: None,
            offset_update: None,
        }
    }

    /// The record's partition and delivery; `None` for a record from a queue.
    pub(super) fn in_window(&self) -> Option<(&Arc<AssignedPartition>, DeliveryId)> {
        match &self.source {
            Source::Window(owned, delivery_id) => Some((owned, *delivery_id)),
            _ => None,
        }
    }

    /// Takes up to `limit` records that come directly after this one in its key's order, for the same batch. Also
    /// returns whether the key has a record that can't follow. A queue's leader leases no successors.
    pub(super) fn successors(&self, limit: usize) -> (Vec<Self>, bool) {
        let Some((owned, last)) = self.in_window() else { return (Vec::new(), false) };
        let (successors, holds_up_key, events) = owned.successors(last, limit, &self.member.clock());
        self.member.handle_events(events);

        let receive = |next| match next {
            Next::Record(id, record, events) => Some(Self::new(record, self.member.clone(), owned.clone(), id, events)),
            _ => None,
        };
        (successors.into_iter().filter_map(receive).collect(), holds_up_key)
    }

    pub(crate) fn is_from_queue(&self) -> bool {
        self.in_window().is_none()
    }

    /// The number of this delivery, from 1, as far as it is known. Deliveries by earlier owners of the partition count
    /// if they failed or crashed their consumer. Retries that failed while the breaker was open, or during an
    /// [outage](crate::GroupBuilder::outage_grace), do not.
    pub fn attempt(&self) -> u32 {
        match &self.source {
            Source::Window(_, delivery_id) => delivery_id.attempt,
            Source::Queue(lease) => lease.attempt,
            #[cfg(feature = "testing")]
            Source::Test(delivery) => delivery.attempt,
        }
    }

    /// Like [`Self::attempt`], but with this member's deliveries that did not count towards the limit.
    pub fn deliveries(&self) -> u32 {
        match &self.source {
            Source::Window(_, delivery_id) => delivery_id.delivery,
            Source::Queue(lease) => lease.deliveries,
            #[cfg(feature = "testing")]
            Source::Test(delivery) => delivery.attempt,
        }
    }

    /// Why the record's previous delivery by this member, or by any worker of its queue, failed.
    pub fn last_failure(&self) -> Option<Arc<str>> {
        match &self.source {
            Source::Window(owned, delivery_id) => {
                owned.with_window(|window| window.last_failure(delivery_id.offset))?
            }
            Source::Queue(lease) => lease.last_failure.clone(),
            #[cfg(feature = "testing")]
            Source::Test(_) => None,
        }
    }

    /// What policies and the breaker did to this delivery: delayed, aborted, duplicated or redelivered it, or made it a
    /// probe. Usually empty.
    pub fn events(&self) -> &[DeliveryEvent] {
        &self.events
    }

    /// The current settings for the record's topic, and the policies that set them. A queue's own settings are shown as
    /// they were when the worker joined.
    pub fn settings(&self) -> Arc<DeliverySettings> {
        self.source.settings(&self.member, &self.record)
    }

    /// The claim under which the member owns the record's partition. The number grows each time the partition changes
    /// owner within the group. Store it with the record's effects as a fencing token, so that the store can refuse a
    /// former owner. In a queue no member owns a partition, and it is 0.
    pub fn claim(&self) -> u64 {
        self.in_window().map_or(0, |(owned, _)| owned.shown_claim())
    }

    /// What to store with the record's effect, if the group has [`offsets_from`](crate::GroupBuilder::offsets_from).
    pub fn offset_update(&self) -> Option<&OffsetUpdate> {
        self.offset_update.as_deref()
    }

    /// [`ConsumedRecord::process`], with the group's name in the span and the metric, and the policies of
    /// [`Self::events`] in the span.
    ///
    /// # Errors
    /// The error of `processing`.
    pub async fn process<T, E: fmt::Display>(&self, processing: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let server = Some(&self.member.cluster.server);
        spans::process(server, &self.record, Some(&self.member.options.group), describe(&self.events), processing).await
    }

    /// Settles the record by the result of its handling, as a worker does, and logs a failure. If that is too late, as
    /// after a rebalance, the record is delivered again. That is logged, and counted in
    /// [`GroupStats::stale`](crate::GroupStats::stale).
    pub fn finish(self, result: Result<(), HandlerError>) {
        // An unavailable dependency is logged once, instead of for each record.
        if let Err(error) = &result
            && !error.is_unavailable()
        {
            let group = &self.member.options.group;
            tracing::warn!(group, record = self.position(), attempt = self.attempt(), %error, "a delivery has failed");
        }

        if let Err(late) = self.settle_by(result) {
            tracing::info!(%late, "a record was settled too late");
        }
    }

    /// [`Self::finish`] without its log lines.
    pub(super) fn settle_by(self, result: Result<(), HandlerError>) -> Result<(), SettleError> {
        self.settle(match result {
            Ok(()) => Settlement::Ack,
            Err(HandlerError { remedy: Remedy::Retry(after), reason }) => Settlement::Nack { after, reason },
            Err(HandlerError { remedy: Remedy::Reject, reason }) => Settlement::Reject { reason },
            Err(HandlerError { remedy: Remedy::Unavailable, reason }) => Settlement::Unavailable { reason },
        })
    }

    /// Acknowledges the record. Once that is committed, the record is not delivered again. Settling twice does not
    /// compile:
    ///
    /// ```compile_fail,E0382
    /// fn twice(record: busbar_client::Received) -> Result<(), busbar_client::SettleError> {
    ///     record.ack()?;
    ///     record.ack()
    /// }
    /// ```
    ///
    /// # Errors
    /// [`SettleError`]: the acknowledgement came too late and has no effect. The record is redelivered. A rebalance can
    /// cause this error at any time, so don't treat it as fatal. In a queue only the partition's leader can tell that
    /// an acknowledgement is late, so [`GroupConsumer::commit`](crate::GroupConsumer::commit) reports the error.
    pub fn ack(self) -> Result<(), SettleError> {
        self.settle(Settlement::Ack)
    }

    /// Reports that processing failed. The record is redelivered after `after`, or with `None` after a backoff that
    /// grows with each delivery. After the last allowed delivery it becomes a dead letter instead. A delay is
    /// shortened so that it ends before the topic's retention time does.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub fn nack(self, after: impl Into<Option<Duration>>) -> Result<(), SettleError> {
        self.settle(Settlement::Nack { after: after.into(), reason: "not acknowledged".into() })
    }

    /// Gives the record back unprocessed, to be delivered again after `after`. That is no failure, and uses up no
    /// delivery.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub fn release(self, after: Duration, reason: impl Into<Arc<str>>) -> Result<(), SettleError> {
        self.settle(Settlement::Release { after, reason: reason.into() })
    }

    /// Reports that the record can never be processed. It becomes a dead letter now.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub fn reject(self, reason: impl Into<Arc<str>>) -> Result<(), SettleError> {
        self.settle(Settlement::Reject { reason: reason.into() })
    }

    pub(crate) fn settle(mut self, settlement: Settlement) -> Result<(), SettleError> {
        self.settled = true;
        self.apply_and_count(settlement)
    }

    /// Extends the lease to at least `by` from now. While an extended lease lasts, a rebalance waits for the record, up
    /// to [`GroupBuilder::rebalance_timeout`](crate::GroupBuilder::rebalance_timeout).
    ///
    /// # Errors
    /// As [`Self::ack`]. The application should then stop working on the record.
    pub fn extend(&self, by: Duration) -> Result<(), SettleError> {
        self.source.extend(&self.member, &self.record, by)
    }

    /// For batches and `busbar push`: says whether the record still waits for its handler. A queue's worker keeps
    /// [`Self::is_removed`] current only for such records.
    pub(crate) fn set_unstarted(&self, is_unstarted: bool) {
        if let Source::Queue(lease) = &self.source {
            lease.set_unstarted(is_unstarted);
        }
    }

    /// Whether a trim or retention has removed the record, or an erasure may have. If it is released, it is delivered
    /// again only if it is still stored.
    pub(crate) fn is_removed(&self) -> bool {
        match &self.source {
            Source::Window(owned, delivery_id) => owned.is_removed(delivery_id.offset),
            Source::Queue(lease) => lease.is_removed(),
            #[cfg(feature = "testing")]
            Source::Test(_) => false,
        }
    }

    /// Awaits `work` for at most `limit`, and renews the lease meanwhile. A policy's lease replaces that limit, because
    /// an operator has set it as a timeout.
    ///
    /// # Errors
    /// The limit is reached, the lease is lost, or the member is cut off from the brokers for so long that another may
    /// have the record. Pass `work` by reference to go on with it then.
    pub async fn keep_leased<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Result<T, LeaseEnd> {
        self.renewal().during(limit, work).await
    }

    pub(crate) fn renewal(&self) -> Renewal {
        Renewal { record: self.record.clone(), member: self.member.clone(), source: self.source.clone() }
    }

    pub(crate) fn count_panic(&self) {
        self.member.counters.panicked.add(1);
    }

    /// Whether this delivery has reached the limit on deliveries. A group's canary leaves the last one to a stable member.
    pub(crate) fn is_last_delivery(&self) -> bool {
        match &self.source {
            Source::Window(owned, delivery_id) => {
                let nack = owned.with_window(|window| window.describe_nack(*delivery_id));
                nack.flatten().is_some_and(|nack| nack.attempt >= nack.deliveries_max)
            }
            Source::Queue(lease) => lease.max_deliveries != 0 && lease.attempt >= lease.max_deliveries,
            #[cfg(feature = "testing")]
            Source::Test(_) => false,
        }
    }

    pub(crate) fn job(&self) -> Job {
        let last_failure = if self.deliveries() > 1 { self.last_failure() } else { None };
        let mut job = Job::new(self.record.clone(), self.attempt(), self.claim(), last_failure);
        job.offset_update.clone_from(&self.offset_update);
        job
    }

    /// The topic, partition and offset, for logs.
    pub(super) fn position(&self) -> String {
        format!("{}/{}/{}", self.topic(), self.partition(), self.offset())
    }

    /// Gives the record back because its handling was cancelled.
    pub(crate) fn give_back(mut self) {
        self.settled = true;
        self.cancel();
    }

    fn cancel(&self) {
        self.member.counters.cancelled.add(1);
        // An error can be ignored: the record is redelivered either way.
        let _ = self.apply(Settlement::Release { after: Duration::ZERO, reason: "its handling was cancelled".into() });
    }

    /// The underlying record. Clone the `Arc` to keep it after settling.
    pub fn record(&self) -> &Arc<ConsumedRecord> {
        &self.record
    }

    /// Stops the injection of duplicates into this member's deliveries from the topic.
    pub(crate) fn refuse_duplicates(&self) {
        if let Some((owned, _)) = self.in_window() {
            owned.control.is_transactional.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_injected_duplicate(&self) -> bool {
        self.in_window().is_some_and(|(_, delivery_id)| delivery_id.is_duplicate)
    }

    fn apply_and_count(&self, settlement: Settlement) -> Result<(), SettleError> {
        let member = &self.member;
        let (operation, counter) = match &settlement {
            Settlement::Release { .. } | Settlement::Throttled { .. } => return self.apply(settlement),
            Settlement::Ack => ("ack", &member.counters.acked),
            Settlement::Reject { .. } => ("reject", &member.counters.rejected),
            _ => ("nack", &member.counters.nacked),
        };
        let outage = if let Settlement::Unavailable { reason } = &settlement { Some(reason.clone()) } else { None };

        let apply = || self.apply(settlement);
        spans::settling(&member.cluster.server, &self.record, &member.options.group, operation, apply)?;
        counter.add(u64::from(!self.is_injected_duplicate()));
        if let Some(reason) = outage {
            Controls::of(member, self.topic()).report_unavailable(reason, member.cluster.env.now());
        }
        Ok(())
    }

    fn apply(&self, settlement: Settlement) -> Result<(), SettleError> {
        if let Settlement::Nack { after: Some(delay), .. }
        | Settlement::NackUncounted { after: Some(delay), .. }
        | Settlement::NackPastBreaker { after: Some(delay), .. }
        | Settlement::Throttled { after: delay, .. }
        | Settlement::Release { after: delay, .. } = &settlement
        {
            // This only counts and logs. The window, or a queue's leader, shortens the delay.
            let retention = self.member.cluster.retention_of(self.topic());
            self.member.counters.long_delays.check(self.topic(), retention, *delay);
        }

        if let Settlement::Nack { reason, .. }
        | Settlement::NackUncounted { reason, .. }
        | Settlement::NackPastBreaker { reason, .. }
        | Settlement::Unavailable { reason } = &settlement
        {
            self.member.note_failure(reason.clone());
        }

        match &self.source {
            Source::Window(owned, delivery_id) => self.member.settle(owned, *delivery_id, settlement),
            Source::Queue(lease) => lease.settle(&self.record, settlement),
            #[cfg(feature = "testing")]
            Source::Test(delivery) => {
                delivery.settled.get_or_init(|| settlement.into());
                Ok(())
            }
        }
    }
}

impl Deref for Received {
    type Target = ConsumedRecord;

    fn deref(&self) -> &ConsumedRecord {
        &self.record
    }
}

impl Drop for Received {
    /// Nacks an unsettled record, which uses up one of the deliveries before the record becomes a dead letter. The
    /// record is released at no such cost if the drop is not the record's fault: `is_cancelling` is set while a worker
    /// drops its running handlers, and `busbar push` sets `releases_dropped_records`.
    fn drop(&mut self) {
        if let Some((activity, delivered_at)) = self.member.activity.as_ref().zip(self.delivered_at) {
            activity.lock().settled(delivered_at);
        }

        if !self.settled && self.member.is_cancelling.load(Ordering::Acquire) {
            self.cancel();
        } else if !self.settled {
            let reason = "dropped without being settled".into();
            // An error can be ignored: the record is redelivered either way.
            let _ = self.apply_and_count(if self.member.options.rules.releases_dropped_records {
                Settlement::Release { after: Duration::ZERO, reason }
            } else {
                Settlement::Nack { after: None, reason }
            });
        }
    }
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Received").field("record", &self.record).field("attempt", &self.attempt()).finish()
    }
}
