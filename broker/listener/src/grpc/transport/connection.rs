//! Serves one HTTP/2 connection: its window, stream limits, keep-alive, and shutdown.
//!
//! It uses h2 without hyper, which can't enlarge a window later. An encrypted connection starts with the smallest
//! window, and gets its share of the budget once it has sent a request and is authenticated.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use busbar_env::Tasks;
use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use tonic::{codegen::http::Request, service::Routes};

use super::{
    keep_alive::KeepAlive,
    login::{self, Logins},
    renewal,
    router::Router,
    stream::{self, RequestBody},
};
use crate::connection::{preface::Connection, tracker::TrackedConnection};

/// The largest frame. With a smaller window, a frame is at most a quarter of it.
const FRAME_BYTES: u32 = 256 << 10;
const FRAME_BYTES_MIN: u32 = 16 << 10;
/// HTTP/2's default window. It is also the largest frame of an encrypted connection, which can't be raised later.
const WINDOW_MIN: u32 = 65_535;
/// How long a client has to react to GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

type Accepted = (Request<RecvStream>, SendResponse<Bytes>);

/// Serves a connection until it closes, is evicted or stops responding, or its credentials are late or expire.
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
    tokio::select! {
        biased;
        () = server.run_with_login_deadline() => return,
        () = keep_alive.timed_out(pings) => return tracing::debug!("closing a connection that ignores pings"),
        () = renewal::due(&security, &tracked) => {}
        // Skip GOAWAY if the connection never sent a request: it may not respond, and its slot is needed.
        () = tracked.evicted() => if !tracked.may_close_gracefully() {
            return;
        },
    }
    // After a graceful shutdown the client simply reconnects for its next request.
    server.http.graceful_shutdown();
    drop(tokio::time::timeout(GOAWAY_TIMEOUT, server.run()).await);
}

/// The state of a connection's flow-control window.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Window {
    AwaitsRequest,
    AwaitsAuthentication,
    /// The connection's window is raised. That of its streams can follow when the client has acknowledged the first
    /// settings.
    AwaitsSettings(u32),
    Granted,
}

struct Server {
    http: h2::server::Connection<Connection, Bytes>,
    window: Window,
    tracked: Arc<TrackedConnection>,
    router: Arc<Router>,
    logins: Logins,
    keep_alive: KeepAlive,
    tasks: Tasks,
}

/// Bytes that one stream may have in flight; the rest waits at the sender.
fn stream_window(connection_window: u32) -> u32 {
    (connection_window / 4).max(WINDOW_MIN)
}

impl Server {
    async fn start(connection: Connection, routes: Routes, streams_max: u32, tasks: Tasks) -> Result<Self, h2::Error> {
        let tracked = connection.tracked().clone();
        let security = connection.security().clone();
        let (window, window_bytes, frame_bytes) = if security.is_encrypted {
            (Window::AwaitsRequest, WINDOW_MIN, WINDOW_MIN)
        } else {
            let bytes = tracked.grant_window();
            (Window::Granted, bytes, (bytes / 4).clamp(FRAME_BYTES_MIN, FRAME_BYTES))
        };
        let handshake = h2::server::Builder::new()
            .max_concurrent_streams(streams_max)
            .max_pending_accept_reset_streams(64)
            .max_header_list_size(16 << 10)
            .max_frame_size(frame_bytes)
            .initial_window_size(stream_window(window_bytes))
            .initial_connection_window_size(window_bytes)
            .handshake(connection);
        let http = handshake.await?;
        let router = Arc::new(Router::new(routes, tracked.clone(), security));
        Ok(Self { http, window, tracked, router, logins: Logins::new(), keep_alive: KeepAlive::new(), tasks })
    }

    /// Like [`Self::run`], but closes a connection that does not authenticate in time. Its requests get their
    /// responses first.
    async fn run_with_login_deadline(&mut self) {
        let tracked = self.tracked.clone();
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
        let tracked = self.tracked.clone();
        loop {
            let awaits_authentication = self.window == Window::AwaitsAuthentication;
            tokio::select! {
                biased;
                () = tracked.authenticated(), if awaits_authentication => {
                    let bytes = tracked.grant_active_window();
                    self.http.set_target_window_size(bytes);
                    self.window = Window::AwaitsSettings(stream_window(bytes));
                }
                accepted = poll_fn(|cx| self.poll_accept(cx)) => match accepted {
                    Some(Ok(accepted)) => self.start_request(accepted),
                    Some(Err(error)) => return tracing::debug!(%error, "a connection failed"),
                    None => return,
                },
            }
        }
    }

    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Accepted, h2::Error>>> {
        let accepted = self.http.poll_accept(cx);
        if let (Poll::Pending, Window::AwaitsSettings(bytes)) = (&accepted, self.window)
            && self.http.set_initial_window_size(bytes).is_ok()
        {
            self.window = Window::Granted;
            return self.http.poll_accept(cx);
        }
        accepted
    }

    fn start_request(&mut self, (request, mut responder): Accepted) {
        self.keep_alive.record_activity();
        if self.window == Window::AwaitsRequest {
            self.window = Window::AwaitsAuthentication;
        }
        let login = (!self.tracked.is_authenticated()).then(|| self.logins.admit(&request, &self.tracked));
        if let Some(None) = login {
            // This tells the client that nothing was processed, and gRPC libraries send the call again.
            return responder.send_reset(h2::Reason::REFUSED_STREAM);
        }
        let router = self.router.clone();
        let request = request.map(|body| RequestBody::new(body, &self.keep_alive));
        self.tasks.spawn("request", async move {
            let call = async {
                let _turn = match login.flatten() {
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
