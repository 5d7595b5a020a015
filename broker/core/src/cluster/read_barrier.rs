//! The barrier after which this node's catalog has everything that was committed before it. It uses Raft's read index,
//! and writes no entry.
//!
//! ```text
//!   waiters ──▶ next round ──▶ the leader names its commit index ──▶ this node has applied that ──▶ waiters
//!                              and a quorum confirms the leader
//! ```
//! Invariant: a waiter shares only a round that starts after it has arrived.

use std::{sync::Arc, time::Duration};

use busbar_macros::boxed;
use busbar_proto::{LogPosition, NodeId, Reason, Refusal};

use super::{LocalNode, quorum};

/// The pause after each round. It limits the heartbeats that clients can cause.
const ROUND_PAUSE: Duration = Duration::from_millis(2);
/// The further pause after a round that failed.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long the leader waits for a quorum's responses. The next round sends new heartbeats.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node waits for the leader's response.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node waits to apply what the leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(10);
/// How often a waiting read checks whether a round can still succeed.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a read waits for the barrier before it is served from what this node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadWait {
    /// Long enough for an election, unless a quorum is known to be down. For administration.
    ThroughElection,
    /// Briefly, and only while the catalog has a working leader. For requests that consumers send too.
    WhileLed,
}

/// Whether a read shows every change of the catalog that was complete before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The read shows every such change.
    Current,
    /// The node could not confirm that its catalog is current.
    PossiblyStale,
}

/// Waits for the barrier on behalf of a read, which is served whatever the result. Cancel safe.
pub(crate) async fn before_read(node: &LocalNode, wait: ReadWait) -> Freshness {
    // With the calls that a description makes, this is shorter than the time for which a client waits for one node.
    let limit = match wait {
        ReadWait::ThroughElection => Duration::from_secs(2),
        ReadWait::WhileLed => Duration::from_millis(500),
    };

    tokio::select! {
        biased;
        () = until_futile(node, wait) => Freshness::PossiblyStale,
        is_current = node.catalog.catch_up_within(limit) => if is_current {
            Freshness::Current
        } else {
            Freshness::PossiblyStale
        },
    }
}

/// Resolves when a read should stop waiting, because the catalog lacks the quorum or the leader that `wait` asks for.
async fn until_futile(node: &LocalNode, wait: ReadWait) {
    let group = node.catalog.group();
    let is_suspect = |peer: NodeId| peer != node.id() && node.liveness.is_suspect(peer, node.clock.now());
    // A peer that the failure detector suspects may only be slow. A closed link or missed reports confirm the failure.
    let is_disconnected = |peer: NodeId| is_suspect(peer) && !node.links.is_up(peer);
    let is_silent = |peer: NodeId| is_suspect(peer) && node.leaders.is_silent(peer, node.clock.now());
    let is_down = |peer: NodeId| is_disconnected(peer) || is_silent(peer);

    // Only closed links justify giving up without any wait.
    if wait == ReadWait::WhileLed && quorum::confirmed_leader(group, |peer| !is_disconnected(peer)).is_none() {
        return;
    }

    loop {
        // Sleep before the check: a node that was stalled itself suspects its peers until it has read their messages.
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (voters, _) = group.members();
        let may_succeed = match wait {
            ReadWait::ThroughElection => voters.is_empty() || quorum::is_quorum(&voters, |peer| !is_down(peer)),
            ReadWait::WhileLed => quorum::confirmed_leader(group, |peer| !is_suspect(peer)).is_some(),
        };
        if !may_succeed {
            return;
        }
    }
}

/// Runs the rounds that waiters ask for, until the node stops.
#[boxed]
pub async fn serve(node: Arc<LocalNode>) {
    let round = || async {
        let is_current = round(&node).await.inspect_err(|refusal| tracing::debug!(%refusal, "a read barrier failed"));
        if is_current.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        is_current.is_ok()
    };
    node.catalog.barrier_rounds().serve(ROUND_PAUSE, None, round).await;
}

async fn round(node: &LocalNode) -> Result<(), Refusal> {
    let mut watch = node.catalog.group().watch_leadership();
    let leadership = watch.current();
    let leader = leadership.leader.ok_or_else(|| failed("the catalog has no leader"))?;
    tokio::select! {
        biased;
        result = catch_up_with(node, leader) => result,
        // A leader that has failed may never respond.
        () = async { while watch.changed().await && watch.current() == leadership {} } => {
            Err(failed("the catalog's leader has changed"))
        }
    }
}

async fn catch_up_with(node: &LocalNode, leader: NodeId) -> Result<(), Refusal> {
    let wanted = if leader == node.id() {
        read_index(node).await?
    } else {
        let address = node.addresses.get(leader).ok_or_else(|| failed("the leader's address is not known"))?;
        let response = tokio::time::timeout(CALL_TIMEOUT, node.rpc.read_index(&address)).await;
        response.map_err(|_| failed("the catalog's leader did not respond"))??
    };

    let mut applied = node.catalog.group().machine().watch();
    let reached = applied.wait_for(|applied| applied.at >= wanted);
    let is_applied = tokio::time::timeout(APPLIED_WAIT, reached).await.is_ok_and(|seen| seen.is_ok());
    is_applied.then_some(()).ok_or_else(|| failed("this node lags behind the catalog's leader"))
}

/// The leader's part of a round: the entry that a node must have applied.
pub(crate) async fn read_index(node: &LocalNode) -> Result<LogPosition, Refusal> {
    node.catalog.group().read_index(CONFIRM_TIMEOUT).await.map_err(|error| failed(&error.to_string()))
}

fn failed(message: &str) -> Refusal {
    Refusal::new(Reason::NoLeader, message)
}
