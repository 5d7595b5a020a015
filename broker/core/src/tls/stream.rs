//! An encrypted connection, with reads and writes that are as large as those of a plain one.
//!
//! A write may leave bytes in rustls's buffer, so a writer must flush before it waits.

use std::{
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use busbar_proto::tls::unix_time;
use bytes::{Buf as _, BytesMut};
use rustls::pki_types::UnixTime;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{Port, Tls, credentials::Credentials};
use crate::env::net::{ByteStream, Stream, forward_writes};

/// The size of a read while a connection is busy.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// The most encrypted bytes that wait for the socket, and so the size of a write. A stalled client holds that many.
const CLIENT_WRITE_BYTES: usize = 128 << 10;
const PEER_WRITE_BYTES: usize = 512 << 10;

/// A connection after its handshake. Once a reload has removed the other side's CA, every read, write and flush
/// fails. A reload also wakes the connection's task, so a silent client can't keep a response open.
pub(super) struct EncryptedStream {
    stream: TlsStream<ReadAhead>,
    tls: Arc<Tls>,
    port: Port,
    /// The generation of the credentials against which the other side was last verified.
    generation: u64,
    /// Resolves when a reload replaces that generation.
    replaced: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The waker that is registered with `replaced`.
    waker: Option<Waker>,
    established_at: UnixTime,
}

impl EncryptedStream {
    pub(super) fn new(mut stream: TlsStream<ReadAhead>, tls: Arc<Tls>, port: Port, credentials: &Credentials) -> Self {
        let limit = Some(if port == Port::Peer { PEER_WRITE_BYTES } else { CLIENT_WRITE_BYTES });
        match &mut stream {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(limit),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(limit),
        }
        Self {
            stream,
            established_at: unix_time(tls.clock.unix_ms()),
            tls,
            port,
            generation: credentials.generation,
            replaced: Box::pin(credentials.replaced.clone().cancelled_owned()),
            waker: None,
        }
    }

    /// Fails if the other side's CA was removed, and has the next reload wake the calling task.
    fn require_trust(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.generation < self.tls.generation() {
            self.verify_again()?;
        }

        // Polling takes a lock that all connections share, so a task registers only once.
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
            if self.replaced.as_mut().poll(cx).is_ready() {
                // A reload came after the check above, so have the task check again.
                cx.waker().wake_by_ref();
            }
        }
        Ok(())
    }

    /// Verifies the other side as of the handshake, so that a reload does not end a connection only for its age.
    #[cold]
    fn verify_again(&mut self) -> io::Result<()> {
        let credentials = self.tls.current();
        let at = self.established_at;
        if let Some([leaf, chain @ ..]) = self.stream.get_ref().1.peer_certificates() {
            let is_trusted = match self.port {
                Port::Peer => {
                    credentials.peers.iter().any(|peers| peers.verifier.verify_both_roles(leaf, chain, at).is_ok())
                }
                // All listeners trust the same CAs.
                Port::Client | Port::Http | Port::Kafka => {
                    credentials.clients.iter().any(|side| side.verifier.verify_client_cert(leaf, chain, at).is_ok())
                }
            };
            if !is_trusted {
                return Err(io::Error::other("the CA of its certificate is no longer trusted"));
            }
        }

        self.generation = credentials.generation;
        self.replaced.set(credentials.replaced.clone().cancelled_owned());
        self.waker = None;
        Ok(())
    }
}

impl AsyncRead for EncryptedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.require_trust(cx)?;
        match ready!(Pin::new(&mut self.stream).poll_read(cx, buffer)) {
            // Few programs send TLS's closing alert. Every protocol here detects a truncated message by its length.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => Poll::Ready(read),
        }
    }
}

impl AsyncWrite for EncryptedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.require_trust(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.require_trust(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.require_trust(cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl ByteStream for EncryptedStream {
    fn limit_unsent(&mut self, bytes: u32) {
        if let TlsStream::Client(stream) = &mut self.stream {
            stream.get_mut().1.set_buffer_limit(Some(bytes as usize));
        }
        self.stream.get_mut().0.stream.limit_unsent(bytes);
    }
}

/// Reads ahead of rustls, which would make a system call for every 4 KiB. An idle connection has no buffer.
pub(super) struct ReadAhead {
    stream: Stream,
    buffer: BytesMut,
    /// Whether a read has filled the caller's buffer since the socket was last empty.
    is_busy: bool,
}

impl ReadAhead {
    /// Wraps `stream`. Reads first return `read`, the bytes that were already taken from the stream.
    pub(super) fn new(read: &[u8], stream: Stream) -> Self {
        Self { stream, buffer: read.into(), is_busy: false }
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, buffer, is_busy } = self.get_mut();
        if buffer.is_empty() {
            if !*is_busy {
                ready!(Pin::new(stream).poll_read(cx, out))?;
                *is_busy = out.remaining() == 0;
                return Poll::Ready(Ok(()));
            }

            buffer.reserve(READ_AHEAD_BYTES);
            let read = pin!(stream.read_buf(buffer)).poll(cx)?;
            if read.is_pending() {
                *buffer = BytesMut::new();
                *is_busy = false;
                return Poll::Pending;
            }
        }

        let bytes = buffer.len().min(out.remaining());
        out.put_slice(&buffer[..bytes]);
        buffer.advance(bytes);
        Poll::Ready(Ok(()))
    }
}

forward_writes!(ReadAhead);
