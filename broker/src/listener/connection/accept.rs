//! The accept loop: enforces the connection limit, detects the protocol from the preface within a deadline, and logs
//! connections that speak another protocol. Only connections with a known protocol are passed on.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use super::tracker::{ConnectionPermit, ConnectionTracker, TrackedConnection};
use crate::{
    env::{
        Net, Tasks,
        net::{Listener, Stream},
    },
    raft::network::frames::PREAMBLE,
    telemetry::LogRateLimiter,
};

/// A connection must send its preface within this time.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 connection preface.
const HTTP2: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The first bytes of a TLS handshake record.
const TLS: &[u8; 2] = &[0x16, 0x03];
/// Delay after a failed accept. The usual cause is a lack of file descriptors, and other tasks need time to close some.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Listens on an address. The error names the address and suggests a fix.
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

/// The protocol that a connection's preface announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// HTTP/2, and therefore gRPC. Reads from the connection return the preface first.
    Http2,
    /// The frame protocol between nodes. The preface has been consumed.
    Frames,
}

/// An accepted connection. Dropping it frees its slot.
pub(crate) struct Connection {
    /// Bytes consumed by protocol detection that reads still have to return.
    preface: &'static [u8],
    stream: Stream,
    permit: ConnectionPermit,
}

impl Connection {
    /// The connection's accounting handle.
    pub(crate) fn tracked(&self) -> &Arc<TrackedConnection> {
        self.permit.tracked()
    }
}

/// Accepts connections as long as the node runs. Each connection with a valid preface is served in its own task.
pub(crate) fn serve<F: Future<Output = ()> + Send + 'static>(
    listener: Box<dyn Listener>,
    tracker: Arc<ConnectionTracker>,
    tasks: &Tasks,
    handler: impl Fn(Connection, Protocol) -> F + Clone + Send + Sync + 'static,
) {
    let rejections = Arc::new(RejectionLog::default());
    serve_streams(listener, tracker.clone(), tasks, move |stream, permit| {
        let (handler, rejections, tracker) = (handler.clone(), rejections.clone(), tracker.clone());
        async move {
            let tracked = permit.tracked().clone();
            let detected = tokio::select! {
                detected = tokio::time::timeout(PREFACE_TIMEOUT, detect_protocol(stream, permit)) => detected,
                () = tracked.evicted() => return,
            };
            match detected {
                Ok(Ok((connection, protocol))) => handler(connection, protocol).await,
                Ok(Err(reason)) => rejections.log(&reason, tracked.peer(), tracker.clock().now()),
                Err(_) => tracing::debug!(peer = %tracked.peer(), "closing a connection that sent no preface in time"),
            }
        }
    });
}

/// Like [`serve`], for a port with one protocol: each connection that gets a slot is passed on at once.
pub(crate) fn serve_streams<F: Future<Output = ()> + Send + 'static>(
    mut listener: Box<dyn Listener>,
    tracker: Arc<ConnectionTracker>,
    tasks: &Tasks,
    handler: impl Fn(Stream, ConnectionPermit) -> F + Send + 'static,
) {
    let inner = tasks.clone();
    tasks.spawn("accept", async move {
        let (failed, full) = (LogRateLimiter::default(), LogRateLimiter::default());
        loop {
            let (stream, peer) = match listener.accept().await {
                Ok(pair) => pair,
                Err(error) => {
                    if let Some(times) = failed.note(tracker.clock().now()) {
                        tracing::warn!(%error, times, "can't accept connections");
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let Some(permit) = tracker.admit(&peer).await else {
                if let Some(times) = full.note(tracker.clock().now()) {
                    let port = listener.address().unwrap_or_default();
                    let cause = "all slots are busy (limits.connections_max, if this is the client port)";
                    tracing::warn!(%peer, port, times, "closing connections: {cause}");
                }
                continue;
            };
            inner.spawn("connection", handler(stream, permit));
        }
    });
}

/// Rate limiters for logging rejected connections, since anyone can open any number of them.
#[derive(Default)]
struct RejectionLog {
    tls: LogRateLimiter,
    unknown_protocol: LogRateLimiter,
}

impl RejectionLog {
    fn log(&self, reason: &RejectReason, peer: &str, now: Instant) {
        match reason {
            RejectReason::Io(error) => tracing::debug!(%peer, %error, "a connection failed before its preface"),
            RejectReason::Tls => {
                if let Some(times) = self.tls.note(now) {
                    let advice = "this port speaks plain HTTP/2; use http:// without TLS";
                    tracing::warn!(%peer, times, "closing TLS connections: {advice}");
                }
            }
            RejectReason::UnknownProtocol => {
                if let Some(times) = self.unknown_protocol.note(now) {
                    let advice = "check that they use the right port";
                    tracing::warn!(%peer, times, "closing connections that do not speak HTTP/2: {advice}");
                }
            }
        }
    }
}

/// Why a connection is rejected.
enum RejectReason {
    Io(io::Error),
    Tls,
    UnknownProtocol,
}

impl From<io::Error> for RejectReason {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Reads until the protocol is known, and never past the end of the preface.
async fn detect_protocol(mut stream: Stream, permit: ConnectionPermit) -> Result<(Connection, Protocol), RejectReason> {
    let mut bytes = [0; HTTP2.len()];
    let mut read = 0;
    loop {
        // Stop at the end of the shorter preface until it is ruled out: the bytes after it belong to the protocol.
        let until = if bytes[..read].starts_with(&HTTP2[..PREAMBLE.len()]) { HTTP2.len() } else { PREAMBLE.len() };
        match stream.read(&mut bytes[read..until]).await? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            more => read += more,
        }
        let received = &bytes[..read];
        if received == PREAMBLE {
            return Ok((Connection { preface: &[], stream, permit }, Protocol::Frames));
        }
        if received == HTTP2 {
            return Ok((Connection { preface: HTTP2, stream, permit }, Protocol::Http2));
        }
        if received.starts_with(TLS) {
            return Err(RejectReason::Tls);
        }
        if !HTTP2.starts_with(received) && !PREAMBLE.starts_with(received) {
            return Err(RejectReason::UnknownProtocol);
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.preface.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let (now, later) = self.preface.split_at(self.preface.len().min(buffer.remaining()));
        buffer.put_slice(now);
        self.preface = later;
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
