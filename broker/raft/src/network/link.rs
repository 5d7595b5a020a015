//! One outgoing link: a task that maintains a connection to one peer and matches replies to requests.
//!
//! An idle connection is pinged, and closed if no reply arrives, because a peer can disappear without closing its
//! socket. A slow connection stays open, because the peer sends [receipts](super::receipts) while bytes arrive.
//!
//! Invariants:
//! * A link is up only if the node at the peer's address is that peer.
//! * Every accepted request completes exactly once: with its reply, or with an error when the link breaks, the request
//!   times out or the node stops. A broken link fails all pending requests at once, and openraft retries.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use busbar_env::{
    Net, Tasks,
    net::Stream,
    util::{
        channel::{Receiver, Sender, TrySendError, channel},
        when_woken::WhenWoken,
    },
};
use busbar_peer::{Beat, CloseStream, Frame, Hello, frame::Body};
use busbar_proto::{GroupId, NodeId, backoff::Backoff};
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncWriteExt as _, ReadHalf, WriteHalf},
    sync::{Notify, oneshot},
};

use super::{
    address_book::AddressBook,
    backoff::Backoffs,
    frames::{Incoming, PREAMBLE, write_frame, write_queued},
    identity::Identity,
};

/// Frames queued towards the peer; each append stream has its own byte window above this.
const QUEUE_FRAMES: usize = 1024;
/// The shortest timeout for connecting and the handshake. The reply timeout applies if it is longer.
pub(super) const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(1000);
/// The longest backoff of the control lane while nothing listens at the peer's address. A node that starts there with
/// an empty data directory waits only a few of these for its peers.
pub const REDIAL_INTERVAL: Duration = Duration::from_millis(130);
/// A peer that is silent for this long is pinged.
const PING_AFTER: Duration = Duration::from_secs(1);
/// The connection is closed when the peer is silent for this long, or for the reply timeout if that is longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Which of the two connections to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Log entries and checkpoints.
    Bulk,
    /// Votes and heartbeats.
    Control,
}

/// Why a request got no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum LinkError {
    /// The link is not connected. The caller should back off.
    #[error("node {peer} can't be reached")]
    Down { peer: NodeId },
    /// The connection broke while the request was in flight.
    #[error("the link to node {peer} broke")]
    Broken { peer: NodeId },
    /// No reply arrived in time.
    #[error("node {peer} did not respond within {after:?}")]
    TimedOut { peer: NodeId, after: Duration },
    /// The peer refused.
    #[error("node {peer} refused: {message}")]
    Refused { peer: NodeId, message: String },
}

type Pending = Arc<Mutex<BTreeMap<u64, oneshot::Sender<Body>>>>;

pub(crate) struct LinkOptions {
    pub(crate) peer: NodeId,
    pub(crate) lane: Lane,
    pub(crate) identity: Arc<Identity>,
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) reply_timeout: Duration,
    pub(crate) window_bytes: usize,
    pub(crate) net: Arc<dyn Net>,
}

struct Inner {
    options: LinkOptions,
    queue: Sender<Frame>,
    pending: Pending,
    sequence: AtomicU64,
    up: AtomicBool,
    /// The number of connections so far.
    connections: AtomicU64,
    /// Interrupts the backoff between two connection attempts.
    redial: Notify,
    /// The hello of the process at the other end, while the link is up.
    remote: Mutex<Option<Hello>>,
    /// Closed append streams that the peer has not been notified of. Bounded by the streams opened on this connection.
    closed_streams: Mutex<Vec<(GroupId, u64)>>,
    backoffs: Backoffs,
    /// Bytes of appends without a response, of all groups.
    appended_bytes: AtomicUsize,
    /// Held while a checkpoint is sent in chunks.
    transfer: tokio::sync::Mutex<()>,
}

/// A connection on which the handshake is complete.
struct Connection {
    replies: Incoming<ReadHalf<Stream>>,
    requests: WriteHalf<Stream>,
}

/// Why an attempt to connect failed.
#[derive(Debug, PartialEq, Eq)]
enum ConnectError {
    /// The peer's address is not known, or it has left the cluster.
    NoAddress,
    /// No node responded.
    Unreachable(String),
    /// The connection and its handshake took longer than this.
    TimedOut(Duration),
    /// Another node listens at the peer's address.
    OtherNode { address: String, found: u64 },
    /// One of the two nodes refuses the other.
    Refused { address: String, reason: String },
}

/// Handle to a link; cheap to clone.
#[derive(Clone)]
pub struct Link(Arc<Inner>);

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({} {:?})", self.0.options.peer, self.0.options.lane)
    }
}

/// The pending reply to a request. Dropping it discards the reply.
pub(crate) struct Reply {
    link: Link,
    sequence: u64,
    response: oneshot::Receiver<Body>,
}

impl Link {
    pub(crate) fn start(options: LinkOptions, tasks: &Tasks) -> Self {
        let (queue, frames) = channel(QUEUE_FRAMES);
        let link = Self(Arc::new(Inner {
            options,
            queue,
            pending: Pending::default(),
            sequence: AtomicU64::new(1),
            up: AtomicBool::new(false),
            connections: AtomicU64::new(0),
            redial: Notify::new(),
            remote: Mutex::default(),
            closed_streams: Mutex::default(),
            backoffs: Backoffs::default(),
            appended_bytes: AtomicUsize::new(0),
            transfer: tokio::sync::Mutex::default(),
        }));
        let run = link.clone();
        tasks.spawn("peer link", async move { run.run(frames).await });
        link
    }

    pub fn is_up(&self) -> bool {
        self.0.up.load(Ordering::Acquire)
    }

    /// The number of the current connection, or `None` while the link is down.
    pub fn connection(&self) -> Option<u64> {
        self.is_up().then(|| self.0.connections.load(Ordering::Relaxed))
    }

    /// Skips the current backoff delay, or the next one if the link is not waiting.
    pub(super) fn redial(&self) {
        self.0.redial.notify_one();
    }

    /// The hello of the process at the other end, while the link is up.
    pub(super) fn remote(&self) -> Option<Hello> {
        self.0.remote.lock().clone()
    }

    pub(crate) fn peer(&self) -> NodeId {
        self.0.options.peer
    }

    pub(crate) fn reply_timeout(&self) -> Duration {
        self.0.options.reply_timeout
    }

    /// How long a request waits for its reply before [`Link::overdue`] starts. A healthy peer replies earlier.
    pub(super) fn overdue_check_delay(&self) -> Duration {
        self.reply_timeout() / 4
    }

    /// Resolves `limit` after the peer has read all requests that are queued now. The time on the wire does not count,
    /// because sending a request again would take as long again. A link without progress breaks, and fails the requests.
    pub(super) async fn overdue(self, limit: Duration) -> LinkError {
        // A ping overtakes no frame, so its echo proves that the earlier frames have arrived. Either side drops a ping
        // when its queue is full, so pings are repeated until any of them is echoed or the link breaks.
        let mut echoes = FuturesUnordered::new();
        loop {
            if let Some(mut echo) = self.try_ping() {
                echoes.push(async move { drop(echo.receive().await) });
            }
            tokio::select! {
                biased;
                Some(()) = echoes.next() => break,
                () = tokio::time::sleep(self.reply_timeout()) => {}
            }
        }

        tokio::time::sleep(limit).await;
        LinkError::TimedOut { peer: self.peer(), after: limit }
    }

    /// Queues a ping, unless the queue is full.
    fn try_ping(&self) -> Option<Reply> {
        let echo = self.expect_reply();
        let ping = Frame { sequence: echo.sequence, body: Some(Body::Beat(Beat::default())), ..Frame::default() };
        self.0.queue.try_send(ping).is_ok().then_some(echo)
    }

    /// Registers a new request.
    fn expect_reply(&self) -> Reply {
        let sequence = self.next_number();
        let (sender, response) = oneshot::channel();
        self.0.pending.lock().insert(sequence, sender);
        Reply { link: self.clone(), sequence, response }
    }

    /// Whether the appends of all groups leave room in the link's window.
    pub(super) fn has_window(&self) -> bool {
        self.0.appended_bytes.load(Ordering::Relaxed) < self.0.options.window_bytes
    }

    pub(super) fn take_window(&self, bytes: usize) {
        self.0.appended_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn release_window(&self, bytes: usize) {
        self.0.appended_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// The groups whose replication fails on this link.
    pub(super) fn backoffs(&self) -> &Backoffs {
        &self.0.backoffs
    }

    /// Waits until no other checkpoint is being sent in chunks. The peer joins only one at a time.
    pub(super) async fn transfer_turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.transfer.lock().await
    }

    /// Requests that wait for a reply.
    #[cfg(test)]
    pub(crate) fn pending(&self) -> usize {
        self.0.pending.lock().len()
    }

    /// A number unique on this link.
    pub(crate) fn next_number(&self) -> u64 {
        self.0.sequence.fetch_add(1, Ordering::Relaxed)
    }

    /// Queues a request. Fails at once while the link is down, so that openraft backs off instead of queueing.
    /// Cancel safe: a cancelled call has either queued the request or not.
    pub(crate) async fn send(&self, group: GroupId, stream: u64, body: Body) -> Result<Reply, LinkError> {
        let peer = self.peer();
        if !self.is_up() {
            return Err(LinkError::Down { peer });
        }

        let reply = self.expect_reply();
        let frame = Frame { group: group.get(), sequence: reply.sequence, stream, body: Some(body) };
        self.0.queue.send(frame).await.map_err(|_| LinkError::Broken { peer })?;

        // If the link broke after the check above, `run` may have cleared `pending` before this request was added.
        // Nothing would then fail the request.
        if !self.is_up() {
            return Err(LinkError::Broken { peer });
        }
        Ok(reply)
    }

    /// Queues a frame that has no reply; dropped when the queue is full or the link is down.
    pub fn notify(&self, group: GroupId, stream: u64, body: Body) {
        if self.is_up() {
            let frame = Frame { group: group.get(), sequence: 0, stream, body: Some(body) };
            drop(self.0.queue.try_send(frame));
        }
    }

    /// Notifies the peer that an append stream is closed, now or once the queue has space. Until then the peer keeps
    /// the stream's resources.
    pub(crate) fn close_stream(&self, group: GroupId, stream: u64) {
        if self.is_up() {
            self.0.closed_streams.lock().push((group, stream));
            self.flush_closed_streams();
        }
    }

    /// Queues the close frames of closed append streams, as far as the queue has space.
    pub(crate) fn flush_closed_streams(&self) {
        let mut closed_streams = self.0.closed_streams.lock();
        while let Some((group, stream)) = closed_streams.pop() {
            let body = Some(Body::CloseStream(CloseStream {}));
            let frame = Frame { group: group.get(), sequence: 0, stream, body };
            if let Err(TrySendError::Full(_)) = self.0.queue.try_send(frame) {
                closed_streams.push((group, stream));
                return;
            }
        }
    }

    /// Sends a request and waits for its reply, at most `limit`. Cancel safe: the reply is then dropped.
    pub(crate) async fn call(&self, group: GroupId, body: Body, limit: Duration) -> Result<Body, LinkError> {
        let peer = self.peer();
        let exchange = async { self.send(group, 0, body).await?.receive().await };
        tokio::time::timeout(limit, exchange).await.unwrap_or(Err(LinkError::TimedOut { peer, after: limit }))
    }

    /// Connects, serves the connection until it breaks, and reconnects after a backoff, until the node stops.
    async fn run(&self, frames: Receiver<Frame>) {
        let mut frames = frames;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let peer = self.peer();
        let lane = self.0.options.lane;
        let mut last_error = None;

        loop {
            match self.connect().await {
                Ok((connection, theirs)) => {
                    backoff.reset();
                    last_error = None;
                    *self.0.remote.lock() = Some(theirs);
                    self.0.connections.fetch_add(1, Ordering::Relaxed);
                    self.0.up.store(true, Ordering::Release);
                    tracing::info!(%peer, ?lane, "peer link is up");

                    let reason = self.exchange_frames(&mut frames, connection).await;
                    self.0.up.store(false, Ordering::Release);
                    *self.0.remote.lock() = None;
                    tracing::info!(%peer, ?lane, %reason, "peer link is down");
                }
                // An error that repeats is logged once.
                Err(error) if last_error.as_ref() == Some(&error) => {}
                Err(error) => {
                    self.log(&error);
                    last_error = Some(error);
                }
            }

            // Frames queued for the broken connection are stale. Their requests fail, and openraft sends them again.
            while frames.try_recv().is_ok() {}
            self.0.pending.lock().clear();
            self.0.closed_streams.lock().clear();

            let mut delay = backoff.next_delay();
            let is_peer_absent = matches!(last_error, Some(ConnectError::Unreachable(_) | ConnectError::TimedOut(_)));
            if lane == Lane::Control && is_peer_absent {
                // A node that starts there without data must hear of this cluster before it founds another.
                delay = delay.min(REDIAL_INTERVAL);
            }
            let is_redial = tokio::time::timeout(delay, self.0.redial.notified()).await.is_ok();
            if is_redial {
                backoff.reset();
            }
        }
    }

    fn log(&self, error: &ConnectError) {
        let peer = self.peer();
        let lane = self.0.options.lane;
        match error {
            ConnectError::NoAddress => tracing::debug!(%peer, ?lane, "no address of the peer is known"),
            ConnectError::Unreachable(reason) => tracing::info!(%peer, ?lane, reason, "peer link can't connect"),
            ConnectError::TimedOut(after) => {
                tracing::warn!(%peer, ?lane, ?after, "a peer does not complete the handshake: it is down or cut off, or needs a higher raft.election_max_ms");
            }
            ConnectError::OtherNode { address, found } => {
                tracing::warn!(%peer, ?lane, address, found, "another node listens at a peer's address");
            }
            ConnectError::Refused { address, reason } => {
                tracing::error!(%peer, ?lane, address, reason, "the handshake with a peer is refused");
            }
        }
    }

    /// Connects and exchanges hellos. Succeeds only if the other end is the expected peer, and still has its data.
    ///
    /// A registered node whose hello lacks the cluster id counts as having lost its data. But a new node may register
    /// just after it has written such a hello. That hello is only outdated, and the next attempt will succeed.
    async fn connect(&self) -> Result<(Connection, Hello), ConnectError> {
        let LinkOptions { peer, identity, addresses, net, .. } = &self.0.options;
        let address = addresses.get(*peer).ok_or(ConnectError::NoAddress)?;
        let limit = self.reply_timeout().max(CONNECT_TIMEOUT_MIN);
        let was_registered = identity.knows(*peer);
        let outdated = || ConnectError::Unreachable("a node has registered during the handshake".to_owned());

        let outcome = tokio::time::timeout(limit, handshake(&**net, identity, *peer, &address)).await;
        let outcome = outcome.map_err(|_| ConnectError::TimedOut(limit))?;
        let (connection, response) = outcome.map_err(|error| ConnectError::Unreachable(error.to_string()))?;

        let theirs = match response.and_then(|frame| frame.body) {
            Some(Body::Hello(theirs)) => theirs,
            Some(Body::Failed(refusal)) => {
                if identity.is_outdated(&refusal) {
                    return Err(outdated());
                }
                identity.record_refusal(&refusal);
                return Err(ConnectError::Refused { address, reason: refusal.message });
            }
            _ => return Err(ConnectError::Unreachable("the peer did not send a hello".to_owned())),
        };

        // A new node may have taken a failed node's address. Its acknowledgements must not count for both.
        if theirs.node != peer.get() {
            return Err(ConnectError::OtherNode { address, found: theirs.node });
        }
        if let Err(lost) = identity.check_data_loss(&theirs) {
            if !was_registered {
                return Err(outdated());
            }
            return Err(ConnectError::Refused { address, reason: lost.message });
        }

        // The peer's hello can reveal that this node was restored from an older copy.
        identity.rollback.receive_hello(&theirs);
        Ok((connection, theirs))
    }

    /// Sends and receives frames until the connection breaks, and returns the reason.
    async fn exchange_frames(&self, frames: &mut Receiver<Frame>, connection: Connection) -> String {
        let Connection { mut replies, mut requests } = connection;
        let received = AtomicBool::new(true);
        let send = async {
            match write_queued(frames, &mut requests).await {
                Ok(()) => "the node is stopping".to_owned(),
                Err(error) => error.to_string(),
            }
        };

        let receive = async {
            loop {
                match replies.next().await {
                    Ok(Some(Frame { sequence, body: Some(body), .. })) => {
                        received.store(true, Ordering::Relaxed);
                        if let Some(waiter) = self.0.pending.lock().remove(&sequence) {
                            drop(waiter.send(body)); // a dropped receiver no longer wants it
                        }
                    }
                    Ok(Some(_)) => return "an empty frame".to_owned(),
                    Ok(None) => return "the peer closed the connection".to_owned(),
                    Err(error) => return error.to_string(),
                }
            }
        };

        tokio::select! {
            reason = send => reason,
            reason = WhenWoken::new(receive) => reason,
            idle = WhenWoken::new(self.keep_alive(&received)) => format!("nothing was received for {idle:?}"),
        }
    }

    /// Pings the peer while it is silent. Once the silence is too long, returns its duration.
    async fn keep_alive(&self, received: &AtomicBool) -> Duration {
        let mut idle = Duration::ZERO;
        while idle < IDLE_TIMEOUT.max(self.reply_timeout()) {
            tokio::time::sleep(PING_AFTER).await;
            if received.swap(false, Ordering::Relaxed) {
                idle = Duration::ZERO;
                continue;
            }

            idle += PING_AFTER;
            // A full queue needs no ping, because many other frames are in flight.
            drop(self.try_ping());
        }
        idle
    }
}

/// Connects, sends this node's hello, and returns the peer's first frame unchecked.
async fn handshake(
    net: &dyn Net,
    identity: &Identity,
    peer: NodeId,
    address: &str,
) -> io::Result<(Connection, Option<Frame>)> {
    let (read, mut requests) = tokio::io::split(net.dial(address).await?);
    let hello = identity.hello_to(peer);
    requests.write_all(PREAMBLE).await?;
    write_frame(&mut requests, Frame { body: Some(Body::Hello(hello)), ..Frame::default() }).await?;

    let mut replies = Incoming::untrusted(read);
    let response = replies.next().await?;
    replies.trust();
    Ok((Connection { replies, requests }, response))
}

impl Reply {
    /// The reply's body, for which the peer has `limit` after the request has arrived. Cancel safe.
    pub(super) async fn receive_after_arrival(mut self, limit: Duration) -> Result<Body, LinkError> {
        let link = self.link.clone();
        let overdue = async {
            tokio::time::sleep(link.overdue_check_delay()).await;
            link.overdue(limit).await
        };
        tokio::select! {
            biased;
            body = self.receive() => body,
            error = overdue => Err(error),
        }
    }

    /// The reply's body. Cancel safe.
    pub(crate) async fn receive(&mut self) -> Result<Body, LinkError> {
        let peer = self.link.peer();
        match (&mut self.response).await {
            Ok(Body::Failed(failed)) => Err(LinkError::Refused { peer, message: failed.message }),
            Ok(body) => Ok(body),
            Err(_) => Err(LinkError::Broken { peer }),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if !self.response.is_terminated() {
            self.link.0.pending.lock().remove(&self.sequence);
        }
    }
}
