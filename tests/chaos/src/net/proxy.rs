//! A TCP proxy: accepts connections, identifies their source, and forwards bytes subject to the current link faults.
//!
//! Bytes that are held back are not lost, because TCP would retransmit them until the connection closes. They arrive
//! when the fault is healed, unless one side has closed by then.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    task::JoinSet,
    time::sleep,
};

use super::{Endpoint, LinkFault, LinkFaults, PortKind, origin};

/// The most bytes forwarded at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// Delay after a failed accept, for example when too many files are open.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The proxy in front of one port of one node.
pub(super) struct Proxy {
    pub(super) owner: Endpoint,
    pub(super) port_kind: PortKind,
    pub(super) inner: String,
    pub(super) faults: watch::Receiver<LinkFaults>,
}

impl Proxy {
    /// Runs until the future is dropped, which also closes all its connections.
    pub(super) async fn run(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        let owner = self.owner;
                        let port_kind = self.port_kind.clone();
                        let inner = self.inner.clone();
                        let faults = self.faults.clone();
                        connections.spawn(connect(stream, owner, port_kind, inner, faults));
                    }
                    Err(_) => sleep(ACCEPT_BACKOFF).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }
}

/// Forwards one connection until a side closes it or the link is cut. On an error, the other side sees a close.
async fn connect(
    outer: TcpStream,
    owner: Endpoint,
    port_kind: PortKind,
    inner: String,
    faults: watch::Receiver<LinkFaults>,
) -> io::Result<()> {
    let from = match port_kind {
        PortKind::Clients => Endpoint::Clients,
        PortKind::Peers(nodes) => {
            let theirs = outer.peer_addr()?.port();
            let ours = outer.local_addr()?.port();
            let found = tokio::task::spawn_blocking(move || origin::find(theirs, ours, &nodes)).await;
            // No node owns the socket: the process has exited.
            let Some(node) = found.map_err(io::Error::other)? else { return Ok(()) };
            Endpoint::Node(node)
        }
    };
    let mut until_cut = faults.clone();
    let until_cut = until_cut.wait_for(|faults| faults.is_cut(from, owner));
    let forwarded = async {
        let inner = TcpStream::connect(inner).await?;
        outer.set_nodelay(true)?;
        inner.set_nodelay(true)?;
        let (outer_read, outer_write) = outer.into_split();
        let (inner_read, inner_write) = inner.into_split();
        tokio::try_join!(
            forward(outer_read, inner_write, (from, owner), faults.clone()),
            forward(inner_read, outer_write, (owner, from), faults.clone()),
        )
        .map(drop)
    };
    tokio::select! {
        biased;
        _ = until_cut => Ok(()),
        forwarded = forwarded => forwarded,
    }
}

/// Forwards bytes in one direction until the sender closes.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    (sender, receiver): (Endpoint, Endpoint),
    mut faults: watch::Receiver<LinkFaults>,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let fault = faults.borrow_and_update().fault(sender, receiver);
        let (bytes_max, pause) = match fault {
            // Hold the bytes back. After a cut, `connect` closes the whole connection.
            Some(LinkFault::Silent | LinkFault::Cut) => {
                faults.changed().await.map_err(io::Error::other)?;
                continue;
            }
            Some(LinkFault::Slow(bytes, pause)) => (bytes.min(CHUNK_BYTES), Some(pause)),
            None => (CHUNK_BYTES, None),
        };
        let count = tokio::select! {
            biased;
            changed = faults.changed() => {
                changed.map_err(io::Error::other)?;
                continue;
            }
            count = from.read(&mut buffer[..bytes_max]) => count?,
        };
        if count == 0 {
            return to.shutdown().await;
        }
        if let Some(pause) = pause {
            sleep(pause).await;
        }
        to.write_all(&buffer[..count]).await?;
    }
}
