//! The records of one batch, from their collection until each is settled.
//!
//! A batch may have several records of a key: the first, and its *successors*. Invariant: the successors of a record
//! that is not acknowledged are released, so that none overtakes the record's retry.

use std::{
    future::poll_fn,
    ops::Range,
    sync::atomic::Ordering,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::Instant;

use super::Limits;
use crate::group::{
    consumer::GroupConsumer,
    control::DeliveryAction,
    error::GroupError,
    member::Member,
    partition::timers::find_replaced,
    received::Received,
    worker::{handler::HandlerError, renewal::LeaseEnd},
};

/// A record is known by its index in the batch. Dropping a batch gives its records back.
#[derive(Default)]
pub(super) struct Batch {
    /// `None` once a record is settled.
    records: Vec<Option<Received>>,
    /// For each record, the next one with its key.
    successors: Vec<Option<usize>>,
    /// The last record of each key.
    tails: Vec<usize>,
    leases: Leases,
    complete_at: Option<Instant>,
}

/// Renews the leases of a batch, as long as it is polled. One renewal spans all calls of the handler, which could each
/// be too short to renew anything.
#[derive(Default)]
pub(super) struct Leases {
    renewals: FuturesUnordered<BoxFuture<'static, (usize, LeaseEnd)>>,
    is_lost: Vec<bool>,
}

impl Leases {
    fn poll_lost(&mut self, cx: &mut Context<'_>) -> Poll<(usize, LeaseEnd)> {
        let Poll::Ready(Some((index, end))) = self.renewals.poll_next_unpin(cx) else { return Poll::Pending };
        self.is_lost[index] = true;
        Poll::Ready((index, end))
    }

    /// Waits until the lease of one of the records at the sorted `indexes` is lost.
    pub(super) async fn lost_among(&mut self, indexes: &[usize]) -> LeaseEnd {
        loop {
            let (index, end) = poll_fn(|cx| self.poll_lost(cx)).await;
            if indexes.binary_search(&index).is_ok() {
                return end;
            }
        }
    }
}

impl Batch {
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// Takes records until the batch is complete. Returns false if the consumer has ended first. Cancel safe.
    pub(super) async fn collect(
        &mut self,
        consumer: &mut GroupConsumer,
        member: &Member,
        limits: Limits,
    ) -> Result<bool, GroupError> {
        while self.len() < limits.records_max {
            let complete_at = self.complete_at;
            let record = match consumer.try_next()? {
                Some(record) => record,
                None => tokio::select! {
                    biased;
                    next = consumer.next() => match next? {
                        Some(record) => record,
                        None => return Ok(false),
                    },
                    // Polled after `next`, which reads the successors into their windows without returning them.
                    () = poll_fn(|cx| self.poll_complete(cx, member, limits)), if complete_at.is_some() => break,
                    () = crate::time::sleep_until(complete_at.unwrap_or(member.cluster.env.now())),
                        if complete_at.is_some() => break,
                },
            };

            let now = member.cluster.env.now();
            let wait = if comes_alone(&record) { Duration::ZERO } else { limits.wait };
            self.complete_at = complete_at.into_iter().chain([now + wait]).min();
            let has_key = record.key().is_some();
            let index = self.push(record);
            self.tails.extend(has_key.then_some(index));
        }
        Ok(true)
    }

    fn push(&mut self, record: Received) -> usize {
        let index = self.len();
        self.leases.renewals.push(record.renewal().until_lost().map(move |end| (index, end)).boxed());
        self.leases.is_lost.push(false);
        // This holds until the record is settled, because a batch that fails is called again in parts.
        record.set_unstarted(true);
        self.records.push(Some(record));
        self.successors.push(None);
        index
    }

    /// Adds the successors that there are. Ready if the batch is full, or if a longer wait would hold something up.
    fn poll_complete(&mut self, cx: &mut Context<'_>, member: &Member, limits: Limits) -> Poll<()> {
        let partitions = member.partitions();
        let may_deliver = !member.is_paused.load(Ordering::Acquire) && !member.session_expired(member.clock().now);
        let has_successors =
            partitions.iter().any(|it| it.with_window(|window| window.may_have_successors()) == Some(true));
        let holds_up_key = may_deliver && has_successors && self.add_successors(limits.records_max);

        let holds_up_rebalance = partitions.iter().any(|owned| owned.is_revoking());
        let has_lost_lease = self.leases.poll_lost(cx).is_ready();
        let is_complete = self.len() >= limits.records_max || holds_up_key || holds_up_rebalance || has_lost_lease;
        if is_complete { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns whether a key has a record that can't join this batch.
    fn add_successors(&mut self, records_max: usize) -> bool {
        let mut holds_up_key = false;
        for key in 0..self.tails.len() {
            let Some(tail) = &self.records[self.tails[key]] else { continue };
            let (successors, is_held_up) = tail.successors(records_max - self.len());
            holds_up_key |= is_held_up;

            for successor in successors {
                let index = self.push(successor);
                self.successors[self.tails[key]] = Some(index);
                self.tails[key] = index;
            }
        }
        holds_up_key
    }

    /// Gives back the timers of `part` that were replaced or cancelled while they waited in the batch.
    pub(super) async fn give_back_replaced(&mut self, part: Range<usize>) {
        let (indexes, records): (Vec<usize>, Vec<&Received>) =
            part.filter_map(|index| Some((index, self.records[index].as_ref()?))).unzip();
        let replaced = find_replaced(&records).await;
        for position in replaced {
            self.give_back(indexes[position]);
        }
    }

    /// The records of `part` that a call may get. Those that another member has or waits for are given back, and so are
    /// those that a trim has removed meanwhile.
    pub(super) fn runnable(&mut self, part: Range<usize>) -> Vec<usize> {
        let mut indexes = Vec::new();
        for index in part {
            let Some(record) = &self.records[index] else { continue };
            let is_leaving = record.is_removed() || record.in_window().is_some_and(|(owned, _)| owned.is_revoking());
            // An extension tells at once whether the lease still runs.
            if is_leaving || self.leases.is_lost[index] || record.extend(Duration::ZERO).is_err() {
                self.give_back(index);
            } else {
                indexes.push(index);
            }
        }
        indexes
    }

    /// The unsettled records at `indexes`, and the leases, which a call must poll.
    pub(super) fn lend(&mut self, indexes: &[usize]) -> (Vec<&Received>, &mut Leases) {
        (indexes.iter().filter_map(|&index| self.records[index].as_ref()).collect(), &mut self.leases)
    }

    /// Settles a record, unless that is done. A settlement that is too late counts in `GroupStats::stale`.
    pub(super) fn settle(&mut self, index: usize, result: Result<(), HandlerError>) {
        let Some(record) = self.records[index].take() else { return };
        if result.is_err() {
            self.release_successors(index);
        }

        if let Err(late) = record.settle_by(result) {
            tracing::debug!(%late, "a record was settled too late");
            self.release_successors(index);
        }
    }

    pub(super) fn give_back(&mut self, index: usize) {
        let Some(record) = self.records[index].take() else { return };
        self.release_successors(index);
        record.give_back();
    }

    fn release_successors(&mut self, mut index: usize) {
        while let Some(next) = self.successors[index].take() {
            if let Some(successor) = self.records[next].take() {
                // An error can be ignored: the record is redelivered either way.
                let _ = successor.release(Duration::ZERO, "an earlier record with its key was not done");
            }
            index = next;
        }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        (0..self.len()).for_each(|index| self.give_back(index));
    }
}

/// Whether the deliveries after this one wait for its outcome, as in partition order, or after a breaker's probe or
/// a solo delivery. The batch then takes only the records that are at hand.
fn comes_alone(record: &Received) -> bool {
    let is_solo = record.in_window().is_some_and(|(_, delivery_id)| delivery_id.solo);
    let is_in_order = record.member.options.rules.keeps_partition_order;
    is_solo || is_in_order || record.events().iter().any(|event| event.action == DeliveryAction::Probe)
}
