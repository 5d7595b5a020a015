//! The injected network, for listening and for connecting to other nodes. A connection is a bidirectional byte stream.
//! Protocols and deadlines are up to the callers.

use std::{
    fmt, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsFd as _,
    task::{Context, Poll, ready},
    time::Duration,
};

pub use busbar_storage::Pinned;
use futures::future::BoxFuture;
use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream, Interest},
    net::{TcpListener, TcpStream},
};

const BACKLOG: i32 = 1024;

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Sends pinned bytes without copying them, and returns how many. An error means that this call sent nothing.
    fn poll_splice(&mut self, _cx: &mut Context<'_>, _pinned: &mut Pinned) -> Poll<io::Result<usize>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }

    /// Makes writes wait while about `_bytes` are buffered and not yet sent, if the stream supports that.
    fn limit_unsent(&mut self, _bytes: u32) {}
}

impl ByteStream for DuplexStream {}

impl ByteStream for TcpStream {
    #[cfg(target_os = "linux")]
    fn limit_unsent(&mut self, bytes: u32) {
        if let Err(error) = socket2::SockRef::from(&*self).set_tcp_notsent_lowat(bytes) {
            tracing::debug!(%error, "can't set TCP_NOTSENT_LOWAT");
        }
    }

    fn poll_splice(&mut self, cx: &mut Context<'_>, pinned: &mut Pinned) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_write_ready(cx))?;
            match self.try_io(Interest::WRITABLE, || pinned.send(self.as_fd())) {
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                sent => return Poll::Ready(sent),
            }
        }
    }
}

/// An open connection.
pub type Stream = Box<dyn ByteStream>;

/// Stops writing, and discards input until the other side closes the connection or `timeout` passes. Closing a socket
/// with unread bytes would reset the connection, and the other side might not get the last response.
pub async fn close_after_response(mut stream: impl AsyncRead + AsyncWrite + Unpin, timeout: Duration) {
    let discard = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    drop(tokio::time::timeout(timeout, discard).await);
}

/// Implements `AsyncWrite`, with vectored writes, for a type that passes all writes to its field `stream`.
#[macro_export]
macro_rules! forward_writes {
    ($Type:ty) => {
        const _: () = {
            use std::{
                io::{IoSlice, Result},
                pin::Pin,
                task::{Context, Poll},
            };

            impl tokio::io::AsyncWrite for $Type {
                fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
                    Pin::new(&mut self.stream).poll_write(cx, bytes)
                }

                fn poll_write_vectored(
                    mut self: Pin<&mut Self>,
                    cx: &mut Context<'_>,
                    slices: &[IoSlice<'_>],
                ) -> Poll<Result<usize>> {
                    Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
                }

                fn is_write_vectored(&self) -> bool {
                    self.stream.is_write_vectored()
                }

                fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
                    Pin::new(&mut self.stream).poll_flush(cx)
                }

                fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
                    Pin::new(&mut self.stream).poll_shutdown(cx)
                }
            }
        };
    };
}
pub use forward_writes;

/// A network.
pub trait Net: Send + Sync + fmt::Debug {
    /// Listens on `host:port`; port 0 takes a free one.
    fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>>;
    /// Connects to `host:port`. Cancel safe: dropping the future closes the connection.
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>>;
}

/// A listening socket, closed on drop.
pub trait Listener: Send + Sync {
    /// The address that clients connect to.
    fn address(&self) -> io::Result<String>;
    /// Returns the next connection and its peer address, which logs and Kafka's members show. Cancel safe.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>>;
}

/// TCP.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

impl Net for Tcp {
    fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let resolved = std::net::ToSocketAddrs::to_socket_addrs(address)?.next();
        let resolved = resolved.ok_or_else(|| io::Error::other("the host name resolves to no address"))?;
        Ok(Box::new(bind(resolved)?))
    }

    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
        let address = address.to_owned();
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Stream)
        })
    }
}

/// `[::]` takes connections of both families, and stands for `0.0.0.0` in a kernel without IPv6.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let is_dual_stack = address.ip() == Ipv6Addr::UNSPECIFIED;
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP)) {
        Err(error) if is_dual_stack && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
            return bind((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        created => created?,
    };

    if is_dual_stack {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?; // a restarted node must not wait for its old connections to time out
    socket.set_nonblocking(true)?;

    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

impl Listener for TcpListener {
    fn address(&self) -> io::Result<String> {
        Ok(self.local_addr()?.to_string())
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        Box::pin(async {
            let (stream, mut peer) = Self::accept(self).await?;
            // An IPv4 client has the same address in logs and rules, whichever family the socket has.
            peer.set_ip(peer.ip().to_canonical());
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%peer, %error, "can't set TCP_NODELAY");
            }
            Ok((Box::new(stream) as Stream, peer.to_string()))
        })
    }
}
