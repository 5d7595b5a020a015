//! Collects a group's records into a batch.

use std::{sync::atomic::Ordering, time::Duration};

use crate::group::{
    builder::RECORDS_MAX, consumer::GroupConsumer, error::GroupError, member::Member, partition::timers::find_replaced,
    received::Received,
};

/// The records so far. If the call is cancelled, they are given back without using up a delivery.
struct Collected(Vec<Received>);

impl Collected {
    fn push(&mut self, record: Received) {
        record.set_unstarted(true);
        self.0.push(record);
    }
}

impl Drop for Collected {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Received::give_back);
    }
}

/// See [`GroupConsumer::next_batch`].
pub(in crate::group) async fn collect(
    consumer: &mut GroupConsumer,
    records_max: usize,
    wait: Duration,
) -> Result<Vec<Received>, GroupError> {
    let member = consumer.member_handle().member;
    widen_windows(&member, records_max.min(RECORDS_MAX));

    loop {
        let Some(first) = consumer.next().await? else { return Ok(Vec::new()) };
        let mut batch = fill(consumer, &member, first, records_max, wait).await;

        // A trim or an erasure may have come during the wait.
        batch.extract_if(.., |record| record.is_removed()).for_each(Received::give_back);
        if !batch.is_empty() {
            return Ok(batch);
        }
    }
}

async fn fill(
    consumer: &mut GroupConsumer,
    member: &Member,
    first: Received,
    records_max: usize,
    wait: Duration,
) -> Vec<Received> {
    // Otherwise a lease would expire, or a rebalance take a record, before the application has seen it.
    let wait = wait.min(first.renewal().lease() / 2).min(member.options.revoke_timeouts.settle / 2);
    let deadline = member.cluster.env.now() + wait;

    let mut batch = Collected(Vec::new());
    batch.push(first);
    while batch.0.len() < records_max {
        let next = match consumer.try_next() {
            Ok(None) => crate::time::timeout_at(deadline, consumer.next()).await.unwrap_or(Ok(None)),
            ready => ready,
        };
        match next {
            Ok(Some(record)) => batch.push(record),
            Ok(None) => break,
            Err(error) => {
                // The next call returns the error, if the cause remains.
                tracing::warn!(%error, "a batch ends early");
                break;
            }
        }
    }

    // A timer may have been cancelled during the wait.
    let records: Vec<&Received> = batch.0.iter().collect();
    let mut replaced = find_replaced(&records).await;
    replaced.sort_unstable();
    for index in replaced.into_iter().rev() {
        batch.0.remove(index).give_back();
    }

    // The wait has used up part of the leases, and the application is promised a whole lease for each record.
    for record in &batch.0 {
        record.set_unstarted(false);
        // If the lease is lost, the application learns that when it settles the record.
        let _ = record.extend(record.renewal().lease());
    }
    std::mem::take(&mut batch.0)
}

/// Lets each partition's *window*, which limits the records that are read and not done, hold a whole batch. The
/// application settles nothing while the batch is collected, so a smaller window would cut the batch short. Partitions
/// that open later take the size from `batch_records`.
pub(super) fn widen_windows(member: &Member, records: usize) {
    if member.batch_records.fetch_max(records, Ordering::AcqRel) < records {
        for owned in member.partitions() {
            owned.with_window(|window| window.widen(records));
        }
    }
}
