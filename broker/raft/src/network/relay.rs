//! Both ends of a relayed connection, which reaches a peer through a third node.
//!
//! ```text
//!   node ── hello with `relay_to` ──▶ relay ── connects ──▶ peer
//!        ◀───────── hello ──────────
//!        ◀═════ the bytes of a direct connection, with its own TLS handshake ═════▶
//! ```
//! Invariants: a relay connects only to the address of a node to which its own link is up, and never through another
//! relay. The peer authenticates the node, not the relay.

use std::{io, sync::Arc, time::Duration};

use busbar_env::{
    Net,
    net::{Listener, Stream},
};
use busbar_peer::{Frame, Hello, frame::Body};
use futures::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::Semaphore,
};

use super::{
    frames::{Incoming, PREAMBLE, write_frame},
    identity::Identity,
    links::Links,
};

/// Half of the peer port's slots, so that relayed connections never keep out links.
const CONNECTIONS_MAX: usize = 512;
/// The buffer of a relayed connection, in each direction.
const BUFFER_BYTES: usize = 32 << 10;
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A network whose connections go through one relay.
#[derive(Debug)]
pub(super) struct RelayedNet {
    /// Reaches the relay.
    pub(super) direct: Arc<dyn Net>,
    pub(super) relay_address: String,
    pub(super) identity: Arc<Identity>,
}

impl Net for RelayedNet {
    fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.direct.listen(address)
    }

    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
        let hello = Hello { relay_to: address.to_owned(), ..self.identity.hello_without_link() };
        let dialed = self.direct.dial(&self.relay_address);
        Box::pin(async move {
            let mut stream = dialed.await?;
            exchange_hellos(&mut stream, hello).await?;
            Ok(stream)
        })
    }
}

/// Starts a connection with `hello`, and returns the other node's hello.
pub(super) async fn exchange_hellos(stream: &mut Stream, hello: Hello) -> io::Result<Hello> {
    stream.write_all(PREAMBLE).await?;
    write_frame(stream, Frame { body: Some(Body::Hello(hello)), ..Frame::default() }).await?;
    // No later byte is lost in this buffer, because a peer port never sends first.
    match Incoming::untrusted(stream).next().await?.and_then(|frame| frame.body) {
        Some(Body::Hello(theirs)) => Ok(theirs),
        _ => Err(io::ErrorKind::ConnectionRefused.into()),
    }
}

/// Relays the connections of other nodes.
pub struct Relay {
    net: Arc<dyn Net>,
    slots: Semaphore,
}

impl Relay {
    /// `net` must add no TLS. `descriptors` is the number of connections that the limit of open files allows.
    pub fn new(net: Arc<dyn Net>, descriptors: usize) -> Self {
        Self { net, slots: Semaphore::new(descriptors.min(CONNECTIONS_MAX)) }
    }

    /// Connects to `address`, responds with `ours`, and copies bytes until either side closes.
    pub(super) async fn serve(
        &self,
        (read, mut write): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
        address: &str,
        ours: Hello,
        links: &Links,
    ) -> io::Result<()> {
        let peer = links.connected_at(address).ok_or_else(|| io::Error::other("no connected peer has the address"))?;
        let _slot = self.slots.try_acquire().map_err(|_| io::Error::other("too many connections are relayed"))?;

        let stream = tokio::time::timeout(links.connect_timeout(), self.net.dial(address)).await??;
        write_frame(&mut write, Frame { body: Some(Body::Hello(ours)), ..Frame::default() }).await?;

        let (from_peer, to_peer) = tokio::io::split(stream);
        // A machine that loses power closes no connection.
        let peer_lost = async {
            while links.is_up(peer) {
                tokio::time::sleep(LINK_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            ended = copy(read, to_peer) => ended,
            ended = copy(from_peer, write) => ended,
            () = peer_lost => Ok(()),
        }
    }
}

async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        to.write_all(&buffer).await?;
        to.flush().await?;
        buffer.clear();
    }
    Ok(())
}
