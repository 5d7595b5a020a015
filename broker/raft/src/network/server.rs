//! The receiving end of peer links. Dispatches frames to the groups and sends their responses back.
//!
//! One task handles the frames of an append stream in order. Streams, groups and lanes do not wait for each other. The
//! reader never blocks on a group: a stream's queue holds the sender's whole window, and a peer that overruns it is
//! disconnected. So is an idle peer, because a machine that loses power closes no connection, and the resources of its
//! streams would never be freed.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use busbar_env::util::{log_limit::LogRateLimiter, when_woken::WhenWoken};
use busbar_env::{
    Clock, Tasks,
    clock::TimeReport,
    util::channel::{Sender, TrySendError, channel},
};
use busbar_peer::{self as wire, Frame, frame::Body};
use busbar_proto::{GroupId, NodeId};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    append_stream::{Request, append_stream, refuse_stream},
    checkpoint_chunks::{Received, Transfer},
    frames::{Incoming, write_frame, write_queued},
    hooks::PeerHooks,
    identity::Identity,
    links::Links,
    protocol::{DATA_LOST, NODE_REMOVED, WINDOW_REQUESTS, failed, stream_ended},
    receipts::{self, CountedRead},
    relay::Relay,
};
use crate::{
    adapter::{
        checkpoint::Checkpoint,
        convert::{self, Malformed},
    },
    control::RaftControl,
    failover::{
        election::FailoverEvents,
        liveness::{Boot, HelloKind, Liveness},
    },
    hibernation::peer_restart::wake_leaders,
    registry::Registry,
    types::TypeConfig,
};

/// Append streams that one link may have open.
const STREAMS_MAX: usize = 100_000;
/// The limit of responses queued for one peer. A peer that does not read them blocks only its own requests.
const RESPONSE_QUEUE_CAPACITY: usize = 1024;
/// How long a new connection has to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before an append is refused because the disk is full.
const FULL_DISK_DELAY: Duration = Duration::from_secs(1);

/// Accepts peers' links.
pub struct PeerServer<H> {
    identity: Arc<Identity>,
    registry: Arc<Registry>,
    watch: PeerWatch,
    tasks: Tasks,
    hooks: Arc<H>,
    relay: Arc<Relay>,
    /// Limits the log lines about refused hellos, which any client can send at any rate.
    refusal_log: Arc<LogRateLimiter>,
}

/// The components that the peer server notifies of peer activity.
#[derive(Clone)]
pub struct PeerWatch {
    /// Notified of every message.
    pub liveness: Arc<Liveness>,
    /// Notified of restarts, leader transfers and leaders that need a probe.
    pub events: FailoverEvents,
    /// Notified of new processes, which can be dialed at once.
    pub links: Arc<Links>,
    pub clock: Arc<dyn Clock>,
}

impl PeerWatch {
    /// Whether this node suspects that a group's leader has failed.
    fn is_suspected(&self, control: &RaftControl, leader: NodeId) -> bool {
        !control.core.is_node(leader) && self.liveness.is_suspect(leader, self.clock.now())
    }
}

impl<H> Clone for PeerServer<H> {
    fn clone(&self) -> Self {
        let Self { identity, registry, watch, tasks, hooks, relay, refusal_log } = self;
        Self {
            identity: identity.clone(),
            registry: registry.clone(),
            watch: watch.clone(),
            tasks: tasks.clone(),
            hooks: hooks.clone(),
            relay: relay.clone(),
            refusal_log: refusal_log.clone(),
        }
    }
}

impl<H: PeerHooks> PeerServer<H> {
    /// Serves the groups of `registry`.
    pub fn new(
        identity: Arc<Identity>,
        registry: Arc<Registry>,
        watch: PeerWatch,
        tasks: Tasks,
        hooks: Arc<H>,
        relay: Relay,
    ) -> Self {
        Self { identity, registry, watch, tasks, hooks, relay: Arc::new(relay), refusal_log: Arc::default() }
    }

    /// The handlers of the peer messages that are not part of Raft.
    pub fn hooks(&self) -> &Arc<H> {
        &self.hooks
    }

    /// Checks a peer's hello, learns its address, and returns this node's hello. A refusal has a reason code, and its
    /// message says what is wrong and what to do.
    pub fn check_hello(&self, hello: &wire::Hello) -> Result<wire::Hello, wire::Failed> {
        self.identity.check_cluster(hello)?;
        let counters = self.identity.rollback.counters_for(NodeId::new(hello.node));
        let ours = wire::Hello { counters, ..self.identity.hello() };
        // Report a removal only to a node that certainly belongs to this cluster. The refusal makes the node exit,
        // which a new node that was pointed at the wrong cluster must not do.
        let both_known = !hello.incarnation.is_empty() && !ours.incarnation.is_empty();
        if both_known && self.hooks.is_removed(NodeId::new(hello.node)) {
            let message = format!(
                "node {} was removed from the cluster, and its id is not used again. Its machine can join as a new \
                 node: set a new node.data_dir and cluster.seeds or cluster.join, and unset node.id",
                hello.node
            );
            return Err(wire::Failed { reason: NODE_REMOVED.to_owned(), message });
        }
        self.watch.links.accept(hello)?;
        Ok(ours)
    }

    /// Checks the hello of a call, which may be meant for an earlier node at this node's address.
    pub(super) fn check_call(&self, hello: &wire::Hello) -> Result<(), String> {
        self.check_hello(hello).map_err(|failed| failed.message)?;
        if self.identity.is_addressee(hello) {
            Ok(())
        } else {
            Err(format!("this is node {}, not node {}", self.identity.node, hello.to_node))
        }
    }

    /// Responds to a node that searches for its peers.
    pub(super) fn locate(&self, hello: &wire::Hello) -> wire::LocateResponse {
        match self.check_hello(hello) {
            Ok(ours) => wire::LocateResponse { hello: Some(ours), refusal: None, nodes: self.watch.links.addresses() },
            Err(refusal) => wire::LocateResponse { hello: None, refusal: Some(refusal), nodes: Vec::new() },
        }
    }

    /// Serves one connection after its preamble, until it closes. Calls `on_handshake` once the hello is accepted.
    pub async fn serve(self, socket: impl AsyncRead + AsyncWrite + Send, on_handshake: impl FnOnce() + Send) {
        let (mut read, mut write) = tokio::io::split(socket);
        let received = AtomicUsize::new(0);
        let mut input = Incoming::untrusted(CountedRead { socket: &mut read, received: &received });

        let hello = match tokio::time::timeout(HELLO_TIMEOUT, input.next()).await {
            Ok(Ok(Some(Frame { body: Some(Body::Hello(hello)), .. }))) => hello,
            _ => return tracing::debug!("closing a peer connection that did not start with a hello"),
        };

        let checked = self.check_hello(&hello);
        if let Err(failed) = &checked {
            self.log_refusal(&hello, failed);
        }

        if let Ok(ours) = &checked
            && !hello.relay_to.is_empty()
        {
            on_handshake();
            drop(input);
            let outcome = self.relay.serve((read, write), &hello.relay_to, ours.clone(), &self.watch.links).await;
            return tracing::debug!(peer = hello.node, ?outcome, "a relayed connection has ended");
        }

        let is_peer = checked.is_ok() && self.identity.is_addressee(&hello);
        let body = Some(checked.map_or_else(Body::Failed, Body::Hello));
        let written = write_frame(&mut write, Frame { body, ..Frame::default() }).await;
        if written.is_err() || !is_peer {
            return;
        }

        on_handshake();
        input.trust();
        let (output, mut responses) = channel(RESPONSE_QUEUE_CAPACITY);
        let idle = WhenWoken::new(receipts::send_until_idle(&received, output.clone()));
        tokio::select! {
            () = WhenWoken::new(self.dispatch_frames(&hello, input, output)) => {}
            () = idle => tracing::debug!(peer = hello.node, "closing an idle peer connection"),
            written = write_queued(&mut responses, &mut write) => if let Err(error) = written {
                tracing::debug!(peer = hello.node, %error, "could not send responses to a peer");
            },
        }
    }

    fn log_refusal(&self, hello: &wire::Hello, failed: &wire::Failed) {
        let Some(times) = self.refusal_log.note(self.watch.clock.now()) else { return };
        if failed.reason == DATA_LOST {
            // Only the peer knows whether its hello is merely older than its registration.
            tracing::info!(
                peer = hello.node,
                times,
                "a peer has sent no cluster id: it retries, or exits if its data is lost"
            );
        } else {
            tracing::error!(peer = hello.node, reason = failed.message, times, "refusing a peer");
        }
    }

    /// Dispatches a peer's frames until the connection closes or the peer must be disconnected.
    async fn dispatch_frames(
        &self,
        hello: &wire::Hello,
        mut input: Incoming<impl AsyncRead + Unpin>,
        output: Sender<Frame>,
    ) {
        self.identity.rollback.receive_hello(hello);
        self.on_hello(hello);

        let peer = NodeId::new(hello.node);
        let mut streams: BTreeMap<u64, Sender<(u64, Request)>> = BTreeMap::new();
        let mut transfer = Transfer::default();

        while let Ok(Some(frame)) = input.next().await {
            self.watch.liveness.record_message(peer, self.watch.clock.now());
            match frame.body {
                // The peer was removed after its hello, or connected before the catalog was open. Its next hello fails.
                Some(
                    Body::Append(_) | Body::Checkpoint(_) | Body::CheckpointChunk(_) | Body::Vote(_) | Body::Leaders(_),
                ) if !streams.contains_key(&frame.stream) && self.hooks.is_removed(peer) => {
                    return;
                }
                Some(Body::Append(append)) => {
                    let group = GroupId::new(frame.group);
                    let sequence = frame.sequence;
                    let stream = frame.stream;
                    let reply = Frame { group: frame.group, sequence, stream, body: None };
                    let has_space = group == GroupId::CATALOG || !has_records(&append) || self.hooks.has_disk_space();

                    let request = append_from_wire(append).inspect_err(|error| {
                        tracing::error!(peer = hello.node, %group, %error, "disconnecting a peer that sent a malformed append");
                    });
                    let Ok(request) = request else { return };
                    if streams.len() >= STREAMS_MAX {
                        tracing::error!(peer = hello.node, "disconnecting a peer with too many append streams");
                        return;
                    }

                    if !has_space {
                        // Close the stream, so that the requests after this one fail too.
                        let closed_queue = channel(1).0;
                        streams.insert(stream, closed_queue);
                        self.refuse_later(reply, &output);
                        continue;
                    }

                    let queue = streams.entry(stream).or_insert_with(|| self.open_stream(group, &output));
                    if let Err(TrySendError::Full(_)) = queue.try_send((sequence, request)) {
                        tracing::error!(peer = hello.node, %group, "disconnecting a peer that overran its append window");
                        return;
                    }
                    if queue.is_closed() {
                        drop(output.try_send(Frame { body: Some(stream_ended()), ..reply }));
                    }
                }
                Some(Body::Beat(beat)) if frame.sequence == 0 => {
                    self.watch.clock.record_report(peer, time_of(beat));
                    self.identity.rollback.receive(peer, beat.counters);
                }
                // A heartbeat with a sequence number is a ping, which is echoed.
                Some(Body::Beat(_)) => drop(output.try_send(frame)),
                Some(Body::CloseStream(_)) => {
                    streams.remove(&frame.stream);
                    transfer.close(frame.stream);
                }
                Some(Body::CheckpointChunk(ref chunk)) => {
                    let received = transfer.receive(frame.stream, chunk);
                    self.on_chunk(&frame, received, &output);
                }
                Some(Body::Leaders(report)) => self.hooks.leaders(peer, report),
                Some(Body::Demands(report)) => self.hooks.demands(peer, report),
                Some(Body::Cleaned(report)) => self.hooks.compaction_progress(peer, GroupId::new(frame.group), report),
                Some(body) => self.spawn_request(frame.group, frame.sequence, body, output.clone()),
                None => return,
            }
        }
    }

    /// Handles the hello of a peer. A new process leads no group and knows no leader, so the leaders on this node send
    /// it heartbeats.
    fn on_hello(&self, hello: &wire::Hello) {
        let PeerWatch { liveness, events, links, clock } = &self.watch;
        let node = NodeId::new(hello.node);
        match liveness.record_hello(node, Boot::new(hello.boot), clock.now()) {
            HelloKind::Reconnected => return,
            HelloKind::First => {}
            HelloKind::Restarted => events.restarted(node),
        }

        links.redial(node);
        self.tasks.spawn("wake groups", wake_leaders(self.registry.clone(), node));
    }

    /// Starts the task that serves one append stream, and returns the stream's queue.
    fn open_stream(&self, group: GroupId, output: &Sender<Frame>) -> Sender<(u64, Request)> {
        // Twice the window, because the sender may not have counted the requests that were already completed here.
        let (queue, requests) = channel::<(u64, Request)>(WINDOW_REQUESTS * 2);
        let output = output.clone();
        match self.registry.get(group) {
            Some(control) => {
                drop(control.core.executor().spawn(append_stream(group, control.clone(), requests, output)))
            }
            None => self.tasks.spawn("append stream", refuse_stream(group, self.registry.clone(), requests, output)),
        }
        queue
    }

    /// Refuses an append because the disk is full. The refusal is delayed, because the peer retries as soon as it
    /// arrives.
    fn refuse_later(&self, frame: Frame, output: &Sender<Frame>) {
        let output = output.clone();
        self.tasks.spawn("refuse records", async move {
            tokio::time::sleep(FULL_DISK_DELAY).await;
            let body = Some(failed("this node's disk is full"));
            drop(output.send(Frame { body, ..frame }).await);
        });
    }

    /// Responds to the chunk in `frame`. A chunk for a group that is not here fails, which ends the transfer early.
    fn on_chunk(&self, frame: &Frame, received: Received, output: &Sender<Frame>) {
        let Frame { group, sequence, stream, .. } = *frame;
        let body = match received {
            Received::Whole(whole) => {
                return self.spawn_request(group, sequence, Body::Checkpoint(whole), output.clone());
            }
            Received::Reply(_) if self.registry.get(GroupId::new(group)).is_none() => {
                failed("no such group on this node")
            }
            Received::Reply(body) => body,
        };

        let output = output.clone();
        self.tasks.spawn("chunk reply", async move {
            drop(output.send(Frame { group, sequence, stream, body: Some(body) }).await);
        });
    }

    /// Handles a request that is not part of an append stream, in a new task.
    fn spawn_request(&self, group: u64, sequence: u64, body: Body, output: Sender<Frame>) {
        let control = self.registry.get(GroupId::new(group));
        let watch = self.watch.clone();
        self.tasks.spawn("peer request", async move {
            let body = match control {
                Some(control) => tokio::select! {
                    biased;
                    // openraft reports a request that a stopping core drops as an error that needs an operator.
                    () = control.core.stopping().cancelled() => failed("the group is stopping on this node"),
                    response = handle_request(GroupId::new(group), &control, &watch, body) => {
                        response.unwrap_or_else(|message| failed(&message))
                    }
                },
                None => failed("no such group on this node"),
            };
            drop(output.send(Frame { group, sequence, stream: 0, body: Some(body) }).await);
        });
    }
}

fn time_of(beat: wire::Beat) -> TimeReport {
    TimeReport { unix_ms: beat.time_ms, is_trusted: beat.time_trusted }
}

/// Whether any entry has records after its summary.
fn has_records(append: &wire::Append) -> bool {
    append.entries.iter().any(|entry| entry.payload.len() > entry.head_bytes as usize)
}

pub(super) fn append_from_wire(append: wire::Append) -> Result<Request, Malformed> {
    let vote = convert::vote_from_wire(append.vote)?;
    if !vote.is_committed() {
        return Err(Malformed("append: the sender is not an elected leader"));
    }

    let entries = append.entries.into_iter().map(convert::entry_from_wire).collect::<Result<Vec<_>, _>>()?;
    let first = entries.first().map(|entry| entry.log_id.index());
    let expected = append.previous.map_or(Some(0), |previous| previous.index.checked_add(1));
    let expected = expected.ok_or(Malformed("append: position"))?;
    let contiguous = entries.iter().zip(first.unwrap_or(0)..).all(|(entry, index)| entry.log_id.index() == index);
    if !contiguous || first.is_some_and(|first| first != expected) {
        return Err(Malformed("append: the entries are not consecutive"));
    }

    let prev_log_id = append.previous.map(convert::id_from_wire);
    let leader_commit = append.committed.map(convert::id_from_wire);
    Ok(Request { start: append.start, append: AppendEntriesRequest { vote, prev_log_id, leader_commit, entries } })
}

async fn handle_request(group: GroupId, control: &RaftControl, watch: &PeerWatch, body: Body) -> Result<Body, String> {
    let raft = control.core.raft();
    match body {
        Body::Vote(message) => vote(group, control, watch, message).await,
        Body::Hibernate(message) => {
            let vote = convert::vote_from_wire(message.vote).map_err(|error| error.to_string())?;
            let last = message.last.map(convert::id_from_wire).ok_or("a position is missing")?;
            let sleeps = control.sleep.sleep_as_follower(&vote, &last);
            if sleeps { Ok(Body::Done(wire::Done {})) } else { Err("this replica is not ready to sleep".to_owned()) }
        }
        Body::Checkpoint(message) => {
            let vote = convert::vote_from_wire(message.vote).map_err(|error| error.to_string())?;
            let installed = true;
            let row = Checkpoint::from_wire(message, installed).map_err(|error| error.to_string())?;
            if !vote.is_committed() {
                return Err("the sender of the checkpoint is not an elected leader".to_owned());
            }

            let vote = control.install_checkpoint(vote, row).await?;
            Ok(Body::CheckpointReply(wire::CheckpointReply { vote: Some(convert::vote_to_wire(&vote)) }))
        }
        Body::TransferLeader(message) => {
            control.sleep.resume();
            control.lease.make_revocation_final();

            let from = convert::vote_from_wire(message.from).map_err(|error| error.to_string())?;
            let last = message.last.map(convert::id_from_wire);
            let request = TransferLeaderRequest::new(from, message.to, last);
            if !control.core.is_node(NodeId::new(message.to)) {
                watch.events.transfer_started(group, from);
            }

            let response = raft.handle_transfer_leader(request).await.map_err(|fatal| fatal.to_string())?;
            response.map(|()| Body::Done(wire::Done {})).map_err(|error| error.to_string())
        }
        _ => Err("unexpected frame".to_owned()),
    }
}

/// Handles a request for a vote or a pre-vote. The core decides, unless the vote restriction forbids the vote, or a
/// pre-vote would disturb a leader that is probably alive.
///
/// The vote restriction keeps a replica that has lost entries from electing a candidate that lacks them too. The lease
/// is the time after a leader's last request, in which the core refuses all candidates.
pub(crate) async fn vote(
    group: GroupId,
    control: &RaftControl,
    watch: &PeerWatch,
    message: wire::Vote,
) -> Result<Body, String> {
    let raft = control.core.raft();
    let vote = convert::vote_from_wire(message.vote).map_err(|error| error.to_string())?;
    let last_log_id = message.last.map(convert::id_from_wire);

    if let Some(replica_tombstone) = control.vote_restriction.blocking_position(last_log_id.as_ref()) {
        let last = Some(convert::id_to_wire(&convert::from_position(replica_tombstone)));
        let vote = Some(convert::vote_to_wire(&control.core.vote()));
        return Ok(Body::VoteReply(wire::VoteReply { vote, granted: false, last }));
    }

    control.lease.revoke_if_inherited().await;
    control.lease.revoke_if_stepped_down(&vote).await;
    // A follower checks on a sleeping leader with a pre-vote for an empty log, which the leader refuses.
    let is_leader_probe = message.pre_vote && last_log_id.is_none();
    if is_leader_probe {
        control.heartbeats.record_probe(&control.sleep);
    }

    // In a group that slept, the lease has long expired although the leader may be alive. So the leader is probed and
    // gets a moment to respond. If it has failed after all, a later request finds the group awake.
    let was_asleep = control.sleep.wake_and_heartbeat().await;
    let leader_is_alive = has_live_leader(control, watch, &message);
    if was_asleep && leader_is_alive {
        control.lease.record_probe();
        watch.events.leader_probe_needed(group);
    }

    if message.pre_vote
        && leader_is_alive
        && (was_asleep || control.lease.is_probe_pending() || control.lease.is_renewed().await)
    {
        // This refusal omits the log end. A restored peer takes that for an empty log unless the vote names an elected
        // leader. The vote may have changed meanwhile, so check it again.
        let ours = control.core.vote();
        if ours.is_committed() {
            let vote = Some(convert::vote_to_wire(&ours));
            return Ok(Body::VoteReply(wire::VoteReply { vote, granted: false, last: None }));
        }
    }

    let leadership_transfer_from = convert::vote_from_wire(message.transfer_from).ok();
    let request = VoteRequest::<TypeConfig> { vote, last_log_id, leadership_transfer_from };
    let response = if message.pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
    let response = response.map_err(|error| error.to_string())?;

    Ok(Body::VoteReply(wire::VoteReply {
        vote: Some(convert::vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(convert::id_to_wire),
    }))
}

/// Whether this replica knows a leader, and has no sign that the leader has failed or stepped down.
fn has_live_leader(control: &RaftControl, watch: &PeerWatch, request: &wire::Vote) -> bool {
    let Some(leader) = control.core.last_known_leader() else { return false };
    // A leader that requests votes has lost its leadership.
    let is_candidate = request.vote.is_some_and(|vote| vote.node == leader.get());
    !is_candidate && !watch.is_suspected(control, leader)
}
