//! Serves one HTTP/1.1 connection, within limits on the size of a request's head and on time.

use std::{convert::Infallible, time::Duration};

use axum::{
    Router,
    http::{Request, StatusCode},
    response::IntoResponse as _,
};
use busbar_env::{net::close_after_response, util::when_woken::WhenWoken};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tower::ServiceExt as _;

use super::socket::Socket;
use crate::connection::preface::Connection;

/// The limit of a request line and its headers. A longer one gets the status 431.
pub(super) const HEAD_BYTES_MAX: usize = 32 << 10;
/// hyper's default. Stating it would make hyper allocate for each request.
const HEADERS_MAX: usize = 100;
/// How long a connection may take to send the head of its first request.
const FIRST_HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an evicted connection may take for a request that it has just started.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client may go on sending after the last response, such as the body of a refused request.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
const ABANDONED: &str = "the pull was cancelled, because the client has closed its side of the connection\n";

/// Serves a connection until it closes, is evicted or stops reading. `router_of` gets each request's path.
/// After a response, the head of the next request must arrive within `idle_timeout`.
pub(super) async fn serve(connection: Connection, idle_timeout: Duration, router_of: &(dyn Fn(&str) -> Router + Sync)) {
    let tracked = connection.tracked().clone();
    let security = connection.security().clone();
    let socket = &Socket::new(connection);

    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(tracked.clone());
        request.extensions_mut().insert(security.clone());
        let router = router_of(request.uri().path());
        let is_watched = ends_with_its_client(request.uri().path());

        // A connection with a request in flight is not evicted as idle.
        let in_flight = tracked.try_start_request();
        let responding = socket.start_response();
        let response = router.oneshot(request);
        tracked.record_activity();
        async move {
            let response = tokio::select! {
                biased;
                () = socket.closed(), if is_watched => (StatusCode::BAD_REQUEST, ABANDONED).into_response(),
                response = response => response.into_response(),
            };

            // A streamed response must count as in flight until it ends. This closure changes no error: it only
            // makes the body own the permit.
            let hold_permit = move |error| {
                let _ = (&in_flight, &responding);
                error
            };
            Ok::<_, Infallible>(response.map(|body| body.map_err(hold_permit)))
        }
    });

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(idle_timeout).max_buf_size(HEAD_BYTES_MAX);
    // Some probes shut down their side of the connection after the request.
    http.half_close(true);

    let served = http.serve_connection(TokioIo::new(socket), service);
    tokio::pin!(served);
    // hyper has one timeout for all heads, but a client that has never sent a request must not stay that long.
    let no_first_request = async {
        tokio::time::sleep(FIRST_HEAD_TIMEOUT).await;
        if tracked.has_sent_message() {
            std::future::pending::<()>().await;
        }
    };
    // Each request wakes the task several times, and each poll of the eviction takes a lock.
    tokio::select! {
        () = WhenWoken::new(no_first_request) => return tracing::debug!("an HTTP connection sent no request"),
        ended = &mut served => match ended {
            // A request that can't be parsed has got a response, too.
            Err(error) if !error.is_parse() => return tracing::debug!(%error, "an HTTP connection failed"),
            _ => {}
        },
        () = WhenWoken::new(tracked.evicted()) => {
            if !tracked.is_idle() {
                served.as_mut().graceful_shutdown();
                drop(tokio::time::timeout(CLOSE_TIMEOUT, served).await);
            }
            return;
        }
    }

    // Closing with unread input would reset the connection, and the client could lose the last response.
    tokio::select! {
        () = close_after_response(socket, LINGER_TIMEOUT) => {}
        () = tracked.evicted() => {}
    }
}

/// The whole response to a request whose head is too long, with a problem document like those of the gateway.
pub(super) fn long_head_response() -> Bytes {
    let title = "Request Header Fields Too Large";
    let detail = format!(
        "the request line and the headers have more than {} KiB, or there are more than {HEADERS_MAX} headers; send a \
         record's large headers in its JSON",
        HEAD_BYTES_MAX >> 10
    );
    let problem = serde_json::json!({
        "type": "urn:busbar:error:INVALID_ARGUMENT", "title": title, "status": 431, "detail": detail,
        "reason": "INVALID_ARGUMENT", "retryable": false, "side_effects": "none",
    });

    let body = format!("{problem}\n");
    let headers = format!("content-type: application/problem+json\r\ncontent-length: {}", body.len());
    format!("HTTP/1.1 431 {title}\r\nconnection: close\r\n{headers}\r\n\r\n{body}").into()
}

/// Whether the request is a pull for a group, which is cancelled when the client closes its side. Otherwise the pull
/// would lease records to a client that has given up. All other requests run to their end, so that no change is left
/// half done, and a client may shut down its side while it waits.
fn ends_with_its_client(path: &str) -> bool {
    path.strip_prefix("/v1/groups/").is_some_and(|rest| rest.ends_with("/pull"))
}
