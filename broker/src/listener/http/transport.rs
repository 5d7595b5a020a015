//! Serves one HTTP/1.1 connection, within limits on the size of a request's head and on time.

use std::{convert::Infallible, time::Duration};

use axum::{Router, http::Request};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tower::ServiceExt as _;

use crate::listener::connection::preface::Connection;

/// The limit of a request line and its headers. A longer one gets the status 431.
pub(super) const HEAD_BYTES_MAX: usize = 16 << 10;
/// How long a connection may take to send the head of its next request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection of this age is closed after its current response. That also ends a client that does not read.
const AGE_MAX: Duration = Duration::from_secs(60);
/// How long that last response may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a connection until it closes, is evicted or is too old.
pub(super) async fn serve(connection: Connection, router: Router) {
    let (tracked, security) = (connection.tracked().clone(), connection.security().clone());
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(tracked.clone());
        request.extensions_mut().insert(security.clone());
        // A connection with a request in flight is not evicted as idle.
        let (in_flight, response) = (tracked.try_start_request(), router.clone().oneshot(request));
        tracked.record_request();
        async move {
            let response: Result<_, Infallible> = response.await;
            drop(in_flight);
            response
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    // Some probes shut down their side of the connection after the request.
    http.half_close(true);
    let served = http.serve_connection(TokioIo::new(connection), service);
    tokio::pin!(served);
    tokio::select! {
        ended = &mut served => {
            if let Err(error) = ended {
                tracing::debug!(%error, "an HTTP connection failed");
            }
        }
        () = tracked.evicted() => {}
        () = tokio::time::sleep(AGE_MAX) => {
            served.as_mut().graceful_shutdown();
            drop(tokio::time::timeout(CLOSE_TIMEOUT, served).await);
        }
    }
}
