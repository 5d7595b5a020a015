//! An HTTP connection's byte stream. Writes have a time limit, and the stream can be watched for its end while hyper
//! does not read. It also gives a body to hyper's own response to a long head, for which hyper has no hook.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Sleep,
};

use super::transport::long_head_response;
use crate::connection::preface::Connection;

/// A client that accepts no byte of a response for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The end of the stream is not noticed behind more bytes of pipelined requests than this.
const READ_AHEAD_BYTES_MAX: usize = 32 << 10;

/// A connection shared by hyper and [`Socket::closed`]. Only the connection's task uses the socket, so the lock is
/// never contended.
pub(super) struct Socket(Mutex<State>);

struct State {
    connection: Connection,
    /// What [`Socket::closed`] has read, and reads still have to return.
    read_ahead: BytesMut,
    blocked: Option<Pin<Box<Sleep>>>,
    /// Each response of a handler holds a clone, until hyper has taken all its bytes.
    responses: Arc<()>,
    /// Whether all responses of handlers are written, so that the next bytes can only be hyper's own.
    is_between_responses: bool,
    /// What is left to write in place of hyper's own response.
    replacement: Option<Bytes>,
}

impl Socket {
    pub(super) fn new(connection: Connection) -> Self {
        Self(Mutex::new(State {
            connection,
            read_ahead: BytesMut::new(),
            blocked: None,
            responses: Arc::new(()),
            is_between_responses: true,
            replacement: None,
        }))
    }

    /// Notes that a handler responds, for as long as the result is held.
    pub(super) fn start_response(&self) -> Arc<()> {
        let mut state = self.0.lock();
        state.is_between_responses = false;
        state.responses.clone()
    }

    fn is_refusal_of_long_head(&self, bytes: &[u8]) -> bool {
        bytes.starts_with(b"HTTP/1.1 431 ") && self.0.lock().is_between_responses
    }

    /// Writes [`long_head_response`], and then reports the `replaced` bytes as written.
    fn poll_replace(&self, cx: &mut Context<'_>, replaced: usize) -> Poll<io::Result<usize>> {
        loop {
            let rest = self.0.lock().replacement.get_or_insert_with(long_head_response).clone();
            if rest.is_empty() {
                return Poll::Ready(Ok(replaced));
            }
            let written = ready!(self.limit(cx, |connection, cx| connection.poll_write(cx, &rest)))?;
            if written == 0 {
                return Poll::Ready(Ok(0));
            }
            self.0.lock().replacement = Some(rest.slice(written..));
        }
    }

    /// Resolves when the client has closed its side, or the connection has failed. Cancel safe.
    pub(super) async fn closed(&self) {
        std::future::poll_fn(|cx| {
            let mut state = self.0.lock();
            let mut bytes = [0; 1024];
            while state.read_ahead.len() < READ_AHEAD_BYTES_MAX {
                let mut buffer = ReadBuf::new(&mut bytes);
                let read = ready!(Pin::new(&mut state.connection).poll_read(cx, &mut buffer));
                if read.is_err() || buffer.filled().is_empty() {
                    return Poll::Ready(());
                }
                state.read_ahead.extend_from_slice(buffer.filled());
                // hyper may be waiting for these bytes.
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
    }

    /// Polls `write`, and fails once writes have been blocked for [`WRITE_TIMEOUT`].
    fn limit<T>(
        &self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Connection>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut state = self.0.lock();
        if let Poll::Ready(written) = write(Pin::new(&mut state.connection), cx) {
            state.blocked = None;
            return Poll::Ready(written);
        }

        let timer = state.blocked.get_or_insert_with(|| Box::pin(tokio::time::sleep(WRITE_TIMEOUT)));
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client does not read")))
    }
}

impl AsyncRead for &Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        if state.read_ahead.is_empty() {
            return Pin::new(&mut state.connection).poll_read(cx, buffer);
        }
        let bytes = state.read_ahead.len().min(buffer.remaining());
        buffer.put_slice(&state.read_ahead[..bytes]);
        state.read_ahead.advance(bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for &Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [head] = slices
            && self.is_refusal_of_long_head(head)
        {
            return self.poll_replace(cx, head.len());
        }
        self.limit(cx, |connection, cx| connection.poll_write_vectored(cx, slices))
    }

    /// Otherwise hyper would copy a response, and the copy would not count in the gateway's budget.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes only after it has written all that it has buffered.
        let mut state = self.0.lock();
        state.is_between_responses = Arc::strong_count(&state.responses) == 1;
        drop(state);
        self.limit(cx, |connection, cx| connection.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.limit(cx, |connection, cx| connection.poll_shutdown(cx))
    }
}
