//! Gets the requests of Kafka's transactions through a move of their coordinator, for clients that don't repeat them.
//!
//! ```text
//!   lookup ─▶ the leader confirms ── leadership moves ── request ─▶ former leader ─▶ new leader
//! ```

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{
    group::PendingCommand,
    transaction::{Call, Change, Query, Reply, TransactionSerial},
};
use busbar_proto::{NodeId, Refusal};

use super::calls::{self, call, call_shard};
use crate::{
    cluster::{
        LocalNode,
        shards::{self, leader_of, locate},
    },
    groups::{Shard, shard::no_leader},
};

/// Asks a node whether it leads. No transaction has this serial.
pub(super) const CONFIRMATION: Query = Query::Serial(TransactionSerial::new(0));
/// How long a lookup is retried. Short, because every client repeats a lookup, and the connection's other requests
/// wait.
const LOOKUP_WAIT: Duration = Duration::from_millis(250);
/// Longer than a failover, and shorter than the clients' request timeouts.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
/// The limit of [`drain`], counted from the beginning of the node's stop, which also needs time for the replicas.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(6);

/// The coordinator of a group or a transactional id, once that node has confirmed that it leads the shard. `None` if
/// the node is too slow.
pub(crate) async fn confirm(node: &LocalNode, name: &str) -> Result<Option<NodeId>, Refusal> {
    let (shard, group) = locate(node, name)?;
    let attempt = || async move {
        let leader = leader_of(node, group).ok_or_else(no_leader)?;
        call(node, leader, Call::Describe { shard, query: CONFIRMATION }).await.map(|_| leader)
    };
    let confirmed = shards::retry(node, LOOKUP_WAIT, |refusal| refusal.reason.is_retryable(), attempt);
    tokio::time::timeout(2 * LOOKUP_WAIT, confirmed).await.ok().transpose()
}

/// The shard of a name, if this node has just led it, and the newest transaction of that time.
///
/// A shard is the Raft group whose leader coordinates the name. A forwarded request may end no later transaction than
/// the returned one: the request may be a delayed one, and the producer may have begun anew at the next leader.
pub(crate) fn recently_led(node: &LocalNode, name: &str) -> Option<(Arc<Shard>, TransactionSerial)> {
    let shard = node.replicas.shard(locate(node, name).ok()?.1)?;
    let serial_max = shard.handover().lock().serial_max(node.clock.now())?;
    Some((shard, serial_max))
}

/// Makes a change on whichever node leads the shard, also through an election.
pub(crate) async fn change(node: &LocalNode, shard: &Shard, change: Change) -> Result<Reply, Refusal> {
    let _running = shard.handover().lock().start_request();
    let attempt = || calls::change(node, shard.partition(), change.clone());
    let reply = shards::retry(node, ELECTION_WAIT, |refusal| refusal.reason.is_retryable(), attempt).await;
    shard.handover().lock().note_request(node.clock.now());
    reply
}

/// Has the shard's next leader stage offsets. If this returns false, the client must ask that node.
pub(crate) async fn stage(node: &LocalNode, shard: &Shard, command: Box<PendingCommand>) -> bool {
    let request = Call::Stage { shard: shard.partition(), command };
    let attempt = || call_shard(node, shard.partition(), request.clone());
    let reply = shards::retry(node, ELECTION_WAIT, calls::is_transient, attempt).await;
    matches!(reply, Ok(Reply::Changed(true)))
}

/// Keeps a stopping node serving until the clients of its former shards have left. Returns whether it has waited.
pub(crate) async fn drain(node: &LocalNode, stop_began_at: Instant) -> bool {
    let moved_at = node.clock.now();
    let mut has_waited = false;
    while node.clock.now() < stop_began_at + DRAIN_TIME_MAX {
        let mut moved = node.replicas.shards();
        moved.retain(|shard| !shard.group().leadership().is_self);
        if !moved.iter().any(|shard| shard.handover().lock().is_busy(moved_at, node.clock.now())) {
            break;
        }

        tokio::time::sleep(shards::RETRY_DELAY).await;
        has_waited = true;
    }
    has_waited
}
