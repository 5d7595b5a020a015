//! Reads a connection's frames: a 4-byte length, then that many bytes.
//!
//! Small frames are copied out of one small buffer, so a read can bring several. A large frame is read into memory of
//! its own, which counts against `limits.unfinished_bytes` until its last slice is dropped. That memory grows with the
//! bytes that the client has really sent, never with a declared length.

use std::{io, sync::Arc, time::Duration};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::connection::tracker::{PoolKind, Reservation, TrackedConnection};

const LENGTH_BYTES: usize = 4;
/// The size of the buffer for small frames.
const BUFFER_BYTES: usize = 8 << 10;
/// The first allocation for a large frame, on a connection that has sent none.
const FIRST_STEP_BYTES: usize = 64 << 10;
/// How long a client may take to send a large frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Why no frame was read.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("a request announces {length} bytes, and the limit is {limit} (kafka.request_bytes_max, after the login)")]
    Length { length: i32, limit: usize },
    #[error("a request was not complete after {FRAME_TIMEOUT:?}")]
    Timeout,
}

/// The reading side of a connection.
pub(super) struct Inbox<R> {
    stream: R,
    tracked: Arc<TrackedConnection>,
    buffer: BytesMut,
    /// The longest frame that was received in full.
    longest: usize,
}

struct LargeFrame {
    bytes: Vec<u8>,
    reservation: Reservation,
}

impl AsRef<[u8]> for LargeFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<R: AsyncRead + Unpin> Inbox<R> {
    pub(super) fn new(stream: R, tracked: Arc<TrackedConnection>) -> Self {
        Self { stream, tracked, buffer: BytesMut::new(), longest: 0 }
    }

    /// The next frame, without its length. Not cancel safe.
    pub(super) async fn next(&mut self, limit: usize) -> Result<Bytes, FrameError> {
        self.fill(LENGTH_BYTES).await?;
        let declared = self.buffer.get_i32();
        let length = usize::try_from(declared).ok().filter(|length| *length <= limit);
        let length = length.ok_or(FrameError::Length { length: declared, limit })?;
        if length > BUFFER_BYTES {
            self.tracked.wait_for_request_memory().await;
            return tokio::time::timeout(FRAME_TIMEOUT, self.read_large(length)).await.or(Err(FrameError::Timeout))?;
        }
        self.fill(length).await?;
        let frame = Bytes::copy_from_slice(&self.buffer[..length]);
        self.buffer.advance(length);
        Ok(frame)
    }

    /// Resolves when the client has closed the connection, unless more than a buffer of requests comes first. Cancel
    /// safe.
    pub(super) async fn closed(&mut self) {
        if self.fill(BUFFER_BYTES).await.is_ok() {
            std::future::pending().await
        }
    }

    /// Discards what the client still sends. Closing a socket with unread bytes would reset it, and the client might
    /// not get the last response.
    pub(super) async fn discard(&mut self) {
        drop(tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await);
    }

    /// Reads until the buffer has `bytes`, which is at most its size. Cancel safe.
    async fn fill(&mut self, bytes: usize) -> io::Result<()> {
        while self.buffer.len() < bytes {
            let room = BUFFER_BYTES - self.buffer.len();
            self.buffer.reserve(room);
            if self.stream.read_buf(&mut (&mut self.buffer).limit(room)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    async fn read_large(&mut self, length: usize) -> Result<Bytes, FrameError> {
        let first_step = length.min(FIRST_STEP_BYTES.max(2 * self.longest));
        let reservation = self.tracked.reserve(PoolKind::Unfinished, first_step);
        let mut frame = LargeFrame { bytes: Vec::with_capacity(first_step), reservation };
        frame.bytes.extend_from_slice(&self.buffer);
        self.buffer.clear();
        let mut allocated = first_step;
        while frame.bytes.len() < length {
            if frame.bytes.len() == allocated {
                let step = allocated.min(length - allocated);
                frame.reservation.grow(step);
                frame.bytes.reserve_exact(step);
                allocated += step;
            }
            let room = allocated - frame.bytes.len();
            if self.stream.read_buf(&mut (&mut frame.bytes).limit(room)).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
        self.longest = self.longest.max(length);
        Ok(Bytes::from_owner(frame))
    }
}
