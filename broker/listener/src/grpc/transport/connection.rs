//! Serves one HTTP/2 connection: its window, stream limits, keep-alive, and shutdown.
//!
//! The server uses h2 without hyper, which can't resize a window later.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use busbar_env::{Tasks, util::when_woken::WhenWoken};
use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use tonic::{codegen::http::Request, service::Routes};

use super::{
    keep_alive::{CLIENT_TIMEOUT, KeepAlive, PEER_TIMEOUT},
    login::{self, Logins},
    renewal,
    resets::{self, PacedConnection, Pause},
    router::Router,
    stream::{self, RequestBody},
    window::ReceiveWindow,
};
use crate::connection::{preface::Connection, tracker::TrackedConnection};

/// The largest frame, which can't be changed later. A connection keeps a read buffer of about this size.
const FRAME_BYTES: u32 = 65_535;
/// Larger frames save system calls, and frames of 64 KiB cost throughput. Only a few plaintext connections get larger
/// ones, because of their read buffers.
const LARGE_FRAME_BYTES: u32 = 256 << 10;
/// How long a client has to react to GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

type Accepted = (Request<RecvStream>, SendResponse<Bytes>);

/// Serves a connection until it closes, is evicted or stops responding, or its credentials are late or expire.
///
/// The port *evicts* a connection to free its slot or its memory for others. `renewal::due` resolves when the client's
/// certificate is about to expire, because only a new connection can present a renewed one.
pub(crate) async fn serve(connection: Connection, routes: Routes, streams_max: u32, tasks: Tasks) {
    let tracked = connection.tracked().clone();
    let security = connection.security().clone();
    let started = tokio::select! {
        biased;
        started = Server::start(connection, routes, streams_max, tasks) => started,
        () = tracked.evicted() => return,
    };
    let mut server = match started {
        Ok(server) => server,
        Err(error) => return tracing::debug!(%error, "a connection failed"),
    };

    let keep_alive = server.keep_alive.clone();
    let pings = server.http.ping_pong();
    // Only other nodes may send slow messages. On a slow link, a ping to a node waits behind much data.
    let ping_timeout = if tracked.allows_slow_messages() { PEER_TIMEOUT } else { CLIENT_TIMEOUT };
    tokio::select! {
        biased;
        () = server.run_with_login_deadline() => return,
        () = WhenWoken::new(keep_alive.timed_out(pings, ping_timeout)) => {
            return tracing::debug!("closing a connection that ignores pings");
        }
        () = WhenWoken::new(renewal::due(&security, &tracked)) => {}
        // Skip GOAWAY if the connection never sent a request: it may not respond, and its slot is needed.
        () = WhenWoken::new(tracked.evicted()) => if !tracked.may_close_gracefully() {
            return;
        },
    }

    // After a graceful shutdown the client simply reconnects for its next request.
    server.http.graceful_shutdown();
    drop(tokio::time::timeout(GOAWAY_TIMEOUT, server.run()).await);
}

struct Server {
    http: h2::server::Connection<PacedConnection, Bytes>,
    pause: Pause,
    window: ReceiveWindow,
    tracked: Arc<TrackedConnection>,
    router: Arc<Router>,
    logins: Logins,
    keep_alive: KeepAlive,
    tasks: Tasks,
}

impl Server {
    async fn start(connection: Connection, routes: Routes, streams_max: u32, tasks: Tasks) -> Result<Self, h2::Error> {
        let tracked = connection.tracked().clone();
        let security = connection.security().clone();
        let frame_bytes = if security.is_encrypted || tracked.is_in_crowd() { FRAME_BYTES } else { LARGE_FRAME_BYTES };
        let pause = Pause::default();
        let handshake = h2::server::Builder::new()
            .max_concurrent_streams(streams_max)
            .max_pending_accept_reset_streams(resets::PORTION)
            .max_header_list_size(crate::connection::HEADER_LIST_BYTES_MAX)
            .max_frame_size(frame_bytes)
            .handshake(PacedConnection::new(connection, pause.clone()));
        let mut http = handshake.await?;

        let window = ReceiveWindow::new(tracked.clone(), &mut http);
        let router = Arc::new(Router::new(routes, tracked.clone(), security));
        Ok(Self { http, pause, window, tracked, router, logins: Logins::new(), keep_alive: KeepAlive::new(), tasks })
    }

    /// Like [`Self::run`], but closes a connection that does not authenticate in time. Its requests get their
    /// responses first.
    async fn run_with_login_deadline(&mut self) {
        let tracked = self.tracked.clone();
        // The first missed deadline starts a graceful shutdown. The second ends the loop, and so the connection.
        for timeout in [login::TIMEOUT, login::CLOSE_TIMEOUT] {
            tokio::select! {
                biased;
                () = self.run() => return,
                () = login::missed(&tracked, timeout) => self.http.graceful_shutdown(),
            }
        }
    }

    /// Serves requests until the connection ends. Cancel safe.
    async fn run(&mut self) {
        while let Some(accepted) = poll_fn(|cx| self.poll_accept(cx)).await {
            match accepted {
                Ok(accepted) => self.start_request(accepted),
                Err(error) => return tracing::debug!(%error, "a connection failed"),
            }
        }
    }

    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Accepted, h2::Error>>> {
        loop {
            let accepted = self.http.poll_accept(cx);
            if self.tracked.take_has_received() {
                self.keep_alive.record_activity();
            }

            if accepted.is_ready() {
                return accepted;
            }
            // No request waits now. The connection yields, so that the tasks of reset requests can end.
            if self.pause.end() {
                cx.waker().wake_by_ref();
            }

            // h2 sends the frames that announce a new window only when it is polled again.
            let has_frames_to_send = self.window.adjust(&mut self.http, cx);
            if !has_frames_to_send {
                return Poll::Pending;
            }
        }
    }

    /// Runs a request in a task of its own. Until the connection has authenticated, only a few requests run at a time.
    fn start_request(&mut self, (request, mut responder): Accepted) {
        // The caller has given up, and a node that has just stalled has enough to do.
        if responder.poll_reset(&mut Context::from_waker(Waker::noop())).is_ready() {
            return;
        }

        let login = if self.tracked.is_authenticated() {
            None
        } else {
            let Some(login) = self.logins.admit(&request, &self.tracked) else {
                // This tells the client that nothing was processed, and gRPC libraries send the call again.
                return responder.send_reset(h2::Reason::REFUSED_STREAM);
            };
            Some(login)
        };

        let router = self.router.clone();
        let request = request.map(|body| RequestBody::new(body, self.window.readers()));
        self.tasks.spawn("request", async move {
            let call = async {
                let _turn = match login {
                    Some(login) => Some(Box::pin(login.wait_for_turn()).await),
                    None => None,
                };
                router.call(request).await
            };
            if let Err(error) = stream::respond(responder, call).await {
                tracing::trace!(%error, "a response was not sent completely");
            }
        });
    }
}
