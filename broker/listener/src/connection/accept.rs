//! The accept loop: enforces the connection limit, and gives each connection a task and a deadline for its handshake
//! and preface. Only connections that their port accepts are passed on.
//!
//! The *preface* is a connection's first bytes, which tell its protocol. When slots run short, the tracker evicts
//! connections. An eviction is only a signal: the slot is freed when the connection's task drops its permit.

use std::{io, sync::Arc, time::Duration};

use busbar_broker::{
    telemetry::LogRateLimiter,
    tls::{ConnectionSecurity, Port, Tls},
};
use busbar_env::{
    Net, Tasks,
    net::{Listener, Stream},
};
use futures::future::BoxFuture;

use super::{
    preface::{self, Connection, Protocol, RejectionLog},
    tracker::{ConnectionPermit, ConnectionTracker},
};

/// A connection must complete its TLS handshake, if any, and send its preface within this time.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed accept. The usual cause is a lack of file descriptors, and other tasks need time to close some.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

type Handler = Arc<dyn Fn(Connection, Protocol) -> BoxFuture<'static, ()> + Send + Sync>;

/// A bound port for clients.
pub struct ClientPort {
    /// The bound socket.
    pub socket: Box<dyn Listener>,
    /// The named listener that the port belongs to; `None` for the default one.
    pub listener: Option<Arc<str>>,
}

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

/// Accepts connections as long as the node runs. Each connection with a valid preface is served in its own task.
pub(crate) fn serve<F: Future<Output = ()> + Send + 'static>(
    socket: Box<dyn Listener>,
    port: (Port, Option<Arc<str>>, Arc<Tls>),
    tracker: Arc<ConnectionTracker>,
    tasks: &Tasks,
    handler: impl Fn(Connection, Protocol) -> F + Send + Sync + 'static,
) {
    let handler: Handler = Arc::new(move |connection, protocol| Box::pin(handler(connection, protocol)));
    serve_boxed(socket, port, tracker, tasks, handler);
}

/// Not generic, so that all ports share one copy of the handshakes and refusals.
fn serve_boxed(
    socket: Box<dyn Listener>,
    (port, listener, tls): (Port, Option<Arc<str>>, Arc<Tls>),
    tracker: Arc<ConnectionTracker>,
    tasks: &Tasks,
    handler: Handler,
) {
    let rejections = Arc::new(RejectionLog::default());
    serve_streams(socket, tracker.clone(), tasks, move |stream, permit| {
        let handler = handler.clone();
        let rejections = rejections.clone();
        let tracker = tracker.clone();
        let tls = tls.clone();
        let security = ConnectionSecurity { listener: listener.clone(), ..ConnectionSecurity::default() };
        async move {
            let tracked = permit.tracked().clone();
            let opening = preface::open(Connection::new(stream, security, permit), &tls, port);
            let opened = tokio::select! {
                opened = tokio::time::timeout(PREFACE_TIMEOUT, opening) => opened,
                () = tracked.evicted() => return,
            };

            match opened {
                Ok(Ok((connection, protocol))) => handler(connection, protocol).await,
                Ok(Err(rejection)) => rejections.log(&rejection, port, tracked.peer(), tracker.clock().now()),
                Err(_) => tracing::debug!(peer = %tracked.peer(), "closing a connection that sent no preface in time"),
            }
        }
    });
}

/// Passes on each connection that gets a slot.
fn serve_streams<F: Future<Output = ()> + Send + 'static>(
    mut listener: Box<dyn Listener>,
    tracker: Arc<ConnectionTracker>,
    tasks: &Tasks,
    handler: impl Fn(Stream, ConnectionPermit) -> F + Send + 'static,
) {
    let inner = tasks.clone();
    tasks.spawn("accept", async move {
        let failed = LogRateLimiter::default();
        let full = LogRateLimiter::default();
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
