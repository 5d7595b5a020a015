//! openraft's network traits over a link: one client per group, peer and purpose.
//!
//! Appends are pipelined: requests go out while earlier ones are unanswered, up to a window in bytes and requests;
//! answers are yielded in request order. A stream whose oldest request is unanswered for the reply deadline fails:
//! openraft then backs off, and retention on this leader is not held up by a peer that swallows everything.
//!
//! What is committed is told with the next entry, and by itself only when none follows for a while, or when somebody reads at
//! that follower: a word of its own costs both ends as much as an entry.

use std::{collections::VecDeque, future::Future, pin::Pin, sync::Arc, time::Duration};

use busbar_proto::{
    GroupId, NodeId,
    peer::{self as wire, append_reply, frame::Body},
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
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
        AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use tokio::time::{Instant, Sleep};

use super::{
    Links, WINDOW_BYTES, WINDOW_REQUESTS,
    link::{Lane, Link, LinkError, Reply},
};
use crate::{
    env::clock::deadline_after,
    raft::{
        adapter::{
            checkpoint::Checkpoint,
            convert::{self, Malformed},
            state_machine::Checkpoints,
        },
        types::{LogId, RaftVote, Snapshot, TypeConfig},
    },
};

/// A follower hears within this what is committed, though no entry follows.
/// Whoever comes to read there waits for longer than that, as it is not known here that he has come.
const TOLD_WITHIN: Duration = Duration::from_secs(1);

type Request = AppendEntriesRequest<TypeConfig>;
type AppendResult = StreamAppendResult<TypeConfig>;
type Failure = RPCError<TypeConfig>;

fn failure(error: &LinkError) -> Failure {
    match error {
        LinkError::Down { .. } | LinkError::Refused { .. } => RPCError::Unreachable(Unreachable::new(error)),
        LinkError::Broken { .. } | LinkError::Late { .. } => RPCError::Network(NetworkError::new(error)),
    }
}

fn unexpected() -> Failure {
    RPCError::Network(NetworkError::from_string("the peer answered with another kind of frame"))
}

fn malformed(error: &Malformed) -> Failure {
    RPCError::Network(NetworkError::new(error))
}

/// Makes the clients of one group.
pub(crate) struct NetworkFactory {
    pub(crate) group: GroupId,
    pub(crate) links: Arc<Links>,
    /// What replicas get that begin here. `None`: any.
    pub(crate) checkpoints: Option<Arc<Checkpoints>>,
}

impl NetworkFactory {
    fn client(&self, target: u64, lane: Lane) -> Network {
        let link = |lane| self.links.get(NodeId::new(target), lane);
        let checkpoints = self.checkpoints.clone();
        Network { group: self.group, link: link(lane), control: link(Lane::Control), checkpoints }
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

/// One group's way to one peer.
pub(crate) struct Network {
    group: GroupId,
    link: Link,
    /// openraft asks for votes with the client that it has for log entries: they must not wait behind those.
    control: Link,
    checkpoints: Option<Arc<Checkpoints>>,
}

impl Network {
    async fn ask_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        pre_vote: bool,
        limit: Duration,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        let message = wire::Vote {
            vote: Some(convert::vote_to_wire(&request.vote)),
            last: request.last_log_id.as_ref().map(convert::id_to_wire),
            pre_vote,
            transfer: request.leadership_transfer,
        };
        let answer = self.control.call(self.group, Body::Vote(message), limit).await;
        let Body::VoteReply(reply) = answer.map_err(|error| failure(&error))? else { return Err(unexpected()) };
        let vote = convert::vote_from_wire(reply.vote).map_err(|error| malformed(&error))?;
        Ok(VoteResponse::new(vote, reply.last.map(convert::id_from_wire), reply.granted))
    }
}

impl NetBackoff<TypeConfig> for Network {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(self.link.backoffs().pauses()))
    }
}

impl NetVote<TypeConfig> for Network {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        self.ask_vote(rpc, false, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        self.ask_vote(rpc, true, option.hard_ttl()).await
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
        // Behind the log entries that the heir needs.
        let answer = self.link.call(self.group, Body::TransferLeader(message), option.hard_ttl()).await;
        match answer.map_err(|error| failure(&error))? {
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
        if self.checkpoints.as_ref().is_some_and(|own| !own.covers_all_that_is_gone(at.index())) {
            let why =
                "the checkpoint for the log's start is lost: another replica has to lead until retention is past it";
            return Err(StreamingError::Unreachable(Unreachable::from_string(why)));
        }
        let row =
            Checkpoint { at, membership: snapshot.meta.last_membership, state: snapshot.snapshot, installed: true };
        let mut message = row.to_wire();
        message.vote = Some(convert::vote_to_wire(&vote));
        let answered = self.link.call(self.group, Body::Checkpoint(message), option.hard_ttl());
        let reply = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            reply = answered => reply,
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

/// A request on its way to the follower.
struct InFlight {
    reply: Reply,
    bytes: usize,
    last: Option<LogId>,
    deadline: Instant,
}

/// A request that tells what is committed and nothing else, and when it goes at the latest.
struct FailoverEvents {
    request: Request,
    due: Instant,
}

/// Sender's half of one append stream.
struct AppendStream<S> {
    group: GroupId,
    link: Link,
    number: u64,
    input: S,
    input_ended: bool,
    in_flight: VecDeque<InFlight>,
    /// The last entry that went out here.
    sent: Option<LogId>,
    /// Waits for an entry to go with. None once the input has ended.
    news: Option<FailoverEvents>,
    /// Somebody may read at the follower: it hears news at once.
    is_read: bool,
    /// Rings at the latest when something is due, and is set anew only then: for each request it would cost more than the rest of
    /// what is done for it here.
    alarm: Pin<Box<Sleep>>,
    bytes: usize,
    failed: bool,
}

impl<S> Drop for AppendStream<S> {
    fn drop(&mut self) {
        self.link.close_stream(self.group, self.number);
    }
}

/// The answer to the oldest request. Cancel safe.
async fn oldest(in_flight: &mut VecDeque<InFlight>) -> Result<Body, LinkError> {
    match in_flight.front_mut() {
        Some(oldest) => oldest.reply.receive().await,
        None => std::future::pending().await,
    }
}

impl<S: Stream<Item = Request> + Unpin> AppendStream<S> {
    /// The next answer, sending requests meanwhile; `None` when the input has ended and all is answered.
    async fn next(&mut self) -> Option<Result<AppendResult, Failure>> {
        if self.failed {
            return None;
        }
        let result = self.advance().await?;
        // openraft starts a new stream after any error, so nothing more may be yielded on this one.
        self.failed = !matches!(result, Ok(Ok(_)));
        Some(result)
    }

    async fn advance(&mut self) -> Option<Result<AppendResult, Failure>> {
        loop {
            let is_unanswered = !self.in_flight.is_empty();
            if self.input_ended && !is_unanswered {
                return None;
            }
            let room = self.bytes < WINDOW_BYTES && self.in_flight.len() < WINDOW_REQUESTS && !self.input_ended;
            let is_set = self.set_alarm();
            let done = tokio::select! {
                biased;
                answer = oldest(&mut self.in_flight), if is_unanswered => return Some(self.answered(answer)),
                request = self.input.next(), if room => self.take(request).await,
                () = self.alarm.as_mut(), if is_set => self.look().await,
            };
            if let Err(error) = done {
                return Some(Err(failure(&error)));
            }
        }
    }

    /// Makes sure that the alarm rings in time; false when nothing will be due.
    fn set_alarm(&mut self) -> bool {
        let answer = self.in_flight.front().map(|oldest| oldest.deadline);
        let news = self.news.as_ref().map(|news| news.due);
        let Some(due) = answer.into_iter().chain(news).min() else { return false };
        if self.alarm.is_elapsed() || due < self.alarm.deadline() {
            self.alarm.as_mut().reset(due);
        }
        true
    }

    /// The alarm has rung, perhaps for what is done by now.
    async fn look(&mut self) -> Result<(), LinkError> {
        let now = deadline_after(Duration::ZERO);
        if self.in_flight.front().is_some_and(|oldest| oldest.deadline <= now) {
            return Err(LinkError::Late { peer: self.link.peer(), after: self.link.reply_deadline() });
        }
        match self.news.take_if(|news| news.due <= now) {
            Some(news) => self.send(news.request).await,
            None => Ok(()),
        }
    }

    /// Sends the next request, unless it can wait for the one after it.
    async fn take(&mut self, request: Option<Request>) -> Result<(), LinkError> {
        // Whatever comes later tells at least as much.
        let before = self.news.take();
        let Some(request) = request else {
            self.input_ended = true;
            return match before {
                Some(news) => self.send(news.request).await,
                None => Ok(()),
            };
        };
        // Any other request without entries asks whether the follower has what the leader thinks.
        let is_news = request.entries.is_empty() && self.sent.is_some() && request.prev_log_id == self.sent;
        if !is_news || self.is_read {
            return self.send(request).await;
        }
        let due = before.map_or_else(|| deadline_after(TOLD_WITHIN), |news| news.due);
        self.news = Some(FailoverEvents { request, due });
        Ok(())
    }

    async fn send(&mut self, request: Request) -> Result<(), LinkError> {
        let sent = request.entries.last().map(|entry| entry.log_id());
        let last = sent.or(request.prev_log_id);
        let entries: Vec<_> = request.entries.into_iter().map(convert::entry_to_wire).collect();
        let bytes = entries.iter().map(|entry| entry.payload.len() + 64).sum();
        let message = wire::Append {
            vote: Some(convert::vote_to_wire(&request.vote)),
            previous: request.prev_log_id.as_ref().map(convert::id_to_wire),
            committed: request.leader_commit.as_ref().map(convert::id_to_wire),
            entries,
        };
        let deadline = deadline_after(self.link.reply_deadline());
        let reply = self.link.send(self.group, self.number, Body::Append(message)).await?;
        self.sent = sent.or(self.sent);
        self.bytes += bytes;
        self.in_flight.push_back(InFlight { reply, bytes, last, deadline });
        Ok(())
    }

    /// Whether somebody reads at the follower.
    fn note_read(&mut self, is_read: bool) {
        self.is_read = is_read;
        if let Some(news) = self.news.as_mut().filter(|_| is_read) {
            news.due = deadline_after(Duration::ZERO);
        }
    }

    fn answered(&mut self, answer: Result<Body, LinkError>) -> Result<AppendResult, Failure> {
        let Some(request) = self.in_flight.pop_front() else { return Err(unexpected()) };
        self.bytes -= request.bytes;
        let reply = match answer {
            Ok(Body::AppendReply(reply)) => reply,
            Ok(_) => return Err(unexpected()),
            Err(error) => return Err(failure(&error)),
        };
        self.note_read(!reply.unread);
        match reply.result {
            Some(append_reply::Result::Matched(matched)) => {
                let matched = matched.log_id.map(convert::id_from_wire);
                // A peer that claims more than it was sent is broken: believing it would count as a commit.
                if matched > request.last { Err(unexpected()) } else { Ok(Ok(matched)) }
            }
            Some(append_reply::Result::Conflict(at)) => Ok(Err(StreamAppendError::Conflict(convert::id_from_wire(at)))),
            Some(append_reply::Result::HigherVote(vote)) => match convert::vote_from_wire(Some(vote)) {
                Ok(vote) => Ok(Err(StreamAppendError::HigherVote(vote))),
                Err(error) => Err(malformed(&error)),
            },
            None => Err(unexpected()),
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
        let link = self.link.clone();
        let alarm = Box::pin(tokio::time::sleep(link.reply_deadline()));
        let append = AppendStream {
            group: self.group,
            number: link.next_number(),
            link,
            input,
            input_ended: false,
            in_flight: VecDeque::new(),
            sent: None,
            news: None,
            is_read: true,
            alarm,
            bytes: 0,
            failed: false,
        };
        Box::pin(async move {
            let answers = stream::unfold(append, |mut append| async move {
                let next = append.next().await?;
                Some((next, append))
            });
            Ok(Box::pin(answers) as BoxStream<'s, _>)
        })
    }
}
