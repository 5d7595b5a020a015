//! Writes JSON on one line: whole up to a limit, or piece by piece. A record's JSON can have 12 times its bytes.

use std::io::{self, BufWriter, Write};

use bytes::Bytes;
use futures::{Stream, stream::poll_fn};
use serde::Serialize;
use serde_json::ser::Formatter;
use tokio::sync::mpsc;

/// Longer JSON is streamed, and counts as this much in a budget. That also bounds the threads that write it.
pub(crate) const WHOLE_BYTES_MAX: usize = 8 << 20;
const PIECE_BYTES: usize = 64 << 10;

/// `None` if the JSON has more than `limit` bytes.
pub(crate) fn encode(value: &impl Serialize, limit: usize) -> Option<Vec<u8>> {
    let mut out = Limited { bytes: Vec::with_capacity(512), limit };
    write(value, &mut out).ok().map(|()| out.bytes)
}

/// Encodes on a blocking thread, as fast as the stream is read. `guard` is dropped when that ends.
pub(crate) fn stream<T: Serialize + Send + 'static, G: Send + 'static>(
    value: T,
    guard: G,
) -> impl Stream<Item = Bytes> {
    let (sender, mut pieces) = mpsc::channel(2);
    tokio::task::spawn_blocking(move || {
        let _guard = guard;
        let mut out = BufWriter::with_capacity(PIECE_BYTES, Pieces(sender));
        // This fails only when the stream is dropped.
        write(&value, &mut out).and_then(|()| out.flush())
    });
    poll_fn(move |cx| pieces.poll_recv(cx))
}

fn write(value: &impl Serialize, out: impl Write) -> io::Result<()> {
    Ok(value.serialize(&mut serde_json::Serializer::with_formatter(out, OneLine))?)
}

struct OneLine;

impl Formatter for OneLine {
    /// Drops the line ends, which in valid JSON can only be white space. Parsing and printing the JSON would round
    /// numbers.
    fn write_raw_fragment<W: ?Sized + Write>(&mut self, out: &mut W, json: &str) -> io::Result<()> {
        json.as_bytes().split(|byte| matches!(byte, b'\n' | b'\r')).try_for_each(|line| out.write_all(line))
    }
}

struct Limited {
    bytes: Vec<u8>,
    limit: usize,
}

impl Write for Limited {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    /// The serializer writes each quote and comma by itself, and the default method would loop for each.
    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes.len() + bytes.len() > self.limit {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Pieces(mpsc::Sender<Bytes>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.0.blocking_send(Bytes::copy_from_slice(piece)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use busbar_views::bounded::Base64;
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn long_json_comes_in_pieces_until_nobody_reads_it() {
        let value = ("a".repeat(5 * PIECE_BYTES), "\u{1}".repeat(PIECE_BYTES));
        let whole = serde_json::to_vec(&value).unwrap();
        assert!(encode(&value, whole.len()).unwrap() == whole);
        assert!(encode(&value, whole.len() - 1).is_none());
        assert!(encode(&Base64(&[0; 9999]), 2000).is_none());
        let pieces: Vec<Bytes> = stream(value.clone(), ()).collect().await;
        assert!(pieces.concat() == whole);
        assert!(pieces.iter().all(|piece| piece.len() <= PIECE_BYTES));
        let (guard, dropped) = tokio::sync::oneshot::channel::<()>();
        drop(stream(value, guard));
        assert!(dropped.await.is_err());
    }
}
