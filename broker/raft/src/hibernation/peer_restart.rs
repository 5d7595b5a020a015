//! Wakes the leaders of a peer's groups when that peer has a new process, whose replicas know no leader.
//!
//! The peer opens its replicas in the order of their ids. Heartbeats for thousands of unopened replicas would fail, and
//! be repeated. So the groups wake in batches, and each batch after the first waits until the peer responds in the
//! batch's last group.
//!
//! Invariant: in a group that still sleeps, the peer does not count as responding.

use std::{sync::Arc, time::Duration};

use busbar_env::clock::timer_now;
use busbar_proto::NodeId;
use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use tokio::time::{Instant, timeout};

use crate::{control::RaftControl, registry::Registry};

const BATCH_GROUPS: usize = 128;
/// A batch waits for at most this many heartbeats, because the peer may fail to open that replica.
const PROBES_MAX: usize = 10;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn wake_leaders(registry: Arc<Registry>, peer: NodeId) {
    let started = timer_now();
    let mut led = registry.all();
    led.retain(|(_, control)| lacks_response(control, peer, None));
    led.iter().for_each(|(_, control)| control.sleep.record_restart(peer));

    for (number, batch) in led.chunks(BATCH_GROUPS).enumerate() {
        if let Some((_, last)) = batch.last().filter(|_| number > 0) {
            wait_for_response(last, peer, started).await;
        }
        for (_, control) in batch {
            control.sleep.wake_if_leader(peer).await;
        }
    }
}

async fn wait_for_response(control: &RaftControl, peer: NodeId, since: Instant) {
    let mut metrics = control.core.raft().data_metrics();
    control.sleep.wake();
    for _ in 0..PROBES_MAX {
        // An error means that the group has stopped, which also ends the wait.
        let _ = control.core.raft().trigger().heartbeat().await;
        let responds = async { while lacks_response(control, peer, Some(since)) && metrics.changed().await.is_ok() {} };
        if timeout(PROBE_INTERVAL, responds).await.is_ok() {
            return;
        }
    }
}

/// Whether this replica leads `peer`, and has no response to a request that was sent after `since`. If `since` is
/// `None`, no response counts, so the result is whether this replica leads `peer`.
fn lacks_response(control: &RaftControl, peer: NodeId, since: Option<Instant>) -> bool {
    let metrics = control.core.raft().data_metrics();
    let acked = metrics.borrow_watched().heartbeat.as_ref().and_then(|members| members.get(&peer.get()).copied());
    let Some(acked) = acked else { return false };

    acked.zip(since).is_none_or(|(sent_at, since)| sent_at.into_inner().elapsed() > since.elapsed())
}
