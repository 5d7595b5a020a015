//! Writes and reads the frames on a connection between two nodes, without interpreting them.
//!
//! ```text
//!   preamble, once, from the connecting node: BUSBAR/2
//!   then frames, in both directions:
//!  0               4                8                              8 + header bytes
//!  | header bytes  | payload bytes  | header: a protobuf `Frame`  | the payloads of its entries, in order |
//!  | u32, big end. | u32, big end.  | without entry payloads      |                                       |
//! ```
//! Payloads are outside the protobuf message so that only the kernel copies them. The sender passes the stored bytes to
//! the socket, and the receiver reads them into the allocation that the log will keep.
//!
//! Invariants: a declared length is checked before anything is allocated for it. A frame whose lengths do not match its
//! entries is an error, and nothing after it is read.

use std::{collections::VecDeque, io, io::IoSlice};

use busbar_env::util::{channel::Receiver, coalesce::WriteCoalescer};
use busbar_peer::{Frame, frame::Body};
use busbar_proto::limits;
use busbar_storage::overtaking::{Overtaking, Queued};
use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The first bytes of a connection that carries frames. Any other connection on the peer port is gRPC.
pub const PREAMBLE: &[u8; 8] = b"BUSBAR/2";
/// The frame size limit before the handshake, when only a hello is allowed.
pub(crate) const HELLO_BYTES_MAX: usize = 4 << 10;
/// The limit of the header, and of the payloads, of a frame after the handshake.
pub(crate) const FRAME_BYTES_MAX: usize = limits::BATCH_MESSAGE_BYTES_MAX;

const LENGTHS: usize = 8;
/// The read size when no payload is expected.
const READ_BYTES: usize = 16 << 10;
/// Payloads up to this size are copied after their header, which is cheaper than a separate chunk.
const INLINE_BYTES: usize = 2 << 10;
/// Queued frames are batched up to this many bytes per write.
const GATHER_BYTES: usize = 256 << 10;
/// The limit of frames that are taken from the queue for reordering. An append of a group with little traffic can
/// overtake this many frames.
const BACKLOG_FRAMES: usize = 1024;

const _: () = assert!(FRAME_BYTES_MAX <= busbar_storage::PAYLOAD_BYTES_MAX);
const _: () = assert!(limits::ENTRY_BYTES_MAX <= FRAME_BYTES_MAX);
const _: () = assert!(HELLO_BYTES_MAX < FRAME_BYTES_MAX);

/// Frames that wait to be written. Headers share a few buffers, and long payloads are held by reference.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    chunks: VecDeque<Bytes>,
    /// The last chunk, which can still grow.
    open: BytesMut,
    bytes: usize,
}

impl Outgoing {
    /// Adds a frame.
    pub(crate) fn push(&mut self, mut frame: Frame) {
        let payloads = take_payloads(&mut frame);
        let payload_bytes: usize = payloads.iter().map(Bytes::len).sum();
        let header_bytes = frame.encoded_len();
        debug_assert!(header_bytes <= FRAME_BYTES_MAX);
        debug_assert!(payload_bytes <= FRAME_BYTES_MAX);

        self.open.reserve(LENGTHS + header_bytes);
        self.open.put_u32(u32::try_from(header_bytes).unwrap_or(u32::MAX));
        self.open.put_u32(u32::try_from(payload_bytes).unwrap_or(u32::MAX));
        frame.encode(&mut self.open).expect("a growable buffer has space");
        self.bytes += LENGTHS + header_bytes + payload_bytes;

        for payload in payloads {
            if payload.len() <= INLINE_BYTES {
                self.open.extend_from_slice(&payload);
            } else {
                self.close();
                self.chunks.push_back(payload);
            }
        }
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.chunks.push_back(self.open.split().freeze());
        }
    }

    /// Writes all frames, and flushes: TLS would hold back the last bytes until the next write.
    async fn write_to(&mut self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        self.close();
        socket.write_all_buf(self).await?;
        socket.flush().await
    }
}

/// The bytes that remain to be written. Only closed chunks are exposed, so [`Outgoing::write_to`] closes the last one
/// first.
impl Buf for Outgoing {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| chunk)
    }

    fn chunks_vectored<'a>(&'a self, into: &mut [IoSlice<'a>]) -> usize {
        let filled = self.chunks.len().min(into.len());
        for (chunk, slot) in self.chunks.iter().zip(into) {
            *slot = IoSlice::new(chunk);
        }
        filled
    }

    fn advance(&mut self, mut count: usize) {
        self.bytes -= count;
        while count > 0
            && let Some(front) = self.chunks.front_mut()
        {
            let taken = count.min(front.len());
            front.advance(taken);
            count -= taken;
            if front.is_empty() {
                self.chunks.pop_front();
            }
        }
    }
}

/// Takes the payloads out of a frame and leaves their lengths.
fn take_payloads(frame: &mut Frame) -> Vec<Bytes> {
    let Some(Body::Append(append)) = &mut frame.body else { return Vec::new() };
    let take = |entry: &mut busbar_peer::Entry| {
        entry.payload_bytes = u32::try_from(entry.payload.len()).unwrap_or(u32::MAX);
        std::mem::take(&mut entry.payload)
    };
    append.entries.iter_mut().map(take).collect()
}

/// Puts the payloads back into a frame's entries.
fn restore_payloads(frame: &mut Frame, mut payloads: Bytes) -> io::Result<()> {
    if let Some(Body::Append(append)) = &mut frame.body {
        for entry in &mut append.entries {
            let bytes = entry.payload_bytes as usize;
            if bytes > payloads.len() || !entry.payload.is_empty() {
                return Err(invalid_data("an entry's payload does not match the frame's lengths"));
            }
            entry.payload = payloads.split_to(bytes);
        }
    }
    if payloads.is_empty() { Ok(()) } else { Err(invalid_data("a payload without an entry")) }
}

fn invalid_data(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Writes one frame at once.
pub async fn write_frame(socket: &mut (impl AsyncWrite + Unpin), frame: Frame) -> io::Result<()> {
    let mut outgoing = Outgoing::default();
    outgoing.push(frame);
    outgoing.write_to(socket).await
}

/// A frame that has left the queue, and can still be overtaken.
struct Waiting(Frame);

impl Queued for Waiting {
    fn group(&self) -> u64 {
        self.0.group
    }

    fn bytes(&self) -> usize {
        /// The approximate size of the header of a frame or an entry.
        const HEADER: usize = 64;
        match &self.0.body {
            Some(Body::Append(append)) => append.entries.iter().fold(HEADER, |sum, it| sum + HEADER + it.payload.len()),
            Some(Body::Checkpoint(_) | Body::CheckpointChunk(_)) => self.0.encoded_len(),
            _ => HEADER,
        }
    }

    fn is_append(&self) -> bool {
        matches!(self.0.body, Some(Body::Append(_)))
    }
}

/// Writes queued frames until the queue closes, and batches the frames that are queued together. Not cancel safe: a
/// frame may be partly written.
pub(crate) async fn write_queued(
    queue: &mut Receiver<Frame>,
    socket: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut outgoing = Outgoing::default();
    let mut coalescer = WriteCoalescer::default();
    let mut backlog = VecDeque::new();
    let mut overtaking = Overtaking::new(GATHER_BYTES);
    loop {
        if backlog.is_empty() {
            let Some(frame) = queue.recv().await else { return Ok(()) };
            backlog.push_back(Waiting(frame));
        }

        // Under load, let other tasks queue their frames first, so that one write carries them all.
        coalescer.yield_under_load().await;
        while backlog.len() < BACKLOG_FRAMES {
            let Ok(frame) = queue.try_recv() else { break };
            backlog.push_back(Waiting(frame));
        }

        // A quiet group's appends move ahead of a busy group's. The frames of one group keep their order.
        overtaking.reorder(&mut backlog);
        while outgoing.bytes < GATHER_BYTES {
            let Some(Waiting(frame)) = backlog.pop_front() else { break };
            outgoing.push(frame);
        }

        outgoing.write_to(socket).await?;
        coalescer.record_drained();
    }
}

/// Reads frames.
pub struct Incoming<R> {
    socket: R,
    buffer: BytesMut,
    frame_bytes_max: usize,
}

impl<R: AsyncRead + Unpin> Incoming<R> {
    /// Reads from a socket whose peer has not completed the handshake.
    pub fn untrusted(socket: R) -> Self {
        Self { socket, buffer: BytesMut::new(), frame_bytes_max: HELLO_BYTES_MAX }
    }

    /// Raises the frame size limit after the handshake.
    pub fn trust(&mut self) {
        self.frame_bytes_max = FRAME_BYTES_MAX;
    }

    /// Reads the next frame. Returns `None` if the peer closed the connection at a frame boundary. Not cancel safe.
    ///
    /// # Errors
    /// The socket's errors, and `InvalidData` for bytes that are not a valid frame.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        if !self.buffered(LENGTHS).await? {
            return if self.buffer.is_empty() { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
        }

        let header_bytes = self.buffer.get_u32() as usize;
        let payload_bytes = self.buffer.get_u32() as usize;
        if header_bytes > self.frame_bytes_max || payload_bytes > self.frame_bytes_max {
            return Err(invalid_data("a frame exceeds the size limit"));
        }

        if !self.buffered(header_bytes).await? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut frame = Frame::decode(&self.buffer[..header_bytes])
            .map_err(|_| invalid_data("a frame's header can't be decoded"))?;
        self.buffer.advance(header_bytes);

        let payloads = self.payload(payload_bytes).await?;
        restore_payloads(&mut frame, payloads)?;
        Ok(Some(frame))
    }

    /// Reads until the buffer holds `bytes`. Returns false if the peer closes the connection first.
    async fn buffered(&mut self, bytes: usize) -> io::Result<bool> {
        while self.buffer.len() < bytes {
            let missing = bytes - self.buffer.len();
            self.buffer.reserve(missing.max(READ_BYTES));
            if self.socket.read_buf(&mut self.buffer).await? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads `bytes` into a separate allocation. The log may keep a payload for a long time, and a shared buffer would
    /// keep other data alive as long.
    async fn payload(&mut self, bytes: usize) -> io::Result<Bytes> {
        if bytes == 0 {
            return Ok(Bytes::new());
        }

        let mut payload = BytesMut::with_capacity(bytes);
        let here = bytes.min(self.buffer.len());
        payload.extend_from_slice(&self.buffer[..here]);
        self.buffer.advance(here);

        while payload.len() < bytes {
            let missing = bytes - payload.len();
            if self.socket.read_buf(&mut (&mut payload).limit(missing)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(payload.freeze())
    }
}

#[cfg(test)]
mod tests {
    use busbar_env::util::channel::channel;
    use busbar_peer::{Append, Beat, Entry, Hello};
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn append(payloads: &[Vec<u8>]) -> Frame {
        let entry = |(index, payload): (usize, &Vec<u8>)| Entry {
            index: index as u64,
            payload: Bytes::copy_from_slice(payload),
            ..Entry::default()
        };
        let entries = payloads.iter().enumerate().map(entry).collect();
        Frame { group: 7, sequence: 1, body: Some(Body::Append(Append { entries, ..Append::default() })), stream: 3 }
    }

    fn heartbeat(sequence: u64) -> Frame {
        Frame { sequence, body: Some(Body::Beat(Beat::default())), ..Frame::default() }
    }

    /// Reads frames from `bytes` through a pipe that holds `pipe` bytes at a time.
    fn read(bytes: Vec<u8>, pipe: usize) -> Vec<Result<Frame, io::ErrorKind>> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(async {
            let (mut near, far) = tokio::io::duplex(pipe);
            let write = async move {
                // This fails if the reader stops early.
                let _ = near.write_all(&bytes).await;
            };
            let read = async {
                let mut incoming = Incoming::untrusted(far);
                incoming.trust();
                let mut frames = Vec::new();
                loop {
                    match incoming.next().await {
                        Ok(Some(mut frame)) => {
                            if let Some(Body::Append(append)) = &mut frame.body {
                                append.entries.iter_mut().for_each(|entry| entry.payload_bytes = 0);
                            }
                            frames.push(Ok(frame));
                        }
                        Ok(None) => return frames,
                        Err(error) => {
                            frames.push(Err(error.kind()));
                            return frames;
                        }
                    }
                }
            };
            tokio::join!(write, read).1
        })
    }

    fn written(frames: Vec<Frame>) -> Vec<u8> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(async {
            let (sender, mut queue) = channel(frames.len().max(1));
            for frame in frames {
                sender.send(frame).await.expect("the queue has space");
            }
            drop(sender);
            let mut bytes = Vec::new();
            write_queued(&mut queue, &mut bytes).await.expect("a write to memory succeeds");
            bytes
        })
    }

    #[test]
    fn a_light_group_overtakes_a_backlog() {
        let heavy = append(&[vec![1; GATHER_BYTES]]);
        let small = append(&[vec![2; 100]]);
        let light = Frame { group: 8, ..small.clone() };
        let bytes = written(vec![heavy.clone(), heavy.clone(), small.clone(), light.clone()]);
        assert!(read(bytes, 64 << 10) == [light, heavy.clone(), heavy, small].map(Ok));
    }

    proptest! {
        #[test]
        fn frames_round_trip_for_any_read_size(
            sizes in vec(vec(0usize..5_000, 0..5), 0..6),
            pipe in 1usize..40_000,
        ) {
            let payloads = |sizes: &Vec<usize>| sizes.iter().map(|&size| vec![size as u8; size]).collect::<Vec<_>>();
            let frames: Vec<Frame> = sizes.iter().map(|sizes| append(&payloads(sizes))).chain([heartbeat(4)]).collect();
            let got: Vec<Frame> = read(written(frames.clone()), pipe).into_iter().map(Result::unwrap).collect();
            prop_assert_eq!(got, frames);
        }

        #[test]
        fn arbitrary_bytes_give_frames_or_an_error(bytes in vec(any::<u8>(), 0..200)) {
            read(bytes, 64);
        }

        #[test]
        fn a_truncated_frame_is_an_unexpected_eof(cut in 1usize..3_000) {
            let bytes = written(vec![append(&[vec![1; 2_950]])]);
            let cut = cut.min(bytes.len() - 1);
            prop_assert_eq!(read(bytes[..cut].to_vec(), 512), vec![Err(io::ErrorKind::UnexpectedEof)]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_buffering_socket_is_flushed_before_the_writer_waits() {
        let (near, far) = tokio::io::duplex(1 << 10);
        let mut near = tokio::io::BufWriter::new(near);
        let mut incoming = Incoming::untrusted(far);
        let (sender, mut queue) = channel(1);
        let limit = std::time::Duration::from_secs(1);
        write_frame(&mut near, heartbeat(1)).await.unwrap();
        assert_eq!(tokio::time::timeout(limit, incoming.next()).await.unwrap().unwrap(), Some(heartbeat(1)));
        sender.send(heartbeat(2)).await.expect("the queue has space");
        assert!(tokio::time::timeout(limit, write_queued(&mut queue, &mut near)).await.is_err(), "it waits for more");
        assert_eq!(tokio::time::timeout(limit, incoming.next()).await.unwrap().unwrap(), Some(heartbeat(2)));
    }

    #[test]
    fn invalid_lengths_are_rejected_before_allocation() {
        let lengths = |header: u32, payload: u32| [header.to_be_bytes(), payload.to_be_bytes()].concat();
        let invalid = vec![Err(io::ErrorKind::InvalidData)];
        let too_long = FRAME_BYTES_MAX as u32 + 1;
        assert_eq!(read(lengths(too_long, 0), 64), invalid);
        assert_eq!(read(lengths(0, too_long), 64), invalid);
        // A payload without an entry, and an entry whose payload is missing.
        assert_eq!(read([lengths(0, 3), vec![1, 2, 3]].concat(), 64), invalid);
        let mut stripped = append(&[vec![1; 10]]);
        take_payloads(&mut stripped);
        let header = stripped.encode_to_vec();
        assert_eq!(read([lengths(header.len() as u32, 0), header].concat(), 64), invalid);
    }

    #[test]
    fn frames_before_the_handshake_have_a_small_limit() {
        let hello = |bytes: usize| {
            let body = Body::Hello(Hello { cluster: "x".repeat(bytes), ..Hello::default() });
            written(vec![Frame { body: Some(body), ..Frame::default() }])
        };
        let first = |bytes: Vec<u8>| {
            let mut incoming = Incoming::untrusted(bytes.as_slice());
            futures::executor::block_on(incoming.next())
        };
        assert!(first(hello(1_000)).is_ok_and(|frame| frame.is_some()));
        assert!(first(hello(HELLO_BYTES_MAX)).is_err());
    }
}
