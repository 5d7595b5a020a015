//! One client's HTTP/2 connection, from its greeting to its end: what it may have open, how long it may be silent, and how
//! it goes when its place is needed.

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
    bodies::{Arriving, Leaving},
    publish_decoder::RawBody,
};
use crate::{
    env::Tasks,
    listener::connection::{accept::Connection, tracker::TrackedConnection},
};

/// A client that did not answer for so long, though it was asked, is gone.
const SILENCE: Duration = Duration::from_secs(5);
/// Bytes of a frame; of a smaller window, a quarter.
const FRAME_BYTES: u32 = 256 << 10;
const FRAME_BYTES_MIN: u32 = 16 << 10;
/// HTTP/2's own.
const STREAM_WINDOW_MIN: u32 = 65_535;
/// From the begin of a message to its end. The largest may take it at 5 Mbit/s.
const MESSAGE_WAIT: Duration = Duration::from_secs(30);
/// A client that is told to go has so long to hear it.
const FAREWELL: Duration = Duration::from_secs(1);
/// The call whose messages this crate reads itself.
const PUBLISH: &str = "/busbar.v1.Broker/Publish";
/// Calls whose messages come when the client has something to say; all others begin with one.
const STREAMS: [&str; 3] = [PUBLISH, "/busbar.v1.Broker/Subscribe", "/busbar.v1.Groups/Member"];

/// HTTP/2's own tasks are tasks like any other.
#[derive(Clone)]
struct Spawn(Tasks);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Spawn {
    fn execute(&self, future: F) {
        self.0.spawn("request", async move { drop(future.await) });
    }
}

/// Hands a guest's requests to the services.
struct Desk {
    routes: Routes,
    tracked: Arc<TrackedConnection>,
}

impl Service<Request<Incoming>> for Desk {
    type Response = Response<Leaving>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Leaving>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let tracked = self.tracked.clone();
        let Some(visit) = tracked.visit() else {
            let message = "this node has as many requests under way as it can hold";
            let refusal = Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1));
            let refused = Leaving::of(refusal.to_status().into_http::<Body>(), tracked, None);
            return Box::pin(std::future::ready(Ok(refused)));
        };
        let (mut head, body) = request.into_parts();
        let is_stream = STREAMS.contains(&head.uri.path());
        let body = Arriving::new(body, tracked.clone(), !is_stream, MESSAGE_WAIT);
        let body = if head.uri.path() == PUBLISH {
            head.extensions.insert(RawBody::new(body));
            Body::empty()
        } else {
            Body::new(body)
        };
        head.extensions.insert(tracked.clone());
        let answered = self.routes.clone().oneshot(Request::from_parts(head, body));
        Box::pin(async move { Ok(Leaving::of(answered.await?, tracked, Some(visit))) })
    }
}

/// Serves a connection until it ends or has to go.
pub(crate) async fn serve(connection: Connection, routes: Routes, streams_max: u32, tasks: Tasks) {
    let tracked = connection.tracked().clone();
    let window = tracked.grant_window();
    let mut http = http2::Builder::new(Spawn(tasks));
    http.timer(TokioTimer::new())
        .max_concurrent_streams(streams_max)
        .keep_alive_interval(SILENCE)
        .keep_alive_timeout(SILENCE)
        .max_pending_accept_reset_streams(64)
        .max_header_list_size(16 << 10)
        .max_frame_size((window / 4).clamp(FRAME_BYTES_MIN, FRAME_BYTES))
        // What one stream may have on its way here; more waits at the sender.
        .initial_stream_window_size((window / 4).max(STREAM_WINDOW_MIN))
        .initial_connection_window_size(window);
    let served = http.serve_connection(TokioIo::new(connection), Desk { routes, tracked: tracked.clone() });
    tokio::pin!(served);
    tokio::select! {
        ended = &mut served => {
            if let Err(error) = ended {
                tracing::debug!(%error, "a connection broke");
            }
            return;
        }
        () = tracked.evicted() => {}
    }
    // Of whoever has never asked for anything, nobody knows whether it would answer to a farewell; others wait for its place.
    if tracked.may_say_farewell() {
        // In order, so that the client just connects again when it has something to ask.
        served.as_mut().graceful_shutdown();
        drop(tokio::time::timeout(FAREWELL, served).await);
    }
}
