//! One connection of a Kafka client: reads its requests, runs them and sends the responses in order, all in one task.
//!
//! Produce requests are pipelined. Any other request starts when all earlier responses are sent, as it does in Kafka.
//! So a client that does not read holds the memory of one large response at most.
//!
//! Futures are pinned before they are passed on: an `async fn` that takes one by value copies it, and holds it twice.

use std::{io, pin::pin, sync::Arc, time::Duration};

use busbar_broker::{
    cluster::serving::Target,
    service::{Broker, policies::kafka_clients::KafkaRegistration},
    telemetry::LogRateLimiter,
};
use busbar_env::util::when_woken::WhenWoken;
use busbar_kafka::{ApiKey, Chunks, DecodeError, Limits, Request, RequestHeader, Response};
use busbar_proto::Refusal;
use bytes::Bytes;

use super::{
    Call, dispatch,
    fetch::{self, Fetcher},
    groups::ElectionWait,
    idle::{Idle, IdleTimer},
    inbox::{FrameError, Inbox},
    login::Login,
    minority::Unanswered,
    outbox::Outbox,
    produce::Producer,
    sasl,
    share::{self, ConnectionSessions, Sessions},
    socket::Socket,
    transactions,
};
use crate::connection::{preface::Connection, tracker::TrackedConnection};

/// How long a client has to log in, on a node that requires it.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The largest request before the login.
const LOGIN_REQUEST_BYTES_MAX: usize = 64 << 10;
/// How long a request runs on after its client has gone. Clients close without waiting for a last commit or leave.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a closing connection may take to deliver the responses that it owes. Their batches have results by then.
const OWED_RESPONSES_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a closing connection then waits for the client to close, and how long it may delay the node's stop.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a connection ends. Kafka's protocol has no response for a request that can't be read.
#[derive(Debug, thiserror::Error)]
enum Closed {
    #[error(transparent)]
    Write(#[from] io::Error),
    #[error(transparent)]
    Read(io::Error),
    #[error(transparent)]
    Idle(#[from] Idle),
    #[error("{0}")]
    Expected(&'static str),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Isolated(Refusal),
    #[error(transparent)]
    Frame(FrameError),
    #[error("a request can't be decoded: {0}")]
    Decode(#[from] DecodeError),
}

impl From<FrameError> for Closed {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Io(error) => Self::Read(error),
            other => Self::Frame(other),
        }
    }
}

struct Server {
    inbox: Inbox<Socket>,
    outbox: Outbox,
    tracked: Arc<TrackedConnection>,
    idle: IdleTimer,
    /// The largest request after the login.
    request_bytes_max: usize,
    login: Login,
    call: Call,
    /// Created by the first Produce request, for the principal that has logged in.
    producer: Option<Box<Producer>>,
    fetcher: Fetcher,
    shares: ConnectionSessions,
    /// Created by the first request of a group member.
    membership: Option<KafkaRegistration>,
    unanswered: Unanswered,
}

/// Serves a connection until it closes or is evicted, or the node stops or is isolated.
pub(super) async fn serve(
    connection: Connection,
    broker: Arc<Broker>,
    shares: Arc<Sessions>,
    fault_log: Arc<LogRateLimiter>,
) {
    let tracked = connection.tracked().clone();
    let mut server = Server::new(connection, broker.clone(), shares);
    let closed = tokio::select! {
        biased;
        closed = WhenWoken::new(interrupted(&broker, &tracked)) => closed,
        closed = server.run() => Some(closed),
    };
    let Some(closed) = closed else { return };
    server.shares.abandon();

    let peer = tracked.peer();
    let client_id = &server.call.client_id;
    match closed {
        Closed::Frame(_) | Closed::Decode(_) => {
            if let Some(times) = fault_log.note(broker.clock().now()) {
                tracing::warn!(%peer, ?client_id, times, "closing Kafka connections: {closed}");
            }
        }
        _ => tracing::debug!(%peer, ?client_id, "closing a Kafka connection: {closed}"),
    }

    // Without a quorum the batches get no results, and the client should not wait for them.
    let owed_timeout = if matches!(closed, Closed::Isolated(_)) { CLOSE_TIMEOUT } else { OWED_RESPONSES_TIMEOUT };
    let stopped = async {
        broker.tasks().cancelled().await;
        tokio::time::sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        () = tracked.evicted() => {}
        () = stopped => {}
        _closed = tokio::time::timeout(owed_timeout, server.close()) => {}
    }
}

/// Resolves when the connection must end whatever it is doing; with `None` if it is evicted.
async fn interrupted(broker: &Broker, tracked: &TrackedConnection) -> Option<Closed> {
    tokio::select! {
        biased;
        () = tracked.evicted() => None,
        () = broker.tasks().cancelled() => Some(Closed::Expected("the node is stopping")),
        () = login_missed(tracked) => Some(Closed::Expected("the client did not log in in time")),
        refusal = broker.metadata.wait_isolated() => Some(Closed::Isolated(refusal)),
    }
}

async fn login_missed(tracked: &TrackedConnection) {
    if tokio::time::timeout(LOGIN_TIMEOUT, tracked.authenticated()).await.is_ok() {
        std::future::pending().await
    }
}

impl Server {
    fn new(connection: Connection, broker: Arc<Broker>, shares: Arc<Sessions>) -> Self {
        let tracked = connection.tracked().clone();
        let login = Login::new(tracked.clone(), connection.security().clone());
        let socket = Socket::new(connection);
        let inbox = Inbox::new(socket.clone(), tracked.clone());
        let outbox = Outbox::new(socket, broker.clone(), tracked.clone());
        let context = login.context().clone();
        // The connection's transaction history starts before the handshake's response, and so before the client sends
        // anything else.
        let transactions = broker.transactions.open_connection().into();
        let shares = ConnectionSessions::new(shares, broker.clone());
        let call = Call {
            broker,
            context,
            version: 0,
            client_id: String::new(),
            carries_records: false,
            is_librdkafka: false.into(),
            transactions,
            election_wait: ElectionWait::default(),
        };
        Self {
            inbox,
            outbox,
            tracked,
            idle: IdleTimer::new(),
            request_bytes_max: call.broker.config().budgets().kafka_request,
            login,
            call,
            producer: None,
            fetcher: Fetcher::default(),
            shares,
            membership: None,
            unanswered: Unanswered::default(),
        }
    }

    async fn run(&mut self) -> Closed {
        // Waits while the node looks for its cluster.
        self.call.broker.metadata.identify().await;
        // A node that has just started learns the other nodes' Kafka addresses from their reports. A Metadata response
        // before that would leave those nodes out.
        self.call.broker.metadata.wait_for_addresses().await;
        loop {
            if let Err(closed) = self.step().await {
                // With `acks=0`, a client closes while its batches still wait. A failed write may have
                // cancelled a batch, which the others must not pass.
                if !matches!(closed, Closed::Write(_)) {
                    let _is_broken = self.drain_throttled().await;
                }
                return closed;
            }
        }
    }

    /// Sends responses until the next frame has arrived.
    async fn next_frame(&mut self) -> Result<Bytes, Closed> {
        // A client that relies on its certificate may begin with a large Produce request, which no SASL exchange does.
        if !self.tracked.is_authenticated() && self.login.security.client_certificate.is_some() {
            let length = self.idle.limit(pin!(self.inbox.peek_length())).await??;
            if length > LOGIN_REQUEST_BYTES_MAX {
                self.require_login().await?;
            }
        }
        let limit = if self.tracked.is_authenticated() { self.request_bytes_max } else { LOGIN_REQUEST_BYTES_MAX };

        // Each layer runs beside the read: sending responses, the idle timer, and publishing throttled batches.
        let read = pin!(self.inbox.next(limit));
        let read_and_send = pin!(self.outbox.send_until(read));
        let until_idle = pin!(self.idle.limit(read_and_send));
        let received = match &mut self.producer {
            Some(producer) => producer.throttled.publish_during(&self.call, until_idle).await??,
            None => until_idle.await??,
        };

        match received {
            Some(frame) => Ok(frame?),
            // A Produce response has asked for the connection to be closed.
            None => Err(Closed::Expected("a batch was refused, and the client must start again")),
        }
    }

    /// Handles one frame.
    async fn step(&mut self) -> Result<(), Closed> {
        let frame = self.next_frame().await?;
        self.tracked.record_activity();
        // The permit keeps the connection from being evicted as idle. `admit` fails if the node does not serve clients.
        let _permit = self.tracked.try_start_request();
        self.call.broker.metadata.admit(&Target::default(), None)?;
        let response =
            if self.login.expects_raw_token { Some(self.raw_token(frame).await?) } else { self.request(frame).await? };

        let Some(response) = response else { return Ok(()) };
        self.outbox.push(response);
        self.idle.limit(pin!(self.outbox.flush())).await??;
        if self.login.is_closing() { Err(Closed::Expected("the login failed")) } else { Ok(()) }
    }

    /// Sends responses until no batch waits for a rate limit.
    async fn drain_throttled(&mut self) -> io::Result<()> {
        let Some(producer) = &mut self.producer else { return Ok(()) };
        self.outbox.send_during(producer.throttled.drain(&self.call)).await
    }

    /// Passes a frame without a header to the SASL exchange, and returns the frame to send.
    async fn raw_token(&mut self, token: Bytes) -> Result<Chunks, Closed> {
        Ok(Box::pin(sasl::raw_token(&self.call.broker, &mut self.login, &token)).await?)
    }

    /// Decodes and runs one request, and returns the response. Returns `None` for Produce, whose response the outbox
    /// sends once the batches have their results.
    async fn request(&mut self, mut frame: Bytes) -> Result<Option<Chunks>, Closed> {
        let mut header = RequestHeader::decode(&mut frame)?;
        // Only Produce is pipelined. Any other request waits until all earlier responses are sent.
        if header.api_key != ApiKey::Produce.code() {
            self.drain_throttled().await?;
            self.idle.limit(pin!(self.outbox.flush())).await??;
        }

        self.call.version = header.api_version;
        self.call.client_id = header.client_id.take().unwrap_or_default();
        let api = match header.api() {
            Err(DecodeError::UnsupportedVersion { api: ApiKey::ApiVersions, .. }) => {
                return Ok(Some(dispatch::unsupported_api_versions().encode(0, header.correlation_id)));
            }
            api => api?,
        };

        let needs_login = !dispatch::BEFORE_LOGIN.contains(&api);
        if needs_login {
            self.require_login().await?;
        }
        let request = Request::decode(&header, frame, Limits::default())?;
        self.register_member(&request);

        let Self { inbox, outbox, tracked, login, call, producer, fetcher, shares, .. } = self;
        call.carries_records |= matches!(api, ApiKey::Produce | ApiKey::Fetch | ApiKey::ShareFetch);
        if let Request::Produce(request) = request {
            let producer = producer.get_or_insert_with(|| Box::new(Producer::new(call)));
            let submitting = pin!(producer.submit(call, header.correlation_id, request));
            let pending = outbox.send_during(submitting).await?;
            outbox.push_pending(pending);
            return Ok(None);
        }

        // A *wide* request has so many elements that others may be waiting for its memory.
        let is_wide = inbox.is_wide();
        // The APIs that depend on the connection's state are called here, and all others through `dispatch`.
        let handled = async {
            match request {
                Request::Fetch(request) => {
                    let splices = outbox.splices();
                    let (response, pinned) =
                        Box::pin(fetch::fetch(call, request, fetcher, tracked, is_wide, splices)).await;
                    outbox.push_pinned(pinned);
                    Ok(Response::from(response))
                }
                Request::ShareFetch(request) => {
                    Ok(Box::pin(share::fetch(call, request, shares, tracked, is_wide)).await.into())
                }
                Request::ShareAcknowledge(it) => Ok(Box::pin(share::acknowledge(call, it, shares)).await.into()),
                Request::EndTxn(request) => {
                    let response = Box::pin(transactions::end(call, request)).await;
                    response.map(Response::from).ok_or(Closed::Expected("an EndTxn is for an earlier transaction"))
                }
                other => {
                    dispatch::handle(call, login, other).await.ok_or(DecodeError::UnsupportedApi(api.code()).into())
                }
            }
        };

        let response = tokio::select! {
            biased;
            response = handled => response?,
            // A request may wait for a long time, and must not outlast the caller's credentials.
            refusal = call.broker.authorizer.revoked(&call.context, &[]), if needs_login => return Err(refusal.into()),
            () = abandoned(inbox, api) => return Err(Closed::Expected("the client has gone")),
        };

        // A node that is cut off from the majority closes a connection that keeps asking in vain, so that the client
        // tries another node. The response is still sent, while the connection closes.
        let is_last = self.unanswered.note(&self.call, api, &response);
        let response = response.encode(header.api_version, header.correlation_id);
        if is_last {
            self.outbox.push(response);
            return Err(Closed::Expected("another node may have what the client asks for"));
        }
        Ok(Some(response))
    }

    /// Lists the group member that sends a request among the node's clients.
    fn register_member(&mut self, request: &Request) {
        let (group, member) = match request {
            Request::SyncGroup(request) => (&request.group_id, &request.member_id),
            Request::Heartbeat(request) => (&request.group_id, &request.member_id),
            Request::ConsumerGroupHeartbeat(request) => (&request.group_id, &request.member_id),
            _ => return,
        };
        let Call { broker, context, client_id, .. } = &self.call;
        let register = || broker.policies.register_kafka_client(context, client_id);
        self.membership.get_or_insert_with(register).serves_member(group, member);
    }

    /// Checks that the connection has logged in, and that its credentials still hold. A client that is disconnected
    /// logs in again, and learns the cause then.
    async fn require_login(&mut self) -> Result<(), Refusal> {
        if !self.login.is_accepted() {
            Box::pin(self.login.without_sasl(&self.call.broker)).await?;
        }
        if self.call.context.caller.principal() != self.login.context().caller.principal() {
            // The producer, the membership and the fetcher hold the rate limits of the earlier principal.
            self.producer = None;
            self.membership = None;
            self.fetcher = Fetcher::default();
        }

        self.login.set_client_id(&self.call.client_id);
        self.call.context.clone_from(self.login.context());
        self.call.broker.authorizer.admit(&self.call.context).await
    }

    async fn close(&mut self) -> io::Result<()> {
        self.outbox.flush().await?;
        self.outbox.shutdown().await?;
        let _timed_out = tokio::time::timeout(CLOSE_TIMEOUT, self.inbox.discard()).await;
        Ok(())
    }
}

/// Resolves when a request is not worth finishing, because its client has gone.
async fn abandoned(inbox: &mut Inbox<Socket>, api: ApiKey) {
    inbox.closed().await;
    // A record that was leased to nobody would lose one of its attempts.
    if api != ApiKey::ShareFetch {
        tokio::time::sleep(ABANDONED_TIMEOUT).await;
    }
}
