//! The requests of a publish stream, taken from HTTP/2 without a copy: a batch stays in the pieces that it came in. (tonic's
//! own reader gathers each message in a buffer first. It still reads all other calls, and writes the answers to these.)
//!
//! ```text
//!   HTTP/2's buffers:   | prefix | fields | batch ......|...... | prefix | fields | batch .. |
//!                                            └─ first ──┘└ more ┘
//! ```
//! Bound: a message is refused by its length before it comes. A piece keeps the buffer that it was read into, which may be
//! twice the largest frame: so small ones are copied where the rest of their message is late, or comes in crumbs.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use busbar_proto::{batch::Pieces, limits::MESSAGE_BYTES_MAX, v1::PublishRequest};
use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use http_body::Body;
use hyper::body::Incoming;
use parking_lot::Mutex;
use prost::{
    DecodeError, Message as _,
    encoding::{DecodeContext, WireType, decode_key, decode_varint},
};
use tokio::time::Sleep;
use tonic::{Code, Status, codegen::StdError};

use super::bodies::Arriving;
use crate::env::clock::deadline_after;

/// A flag and the message's length.
const PREFIX_BYTES: usize = 5;
/// Of a message that is late, shorter pieces are copied. An eighth of the buffer that they may have been read into.
const PIECE_BYTES_MIN: usize = 64 << 10;
/// A message is late that is not whole so long after it was first waited for. A megabyte has the time at 200 Mbit/s.
const LATE_AFTER: Duration = Duration::from_millis(50);
/// Pieces that are shorter on average are crumbs: half of the frames that HTTP/2 begins with.
const CRUMB_BYTES: usize = 8 << 10;
/// So many are none whatever their length: a message begins anywhere in a frame, and a window ends anywhere in a message.
const ODD_PIECES: usize = 2;
/// The number of `PublishRequest.batch`.
const BATCH: u32 = 4;

/// Bytes that have come and were not read yet. None of the pieces is empty.
#[derive(Default)]
struct Buffered {
    pieces: VecDeque<Bytes>,
    /// How many of them, the last ones, have come since [`Self::settle`]; those that are gone again count, too.
    fresh: usize,
    /// The last one before these is a copy.
    is_copied: bool,
    bytes: usize,
}

impl Buffered {
    fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.bytes += piece.len();
            self.pieces.push_back(piece);
            self.fresh += 1;
        }
    }

    fn is_crumbled(&self) -> bool {
        self.fresh > ODD_PIECES + self.bytes / CRUMB_BYTES
    }

    /// To be called when what is here has to wait for long: keeps no large buffer for a few bytes.
    fn settle(&mut self) {
        let settled = self.pieces.len().saturating_sub(std::mem::take(&mut self.fresh));
        for piece in self.pieces.split_off(settled) {
            let is_short = piece.len() < PIECE_BYTES_MIN;
            let is_joined = std::mem::replace(&mut self.is_copied, is_short);
            match self.pieces.back_mut().filter(|_| is_short && is_joined) {
                Some(before) => {
                    // Unless a batch has its beginning, it grows where it is.
                    let joined = std::mem::take(before).try_into_mut();
                    let mut joined = joined.unwrap_or_else(|shared| BytesMut::from(&shared[..]));
                    joined.extend_from_slice(&piece);
                    *before = joined.freeze();
                }
                None if is_short => self.pieces.push_back(Bytes::copy_from_slice(&piece)),
                None => self.pieces.push_back(piece),
            }
        }
    }
}

impl Buf for Buffered {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| piece)
    }

    fn advance(&mut self, count: usize) {
        assert!(count <= self.bytes, "past the end: {count} of {} bytes", self.bytes);
        self.bytes -= count;
        let mut left = count;
        while let Some(first) = self.pieces.front_mut() {
            if left < first.len() {
                return first.advance(left);
            }
            left -= first.len();
            self.pieces.pop_front();
        }
    }

    /// Copies only what is not in one piece.
    fn copy_to_bytes(&mut self, length: usize) -> Bytes {
        let Some(first) = self.pieces.front_mut().filter(|first| length <= first.len()) else {
            let mut whole = BytesMut::with_capacity(length.min(self.bytes));
            whole.put(self.take(length));
            return whole.freeze();
        };
        let taken = first.slice(..length);
        self.advance(length);
        taken
    }
}

/// Why a message is no request.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error(transparent)]
    Field(#[from] DecodeError),
    #[error("its batch is longer than the message")]
    Batch,
}

/// A request, its batch apart.
#[derive(Debug)]
pub(crate) struct Arrival {
    /// All but the batch.
    pub(crate) request: PublishRequest,
    /// The batch, not verified.
    pub(crate) batch: Pieces,
}

impl Arrival {
    fn decode(mut message: impl Buf) -> Result<Self, Fault> {
        let (mut request, mut batch) = (PublishRequest::default(), Pieces::default());
        while message.has_remaining() {
            let (field, wire_type) = decode_key(&mut message)?;
            if field == BATCH && wire_type == WireType::LengthDelimited {
                let length = decode_varint(&mut message)?;
                let length = usize::try_from(length).ok().filter(|length| *length <= message.remaining());
                batch = Pieces::take(&mut message, length.ok_or(Fault::Batch)?);
            } else {
                request.merge_field(field, wire_type, &mut message, DecodeContext::default())?;
            }
        }
        Ok(Self { request, batch })
    }
}

/// The requests of one stream.
pub(crate) struct PublishDecoder<B = Incoming> {
    body: Arriving<B>,
    buffered: Buffered,
    /// Bytes of the message that comes next, once its prefix was read.
    expected: Option<usize>,
    /// Rings when that message is late. Kept for the next one: a timer costs less to move than to make.
    alarm: Option<Pin<Box<Sleep>>>,
    is_alarm_set: bool,
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> PublishDecoder<B> {
    fn new(body: Arriving<B>) -> Self {
        Self { body, buffered: Buffered::default(), expected: None, alarm: None, is_alarm_set: false }
    }

    /// The next request; `None` when the client has no more. Cancel safe.
    ///
    /// # Errors
    /// What broke the stream: there is nothing behind it.
    pub(crate) async fn next(&mut self) -> Result<Option<Arrival>, Status> {
        loop {
            if let Some(arrival) = self.take_buffered()? {
                return Ok(Some(arrival));
            }
            let arriving = poll_fn(|cx| {
                let frame = Pin::new(&mut self.body).poll_frame(cx);
                if self.buffered.is_crumbled() || (frame.is_pending() && self.poll_late(cx).is_ready()) {
                    self.buffered.settle();
                }
                frame
            });
            match arriving.await {
                // Trailers say nothing here.
                Some(Ok(frame)) => self.buffered.push(frame.into_data().unwrap_or_default()),
                Some(Err(status)) if status.code() == Code::Cancelled => return Ok(None),
                Some(Err(status)) => return Err(status),
                None if self.expected.is_none() && !self.buffered.has_remaining() => return Ok(None),
                None => return Err(Status::internal("the stream ended inside a message")),
            }
        }
    }

    /// Ready while a message that has begun is late.
    fn poll_late(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.buffered.has_remaining() {
            return Poll::Pending;
        }
        let alarm = self.alarm.get_or_insert_with(|| Box::pin(tokio::time::sleep(LATE_AFTER)));
        if !std::mem::replace(&mut self.is_alarm_set, true) {
            alarm.as_mut().reset(deadline_after(LATE_AFTER));
        }
        alarm.as_mut().poll(cx)
    }

    /// The next request, if all of it has come.
    fn take_buffered(&mut self) -> Result<Option<Arrival>, Status> {
        let expected = match self.expected {
            Some(expected) => expected,
            None if self.buffered.remaining() < PREFIX_BYTES => return Ok(None),
            None => {
                if self.buffered.get_u8() != 0 {
                    return Err(Status::internal(
                        "a message is marked as compressed, and no compression was agreed on",
                    ));
                }
                let length = self.buffered.get_u32() as usize;
                if length > MESSAGE_BYTES_MAX {
                    let message = format!("a message of {length} bytes is over the limit of {MESSAGE_BYTES_MAX}");
                    return Err(Status::out_of_range(message));
                }
                *self.expected.insert(length)
            }
        };
        if self.buffered.remaining() < expected {
            return Ok(None);
        }
        (self.expected, self.is_alarm_set) = (None, false);
        let arrival = Arrival::decode((&mut self.buffered).take(expected));
        self.buffered.fresh = self.buffered.fresh.min(self.buffered.pieces.len());
        arrival.map(Some).map_err(|fault| Status::internal(format!("a message is no publish request: {fault}")))
    }
}

/// A stream's body on its way to the service, beside a request whose own body is empty.
#[derive(Clone)]
pub(crate) struct RawBody(Arc<Mutex<Option<Arriving>>>);

impl RawBody {
    pub(crate) fn new(body: Arriving) -> Self {
        Self(Arc::new(Mutex::new(Some(body))))
    }

    /// Its requests; only once.
    pub(crate) fn requests(&self) -> Option<PublishDecoder> {
        self.0.lock().take().map(PublishDecoder::new)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use busbar_proto::v1::Envelope;
    use futures::FutureExt as _;
    use http_body::Frame;
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        env::clock::SystemClock,
        listener::connection::tracker::{ConnectionLimits, ConnectionTracker},
        util::channel::{Receiver, channel},
    };

    /// Gives the pieces that are sent to it, and ends with their sender.
    struct Cut(Receiver<Bytes>);

    impl Body for Cut {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            self.0.poll_recv(cx).map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
        }
    }

    fn stream() -> (impl Fn(Bytes), PublishDecoder<Cut>) {
        let caps = ConnectionLimits { places: 1, unfinished_bytes: 64 << 20, untaken_bytes: 1_000 };
        let place = ConnectionTracker::new(caps, Arc::new(SystemClock)).enter("a test".to_owned()).expect("a place");
        let (pieces, body) = channel(1 << 20);
        let body = Arriving::new(Cut(body), place.tracked().clone(), false, Duration::from_secs(9));
        (move |piece| assert!(pieces.try_send(piece).is_ok()), PublishDecoder::new(body))
    }

    /// What is read of these bytes, cut into pieces of that size: the requests, and how it ended.
    fn read(bytes: &[u8], cut: usize) -> (Vec<Arrival>, Result<(), Status>) {
        let (send, mut arrivals) = stream();
        bytes.chunks(cut).map(Bytes::copy_from_slice).for_each(send);
        let mut found = Vec::new();
        loop {
            match arrivals.next().now_or_never().expect("the body never waits") {
                Ok(Some(arrival)) => found.push(arrival),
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
        let envelope = prop::option::of((bytes(9), bytes(9)).prop_map(|(digest, keys)| Envelope { digest, keys }));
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
            },
        )
    }

    proptest! {
        #[test]
        fn requests_are_read_however_they_are_cut(sent in vec(request(), 0..4), cut in 1usize..30_000, lost in 1usize..9) {
            let whole: Vec<u8> = sent.iter().flat_map(|request| framed(&request.encode_to_vec())).collect();
            let (read_, ended) = read(&whole, cut);
            prop_assert!(ended.is_ok());
            let together = |Arrival { request, batch }: Arrival| {
                let mut whole = Vec::new();
                batch.put_to(&mut whole);
                PublishRequest { batch: whole.into(), ..request }
            };
            let read_: Vec<_> = read_.into_iter().map(together).collect();
            prop_assert_eq!(&read_, &sent);
            if !sent.is_empty() {
                // The last message is cut off, or even its prefix is.
                let (read_, ended) = read(&whole[..whole.len() - lost.min(whole.len() - 1)], cut);
                prop_assert!(ended.is_err() && read_.len() < sent.len());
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
    fn what_is_no_message_ends_the_stream() {
        let too_long = (MESSAGE_BYTES_MAX as u32 + 1).to_be_bytes();
        for (bytes, code) in [([&[0][..], &too_long].concat(), Code::OutOfRange), (vec![1, 0, 0, 0, 0], Code::Internal)]
        {
            let (found, ended) = read(&bytes, 3);
            assert_eq!((found.len(), ended.map_err(|status| status.code())), (0, Err(code)));
        }
    }

    fn message_of(batch_bytes: usize) -> Bytes {
        framed(&PublishRequest { batch: vec![7; batch_bytes].into(), ..PublishRequest::default() }.encode_to_vec())
            .into()
    }

    /// As clients send that keep to HTTP/2's smallest frames.
    #[tokio::test(start_paused = true)]
    async fn batches_that_come_in_good_time_are_not_copied_however_often_they_are_waited_for() {
        let (send, mut arrivals) = stream();
        let message = message_of(2 << 20);
        // More time in all than one message has.
        for _ in 0..10 {
            for frame in message.chunks(16 << 10) {
                assert!(arrivals.next().now_or_never().is_none());
                tokio::time::advance(LATE_AFTER / 200).await;
                send(message.slice_ref(frame));
            }
            let Arrival { batch, .. } = arrivals.next().await.expect("sound").expect("a request");
            assert_eq!(batch.len(), 2 << 20);
            assert!(batch.iter().all(|piece| message.as_ptr_range().contains(&piece.as_ptr())));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_is_late_or_comes_in_crumbs_keeps_no_buffer() {
        let (send, mut arrivals) = stream();
        let message = message_of(10_000);
        send(message.slice(..100));
        assert!(tokio::time::timeout(2 * LATE_AFTER, arrivals.next()).await.is_err());
        assert!(message.is_unique());
        send(message.slice(100..200));
        assert!(arrivals.next().now_or_never().is_none() && message.is_unique(), "it is late for good");

        let (send, mut arrivals) = stream();
        (0..message.len()).for_each(|at| send(message.slice(at..=at)));
        let Arrival { batch, .. } = arrivals.next().await.expect("sound").expect("a request");
        assert!(batch.len() == 10_000 && batch.iter().count() <= ODD_PIECES + 3);
    }

    #[test]
    fn crumbs_are_joined_and_long_pieces_are_not_copied() {
        let mut buffered = Buffered::default();
        let read = Bytes::from(vec![7; PIECE_BYTES_MIN]);
        for at in 0..read.len() {
            buffered.push(read.slice(at..=at));
            buffered.push(Bytes::new());
            if at % 3 > 0 {
                buffered.settle(); // now for one, now for two
                buffered.settle();
            }
        }
        buffered.settle();
        assert!(read.is_unique(), "nothing keeps what it was read into");
        assert_eq!((buffered.pieces.len(), buffered.remaining()), (1, read.len()));
        let long = Bytes::from(vec![1; PIECE_BYTES_MIN]);
        buffered.push(long.clone());
        buffered.settle();
        buffered.advance(read.len());
        assert_eq!(buffered.copy_to_bytes(long.len() - 1).as_ptr(), long.as_ptr());
        assert_eq!(Pieces::take(&mut buffered, 9).len(), 1);
    }
}
