//! The receiving end of peer links: hands frames to the groups and their answers back.
//!
//! Frames of one append stream are handled in order by one task; streams, groups and lanes do not wait for each
//! other. The reader never blocks on a group: a stream's queue holds as many requests as the sender's window, and a
//! peer that overruns it is cut off. So is one that says nothing any more: a machine that loses power closes no connection,
//! and all that belongs to its streams would be kept for good.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use busbar_proto::{
    GroupId, NodeId,
    peer::{self as wire, Frame, frame::Body},
};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    append_stream::{append_stream, refuse_stream},
    frames::{Incoming, write_frame, write_queued},
    hooks::PeerHooks,
    identity::Identity,
    links::Links,
    protocol::{NODE_REMOVED, PROTOCOL, WINDOW_REQUESTS, failed},
};
use crate::{
    env::{Clock, Tasks},
    raft::{
        adapter::{
            checkpoint::Checkpoint,
            convert::{self, Malformed},
        },
        control::RaftControl,
        failover::{
            election::FailoverEvents,
            liveness::{Boot, HelloKind, Liveness},
        },
        registry::Registry,
        types::TypeConfig,
        workarounds,
    },
    telemetry::LogRateLimiter,
    util::channel::{Sender, Unsent, channel},
};

/// Append streams that one link may have open.
const STREAMS_MAX: usize = 100_000;
/// Answers queued towards one peer; a peer that does not read them stops its own requests only.
const RESPONSE_QUEUE_CAPACITY: usize = 1024;
/// A peer's end of a link says something every other second: the links themselves see to that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a new connection has to say who it is.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a peer waits before it hears that its records have no room here.
const FULL_DISK_DELAY: Duration = Duration::from_secs(1);

type Request = AppendEntriesRequest<TypeConfig>;

/// Accepts peers' links.
pub struct PeerServer<H> {
    identity: Arc<Identity>,
    registry: Arc<Registry>,
    watch: PeerWatch,
    tasks: Tasks,
    hooks: Arc<H>,
    /// Anybody can say hello as often as he likes.
    refusal_log: Arc<LogRateLimiter>,
}

/// Who is told of what peers say by being there.
#[derive(Clone)]
pub struct PeerWatch {
    /// Of every word.
    pub liveness: Arc<Liveness>,
    /// Of new processes, and of groups that are given away.
    pub news: FailoverEvents,
    /// Of new processes, which can be reached now.
    pub links: Arc<Links>,
    /// Time.
    pub clock: Arc<dyn Clock>,
}

impl PeerWatch {
    /// Whether the leader of a group is not there any more, as far as this node can tell.
    fn is_suspected(&self, control: &RaftControl, leader: NodeId) -> bool {
        !control.core.is_node(leader) && self.liveness.is_suspect(leader, self.clock.now())
    }
}

impl<H> Clone for PeerServer<H> {
    fn clone(&self) -> Self {
        let Self { identity, registry, watch, tasks, hooks, refusal_log } = self;
        Self {
            identity: identity.clone(),
            registry: registry.clone(),
            watch: watch.clone(),
            tasks: tasks.clone(),
            hooks: hooks.clone(),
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
    ) -> Self {
        Self { identity, registry, watch, tasks, hooks, refusal_log: Arc::default() }
    }

    /// What peers ask of the node beyond raft.
    pub fn hooks(&self) -> &Arc<H> {
        &self.hooks
    }

    /// Checks a peer's hello; the refusal names a reason, and says what is wrong and what to do.
    pub fn check_hello(&self, hello: &wire::Hello) -> Result<wire::Hello, wire::Failed> {
        let ours = &self.identity;
        let incarnation = ours.incarnation.read().clone();
        let refused = |reason: &str, message| Err(wire::Failed { reason: reason.to_owned(), message });
        if hello.protocol != PROTOCOL {
            let message = format!(
                "node {} speaks peer protocol {}, this node {PROTOCOL}: run one version on all nodes",
                hello.node, hello.protocol
            );
            return refused("WRONG_PROTOCOL", message);
        }
        if hello.cluster != ours.cluster {
            let message = format!(
                "node {} belongs to cluster {:?}, this node to {:?}: check cluster.name and the addresses",
                hello.node, hello.cluster, ours.cluster
            );
            return refused("WRONG_CLUSTER", message);
        }
        let both_known = !hello.incarnation.is_empty() && !incarnation.is_empty();
        if both_known && hello.incarnation != incarnation {
            let message = format!(
                "node {} holds the data of another cluster of the same name ({:?}): start it with an empty data folder",
                hello.node, hello.cluster
            );
            return refused("WRONG_CLUSTER", message);
        }
        ours.check_data_loss(hello)?;
        // Only a node that surely is of this cluster: a new one that was pointed at a stranger's must not end for that.
        if both_known && self.hooks.is_removed(NodeId::new(hello.node)) {
            let message = format!(
                "node {} was removed from the cluster, and its id is not used again: let it join with an empty data \
                 folder, as a new node",
                hello.node
            );
            return refused(NODE_REMOVED, message);
        }
        let (node, boot) = (ours.node.get(), ours.boot.get());
        Ok(wire::Hello { cluster: ours.cluster.clone(), incarnation, node, protocol: PROTOCOL, boot })
    }

    /// Serves one connection that began with the preamble, until it ends; `on_handshake` once it is known to be a peer's.
    pub async fn serve(self, socket: impl AsyncRead + AsyncWrite + Send, on_handshake: impl FnOnce() + Send) {
        let (read, mut write) = tokio::io::split(socket);
        let mut input = Incoming::untrusted(read);
        let hello = match tokio::time::timeout(HELLO_TIMEOUT, input.next()).await {
            Ok(Ok(Some(Frame { body: Some(Body::Hello(hello)), .. }))) => hello,
            _ => return tracing::debug!("closing a peer connection that did not begin with hello"),
        };
        let checked = self.check_hello(&hello);
        if let Err(failed) = &checked
            && let Some(times) = self.refusal_log.note(self.watch.clock.now())
        {
            tracing::error!(peer = hello.node, reason = failed.message, times, "refusing a peer");
        }
        let is_peer = checked.is_ok();
        let body = Some(checked.map_or_else(Body::Failed, Body::Hello));
        let written = write_frame(&mut write, Frame { body, ..Frame::default() }).await;
        if written.is_err() || !is_peer {
            return;
        }
        on_handshake();
        input.trust();
        let (output, mut responses) = channel(RESPONSE_QUEUE_CAPACITY);
        let received = AtomicBool::new(true);
        tokio::select! {
            () = self.dispatch_frames(&hello, input, output, &received) => {}
            () = wait_idle(&received, IDLE_TIMEOUT) => tracing::debug!(peer = hello.node, "a peer's end of a link is gone"),
            written = write_queued(&mut responses, &mut write) => if let Err(error) = written {
                tracing::debug!(peer = hello.node, %error, "a peer takes no more answers");
            },
        }
    }

    /// Hands a peer's frames on until it ends, or is cut off.
    async fn dispatch_frames(
        &self,
        hello: &wire::Hello,
        mut input: Incoming<impl AsyncRead + Unpin>,
        output: Sender<Frame>,
        received: &AtomicBool,
    ) {
        self.on_hello(hello);
        let peer = NodeId::new(hello.node);
        let mut streams: HashMap<u64, Sender<(u64, Request)>> = HashMap::new();
        while let Ok(Some(frame)) = input.next().await {
            received.store(true, Ordering::Relaxed);
            self.watch.liveness.record_message(peer, self.watch.clock.now());
            match frame.body {
                Some(Body::Append(append)) => {
                    let (group, sequence, stream) = (GroupId::new(frame.group), frame.sequence, frame.stream);
                    let has_space = group == GroupId::CATALOG || !has_records(&append) || self.hooks.has_room();
                    let request = match append_from_wire(append) {
                        Ok(request) => request,
                        Err(error) => {
                            tracing::error!(peer = hello.node, %group, %error, "cutting off a peer");
                            return;
                        }
                    };
                    if streams.len() >= STREAMS_MAX {
                        tracing::error!(peer = hello.node, "cutting off a peer with too many append streams");
                        return;
                    }
                    if !has_space {
                        // What was sent behind it on this stream meets its end.
                        streams.insert(stream, channel(1).0);
                        self.refuse_later(Frame { group: frame.group, sequence, stream, body: None }, &output);
                        continue;
                    }
                    let queue = streams.entry(stream).or_insert_with(|| self.open_stream(group, &output));
                    if let Err(Unsent::Full(_)) = queue.try_send((sequence, request)) {
                        tracing::error!(peer = hello.node, %group, "cutting off a peer that overran its append window");
                        return;
                    }
                    if queue.is_closed() {
                        let failed = Body::Failed(wire::Failed {
                            reason: "STREAM_ENDED".to_owned(),
                            message: "this append stream has ended".to_owned(),
                        });
                        drop(output.try_send(Frame { group: frame.group, sequence, stream, body: Some(failed) }));
                    }
                }
                Some(Body::Beat(_)) if frame.sequence == 0 => {}
                Some(Body::Beat(_)) => drop(output.try_send(frame)),
                Some(Body::CloseStream(_)) => drop(streams.remove(&frame.stream)),
                // It went on after it was removed: its next hello will tell it.
                Some(Body::Leaders(_)) if self.hooks.is_removed(NodeId::new(hello.node)) => return,
                Some(Body::Leaders(report)) => self.hooks.leaders(NodeId::new(hello.node), report),
                Some(Body::Cleaned(report)) => {
                    self.hooks.cleaned(NodeId::new(hello.node), GroupId::new(frame.group), report)
                }
                Some(body) => self.spawn_request(frame.group, frame.sequence, body, output.clone()),
                None => return,
            }
        }
    }

    /// A peer has connected. One whose process is new leads nothing any more, and has heard of no leader yet: those here
    /// tell it.
    fn on_hello(&self, hello: &wire::Hello) {
        let PeerWatch { liveness, news, links, clock } = &self.watch;
        let node = NodeId::new(hello.node);
        match liveness.record_hello(node, Boot::new(hello.boot), clock.now()) {
            HelloKind::Reconnected => return,
            HelloKind::First => {}
            HelloKind::Restarted => news.restarted(node),
        }
        links.redial(node);
        let registry = self.registry.clone();
        self.tasks.spawn("wake groups", async move {
            for (_, control) in registry.all() {
                control.ticks.wake_if_leader(node).await;
            }
        });
    }

    /// Starts the task that feeds one append stream to its group; returns the stream's queue.
    fn open_stream(&self, group: GroupId, output: &Sender<Frame>) -> Sender<(u64, Request)> {
        // Twice the window: requests that are answered here may not have been counted as such by the sender yet.
        let (queue, requests) = channel::<(u64, Request)>(WINDOW_REQUESTS * 2);
        let output = output.clone();
        match self.registry.get(group) {
            Some(control) => self.tasks.spawn("append stream", append_stream(group, control, requests, output)),
            None => self.tasks.spawn("append stream", refuse_stream(group, requests, output)),
        }
        queue
    }

    /// Refuses records for want of room. Not at once: the peer sends them again then.
    fn refuse_later(&self, frame: Frame, output: &Sender<Frame>) {
        let output = output.clone();
        self.tasks.spawn("refuse records", async move {
            tokio::time::sleep(FULL_DISK_DELAY).await;
            let body = Some(failed("this node's disk is full"));
            drop(output.send(Frame { body, ..frame }).await);
        });
    }

    /// Answers one request that stands alone.
    fn spawn_request(&self, group: u64, sequence: u64, body: Body, output: Sender<Frame>) {
        let control = self.registry.get(GroupId::new(group));
        let watch = self.watch.clone();
        self.tasks.spawn("peer request", async move {
            let body = match control {
                Some(control) => tokio::select! {
                    biased;
                    // What a core leaves unanswered when it is stopped, openraft takes for an error that a person must look at.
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

/// Resolves once nothing was heard for so long, and for twice as long at most.
pub(super) async fn wait_idle(received: &AtomicBool, timeout: Duration) {
    while received.swap(false, Ordering::Relaxed) {
        tokio::time::sleep(timeout).await;
    }
}

/// Whether an entry has more than the head that says what it is.
fn has_records(append: &wire::Append) -> bool {
    append.entries.iter().any(|entry| entry.payload.len() > entry.head_bytes as usize)
}

pub(super) fn append_from_wire(append: wire::Append) -> Result<Request, Malformed> {
    let vote = convert::vote_from_wire(append.vote)?;
    if !vote.is_committed() {
        return Err(Malformed("append: only who was elected sends entries"));
    }
    let entries = append.entries.into_iter().map(convert::entry_from_wire).collect::<Result<Vec<_>, _>>()?;
    let first = entries.first().map(|entry| entry.log_id.index());
    let expected = append.previous.map_or(Some(0), |previous| previous.index.checked_add(1));
    let expected = expected.ok_or(Malformed("append: position"))?;
    let contiguous = entries.iter().zip(first.unwrap_or(0)..).all(|(entry, index)| entry.log_id.index() == index);
    if !contiguous || first.is_some_and(|first| first != expected) {
        return Err(Malformed("append: entries do not follow each other"));
    }
    Ok(Request {
        vote,
        prev_log_id: append.previous.map(convert::id_from_wire),
        leader_commit: append.committed.map(convert::id_from_wire),
        entries,
    })
}

async fn handle_request(group: GroupId, control: &RaftControl, watch: &PeerWatch, body: Body) -> Result<Body, String> {
    let raft = control.core.raft();
    match body {
        Body::Vote(message) => vote(group, control, watch, message).await,
        Body::Hibernate(message) => {
            let vote = convert::vote_from_wire(message.vote).map_err(|error| error.to_string())?;
            let last = message.last.map(convert::id_from_wire).ok_or("a position is missing")?;
            let sleeps = control.ticks.sleep_as_follower(&vote, &last);
            if sleeps { Ok(Body::Done(wire::Done {})) } else { Err("not now".to_owned()) }
        }
        Body::Checkpoint(message) => {
            let vote = convert::vote_from_wire(message.vote).map_err(|error| error.to_string())?;
            let row = Checkpoint::from_wire(message, true).map_err(|error| error.to_string())?;
            if !vote.is_committed() {
                return Err("only who was elected sends checkpoints".to_owned());
            }
            let vote = control.install_checkpoint(vote, row).await?;
            Ok(Body::CheckpointReply(wire::CheckpointReply { vote: Some(convert::vote_to_wire(&vote)) }))
        }
        Body::TransferLeader(message) => {
            control.ticks.resume();
            control.lease.make_revocation_final();
            let from = convert::vote_from_wire(message.from).map_err(|error| error.to_string())?;
            let last = message.last.map(convert::id_from_wire);
            let request = TransferLeaderRequest::new(from, message.to, last);
            match control.core.is_node(NodeId::new(message.to)) {
                // openraft's heir does not wait: it would let the chance pass.
                true => workarounds::catch_up_for_transfer(&control.core, last.as_ref()).await,
                false => watch.news.transfer_started(group, from),
            }
            let response = raft.handle_transfer_leader(request).await.map_err(|fatal| fatal.to_string())?;
            response.map(|()| Body::Done(wire::Done {})).map_err(|error| error.to_string())
        }
        _ => Err("unexpected frame".to_owned()),
    }
}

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
    // The lease of a group that slept is long over, though nobody has missed its leader. That is called, and has a moment to answer.
    // Should it be gone all the same, a later request finds the group awake.
    let was_asleep = control.ticks.wake_and_heartbeat().await;
    // A leader that asks for votes itself leads no more.
    let leader =
        control.core.last_known_leader().filter(|leader| message.vote.is_none_or(|vote| vote.node != leader.get()));
    let leader_is_alive = leader.is_some_and(|leader| !watch.is_suspected(control, leader));
    if was_asleep && leader_is_alive {
        control.lease.record_probe();
        watch.news.leader_probe_needed(group);
    }
    if message.pre_vote
        && leader_is_alive
        && (was_asleep || control.lease.is_probe_pending() || control.lease.is_renewed().await)
    {
        let vote = Some(convert::vote_to_wire(&control.core.vote()));
        return Ok(Body::VoteReply(wire::VoteReply { vote, granted: false, last: None }));
    }
    let request = VoteRequest::<TypeConfig> { vote, last_log_id, leadership_transfer: message.transfer };
    let response = if message.pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
    let response = response.map_err(|error| error.to_string())?;
    Ok(Body::VoteReply(wire::VoteReply {
        vote: Some(convert::vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(convert::id_to_wire),
    }))
}
