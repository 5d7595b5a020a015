//! Serves one HTTP/1.1 connection, within limits on the size of a request's head and on time.

use std::{
    convert::Infallible,
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{Router, http::Request};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Sleep,
};
use tower::ServiceExt as _;

use crate::listener::connection::preface::Connection;

/// The limit of a request line and its headers. A longer one gets the status 431.
pub(super) const HEAD_BYTES_MAX: usize = 32 << 10;
/// How long a connection may take to send the head of its next request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that accepts no byte of a response for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an evicted connection may take for a request that it has just started.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a connection until it closes, is evicted or stops reading.
pub(super) async fn serve(connection: Connection, router: Router) {
    let (tracked, security) = (connection.tracked().clone(), connection.security().clone());
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(tracked.clone());
        request.extensions_mut().insert(security.clone());
        // A connection with a request in flight is not evicted as idle.
        let (in_flight, response) = (tracked.try_start_request(), router.clone().oneshot(request));
        tracked.record_request();
        async move {
            let Ok(response) = response.await;
            // The body owns the permit, so a stream counts until it ends.
            let holding = move |error| {
                let _ = &in_flight;
                error
            };
            Ok::<_, Infallible>(response.map(|body| body.map_err(holding)))
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    // Some probes shut down their side of the connection after the request.
    http.half_close(true);
    let served = http.serve_connection(TokioIo::new(WriteLimited { connection, blocked: None }), service);
    tokio::pin!(served);
    tokio::select! {
        ended = &mut served => {
            if let Err(error) = ended {
                tracing::debug!(%error, "an HTTP connection failed");
            }
        }
        () = tracked.evicted() => if !tracked.is_idle() {
            served.as_mut().graceful_shutdown();
            drop(tokio::time::timeout(CLOSE_TIMEOUT, served).await);
        }
    }
}

/// A connection whose writes fail after [`WRITE_TIMEOUT`] without progress.
struct WriteLimited {
    connection: Connection,
    blocked: Option<Pin<Box<Sleep>>>,
}

impl WriteLimited {
    fn limit<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Connection>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(written) = write(Pin::new(&mut self.connection), cx) {
            self.blocked = None;
            return Poll::Ready(written);
        }
        ready!(self.blocked.get_or_insert_with(|| Box::pin(tokio::time::sleep(WRITE_TIMEOUT))).as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client does not read")))
    }
}

impl AsyncRead for WriteLimited {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(cx, buffer)
    }
}

impl AsyncWrite for WriteLimited {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.limit(cx, |connection, cx| connection.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.limit(cx, |connection, cx| connection.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.limit(cx, |connection, cx| connection.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.limit(cx, |connection, cx| connection.poll_shutdown(cx))
    }
}
