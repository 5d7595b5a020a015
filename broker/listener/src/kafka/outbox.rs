//! Sends a connection's responses in the order of their requests. Responses that are ready together leave in one write.
//! The outbox has no task: the connection drives it while it waits for something else.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use busbar_broker::service::Broker;
use busbar_kafka::Chunks;
use bytes::Buf as _;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use super::produce::PendingProduce;
use crate::connection::tracker::{PoolKind, RequestPermit, Reservation, TrackedConnection};

/// The most pieces in one write.
const SLICES_MAX: usize = 256;
/// After a write of about this size, other tasks run. Copying a whole large response would delay publishes.
const WRITE_BYTES: usize = 256 << 10;
/// A connection is not read while its pending and unsent responses take this much memory.
const BYTES_MAX: usize = 1 << 20;

/// The writing side of a connection.
pub(super) struct Outbox<W> {
    stream: W,
    broker: Arc<Broker>,
    tracked: Arc<TrackedConnection>,
    /// Produce requests that wait for their results. They all come after `unsent`.
    pending: VecDeque<PendingProduce>,
    pending_bytes: usize,
    /// Keeps the connection from counting as idle while any do.
    permit: Option<RequestPermit>,
    /// Encoded responses that the socket has not taken yet.
    unsent: Chunks,
    reservation: Reservation,
    /// Whether TLS may hold back the end of a write.
    needs_flush: bool,
    /// Whether a response has asked for the connection to be closed.
    is_closing: bool,
}

impl<W: AsyncWrite + Unpin> Outbox<W> {
    pub(super) fn new(stream: W, broker: Arc<Broker>, tracked: Arc<TrackedConnection>) -> Self {
        Self {
            stream,
            broker,
            pending: VecDeque::new(),
            pending_bytes: 0,
            permit: None,
            unsent: Chunks::new(),
            reservation: tracked.reserve(PoolKind::Untaken, 0),
            needs_flush: false,
            is_closing: false,
            tracked,
        }
    }

    /// Queues an encoded response. [`Self::flush`] must have emptied the outbox of Produce requests.
    pub(super) fn push(&mut self, response: Chunks) {
        assert!(self.pending.is_empty(), "a response would overtake that of a Produce request");
        self.append(response);
    }

    pub(super) fn push_pending(&mut self, produce: PendingProduce) {
        if self.permit.is_none() {
            self.permit = self.tracked.try_start_request();
        }
        self.pending_bytes += produce.bytes();
        self.pending.push_back(produce);
    }

    /// Sends all responses. Cancel safe.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Sends responses until `work` is done.
    pub(super) async fn send_during<T>(&mut self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = pin!(work);
        poll_fn(|cx| {
            let _is_empty = self.poll_flush(cx)?;
            work.as_mut().poll(cx).map(Ok)
        })
        .await
    }

    /// Like [`Self::send_during`], for reading the next request: `read` runs only while there is room for a response.
    /// Returns `None`, with everything sent, if a response has asked for the connection to be closed.
    pub(super) async fn send_until<T>(&mut self, read: impl Future<Output = T>) -> io::Result<Option<T>> {
        let mut read = pin!(read);
        poll_fn(|cx| match self.poll_flush(cx)? {
            flushed if self.is_closing => flushed.map(|()| Ok(None)),
            _ if self.pending_bytes + self.unsent.len() >= BYTES_MAX => Poll::Pending,
            _ => read.as_mut().poll(cx).map(|read| Ok(Some(read))),
        })
        .await
    }

    /// Tells the client that no more responses follow.
    pub(super) async fn shutdown(&mut self) -> io::Result<()> {
        self.stream.shutdown().await
    }

    fn append(&mut self, response: Chunks) {
        self.reservation.grow(response.len());
        match self.unsent.is_empty() {
            true => self.unsent = response,
            false => self.unsent.extend(response),
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(produce) = self.pending.pop_front_if(|produce| produce.poll_ready(cx).is_ready()) {
            self.pending_bytes -= produce.bytes();
            let completed = produce.complete(&self.broker);
            self.is_closing |= completed.closes;
            self.append(completed.response);
        }
        if self.pending.is_empty() {
            self.permit = None;
        }
        ready!(self.poll_write(cx))?;
        if self.pending.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = self.unsent.chunks_vectored(&mut slices);
            let mut bytes = 0;
            let last = slices[..count].iter().position(|slice| {
                bytes += slice.len();
                bytes >= WRITE_BYTES
            });
            let count = last.map_or(count, |last| last + 1);
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..count]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.advance(written);
            self.reservation.shrink(written);
            self.needs_flush = true;
            if written >= WRITE_BYTES && !self.unsent.is_empty() {
                // Unlike a plain wake-up, this lets the runtime look for new input first.
                ready!(pin!(tokio::task::yield_now()).poll(cx));
            }
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}
