//! Implements openraft's network traits on a link, with one client per group, peer and purpose.
//!
//! Appends are pipelined up to a window of bytes and requests, and responses are yielded in request order. A stream
//! fails if its oldest request gets no response within the reply timeout after its arrival. openraft then backs off, and
//! a peer that never responds does not block retention on this leader.

use std::{collections::VecDeque, future::poll_fn, sync::Arc, time::Duration};

use busbar_env::{
    clock::{deadline_after, timer_now},
    util::when_woken::WhenWoken,
};
use busbar_peer::{
    self as wire,
    append_reply::{self, Status},
    frame::Body,
};
use busbar_proto::{GroupId, NodeId};
use bytes::Bytes;
use futures::{Stream, future::OptionFuture, stream};
use openraft::{
    OptionalSend,
    base::{BoxFuture, BoxStream},
    entry::RaftEntry as _,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    impls::EmptyNode,
    network::{
        Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
    },
    raft::{
        AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
    },
};
use tokio::time::{Instant, Sleep};

use super::{
    checkpoint_chunks,
    commit_delay::CommitDelay,
    copy_throttle::CopyThrottle,
    followers::FollowerStatuses,
    leader_view::LeaderView,
    link::{Lane, Link, LinkError, Reply},
    links::Links,
    protocol::{WINDOW_BYTES, WINDOW_REQUESTS},
    request_source::{Event, RequestSource},
};
use crate::{
    adapter::{
        checkpoint::Checkpoint,
        checkpoint_set::Checkpoints,
        convert::{self, Malformed},
        flush_gate::FlushGate,
        log_ends::LogEnds,
        wake_delay,
    },
    recovery::rollback::{Phase, Rollback},
    types::{LogId, RaftVote, Snapshot, TypeConfig},
    workarounds,
};

type Request = AppendEntriesRequest<TypeConfig>;
type AppendResult = openraft::raft::AppendResult<TypeConfig>;
type Failure = RPCError<TypeConfig>;

/// The approximate size of an entry on the wire, without its payload.
const ENTRY_HEADER_BYTES: usize = 64;

fn failure(error: &LinkError) -> Failure {
    match error {
        LinkError::Down { .. } | LinkError::Refused { .. } => RPCError::Unreachable(Unreachable::new(error)),
        LinkError::Broken { .. } | LinkError::TimedOut { .. } => RPCError::Network(NetworkError::new(error)),
    }
}

fn unexpected() -> Failure {
    RPCError::Network(NetworkError::from_string("the peer responded with an unexpected kind of frame"))
}

fn malformed(error: &Malformed) -> Failure {
    RPCError::Network(NetworkError::new(error))
}

/// Makes the clients of one group.
pub(crate) struct NetworkFactory {
    group: GroupId,
    links: Arc<Links>,
    /// Decides which checkpoints may be sent to new replicas. `None` allows all.
    checkpoints: Option<Arc<Checkpoints>>,
    pub(crate) followers: Arc<FollowerStatuses>,
    pub(crate) flush_gate: Arc<FlushGate>,
    pub(crate) ends: Arc<LogEnds>,
}

impl NetworkFactory {
    pub(crate) fn new(group: GroupId, links: Arc<Links>, checkpoints: Option<Arc<Checkpoints>>) -> Self {
        Self { group, links, checkpoints, followers: Arc::default(), flush_gate: Arc::default(), ends: Arc::default() }
    }

    fn client(&self, target: u64, lane: Lane) -> Network {
        let link = |lane| self.links.get(NodeId::new(target), lane);
        let checkpoints = self.checkpoints.clone();
        let copy_throttle = self.links.copy_throttle.clone();
        let is_heartbeat = lane == Lane::Control;
        let view = LeaderView::new(checkpoints.as_ref().map(|own| own.log().clone()), is_heartbeat);
        let followers = self.followers.clone();
        let rollback = self.links.rollback().clone();
        Network {
            group: self.group,
            link: link(lane),
            control: link(Lane::Control),
            checkpoints,
            copy_throttle,
            view,
            followers,
            flush_gate: self.flush_gate.clone(),
            ends: self.ends.clone(),
            rollback,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Network {
        self.client(target, Lane::Bulk)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &EmptyNode) -> Network {
        self.client(target, Lane::Control)
    }
}

/// One group's client for one peer.
pub(crate) struct Network {
    group: GroupId,
    link: Link,
    /// openraft requests votes through its replication client, but they must not queue behind log entries.
    control: Link,
    checkpoints: Option<Arc<Checkpoints>>,
    copy_throttle: Arc<CopyThrottle>,
    view: LeaderView,
    followers: Arc<FollowerStatuses>,
    flush_gate: Arc<FlushGate>,
    ends: Arc<LogEnds>,
    rollback: Arc<Rollback>,
}

impl Network {
    /// Fails while this replica is catching up after a rollback, when it must neither campaign nor lead. openraft
    /// campaigns without asking when it initializes a group or is a transfer target. And a leader that is restored from
    /// the snapshot of a running virtual machine resumes as a leader.
    fn require_current(&self) -> Result<(), Failure> {
        match self.rollback.phase(self.group) {
            Phase::Current => Ok(()),
            _ => Err(RPCError::Unreachable(Unreachable::from_string("this replica is catching up after a restore"))),
        }
    }

    async fn request_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        pre_vote: bool,
        limit: Duration,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        self.require_current()?;

        let message = wire::Vote {
            vote: Some(convert::vote_to_wire(&request.vote)),
            last: request.last_log_id.as_ref().map(convert::id_to_wire),
            pre_vote,
            transfer_from: request.leadership_transfer_from.as_ref().map(convert::vote_to_wire),
        };

        let response = self.control.call(self.group, Body::Vote(message), limit).await;
        let Body::VoteReply(reply) = response.map_err(|error| failure(&error))? else { return Err(unexpected()) };
        let vote = convert::vote_from_wire(reply.vote).map_err(|error| malformed(&error))?;
        Ok(VoteResponse::new(vote, reply.last.map(convert::id_from_wire), reply.granted))
    }
}

impl NetBackoff<TypeConfig> for Network {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(self.link.backoffs().delays()))
    }
}

impl NetVote<TypeConfig> for Network {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        let pre_vote = false;
        self.request_vote(rpc, pre_vote, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        let pre_vote = true;
        self.request_vote(rpc, pre_vote, option.hard_ttl()).await
    }
}

impl NetTransferLeader<TypeConfig> for Network {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Failure> {
        let message = wire::TransferLeader {
            from: Some(convert::vote_to_wire(request.from_leader())),
            to: *request.to_node_id(),
            last: request.last_log_id().map(convert::id_to_wire),
        };
        // Use the bulk link, so that the request follows the entries that the target needs.
        let response = self.link.call(self.group, Body::TransferLeader(message), option.hard_ttl()).await;
        match response.map_err(|error| failure(&error))? {
            Body::Done(_) => Ok(Ok(())),
            _ => Err(unexpected()),
        }
    }
}

impl NetSnapshot<TypeConfig> for Network {
    type SnapshotData = Bytes;

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Some(at) = snapshot.meta.last_log_id else {
            return Err(StreamingError::Network(NetworkError::from_string("a checkpoint without a position")));
        };
        if self.checkpoints.as_ref().is_some_and(|own| !own.can_seed_replica(at.index())) {
            let reason =
                "the checkpoint at the start of the log is lost: another replica must lead until retention passes it";
            return Err(StreamingError::Unreachable(Unreachable::from_string(reason)));
        }

        let row =
            Checkpoint { at, membership: snapshot.meta.last_membership, state: snapshot.snapshot, installed: true };
        let mut message = row.to_wire();
        message.vote = Some(convert::vote_to_wire(&vote));

        let call = checkpoint_chunks::send(&self.link, self.group, message, option.hard_ttl());
        let reply = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            reply = call => reply,
        };

        match reply {
            Ok(Body::CheckpointReply(reply)) => match convert::vote_from_wire(reply.vote) {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => Err(StreamingError::Network(NetworkError::new(&error))),
            },
            Ok(_) => Err(StreamingError::Network(NetworkError::from_string("unexpected frame"))),
            Err(error @ LinkError::Down { .. }) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
            Err(error) => Err(StreamingError::Network(NetworkError::new(&error))),
        }
    }
}

/// A request that awaits the follower's response.
struct InFlight {
    reply: Reply,
    bytes: usize,
    last: Option<LogId>,
    leader: u64,
    /// When [`Link::overdue`] starts for this request.
    check_at: Instant,
}

/// Sender's half of one append stream.
struct AppendStream<'a, S> {
    group: GroupId,
    link: Link,
    view: &'a mut LeaderView,
    followers: &'a FollowerStatuses,
    flush_gate: &'a FlushGate,
    /// The connection of the last request. An idle stream can outlast its connection, and is then new to the follower.
    connection: Option<u64>,
    number: u64,
    input: RequestSource<'a, S>,
    input_ended: bool,
    in_flight: VecDeque<InFlight>,
    /// Delays the updates of the commit index. Has no pending update once the input has ended.
    commit: CommitDelay,
    /// Fires no later than the next deadline, and is reset only when necessary. A reset for each request would cost
    /// more than all other work on that request here.
    timer: WhenWoken<Sleep>,
    /// [`Link::overdue`] for the oldest request, once that has started.
    overdue: Option<BoxFuture<'static, LinkError>>,
    /// A response took longer than the reply timeout, so the stream ends after the requests in flight. openraft purges
    /// no entry that an open stream has yet to send, and a slow follower must not fill the leader's disk.
    is_slow: bool,
    /// The total size of the requests in `in_flight`.
    bytes: usize,
    failed: bool,
}

impl<S> Drop for AppendStream<'_, S> {
    fn drop(&mut self) {
        self.link.release_window(self.bytes);
        self.link.close_stream(self.group, self.number);
        self.flush_gate.on_stream_ended();
    }
}

/// Waits for the response to the oldest request. Cancel safe.
async fn oldest(in_flight: &mut VecDeque<InFlight>) -> Result<Body, LinkError> {
    match in_flight.front_mut() {
        Some(oldest) => oldest.reply.receive().await,
        None => std::future::pending().await,
    }
}

impl<S: Stream<Item = Request> + Unpin> AppendStream<'_, S> {
    /// Sends requests until the next response arrives. Returns `None` when the input has ended and nothing is in
    /// flight.
    async fn next(&mut self) -> Option<Result<AppendResult, Failure>> {
        wake_delay::allow(false);
        if self.failed {
            return None;
        }

        let result = self.advance().await?;
        // openraft starts a new stream after any error, so nothing more may be yielded on this one.
        self.failed = !matches!(result, Ok(Ok(_)));

        // The acknowledgement of an entry that is committed already changes only metrics, so the core may learn of it
        // late.
        let is_already_committed =
            matches!(result, Ok(Ok(matched)) if self.commit.covers(matched) || self.input.covers(matched));
        wake_delay::allow(is_already_committed);
        Some(result)
    }

    /// Whether the stream may take another request from its input.
    fn has_capacity(&self) -> bool {
        if self.input_ended || self.is_slow || self.in_flight.len() >= WINDOW_REQUESTS {
            return false;
        }
        // One request is always allowed, so a stream waits only for its own responses, never for another group's.
        self.in_flight.is_empty() || (self.bytes < WINDOW_BYTES && self.link.has_window())
    }

    /// Sends openraft's requests, and delayed updates of the commit index, until the oldest request has a response or
    /// the stream fails. `None` means that the input has ended and every request has had its response.
    async fn advance(&mut self) -> Option<Result<AppendResult, Failure>> {
        loop {
            let has_in_flight = !self.in_flight.is_empty();
            if self.input_ended && !has_in_flight {
                return None;
            }
            if self.is_slow && !has_in_flight {
                return Some(Err(RPCError::Network(NetworkError::from_string("the peer or its link is slow"))));
            }

            let has_capacity = self.has_capacity();
            let has_deadline = self.arm_timer();
            // A follower without readers need not learn a new commit index at once.
            let may_defer_commit = self.commit.may_defer();
            let next_input = poll_fn(|context| self.input.poll_next(context, may_defer_commit));
            let to_send = tokio::select! {
                biased;
                response = oldest(&mut self.in_flight), if has_in_flight => return Some(self.on_response(response)),
                event = next_input, if has_capacity => self.on_event(event),
                () = &mut self.timer, if has_deadline => self.on_timer(),
                // `on_timer` starts this timeout once the oldest request has waited for a while.
                Some(timed_out) = OptionFuture::from(self.overdue.as_mut()) => return Some(Err(failure(&timed_out))),
            };

            let Some(request) = to_send else { continue };
            if let Err(error) = self.send(request).await {
                return Some(Err(failure(&error)));
            }
        }
    }

    /// Makes sure that the timer fires by the next deadline. Returns false if there is no deadline.
    fn arm_timer(&mut self) -> bool {
        let overdue_check_at =
            if self.overdue.is_none() { self.in_flight.front().map(|oldest| oldest.check_at) } else { None };
        let deadlines = [overdue_check_at, self.commit.due()];
        let Some(due) = deadlines.into_iter().flatten().min() else { return false };
        if self.timer.get().is_elapsed() || due < self.timer.get().deadline() {
            self.timer.modify().reset(due);
        }
        true
    }

    /// Starts the overdue check of the oldest request if that is due, and returns any commit update that is due. The
    /// timer may have fired for an obsolete deadline.
    fn on_timer(&mut self) -> Option<Request> {
        let now = timer_now();
        if self.overdue.is_none() && self.in_flight.front().is_some_and(|oldest| oldest.check_at <= now) {
            self.overdue = Some(Box::pin(self.link.clone().overdue(self.link.reply_timeout())));
        }
        self.commit.take_due(now)
    }

    /// Handles an event of the input, and returns the request to send now, if any.
    fn on_event(&mut self, event: Event) -> Option<Request> {
        let now = timer_now();
        match event {
            Event::Request(request) => self.commit.filter(request, now),
            Event::Deferred => {
                self.commit.on_deferred(now);
                None
            }
            Event::Ended => {
                self.input_ended = true;
                self.commit.take_update()
            }
        }
    }

    async fn send(&mut self, request: Request) -> Result<(), LinkError> {
        let connection = self.link.connection().ok_or(LinkError::Down { peer: self.link.peer() })?;
        let previous_connection = self.connection.replace(connection);
        let is_first = previous_connection != Some(connection);
        let start = if is_first { Some(Box::pin(self.view.stream_start(request.prev_log_id)).await) } else { None };

        let sent = request.entries.last().map(|entry| entry.log_id());
        let last = sent.or(request.prev_log_id);
        let entries: Vec<_> = request.entries.into_iter().map(convert::entry_to_wire).collect();
        let bytes = entries.iter().map(|entry| entry.payload.len() + ENTRY_HEADER_BYTES).sum();
        let message = wire::Append {
            vote: Some(convert::vote_to_wire(&request.vote)),
            previous: request.prev_log_id.as_ref().map(convert::id_to_wire),
            committed: request.leader_commit.as_ref().map(convert::id_to_wire),
            entries,
            start,
        };

        let check_at = deadline_after(self.link.overdue_check_delay());
        let reply = self.link.send(self.group, self.number, Body::Append(message)).await?;

        // The gate holds back the report of the leader's own write until a follower responds or a stream ends, so that
        // the core handles both in one pass.
        self.flush_gate.on_sent(sent.map_or(0, |last| last.index()));
        self.bytes += bytes;
        self.link.take_window(bytes);
        let leader = convert::vote_to_log(&request.vote).node;
        self.in_flight.push_back(InFlight { reply, bytes, last, leader, check_at });
        Ok(())
    }

    /// Turns the response to the oldest request into openraft's result. `reply.unread` means that the follower has no
    /// readers, so its commit index may lag. `view` repeats the last acknowledgement at the start of the next stream,
    /// by which a follower notices that it was restored from an older copy. `deposing` rewrites a higher vote for this
    /// very node, for which openraft would not step down.
    fn on_response(&mut self, response: Result<Body, LinkError>) -> Result<AppendResult, Failure> {
        let Some(request) = self.in_flight.pop_front() else { return Err(unexpected()) };
        let now = timer_now();
        self.overdue = None;
        self.is_slow |= now > request.check_at + self.link.reply_timeout();
        self.bytes -= request.bytes;
        self.link.release_window(request.bytes);

        let reply = match response {
            Ok(Body::AppendReply(reply)) => reply,
            Ok(_) => return Err(unexpected()),
            Err(error) => return Err(failure(&error)),
        };

        self.commit.set_unread(reply.unread, now);
        let status = reply.status();
        self.followers.record(self.group, self.link.peer(), status);

        match reply.result {
            Some(append_reply::Result::Matched(matched)) => {
                let matched = matched.log_id.map(convert::id_from_wire);
                // A peer that acknowledges more than it was sent is faulty. Trusting it could commit entries that it
                // lacks.
                if matched > request.last {
                    return Err(unexpected());
                }
                self.view.set_acknowledged(matched);
                self.flush_gate.on_acknowledged(matched.map_or(0, |last| last.index()));
                Ok(Ok(matched))
            }
            Some(append_reply::Result::Conflict(at)) => {
                self.view.set_acknowledged(None);
                Ok(Err(AppendError::Conflict { log_id: convert::id_from_wire(at), hint: None }))
            }
            Some(append_reply::Result::HigherVote(vote)) => match convert::vote_from_wire(Some(vote)) {
                Ok(vote) => Ok(Err(AppendError::HigherVote(workarounds::deposing(vote, request.leader)))),
                Err(error) => Err(malformed(&error)),
            },
            // Only a follower that is catching up after a restore, or has another history, responds without a result.
            None if status == Status::Current => Err(unexpected()),
            None => Err(RPCError::Unreachable(Unreachable::from_string(status.as_str_name()))),
        }
    }
}

impl NetStreamAppend<TypeConfig> for Network {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, Failure>>, Failure>>
    where
        S: Stream<Item = Request> + OptionalSend + Unpin + 'static,
    {
        if let Err(error) = self.require_current() {
            return Box::pin(async move { Err(error) });
        }

        let link = self.link.clone();
        let input = self.copy_throttle.limit(self.group, link.peer(), input);
        let timer = WhenWoken::new(tokio::time::sleep(link.overdue_check_delay()));
        let append = AppendStream {
            group: self.group,
            number: link.next_number(),
            link,
            view: &mut self.view,
            followers: &self.followers,
            flush_gate: &self.flush_gate,
            connection: None,
            input: RequestSource::new(input, &self.ends),
            input_ended: false,
            in_flight: VecDeque::new(),
            commit: CommitDelay::default(),
            timer,
            overdue: None,
            is_slow: false,
            bytes: 0,
            failed: false,
        };

        Box::pin(async move {
            // Boxed, because `unfold` moves its state for each response.
            let responses = stream::unfold(Box::new(append), |mut append| async move {
                let next = append.next().await?;
                Some((next, append))
            });
            Ok(Box::pin(responses) as BoxStream<'s, _>)
        })
    }
}
