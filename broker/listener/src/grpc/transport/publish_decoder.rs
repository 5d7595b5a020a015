//! A zero-copy decoder for publish streams: a batch stays in the chunks in which HTTP/2 received it. tonic's decoder
//! first gathers each message in a buffer. It still decodes all other RPCs and encodes the publish responses.
//!
//! ```text
//!   HTTP/2's buffers:   | prefix | fields | batch ......|...... | prefix | fields | batch .. |
//!                                            └─ first ──┘└ more ┘
//! ```
//! Memory bound: an oversized message is rejected by its length prefix. A chunk keeps its read buffer alive, which may
//! be twice the largest frame. Small chunks are therefore copied if the rest of their message is late or the message is
//! fragmented.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use busbar_env::clock::deadline_after;
use busbar_proto::{
    batch::ChunkedBatch,
    limits::{BATCH_MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX},
    v1::PublishRequest,
};
use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use http_body::Body;
use parking_lot::Mutex;
use prost::{
    DecodeError, Message as _,
    encoding::{DecodeContext, WireType, decode_key, decode_varint},
};
use tokio::time::Sleep;
use tonic::{Code, Status, codegen::StdError};

use super::{bodies::MeteredRequestBody, stream::RequestBody};
use crate::connection::tracker::Turn;

/// The gRPC message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// Smaller chunks of a late message are copied. This is an eighth of the largest read buffer.
const CHUNK_BYTES_MIN: usize = 64 << 10;
/// A message is late if it is incomplete this long after the first wait for it: enough for a megabyte at 200 Mbit/s.
const LATE_AFTER: Duration = Duration::from_millis(50);
/// A message is fragmented if its average chunk is smaller than this: half of HTTP/2's initial frame size.
const FRAGMENT_BYTES: usize = 8 << 10;
/// Short chunks that do not count as fragmentation: a message can start anywhere in a frame, and a window can end
/// anywhere in a message.
const EDGE_CHUNKS: usize = 2;
/// The field number of `PublishRequest.batch`.
const BATCH: u32 = 4;

/// Bytes received but not decoded yet. No chunk is empty.
#[derive(Default)]
struct Buffered {
    chunks: VecDeque<Bytes>,
    /// Chunks received since the last [`Self::compact`]. Consumed chunks count until their request is decoded.
    fresh: usize,
    /// Whether the last chunk before the `fresh` chunks is a copy.
    is_copied: bool,
    bytes: usize,
}

impl Buffered {
    fn push(&mut self, chunk: Bytes) {
        if !chunk.is_empty() {
            self.bytes += chunk.len();
            self.chunks.push_back(chunk);
            self.fresh += 1;
        }
    }

    fn is_fragmented(&self) -> bool {
        self.fresh > EDGE_CHUNKS + self.bytes / FRAGMENT_BYTES
    }

    /// Copies small chunks so that a few bytes do not keep a large buffer alive. Call it before a long wait.
    fn compact(&mut self) {
        let compacted = self.chunks.len().saturating_sub(self.fresh);
        self.fresh = 0;

        for chunk in self.chunks.split_off(compacted) {
            let is_short = chunk.len() < CHUNK_BYTES_MIN;
            let follows_copy = self.is_copied;
            self.is_copied = is_short;

            if !is_short {
                self.chunks.push_back(chunk);
            } else if follows_copy && let Some(previous) = self.chunks.back_mut() {
                // Consecutive short chunks share one copy, which grows in place unless a decoded batch still shares
                // its start.
                let unshared = std::mem::take(previous).try_into_mut();
                let mut joined = unshared.unwrap_or_else(|shared| BytesMut::from(&shared[..]));
                joined.extend_from_slice(&chunk);
                *previous = joined.freeze();
            } else {
                self.chunks.push_back(Bytes::copy_from_slice(&chunk));
            }
        }
    }
}

impl Buf for Buffered {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| chunk)
    }

    fn advance(&mut self, count: usize) {
        assert!(count <= self.bytes, "past the end: {count} of {} bytes", self.bytes);
        self.bytes -= count;
        let mut left = count;
        while let Some(first) = self.chunks.front_mut() {
            if left < first.len() {
                return first.advance(left);
            }
            left -= first.len();
            self.chunks.pop_front();
        }
    }

    /// Copies only if the bytes span several chunks.
    fn copy_to_bytes(&mut self, length: usize) -> Bytes {
        let Some(first) = self.chunks.front_mut().filter(|first| length <= first.len()) else {
            let mut whole = BytesMut::with_capacity(length.min(self.bytes));
            whole.put(self.take(length));
            return whole.freeze();
        };
        let taken = first.slice(..length);
        self.advance(length);
        taken
    }
}

/// Why a message is not a valid publish request.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Field(#[from] DecodeError),
    #[error("its batch is longer than the message")]
    Batch,
}

/// A decoded publish request, with its batch kept separate.
#[derive(Debug)]
pub(crate) struct DecodedPublish {
    /// All fields except the batch.
    pub(crate) request: PublishRequest,
    /// The batch, not verified.
    pub(crate) batch: ChunkedBatch,
}

impl DecodedPublish {
    fn decode(mut message: impl Buf) -> Result<Self, RequestError> {
        let mut request = PublishRequest::default();
        let mut batch = ChunkedBatch::default();
        while message.has_remaining() {
            let (field, wire_type) = decode_key(&mut message)?;
            if field == BATCH && wire_type == WireType::LengthDelimited {
                let length = decode_varint(&mut message)?;
                let length = usize::try_from(length).ok().filter(|length| *length <= message.remaining());
                batch = ChunkedBatch::take(&mut message, length.ok_or(RequestError::Batch)?);
            } else {
                request.merge_field(field, wire_type, &mut message, DecodeContext::default())?;
            }
        }
        Ok(Self { request, batch })
    }
}

/// Decodes the requests of one publish stream.
pub(crate) struct PublishDecoder<B = RequestBody> {
    body: MeteredRequestBody<B>,
    buffered: Buffered,
    /// The length of the next message, once its prefix is read.
    expected: Option<usize>,
    /// Fires when that message is late. It is reused, because resetting a timer is cheaper than creating one.
    timer: Option<Pin<Box<Sleep>>>,
    is_timer_set: bool,
    /// The right to hold a large message in memory, kept until the caller asks for the following message.
    turn: Option<Arc<Turn>>,
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> PublishDecoder<B> {
    fn new(body: MeteredRequestBody<B>) -> Self {
        Self { body, buffered: Buffered::default(), expected: None, timer: None, is_timer_set: false, turn: None }
    }

    /// Returns the next request, or `None` when the client has finished. Cancel safe.
    ///
    /// # Errors
    /// The error that broke the stream. No request follows it.
    pub(crate) async fn next(&mut self) -> Result<Option<DecodedPublish>, Status> {
        // Give up the previous message's turn. A call that was cancelled inside a message keeps the turn.
        if self.expected.is_none() {
            self.turn = None;
        }

        loop {
            if let Some(decoded) = self.take_buffered()? {
                return Ok(Some(decoded));
            }

            // A large message is read only with a turn. The wait for the turn does not count as the client's delay.
            if let Some(bytes) = self.expected
                && bytes > MESSAGE_BYTES_MAX
                && self.turn.is_none()
            {
                self.body.pause();
                let tracked = self.body.tracked();
                self.turn = Some(Box::pin(tracked.take_stream_turn(bytes)).await);
            }

            let next_frame = poll_fn(|cx| {
                let frame = Pin::new(&mut self.body).poll_frame(cx);
                if self.buffered.is_fragmented() || (frame.is_pending() && self.poll_late(cx).is_ready()) {
                    self.buffered.compact();
                }
                frame
            });
            match next_frame.await {
                // Trailers are ignored.
                Some(Ok(frame)) => self.buffered.push(frame.into_data().unwrap_or_default()),
                Some(Err(status)) if status.code() == Code::Cancelled => return Ok(None),
                Some(Err(status)) => return Err(status),
                None if self.expected.is_none() && !self.buffered.has_remaining() => return Ok(None),
                None => return Err(Status::internal("the stream ended inside a message")),
            }
        }
    }

    /// Call this before a long time without [`Self::next`], so that the client does not count as slow.
    pub(crate) fn pause(&mut self) {
        self.turn = None;
        self.body.pause();
    }

    /// Ready while a partially received message is late.
    fn poll_late(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.buffered.has_remaining() {
            return Poll::Pending;
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(LATE_AFTER)));
        if !self.is_timer_set {
            self.is_timer_set = true;
            timer.as_mut().reset(deadline_after(LATE_AFTER));
        }
        timer.as_mut().poll(cx)
    }

    /// Decodes the next request if it is completely buffered.
    fn take_buffered(&mut self) -> Result<Option<DecodedPublish>, Status> {
        let expected = match self.expected {
            Some(expected) => expected,
            None if self.buffered.remaining() < PREFIX_BYTES => return Ok(None),
            None => {
                if self.buffered.get_u8() != 0 {
                    return Err(Status::internal(
                        "a message is marked as compressed, but no compression was negotiated",
                    ));
                }
                let length = self.buffered.get_u32() as usize;
                if length > BATCH_MESSAGE_BYTES_MAX {
                    let message = format!("a message of {length} bytes is over the limit of {BATCH_MESSAGE_BYTES_MAX}");
                    return Err(Status::resource_exhausted(message));
                }
                *self.expected.insert(length)
            }
        };
        if self.buffered.remaining() < expected {
            return Ok(None);
        }

        self.expected = None;
        self.is_timer_set = false;
        let decoded = DecodedPublish::decode((&mut self.buffered).take(expected));
        self.buffered.fresh = self.buffered.fresh.min(self.buffered.chunks.len());
        decoded.map(Some).map_err(|error| Status::internal(format!("invalid publish request: {error}")))
    }
}

/// Carries a publish stream's body to the service, as an extension of a request whose own body is empty.
#[derive(Clone)]
pub(crate) struct RawBody(Arc<Mutex<Option<MeteredRequestBody>>>);

impl RawBody {
    pub(crate) fn new(body: MeteredRequestBody) -> Self {
        Self(Arc::new(Mutex::new(Some(body))))
    }

    /// Takes the decoder. Returns `None` on later calls.
    pub(crate) fn requests(&self) -> Option<PublishDecoder> {
        self.0.lock().take().map(PublishDecoder::new)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use busbar_env::{
        clock::SystemClock,
        util::channel::{Receiver, channel},
    };
    use busbar_proto::v1::Envelope;
    use futures::FutureExt as _;
    use http_body::Frame;
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::connection::tracker::{ConnectionLimits, ConnectionTracker};

    /// Yields the chunks sent to it, and ends when the sender is dropped.
    struct ChannelBody(Receiver<Bytes>);

    impl Body for ChannelBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
        }
    }

    fn stream() -> (impl Fn(Bytes), PublishDecoder<ChannelBody>) {
        let limits = ConnectionLimits::new(1, 64 << 20, 1_000);
        let permit =
            ConnectionTracker::new(limits, Arc::new(SystemClock)).try_admit("a test".to_owned()).expect("a slot");
        let (chunks, body) = channel(1 << 20);
        let body = MeteredRequestBody::new(ChannelBody(body), permit.tracked().clone(), false, Duration::from_secs(9));
        (move |chunk| assert!(chunks.try_send(chunk).is_ok()), PublishDecoder::new(body))
    }

    /// Decodes `bytes` in chunks of `cut` bytes. Returns the requests and how the stream ended.
    fn read(bytes: &[u8], cut: usize) -> (Vec<DecodedPublish>, Result<(), Status>) {
        let (send, mut decoder) = stream();
        bytes.chunks(cut).map(Bytes::copy_from_slice).for_each(send);
        let mut found = Vec::new();
        loop {
            match decoder.next().now_or_never().expect("the body never waits") {
                Ok(Some(decoded)) => found.push(decoded),
                Ok(None) => return (found, Ok(())),
                Err(status) => return (found, Err(status)),
            }
        }
    }

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    fn request() -> impl Strategy<Value = PublishRequest> {
        let bytes = |most| vec(any::<u8>(), 0..most).prop_map(Bytes::from);
        let envelope = prop::option::of((bytes(9), bytes(9)).prop_map(|(digest, keys)| Envelope {
            digest,
            keys,
            unsplit_records: 1,
        }));
        let numbers = (any::<u64>(), any::<u32>(), any::<u64>());
        let batch = (0usize..20_000, any::<u8>()).prop_map(|(length, byte)| Bytes::from(vec![byte; length]));
        (numbers, bytes(17), batch, envelope).prop_map(
            |((correlation, partition, deadline), topic_id, batch, envelope)| PublishRequest {
                correlation,
                topic_id,
                partition,
                batch,
                envelope,
                deadline_unix_ms: deadline,
                once: None,
            },
        )
    }

    proptest! {
        #[test]
        fn any_chunking_decodes_alike(sent in vec(request(), 0..4), cut in 1usize..30_000, lost in 1usize..9) {
            let whole: Vec<u8> = sent.iter().flat_map(|request| framed(&request.encode_to_vec())).collect();
            let (read_, ended) = read(&whole, cut);
            prop_assert!(ended.is_ok());
            let together = |DecodedPublish { request, batch }: DecodedPublish| {
                let mut whole = Vec::new();
                batch.put_to(&mut whole);
                PublishRequest { batch: whole.into(), ..request }
            };
            let read_: Vec<_> = read_.into_iter().map(together).collect();
            prop_assert_eq!(&read_, &sent);
            if !sent.is_empty() {
                // Truncate the last message, possibly within its prefix.
                let (read_, ended) = read(&whole[..whole.len() - lost.min(whole.len() - 1)], cut);
                prop_assert!(ended.is_err());
                prop_assert!(read_.len() < sent.len());
            }
        }

        #[test]
        fn arbitrary_messages_never_panic(message in vec(any::<u8>(), 0..200), cut in 1usize..200) {
            let expected = PublishRequest::decode(&message[..]);
            let (found, _) = read(&framed(&message), cut);
            prop_assert_eq!(found.len(), usize::from(expected.is_ok()));
        }
    }

    #[test]
    fn an_invalid_prefix_fails_the_stream() {
        let too_long = (BATCH_MESSAGE_BYTES_MAX as u32 + 1).to_be_bytes();
        for (bytes, code) in
            [([&[0][..], &too_long].concat(), Code::ResourceExhausted), (vec![1, 0, 0, 0, 0], Code::Internal)]
        {
            let (found, ended) = read(&bytes, 3);
            assert_eq!((found.len(), ended.map_err(|status| status.code())), (0, Err(code)));
        }
    }

    fn message_of(batch_bytes: usize) -> Bytes {
        framed(&PublishRequest { batch: vec![7; batch_bytes].into(), ..PublishRequest::default() }.encode_to_vec())
            .into()
    }

    /// Models a client that uses HTTP/2's default frame size.
    #[tokio::test(start_paused = true)]
    async fn timely_batches_are_not_copied_however_often_the_decoder_waits() {
        let (send, mut decoder) = stream();
        let message = message_of(2 << 20);
        // The total time exceeds the time allowed for one message.
        for _ in 0..10 {
            for frame in message.chunks(16 << 10) {
                assert!(decoder.next().now_or_never().is_none());
                tokio::time::advance(LATE_AFTER / 200).await;
                send(message.slice_ref(frame));
            }
            let DecodedPublish { batch, .. } = decoder.next().await.expect("a valid stream").expect("a request");
            assert_eq!(batch.len(), 2 << 20);
            assert!(batch.iter().all(|chunk| message.as_ptr_range().contains(&chunk.as_ptr())));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_or_fragmented_message_releases_its_read_buffers() {
        let (send, mut decoder) = stream();
        let message = message_of(10_000);
        send(message.slice(..100));
        assert!(tokio::time::timeout(2 * LATE_AFTER, decoder.next()).await.is_err());
        assert!(message.is_unique());
        send(message.slice(100..200));
        assert!(decoder.next().now_or_never().is_none(), "the message stays late");
        assert!(message.is_unique(), "the message stays late");

        let (send, mut decoder) = stream();
        (0..message.len()).for_each(|at| send(message.slice(at..=at)));
        let DecodedPublish { batch, .. } = decoder.next().await.expect("a valid stream").expect("a request");
        assert_eq!(batch.len(), 10_000);
        assert!(batch.iter().count() <= EDGE_CHUNKS + 3);
    }

    #[test]
    fn small_chunks_are_joined_and_large_ones_are_not_copied() {
        let mut buffered = Buffered::default();
        let read = Bytes::from(vec![7; CHUNK_BYTES_MIN]);
        for at in 0..read.len() {
            buffered.push(read.slice(at..=at));
            buffered.push(Bytes::new());
            if at % 3 > 0 {
                buffered.compact(); // now for one, now for two
                buffered.compact();
            }
        }
        buffered.compact();
        assert!(read.is_unique(), "the read buffer is released");
        assert_eq!((buffered.chunks.len(), buffered.remaining()), (1, read.len()));
        let long = Bytes::from(vec![1; CHUNK_BYTES_MIN]);
        buffered.push(long.clone());
        buffered.compact();
        buffered.advance(read.len());
        assert_eq!(buffered.copy_to_bytes(long.len() - 1).as_ptr(), long.as_ptr());
        assert_eq!(ChunkedBatch::take(&mut buffered, 9).len(), 1);
    }
}
