//! A delivered record, with the methods that settle it.
//!
//! Invariant: each delivery is settled once. A record that is dropped unsettled is nacked.

use std::{fmt, ops::Deref, sync::Arc, time::Duration};

use super::{
    assigned_partition::AssignedPartition,
    error::SettleError,
    member::Member,
    window::{DeliveryId, FailureOutcome},
};
use crate::{
    consumer::ConsumedRecord,
    context::{metrics, spans},
};

/// A record delivered by a group consumer. Settle it with [`ack`](Self::ack), [`nack`](Self::nack) or
/// [`reject`](Self::reject).
///
/// Settling is local and does not block; the result is committed in the background. The record's lease runs while the
/// application holds it: 30 s by default, renewed by [`Received::extend`]. Dropping an unsettled record acts like
/// [`Received::nack`], so after an early return or a panic the record is redelivered without waiting for its lease.
///
/// ```no_run
/// # async fn charge(_: &busbar_client::ConsumedRecord) -> Result<(), std::io::Error> { Ok(()) }
/// # async fn example(mut consumer: busbar_client::GroupConsumer) -> Result<(), Box<dyn std::error::Error>> {
/// while let Some(record) = consumer.next().await? {
///     match charge(&record).await {
///         Ok(()) => record.ack()?,
///         Err(error) if record.value().is_empty() => record.reject(format!("no value: {error}"))?,
///         Err(error) => record.nack_because(None, error.to_string())?,
///     }
/// }
/// # Ok(()) }
/// ```
#[must_use = "a record that is dropped unsettled is delivered again"]
pub struct Received {
    record: Arc<ConsumedRecord>,
    member: Arc<Member>,
    owned: Arc<AssignedPartition>,
    delivery_id: DeliveryId,
    settled: bool,
}

impl Received {
    pub(super) fn new(
        record: Arc<ConsumedRecord>,
        member: Arc<Member>,
        owned: Arc<AssignedPartition>,
        delivery_id: DeliveryId,
    ) -> Self {
        metrics::consumed(record.topic(), Some(&member.options.group));
        Self { record, member, owned, delivery_id, settled: false }
    }

    /// The number of this delivery, from 1, as far as it is known. Deliveries by earlier owners of the partition count
    /// if they failed or crashed their consumer.
    pub fn attempt(&self) -> u32 {
        self.delivery_id.delivery
    }

    /// The claim under which the member owns the record's partition. The number grows each time the partition changes
    /// owner within the group. Store it with the record's effects as a fencing token, so that the store can refuse a
    /// former owner.
    pub fn claim(&self) -> u64 {
        self.owned.claim.number
    }

    /// [`ConsumedRecord::process`], with the group's name in the span and the metric.
    ///
    /// # Errors
    /// The error of `processing`.
    pub async fn process<T, E: fmt::Display>(&self, processing: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        spans::process(&self.record, Some(&self.member.options.group), processing).await
    }

    /// [`ConsumedRecord::process_span`], with the group's name.
    #[cfg(feature = "tracing")]
    pub fn process_span(&self) -> tracing::Span {
        spans::process_span(&self.record, Some(&self.member.options.group))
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
    /// [`SettleError`]: the acknowledgement came too late and has no effect. The record is redelivered.
    pub fn ack(mut self) -> Result<(), SettleError> {
        self.settled = true;
        let DeliveryId { offset, delivery, .. } = self.delivery_id;
        self.settling("ack", || {
            self.member.settle(&self.owned, self.delivery_id, |window, _| window.ack(offset, delivery))
        })?;
        self.member.counters.acked.add(1);
        Ok(())
    }

    /// Reports that processing failed. The record is redelivered after `after`, or with `None` after a backoff that
    /// grows with each delivery. After the last allowed delivery it becomes a dead letter instead.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub fn nack(self, after: impl Into<Option<Duration>>) -> Result<(), SettleError> {
        self.nack_because(after, "not acknowledged")
    }

    /// Like [`Self::nack`], with a reason that is stored in the dead letter if the record becomes one.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub fn nack_because(
        mut self,
        after: impl Into<Option<Duration>>,
        reason: impl Into<Arc<str>>,
    ) -> Result<(), SettleError> {
        self.settled = true;
        self.nack_inner(after.into(), reason.into()).map(drop)
    }

    /// Reports that the record can never be processed. It becomes a dead letter now.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub fn reject(mut self, reason: impl Into<Arc<str>>) -> Result<(), SettleError> {
        self.settled = true;
        let DeliveryId { offset, delivery, .. } = self.delivery_id;
        let reason = reason.into();
        let apply = |window: &mut super::window::Window<_>, clock: &_| window.reject(offset, delivery, reason, clock);
        self.settling("reject", || self.member.settle(&self.owned, self.delivery_id, apply))?;
        self.member.counters.rejected.add(1);
        Ok(())
    }

    /// Extends the lease to at least `by` from now. While an extended lease lasts, a rebalance waits for the record, up
    /// to [`GroupBuilder::rebalance_timeout`](crate::GroupBuilder::rebalance_timeout).
    ///
    /// # Errors
    /// As [`Self::ack`]. The application should then stop working on the record.
    pub fn extend(&self, by: Duration) -> Result<(), SettleError> {
        let (result, events) = self.owned.extend(self.delivery_id, by, &self.member.clock());
        self.member.handle_events(events);
        result
    }

    /// The underlying record. Clone the `Arc` to keep it after settling.
    pub fn record(&self) -> &Arc<ConsumedRecord> {
        &self.record
    }

    fn settling<T>(
        &self,
        operation: &'static str,
        settle: impl FnOnce() -> Result<T, SettleError>,
    ) -> Result<T, SettleError> {
        spans::settling(&self.record, &self.member.options.group, operation, settle)
    }

    fn nack_inner(&self, after: Option<Duration>, reason: Arc<str>) -> Result<FailureOutcome, SettleError> {
        let DeliveryId { offset, delivery, .. } = self.delivery_id;
        let apply =
            |window: &mut super::window::Window<_>, clock: &_| window.nack(offset, delivery, after, reason, clock);
        let outcome = self.settling("nack", || self.member.settle(&self.owned, self.delivery_id, apply))?;
        self.member.counters.nacked.add(1);
        Ok(outcome)
    }
}

impl Deref for Received {
    type Target = ConsumedRecord;

    fn deref(&self) -> &ConsumedRecord {
        &self.record
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        if !self.settled {
            // An error can be ignored: the record is redelivered either way.
            let _ = self.nack_inner(None, "dropped without being settled".into());
        }
    }
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Received").field("record", &self.record).field("attempt", &self.attempt()).finish()
    }
}
