//! The network through which a node reaches its peers: directly, or through the relay that [`super::router`] has
//! chosen. Links, calls and the gateway's tunnels all use it, so none of them deals with a partial partition.
//!
//! Invariant: when the route to an address changes, the connections on the old route fail instead of waiting.

use std::{
    collections::BTreeMap,
    fmt, io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use busbar_env::{
    Net,
    net::{ByteStream, Listener, Stream, forward_writes},
    util::when_woken::WhenWoken,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::{identity::Identity, relay::RelayedNet};

/// Adds the peer port's TLS to a network.
pub type Secure = Box<dyn Fn(Arc<dyn Net>) -> Arc<dyn Net> + Send + Sync>;

/// The route to each peer address.
pub struct Routes {
    pub(super) direct: Arc<dyn Net>,
    secure: Secure,
    by_address: Mutex<BTreeMap<String, Route>>,
}

#[derive(Default)]
struct Route {
    relayed: Option<Arc<dyn Net>>,
    closed: CancellationToken,
}

impl Routes {
    /// All routes start as direct ones.
    pub fn new(net: Arc<dyn Net>, secure: Secure) -> Self {
        Self { direct: secure(net), secure, by_address: Mutex::default() }
    }

    /// The number of peers that this node reaches through a relay.
    pub fn relayed_count(&self) -> usize {
        self.by_address.lock().values().filter(|route| route.relayed.is_some()).count()
    }

    /// The network that goes through the node at `relay_address`.
    pub(super) fn through(&self, relay_address: String, identity: Arc<Identity>) -> Arc<dyn Net> {
        (self.secure)(Arc::new(RelayedNet { direct: self.direct.clone(), relay_address, identity }))
    }

    /// Fails the connections to `address`. Later connections use `relayed`, or are direct if that is `None`.
    pub(super) fn replace(&self, address: &str, relayed: Option<Arc<dyn Net>>) {
        let old = self.by_address.lock().insert(address.to_owned(), Route { relayed, ..Route::default() });
        if let Some(old) = old {
            old.closed.cancel();
        }
    }
}

impl Net for Routes {
    fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.direct.listen(address)
    }

    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
        let mut routes = self.by_address.lock();
        let route = routes.entry(address.to_owned()).or_default();
        let closed = route.closed.clone();
        let dialed = route.relayed.as_ref().unwrap_or(&self.direct).dial(address);
        Box::pin(async move {
            let stream = closed.run_until_cancelled(dialed).await.ok_or_else(route_closed)??;
            Ok(Box::new(RoutedStream { stream, closed: WhenWoken::new(closed.cancelled_owned()) }) as Stream)
        })
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Routes").field(&self.direct).finish()
    }
}

/// A connection that fails with its route. Only reads fail, because each protocol reads while it writes.
struct RoutedStream {
    stream: Stream,
    closed: WhenWoken<WaitForCancellationFutureOwned>,
}

impl AsyncRead for RoutedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_read(cx, buffer) {
            Poll::Pending => Pin::new(&mut self.closed).poll(cx).map(|()| Err(route_closed())),
            ready => ready,
        }
    }
}

forward_writes!(RoutedStream);

impl ByteStream for RoutedStream {
    fn limit_unsent(&mut self, bytes: u32) {
        self.stream.limit_unsent(bytes);
    }
}

fn route_closed() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the route to the peer was lost or has changed")
}
