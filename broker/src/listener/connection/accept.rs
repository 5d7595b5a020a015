//! Accepting connections: a cap on how many are open, a deadline for their greeting, no delay on small writes, and a plain
//! word in the log for those who speak something else. Whoever got through has said what it speaks.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use super::tracker::{ConnectionTracker, Place, TrackedConnection};
use crate::{
    env::{
        Net, Tasks,
        net::{Listener, Stream},
    },
    raft::network::frames::PREAMBLE,
    telemetry::LogRateLimiter,
};

/// A connection must have said what it speaks within this time.
const GREETING_WAIT: Duration = Duration::from_secs(10);
/// What HTTP/2 begins with.
const HTTP2: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// A TLS handshake's record.
const TLS: &[u8; 2] = &[0x16, 0x03];
/// Out of file descriptors, mostly: the others need time to close some.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// Listens on an address; the error names it and what to do.
pub fn bind(net: &dyn Net, address: &str, what: &str) -> io::Result<Box<dyn Listener>> {
    net.listen(address).map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::AddrInUse => "another process has it: stop that one or choose another port",
            io::ErrorKind::PermissionDenied => "ports below 1024 need privileges: choose a higher one",
            _ => "check the address",
        };
        io::Error::new(error.kind(), format!("can't listen on {address} for {what}: {error}; {hint}"))
    })
}

/// What a connection has said that it speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// HTTP/2, and so gRPC. Its greeting is still to be read.
    Http2,
    /// The frames of another node. Its greeting is behind it.
    Frames,
}

/// An accepted connection; its place is free when it is dropped.
pub(crate) struct Connection {
    /// What was read to see what it speaks, and nobody has read since.
    greeting: &'static [u8],
    stream: Stream,
    place: Place,
}

impl Connection {
    /// Whose it is.
    pub(crate) fn tracked(&self) -> &Arc<TrackedConnection> {
        self.place.tracked()
    }
}

/// Accepts connections for as long as the node runs and hands those on that have greeted, each in a task of its own.
pub(crate) fn each<F: Future<Output = ()> + Send + 'static>(
    mut listener: Box<dyn Listener>,
    tracker: Arc<ConnectionTracker>,
    tasks: &Tasks,
    serve: impl Fn(Connection, Protocol) -> F + Clone + Send + Sync + 'static,
) {
    let inner = tasks.clone();
    tasks.spawn("room for guests", tracker.clone().keep_room());
    tasks.spawn("accept", async move {
        let notices = Arc::new(Notices::default());
        loop {
            let (stream, peer) = match listener.accept().await {
                Ok(pair) => pair,
                Err(error) => {
                    if let Some(times) = notices.failed.note(tracker.clock().now()) {
                        tracing::warn!(%error, times, "can't accept connections");
                    }
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                    continue;
                }
            };
            let Some(place) = tracker.admit(&peer).await else {
                if let Some(times) = notices.full.note(tracker.clock().now()) {
                    tracing::warn!(%peer, times, "closing connections: all limits.connections_max are at work");
                }
                continue;
            };
            let (serve, notices, tracker) = (serve.clone(), notices.clone(), tracker.clone());
            inner.spawn("connection", async move {
                let tracked = place.tracked().clone();
                let greeted = tokio::select! {
                    greeted = tokio::time::timeout(GREETING_WAIT, greet(stream, place)) => greeted,
                    () = tracked.evicted() => return,
                };
                match greeted {
                    Ok(Ok((connection, protocol))) => serve(connection, protocol).await,
                    Ok(Err(unfit)) => notices.tell(&unfit, &peer, tracker.clock().now()),
                    Err(_) => tracing::debug!(%peer, "closing a connection that did not greet in time"),
                }
            });
        }
    });
}

/// What is told of connections that are not served: anybody can make as many as he likes.
#[derive(Default)]
struct Notices {
    failed: LogRateLimiter,
    full: LogRateLimiter,
    tls: LogRateLimiter,
    strange: LogRateLimiter,
}

impl Notices {
    fn tell(&self, unfit: &Unfit, peer: &str, now: Instant) {
        match unfit {
            Unfit::Broken(error) => tracing::debug!(%peer, %error, "a connection broke before its greeting"),
            Unfit::Tls => {
                if let Some(times) = self.tls.note(now) {
                    let advice = "this port speaks plain HTTP/2; use http:// without TLS";
                    tracing::warn!(%peer, times, "closing TLS connections: {advice}");
                }
            }
            Unfit::Strange => {
                if let Some(times) = self.strange.note(now) {
                    tracing::warn!(%peer, times, "closing connections that do not speak HTTP/2: are they meant for this port?");
                }
            }
        }
    }
}

/// Why a connection is not served.
enum Unfit {
    Broken(io::Error),
    Tls,
    Strange,
}

impl From<io::Error> for Unfit {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// Reads until it is clear what a connection speaks; no byte more of HTTP/2 than its greeting.
async fn greet(mut stream: Stream, place: Place) -> Result<(Connection, Protocol), Unfit> {
    let mut bytes = [0; HTTP2.len()];
    let mut read = 0;
    loop {
        // Never beyond the shorter greeting before it is excluded: what follows it is for others.
        let until = if bytes[..read].starts_with(&HTTP2[..PREAMBLE.len()]) { HTTP2.len() } else { PREAMBLE.len() };
        match stream.read(&mut bytes[read..until]).await? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            more => read += more,
        }
        let said = &bytes[..read];
        if said == PREAMBLE {
            return Ok((Connection { greeting: &[], stream, place }, Protocol::Frames));
        }
        if said == HTTP2 {
            return Ok((Connection { greeting: HTTP2, stream, place }, Protocol::Http2));
        }
        if said.starts_with(TLS) {
            return Err(Unfit::Tls);
        }
        if !HTTP2.starts_with(said) && !PREAMBLE.starts_with(said) {
            return Err(Unfit::Strange);
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.greeting.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let (now, later) = self.greeting.split_at(self.greeting.len().min(buffer.remaining()));
        buffer.put_slice(now);
        self.greeting = later;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
