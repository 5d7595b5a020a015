//! Asks a topic's key index whether timers are still the last records of their keys.
//!
//! Invariant: a partition has one request at a time, and a failed one is repeated until the partition closes. So is a
//! successful one until its response is taken, because a slow handler would otherwise find the response too old.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_delivery::window::{Clock, TIMER_CHECK_INTERVAL, Window};
use busbar_proto::{Offset, PartitionId, TopicId, limits::KEYS_PER_REQUEST_MAX};
use bytes::Bytes;
use tokio::{sync::watch, time::Instant};

use super::{AssignedPartition, reader::BufferedRecord};
use crate::{
    consumer::Core, error::ClientError, group::received::Received, keys, resilience::RETRY_BACKOFF, runtime::task::Kind,
};

/// The checks of one partition's timers.
#[derive(Debug, Default)]
pub(super) struct TimerChecks {
    running: Option<Request>,
    /// The requests that have failed in a row.
    failures: u32,
    /// The timers that were replaced or cancelled, until the reader takes the count.
    pub(super) replaced: u64,
}

#[derive(Debug)]
struct Request {
    offsets: Vec<Offset>,
    response: watch::Receiver<Option<Response>>,
}

#[derive(Debug)]
struct Response {
    at: Instant,
    versions: Result<keys::Versions, ClientError>,
}

impl TimerChecks {
    pub(super) fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Asks about the window's unchecked timers, unless a request is running. The response wakes the consumer.
    pub(super) fn start(&mut self, owned: &AssignedPartition, core: &Arc<Core>, window: &Window<BufferedRecord>) {
        if self.running.is_some() || !window.has_unchecked_timers() {
            return;
        }

        let timers = window.unchecked_timers().take(KEYS_PER_REQUEST_MAX);
        let (offsets, keys): (Vec<Offset>, Vec<Bytes>) =
            timers.map(|(offset, it)| (offset, it.record.key().cloned().unwrap_or_default())).unzip();
        let topic_id = core.topic.view().id;
        let partition = owned.claim.partition;
        let delay = if self.is_failing() { RETRY_BACKOFF.after(self.failures).delay() } else { Duration::ZERO };

        let (sender, response) = watch::channel(None);
        self.running = Some(Request { offsets, response });
        let cluster = core.cluster.clone();
        let inbox = core.inbox.clone();
        let closed = owned.closed.clone();
        let ask = async move {
            if !delay.is_zero() {
                crate::time::sleep(delay).await;
            }
            while !sender.is_closed() {
                // The response may miss any cancel that is acknowledged from now on.
                let at = cluster.env.now();
                let versions = keys::versions(&cluster, topic_id, partition, keys.clone()).await;
                let has_failed = versions.is_err();
                sender.send_replace(Some(Response { at, versions }));
                inbox.wake();
                if has_failed {
                    break;
                }
                crate::time::sleep(TIMER_CHECK_INTERVAL).await;
            }
        };
        core.tasks.spawn(Kind::TimerCheck, async move { _ = closed.run_until_cancelled(ask).await });
    }

    /// Ends the running request, whose response is not needed during a pause.
    pub(super) fn cancel(&mut self) {
        self.running = None;
    }

    /// Passes the latest response to the window, if one has arrived, and returns the log start in it.
    ///
    /// A timer below that offset stays unchecked. Its key is absent because the timer is removed, which is a loss, so
    /// the caller must truncate the window.
    pub(super) fn finish(
        &mut self,
        owned: &AssignedPartition,
        window: &mut Window<BufferedRecord>,
        clock: &Clock,
    ) -> Option<Offset> {
        let request = self.running.take_if(|request| request.response.borrow().is_some())?;
        let response = request.response.borrow();
        let Response { at, versions } = (*response).as_ref()?;
        let versions = match versions {
            Ok(versions) => versions,
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                if self.failures.is_power_of_two() {
                    let partition = owned.claim.partition;
                    tracing::warn!(topic = %owned.topic, %partition, %error, "timers are late: they wait for the key index");
                }
                return None;
            }
        };

        self.failures = 0;
        let log_start = Offset::new(versions.log_start);
        for (&offset, &version) in request.offsets.iter().zip(&versions.offsets) {
            if offset >= log_start {
                let is_last = window.record(offset).is_some_and(|it| keys::is_last(&it.record, version));
                self.replaced += u64::from(window.timer_checked(offset, is_last, *at, clock));
            }
        }
        Some(log_start)
    }
}

/// Finds the timers among `records` whose handler must not start, after they have waited between their delivery and
/// that start. Returns their indexes. The caller gives them back, and the window then checks them itself.
///
/// It asks only about the timers whose check is too old, so it usually returns at once. A queue's worker does not need
/// it, because its driver checks the records that are unstarted.
pub(in crate::group) async fn find_replaced(records: &[&Received]) -> Vec<usize> {
    let mut by_partition: BTreeMap<(TopicId, PartitionId), Vec<usize>> = BTreeMap::new();
    for (index, record) in records.iter().enumerate() {
        if record.deliver_at_ms().is_some()
            && let Some((owned, id)) = record.in_window()
            && owned.with_window(|window| window.has_old_check(id.offset, record.member.cluster.env.now()))
                == Some(true)
        {
            by_partition.entry((owned.claim.topic, owned.claim.partition)).or_default().push(index);
        }
    }

    let mut replaced = Vec::new();
    for ((topic_id, partition), indexes) in by_partition {
        let keys = indexes.iter().map(|&index| records[index].key().cloned().unwrap_or_default()).collect();
        let versions = keys::versions(&records[0].member.cluster, topic_id, partition, keys).await;
        // The window reports an index that fails, when it checks these timers.
        let versions = versions.map(|versions| versions.offsets).unwrap_or_default();
        for (position, index) in indexes.into_iter().enumerate() {
            let is_last =
                versions.get(position).is_some_and(|&version| keys::is_last(records[index].record(), version));
            replaced.extend((!is_last).then_some(index));
        }
    }
    replaced
}
