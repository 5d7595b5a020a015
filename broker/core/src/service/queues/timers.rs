//! Asks the local key index whether a queue's timers are still the last records of their keys.
//!
//! A timer is checked each time that it becomes due, so that a cancelled one costs no lease. It may then wait for a
//! worker, a commit or the bucket, so its lease is confirmed just before the response.
//!
//! Invariant: a response has no timer that was replaced or cancelled a second earlier.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use busbar_delivery::times::LEASED_TIMER_CHECK_AGE_MAX;
use busbar_macros::boxed;
use busbar_proto::{Offset, Refusal, limits::KEYS_PER_REQUEST_MAX};

use super::{Leased, clock, leader::Leader};
use crate::{
    cluster::LocalNode,
    partition::Replica,
    queue::{Grant, LocalQueue, Timer},
    service::keys::confirm_leadership,
};

const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The response's other partitions wait for a confirmation. So this and [`LEASED_TIMER_CHECK_AGE_MAX`] must together stay
/// below a second.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(700);

/// Checks one batch of timers. While the index is unavailable, they stay unchecked. Cancel safe.
pub(super) async fn check(leader: &Leader) {
    let timers: Vec<_> = match leader.queue.state.lock().partition(&leader.handle) {
        Some(partition) => partition.backlog.timers_to_check().take(KEYS_PER_REQUEST_MAX).collect(),
        None => return,
    };

    let node = &leader.shared.node;
    let began_at = clock(node).now;
    let replaced = match find_replaced(&leader.handle.batches.replica, &timers).await {
        Ok(replaced) => replaced,
        Err(refusal) => {
            if leader.shared.timer_log.note(node.clock.now()).is_some() {
                let partition = leader.handle.key.partition;
                tracing::warn!(group = %leader.queue.name, topic = %leader.topic, %partition, %refusal, "a queue's timers wait for the key index");
            }
            return tokio::time::sleep(RETRY_DELAY).await;
        }
    };

    // A key is also absent once retention has removed its timer, which is a loss, and is counted as one.
    leader.truncate();
    let clock = clock(node);
    if let Some(partition) = leader.queue.state.lock().partition(&leader.handle) {
        for (offset, _) in timers {
            let is_last = replaced.binary_search(&offset).is_err();
            let is_finished = partition.backlog.timer_checked(offset, is_last, began_at, &clock);
            node.queues.replaced_timers.fetch_add(is_finished.into(), Relaxed);
        }
    }
}

/// Removes from a response the timers that were replaced since their checks, and finishes them. `None` if nothing may be
/// sent. The caller then releases the grant, so its timers wait for the index and hold up no other job. Cancel safe.
pub(super) async fn confirm(node: &LocalNode, queue: &LocalQueue, grant: &Grant, leased: Leased) -> Option<Leased> {
    let now = clock(node).now;
    let is_recent = |timer: &Timer| timer.checked_at.is_some_and(|at| now < at + LEASED_TIMER_CHECK_AGE_MAX);
    if grant.leases.timers.iter().all(|(_, timer)| is_recent(timer)) {
        return Some(leased);
    }

    let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, remove_replaced(node, queue, grant, leased)).await;
    confirmed.ok().flatten()
}

#[boxed]
async fn remove_replaced(node: &LocalNode, queue: &LocalQueue, grant: &Grant, mut leased: Leased) -> Option<Leased> {
    let handle = &grant.handle;
    let replaced = find_replaced(&handle.batches.replica, &grant.leases.timers).await.ok()?;
    let count_before = leased.records.len();
    leased.records.retain(|record| replaced.binary_search(&record.offset).is_err());
    if leased.records.len() == count_before {
        return Some(leased);
    }

    {
        let mut state = queue.state.lock();
        state.slot(handle)?;
        state.remove_missing(handle.key, &replaced, &clock(node));
    }
    let (log_start, _) = handle.batches.replica.bounds();
    let retained = replaced.iter().filter(|offset| **offset >= log_start).count();
    node.queues.replaced_timers.fetch_add(retained as u64, Relaxed);

    // A Kafka worker would run each record of its batches.
    let offsets: Vec<Offset> = leased.records.iter().map(|record| record.offset).collect();
    let loaded = handle.batches.load(&offsets).await.ok()?;
    leased.batches = loaded.batches;
    (!offsets.is_empty() && loaded.missing.is_empty()).then_some(leased)
}

/// The sorted offsets of the timers that are not the last records of their keys.
async fn find_replaced(replica: &Replica, timers: &[(Offset, Timer)]) -> Result<Vec<Offset>, Refusal> {
    // A leader that was replaced may lack an acknowledged cancellation.
    confirm_leadership(replica).await?;
    let keys: Vec<_> = timers.iter().map(|(_, timer)| timer.key).collect();
    let versions = replica.key_index()?.lookup(&keys).await?.versions;

    let checked = timers.iter().zip(versions);
    let replaced = checked.filter(|((offset, timer), version)| !timer.is_last(*offset, *version));
    let mut offsets: Vec<Offset> = replaced.map(|((offset, _), _)| *offset).collect();
    offsets.sort_unstable();
    Ok(offsets)
}
