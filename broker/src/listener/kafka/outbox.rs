//! Sends a connection's responses in the order of their requests.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use busbar_kafka::Chunks;
use bytes::Buf as _;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use crate::listener::connection::tracker::{PoolKind, Reservation, TrackedConnection};

/// The most pieces in one write.
const SLICES_MAX: usize = 256;

/// The writing side of a connection.
pub(super) struct Outbox<W> {
    stream: W,
    /// Encoded responses that the socket has not taken yet.
    unsent: Chunks,
    reservation: Reservation,
    /// Whether TLS may hold back the end of a write.
    needs_flush: bool,
}

impl<W: AsyncWrite + Unpin> Outbox<W> {
    pub(super) fn new(stream: W, tracked: &Arc<TrackedConnection>) -> Self {
        Self { stream, unsent: Chunks::new(), reservation: tracked.reserve(PoolKind::Untaken, 0), needs_flush: false }
    }

    /// Queues an encoded response.
    pub(super) fn push(&mut self, response: Chunks) {
        self.reservation.grow(response.len());
        self.unsent.extend(response);
    }

    /// Sends all responses. Cancel safe.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_write(cx)).await
    }

    /// Tells the client that no more responses follow.
    pub(super) async fn shutdown(&mut self) -> io::Result<()> {
        self.stream.shutdown().await
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = self.unsent.chunks_vectored(&mut slices);
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..count]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.advance(written);
            self.reservation.shrink(written);
            self.needs_flush = true;
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}
