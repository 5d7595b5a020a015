//! Serves one HTTP/2 connection: stream limits, keep-alive, and shutdown on eviction.

use std::{convert::Infallible, future::Future, sync::Arc, time::Duration};

use busbar_proto::{Reason, Refusal};
use futures::future::BoxFuture;
use hyper::{body::Incoming, server::conn::http2, service::Service};
use hyper_util::rt::{TokioIo, TokioTimer};
use tonic::{
    body::Body,
    codegen::http::{Request, Response},
    service::Routes,
};
use tower::ServiceExt as _;

use super::{
    bodies::{MeteredRequestBody, MeteredResponseBody},
    deadline,
    publish_decoder::RawBody,
    too_large,
};
use crate::{
    env::Tasks,
    listener::connection::{preface::Connection, tracker::TrackedConnection},
    tls::ConnectionSecurity,
};

/// The ping interval, and how long a client has to respond to a ping.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The largest frame. With a smaller window, a frame is at most a quarter of it.
const FRAME_BYTES: u32 = 256 << 10;
const FRAME_BYTES_MIN: u32 = 16 << 10;
/// HTTP/2's default stream window.
const STREAM_WINDOW_MIN: u32 = 65_535;
/// Time allowed from the start of a message to its end: enough for the largest message at 5 Mbit/s.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an evicted client has to react to GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// The RPC whose messages this crate decodes itself.
const PUBLISH: &str = "/busbar.v1.Broker/Publish";
/// Streaming RPCs, whose messages may come at any time. Every other RPC starts with a message.
const STREAMS: [&str; 3] = [PUBLISH, "/busbar.v1.Broker/Subscribe", "/busbar.v1.Groups/Member"];

/// Runs hyper's tasks in the node's task set.
#[derive(Clone)]
struct Executor(Tasks);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        self.0.spawn("request", async move { drop(future.await) });
    }
}

/// Routes one connection's requests to the gRPC services.
struct ConnectionService {
    routes: Routes,
    tracked: Arc<TrackedConnection>,
    security: ConnectionSecurity,
}

impl Service<Request<Incoming>> for ConnectionService {
    type Response = Response<MeteredResponseBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<MeteredResponseBody>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let tracked = self.tracked.clone();
        let Some(permit) = tracked.try_start_request() else {
            let message = "this node has reached its limit of requests in flight";
            let refusal = Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1));
            let refused = MeteredResponseBody::wrap(refusal.to_status().into_http::<Body>(), tracked, None);
            return Box::pin(std::future::ready(Ok(refused)));
        };
        let (mut head, body) = request.into_parts();
        let is_stream = STREAMS.contains(&head.uri.path());
        let body = MeteredRequestBody::new(body, tracked.clone(), !is_stream, MESSAGE_TIMEOUT);
        let body = if head.uri.path() == PUBLISH {
            head.extensions.insert(RawBody::new(body));
            Body::empty()
        } else {
            Body::new(body)
        };
        head.extensions.insert(tracked.clone());
        head.extensions.insert(self.security.clone());
        let timeout = deadline::timeout_of(&head.headers);
        let call = self.routes.clone().oneshot(Request::from_parts(head, body));
        Box::pin(async move {
            let mut response = deadline::limit(timeout, call).await?;
            too_large::correct_headers(response.headers_mut());
            Ok(MeteredResponseBody::wrap(response, tracked, Some(permit)))
        })
    }
}

/// Serves a connection until it closes or is evicted.
pub(crate) async fn serve(connection: Connection, routes: Routes, streams_max: u32, tasks: Tasks) {
    let tracked = connection.tracked().clone();
    let window = tracked.grant_window();
    let mut http = http2::Builder::new(Executor(tasks));
    http.timer(TokioTimer::new())
        .max_concurrent_streams(streams_max)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .max_pending_accept_reset_streams(64)
        .max_header_list_size(16 << 10)
        .max_frame_size((window / 4).clamp(FRAME_BYTES_MIN, FRAME_BYTES))
        // Bytes that one stream may have in flight; the rest waits at the sender.
        .initial_stream_window_size((window / 4).max(STREAM_WINDOW_MIN))
        .initial_connection_window_size(window);
    let service = ConnectionService { routes, tracked: tracked.clone(), security: connection.security().clone() };
    let served = http.serve_connection(TokioIo::new(connection), service);
    tokio::pin!(served);
    tokio::select! {
        ended = &mut served => {
            if let Err(error) = ended {
                tracing::debug!(%error, "a connection failed");
            }
            return;
        }
        () = tracked.evicted() => {}
    }
    // Skip GOAWAY if the connection never sent a request: it may not respond, and its slot is needed.
    if tracked.may_close_gracefully() {
        // After a graceful shutdown the client simply reconnects for its next request.
        served.as_mut().graceful_shutdown();
        drop(tokio::time::timeout(GOAWAY_TIMEOUT, served).await);
    }
}
