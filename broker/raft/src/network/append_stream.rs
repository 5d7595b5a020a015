//! The receiving side of one append stream. Passes its requests to the group's core, and sends one response per request
//! to the peer, in order.
//!
//! ```text
//!   queue ──▶ passed to the Raft core at once ──▶ [ wait until the entries are durable ][ ... ] ──▶ response
//! ```
//! This uses one task. openraft's `stream_append` needs an extra task per stream, and every heartbeat is a stream.
//!
//! Invariants: the core gets the requests in order, and at most one window of them is in flight.

use std::{collections::VecDeque, sync::Arc};

use busbar_env::util::{
    channel::{Receiver, Sender},
    when_woken::WhenWoken,
};
use busbar_peer::{
    self as wire, Frame,
    append_reply::{self, Status},
    frame::Body,
};
use busbar_proto::GroupId;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use openraft::{
    errors::RaftError,
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};
use tokio::task::coop::unconstrained;

use super::protocol::{WINDOW_REQUESTS, failed};
use crate::{
    adapter::convert, control::RaftControl, core_handle::RaftHandle, recovery::rollback::Phase, registry::Registry,
    types::TypeConfig,
};

type Outcome = Result<AppendResult<TypeConfig>, RaftError<TypeConfig>>;

const STOPPING: &str = "the group is stopping on this node";

/// A leader's request.
pub(crate) struct Request {
    pub(crate) append: AppendEntriesRequest<TypeConfig>,
    /// Set in the first request of a stream.
    pub(crate) start: Option<wire::StreamStart>,
}

/// A request that was passed to the core.
struct Call<'a> {
    sequence: u64,
    outcome: MaybeDone<BoxFuture<'a, Outcome>>,
}

impl<'a> Call<'a> {
    async fn start(raft: &'a RaftHandle, sequence: u64, request: AppendEntriesRequest<TypeConfig>) -> Self {
        // A task that has used up tokio's cooperative budget would yield before the request is queued, and the next
        // request could overtake it.
        let call: BoxFuture<'a, Outcome> = Box::pin(unconstrained(raft.append_entries(request)));
        let mut outcome = maybe_done(call);
        // The core's queue is far larger than all windows together, so the first poll queues the request.
        let _ = futures::poll!(&mut outcome);
        Self { sequence, outcome }
    }
}

/// Resolves once the oldest call has completed. Cancel safe.
async fn oldest(calls: &mut VecDeque<Call<'_>>) {
    match calls.front_mut() {
        Some(call) => (&mut call.outcome).await,
        None => std::future::pending().await,
    }
}

/// Serves a stream until it closes, its group stops, or the core refuses a request.
pub(crate) async fn append_stream(
    group: GroupId,
    control: Arc<RaftControl>,
    mut requests: Receiver<(u64, Request)>,
    output: Sender<Frame>,
) {
    let mut stopping = WhenWoken::new(control.core.stopping().cancelled());
    let mut calls: VecDeque<Call<'_>> = VecDeque::new();
    // Once the stream takes no more requests, the calls in flight still get their responses.
    let mut is_open = true;
    // The sequence and the response of a refused request. It is sent last, so that the responses stay in order.
    let mut refused = None;

    while is_open || !calls.is_empty() {
        tokio::select! {
            biased;
            () = &mut stopping => {
                // Only the oldest request without a response is refused, which ends the stream at the leader.
                if let Some(call) = calls.pop_front() {
                    refused = Some((call.sequence, failed(STOPPING)));
                } else if refused.is_none() {
                    let queued = requests.try_recv().ok();
                    refused = queued.map(|(sequence, _)| (sequence, failed(STOPPING)));
                }
                break;
            }
            () = oldest(&mut calls), if !calls.is_empty() => {
                let Some(mut call) = calls.pop_front() else { return };
                let Some(outcome) = Pin::new(&mut call.outcome).take_output() else { return };
                // After a conflict, a higher vote or a failure, the leader starts a new stream.
                let is_accepted = matches!(outcome, Ok(Ok(_)));
                let body = Some(response(group, &control, outcome));
                let sent = output.send(Frame { group: group.get(), sequence: call.sequence, stream: 0, body }).await;
                if !is_accepted || sent.is_err() {
                    return;
                }
            }
            request = requests.recv(), if is_open && calls.len() < WINDOW_REQUESTS => {
                let Some((sequence, request)) = request else {
                    is_open = false;
                    continue;
                };
                match refusal(&control, &request).await {
                    None => calls.push_back(Call::start(control.core.raft(), sequence, request.append).await),
                    Some(body) => {
                        is_open = false;
                        refused = Some((sequence, body));
                    }
                }
            }
        }
    }

    if let Some((sequence, body)) = refused {
        drop(output.send(Frame { group: group.get(), sequence, stream: 0, body: Some(body) }).await);
    }
}

/// Returns the refusal if the group does not accept `request`. Otherwise wakes the group if the request has entries.
///
/// The checks box what they rarely await, because this future is built and copied for each request.
///
/// The checks cover what Raft assumes can't happen. `catch_up` refuses while a replica that was restored from an older
/// copy does not know what it has lost. `divergence` and `conflict` find committed entries that differ from the
/// leader's, after a power loss or a restore. `missed_tombstones` finds a restored replica that may hold deleted keys,
/// and comes last because it discards the log, which a conflict must keep.
async fn refusal(control: &RaftControl, request: &Request) -> Option<Body> {
    if !control.catch_up.admits(request).await {
        return Some(refuse_with(Status::CatchingUp));
    }
    if !control.divergence.check_append(&request.append).await {
        return Some(failed(STOPPING));
    }
    if !control.conflict.admits(request).await {
        return Some(refuse_with(Status::Conflict));
    }
    if !control.missed_tombstones.admits(&request.append).await || control.core.stopping().is_cancelled() {
        return Some(failed(STOPPING));
    }

    // A heartbeat does not wake the group, because it may have been in flight when the group fell asleep.
    if !request.append.entries.is_empty() {
        control.sleep.wake();
    }
    None
}

fn refuse_with(status: Status) -> Body {
    Body::AppendReply(wire::AppendReply { result: None, unread: true, status: status.into() })
}

fn response(group: GroupId, control: &RaftControl, outcome: Outcome) -> Body {
    let result = match outcome {
        Ok(Ok(matched)) => {
            append_reply::Result::Matched(wire::LogIdOrNone { log_id: matched.as_ref().map(convert::id_to_wire) })
        }
        Ok(Err(AppendError::Conflict { log_id, .. })) => append_reply::Result::Conflict(convert::id_to_wire(&log_id)),
        Ok(Err(AppendError::HigherVote(vote))) => append_reply::Result::HigherVote(convert::vote_to_wire(&vote)),
        Err(fatal) => return failed(&fatal.to_string()),
    };

    // Every node reads the catalog.
    let unread = group != GroupId::CATALOG && control.readers.is_zero();
    let status = if control.catch_up.phase() == Phase::Current { Status::Current } else { Status::CatchingUp };
    Body::AppendReply(wire::AppendReply { result: Some(result), unread, status: status.into() })
}

/// Fails the first request of a stream whose group is not running on this node.
pub(super) async fn refuse_stream(
    group: GroupId,
    registry: Arc<Registry>,
    mut requests: Receiver<(u64, Request)>,
    output: Sender<Frame>,
) {
    if let Some((sequence, _)) = requests.recv().await {
        let body = Some(if registry.conflicts().refuses(group) {
            refuse_with(Status::Conflict)
        } else {
            failed("no such group on this node")
        });
        drop(output.send(Frame { group: group.get(), sequence, stream: 0, body }).await);
    }
}
