//! The future of a record's outcome. All records of a batch share one [`Completion`], which stores the batch's outcome
//! once; each [`Delivery`] adds the record's index in the batch.
//!
//! Invariant: an outcome is set once and never changes.

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    task::{Context, Poll, Waker},
};

use busbar_proto::{Offset, PartitionId};
use parking_lot::Mutex;

use super::sender::Sender;
use crate::{
    context::spans::{SendSpan, SendSpans},
    error::DeliveryError,
    report::DeliveryReport,
};

/// A record was stored, as durably as its topic requires.
///
/// ```no_run
/// # async fn example(producer: busbar_client::Producer) -> Result<(), Box<dyn std::error::Error>> {
/// let delivered = producer.send("paid").await?.await?;
/// println!("partition {}, offset {}", delivered.partition, delivered.offset);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// The partition that the record was stored in.
    pub partition: u32,
    /// The record's offset in that partition, which never changes.
    pub offset: u64,
    /// An earlier attempt had stored the record already; the record is stored once.
    pub duplicate: bool,
    /// The attempts that delivered the record.
    pub report: DeliveryReport,
}

impl Delivered {
    /// The topic that the record was stored in: the producer's, or the target of a policy's split.
    pub fn topic(&self) -> &str {
        self.report.topic()
    }
}

/// Resolves to the record's outcome. Dropping it does not cancel the record. Cancel safe.
///
/// ```no_run
/// # async fn example(producer: busbar_client::Producer) -> Result<(), Box<dyn std::error::Error>> {
/// let first = producer.send("one").await?; // both are in flight together
/// let second = producer.send("two").await?;
/// println!("{} and {}", first.await?.offset, second.await?.offset);
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a record is stored only once its delivery says so; await it, or drop it explicitly"]
pub struct Delivery {
    completion: Arc<Completion>,
    index: u32,
    /// This future's index among the completion's wakers, once it has been polled.
    slot: Option<usize>,
    /// Whether the record's failure is counted as read.
    is_read: AtomicBool,
    /// Whether a split selects the record for another topic than its own. The batch's report has only their number.
    is_unsplit: bool,
}

impl Delivery {
    pub(crate) fn new(completion: Arc<Completion>, index: u32) -> Self {
        Self { completion, index, slot: None, is_read: AtomicBool::new(false), is_unsplit: false }
    }

    /// A future for a whole batch. A failure that it returns stays unread, because the records' senders have not seen it.
    pub(super) fn observer(completion: Arc<Completion>) -> Self {
        Self { completion, index: 0, slot: None, is_read: AtomicBool::new(true), is_unsplit: false }
    }

    /// Attaches a span that ends with the record's outcome, which may be known already.
    pub(crate) fn traced(self, span: SendSpan) -> Self {
        self.completion.spans.add(self.index, span);
        self.completion.end_spans();
        self
    }

    pub(super) fn unsplit_if(self, is_unsplit: bool) -> Self {
        Self { is_unsplit, ..self }
    }

    /// Always false for a record that was accepted before its producer's topic was open.
    pub(crate) fn is_unsplit(&self) -> bool {
        self.is_unsplit
    }

    /// Another future for the same record.
    pub(crate) fn another(&self) -> Self {
        Self::new(self.completion.clone(), self.index)
    }

    pub(crate) fn is_first_of_batch(&self) -> bool {
        self.index == 0
    }

    /// The outcome, if it is known already.
    pub fn outcome(&self) -> Option<Result<Delivered, DeliveryError>> {
        let (completion, index) = match self.completion.moved_to.get() {
            Some(moved) => (&moved.completion, moved.index),
            None => (&self.completion, self.index),
        };
        completion.outcome.get().map(|outcome| self.for_record(completion, index, outcome))
    }

    fn for_record(&self, completion: &Completion, index: u32, outcome: &Outcome) -> Result<Delivered, DeliveryError> {
        if outcome.is_err() && !self.is_read.swap(true, Ordering::Relaxed) {
            completion.reads.fetch_add(1, Ordering::Relaxed);
        }

        let stored = outcome.as_ref().map_err(Clone::clone)?;
        Ok(Delivered {
            partition: stored.partition.get(),
            offset: stored.base.advance(index.into()).get(),
            duplicate: stored.duplicate,
            report: stored.report.clone(),
        })
    }
}

impl Future for Delivery {
    type Output = Result<Delivered, DeliveryError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            if let Some(outcome) = this.completion.wait(&mut this.slot, cx.waker()) {
                return Poll::Ready(this.for_record(&this.completion, this.index, outcome));
            }

            // Checked after the waker is registered, so that no move is missed.
            let Some(moved) = this.completion.moved_to.get() else { return Poll::Pending };
            this.index = moved.index;
            this.completion = moved.completion.clone();
            this.slot = None;
        }
    }
}

/// The outcome of a batch.
pub(crate) type Outcome = Result<Stored, DeliveryError>;

pub(crate) fn report_of(outcome: &Outcome) -> &DeliveryReport {
    outcome.as_ref().map_or_else(DeliveryError::report, |stored| &stored.report)
}

/// Where a batch is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) partition: PartitionId,
    pub(crate) base: Offset,
    pub(crate) duplicate: bool,
    pub(crate) report: DeliveryReport,
}

/// A batch's outcome and the tasks that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Completion {
    outcome: OnceLock<Outcome>,
    waiting: Mutex<Vec<Waker>>,
    /// The spans that end with the outcome.
    spans: SendSpans,
    /// How many deliveries have returned the batch's failure.
    /// A flush reports the failure unless the deliveries of all records have returned it.
    reads: AtomicU32,
    /// Who has sent the batch's records. A sender may be listed more than once.
    pub(super) senders: Mutex<Vec<Sender>>,
    /// The place in a batch of a record that had to wait for its producer's start.
    moved_to: OnceLock<Delivery>,
}

impl Completion {
    /// The completion of a single record outside a batch.
    pub(super) fn of(sender: Option<Sender>) -> Arc<Self> {
        Arc::new(Self { senders: Mutex::new(Vec::from_iter(sender)), ..Self::default() })
    }

    pub(super) fn add_sender(&self, sender: Sender) {
        self.senders.lock().push(sender);
    }

    /// Lets the deliveries of this single record follow `delivery`.
    pub(super) fn move_to(&self, delivery: Delivery) {
        self.moved_to.get_or_init(|| delivery);
        let waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.into_iter().for_each(Waker::wake);
    }

    pub(super) fn reads(&self) -> u32 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Whether all deliveries of the batch were dropped. Call this before the outcome is set.
    pub(super) fn is_abandoned(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 1
    }

    /// Sets the outcome and wakes all waiters. A second outcome is ignored.
    pub(crate) fn resolve(&self, outcome: Outcome) {
        if self.outcome.set(outcome).is_ok() {
            let waiting = std::mem::take(&mut *self.waiting.lock());
            waiting.into_iter().for_each(Waker::wake);
            self.end_spans();
        }
    }

    fn end_spans(&self) {
        if let Some(outcome) = self.outcome.get() {
            let stored = outcome.as_ref().map(|stored| (stored.partition.get(), stored.base.get()));
            self.spans.end(stored, report_of(outcome).policy_effects());
        }
    }

    fn wait(&self, slot: &mut Option<usize>, waker: &Waker) -> Option<&Outcome> {
        if let Some(outcome) = self.outcome.get() {
            return Some(outcome);
        }

        let mut waiting = self.waiting.lock();
        // The outcome is set before the wakers are taken, so checking again under their lock misses no wake-up.
        if let Some(outcome) = self.outcome.get() {
            return Some(outcome);
        }

        match slot.and_then(|slot| waiting.get_mut(slot)) {
            Some(mine) => mine.clone_from(waker),
            None => {
                *slot = Some(waiting.len());
                waiting.push(waker.clone());
            }
        }

        None
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::producer::attempt_log::{AttemptLog, ReportContext};

    fn report() -> DeliveryReport {
        let now = Instant::now();
        AttemptLog::new(now).failed(ReportContext::new("t".into(), 4, now))
    }

    fn stored(base: u64) -> Stored {
        Stored { partition: PartitionId::new(4), base: Offset::new(base), duplicate: false, report: report() }
    }

    #[tokio::test]
    async fn each_record_has_its_own_offset() {
        let completion = Arc::new(Completion::default());
        let deliveries: Vec<_> = (0..3).map(|index| Delivery::new(completion.clone(), index)).collect();
        assert_eq!(deliveries[0].outcome(), None);
        let all = futures::future::join_all(deliveries);
        let resolve = async { completion.resolve(Ok(stored(100))) };
        let (all, ()) = tokio::join!(all, resolve);
        let offsets: Vec<_> = all.into_iter().map(|delivered| delivered.expect("delivered").offset).collect();
        assert_eq!(offsets, [100, 101, 102]);
    }

    #[tokio::test]
    async fn the_first_outcome_stays() {
        let completion = Arc::new(Completion::default());
        completion.resolve(Err(DeliveryError::Closed { report: report() }));
        completion.resolve(Ok(stored(1)));
        assert!(matches!(Delivery::new(completion, 0).await, Err(DeliveryError::Closed { .. })));
    }

    #[tokio::test]
    async fn a_delivery_polled_by_many_wakers_takes_one_slot() {
        let completion = Arc::new(Completion::default());
        let mut delivery = Delivery::new(completion.clone(), 0);
        for _ in 0..100 {
            let polled = tokio::select! { biased; _ = &mut delivery => true, () = std::future::ready(()) => false };
            assert!(!polled);
        }
        assert_eq!(completion.waiting.lock().len(), 1);
    }
}
