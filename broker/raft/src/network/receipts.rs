//! Tells the sender on a link that its bytes are arriving, and detects a sender that has disappeared.
//!
//! A sender can't see its own progress, because sockets and proxies buffer megabytes, and a ping waits behind them. So
//! the receiver sends a *receipt* each second while bytes arrive. A receipt is a heartbeat without a sequence number.

use std::{
    io,
    pin::Pin,
    sync::atomic::{AtomicUsize, Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use busbar_env::util::channel::Sender;
use busbar_peer::{Beat, Frame, frame::Body};
use tokio::io::{AsyncRead, ReadBuf};

const INTERVAL: Duration = Duration::from_secs(1);
/// Fewer bytes in an interval get no receipt, so that an idle link carries only its pings.
const RECEIPT_BYTES_MIN: usize = 1 << 10;
/// A connection is closed after this time without a byte. A live link sends a frame every few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Adds the bytes that are read from `socket` to `received`.
pub(super) struct CountedRead<'a, R> {
    pub(super) socket: R,
    pub(super) received: &'a AtomicUsize,
}

impl<R: AsyncRead + Unpin> AsyncRead for CountedRead<'_, R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        self.received.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

/// Sends receipts for the bytes in `received`. Resolves once the connection is idle.
pub(super) async fn send_until_idle(received: &AtomicUsize, output: Sender<Frame>) {
    let mut idle = Duration::ZERO;
    while idle < IDLE_TIMEOUT {
        tokio::time::sleep(INTERVAL).await;
        let bytes = received.swap(0, Ordering::Relaxed);
        idle = if bytes == 0 { idle + INTERVAL } else { Duration::ZERO };

        if bytes >= RECEIPT_BYTES_MIN {
            // The responses in a full queue are signs of life too.
            drop(output.try_send(Frame { body: Some(Body::Beat(Beat::default())), ..Frame::default() }));
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_env::util::channel::channel;

    use super::*;

    /// A machine that loses power closes no connection.
    #[tokio::test(start_paused = true)]
    async fn a_connection_is_idle_only_without_bytes() {
        let received = AtomicUsize::new(0);
        let (output, mut receipts) = channel(1);
        let mut idle = std::pin::pin!(send_until_idle(&received, output));
        for _ in 0..5 {
            received.store(1, Ordering::Relaxed);
            assert!(tokio::time::timeout(IDLE_TIMEOUT / 2, &mut idle).await.is_err());
        }

        tokio::time::timeout(IDLE_TIMEOUT, idle).await.expect("the idle timeout fires");
        assert!(receipts.try_recv().is_err());
    }
}
