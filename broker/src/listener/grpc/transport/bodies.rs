//! Bodies of requests and answers, with an eye on what they make the node hold: messages that arrive in part, and bytes
//! that nobody takes. Counts and never copies.
//!
//! ```text
//!   request:  | flag | length | message ... | flag | length | mess      ◀── unfinished: held for this guest, and it has
//!                                                                            only so long for the rest
//!   answer:   bytes ──▶ HTTP/2 ──▶ socket                               ◀── untaken: held until HTTP/2 lets go of them
//! ```

use std::{
    future::Future as _,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use busbar_proto::{Reason, Refusal};
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::Sleep;
use tonic::{
    Status,
    codegen::{StdError, http::Response},
};

use super::queue::Demand;
use crate::{
    env::clock::deadline_after,
    listener::connection::tracker::{Held, TrackedConnection, Visit, Wait},
};

/// Shorter pieces are not worth counting: HTTP/2 takes two of a stream at most.
const COUNTED_BYTES_MIN: usize = 2 << 10;
/// A flag and the message's length.
const PREFIX: usize = 5;

/// Where in its messages a body is.
#[derive(Debug, Default)]
struct Place {
    prefix: [u8; PREFIX],
    /// Bytes of the prefix that are there.
    known: usize,
    /// Bytes of the message that are not.
    missing: usize,
    /// Bytes of this message so far, its prefix with it.
    begun: usize,
}

impl Place {
    /// Passes over what has come; whether a message ended in it.
    fn pass(&mut self, mut data: &[u8]) -> bool {
        let mut ended = false;
        while !data.is_empty() {
            let taken = if self.known < PREFIX {
                let taken = data.len().min(PREFIX - self.known);
                self.prefix[self.known..self.known + taken].copy_from_slice(&data[..taken]);
                self.known += taken;
                if self.known == PREFIX {
                    let [_, length @ ..] = self.prefix;
                    self.missing = u32::from_be_bytes(length) as usize;
                }
                taken
            } else {
                let taken = data.len().min(self.missing);
                self.missing -= taken;
                taken
            };
            self.begun += taken;
            data = &data[taken..];
            if self.known == PREFIX && self.missing == 0 {
                (self.known, self.begun, ended) = (0, 0, true);
            }
        }
        ended
    }
}

/// A request's body.
pub(crate) struct Arriving<B = Incoming> {
    body: B,
    tracked: Arc<TrackedConnection>,
    place: Place,
    unfinished: Held,
    /// Whether a message should be on its way now, though nothing of it has come.
    is_due: bool,
    /// From the begin of a message to its end.
    limit: Duration,
    /// Runs since the node began to wait for the rest of this message.
    patience: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
}

impl<B> Arriving<B> {
    /// A message may take `limit` from its begin to its end; `is_due`: there is one, and it is to come at once.
    pub(crate) fn new(body: B, tracked: Arc<TrackedConnection>, is_due: bool, limit: Duration) -> Self {
        let unfinished = tracked.hold(Wait::Unfinished, 0);
        Self { body, tracked, place: Place::default(), unfinished, is_due, limit, patience: None, is_waiting: false }
    }

    fn pass(&mut self, data: &[u8]) {
        if self.place.pass(data) {
            self.tracked.record_activity();
            self.unfinished.settle();
            (self.is_due, self.is_waiting) = (false, false);
            if self.place.begun > 0 {
                self.unfinished.grow(self.place.begun);
            }
        } else {
            self.unfinished.grow(data.len());
        }
    }

    /// Ready when the client has had its time.
    fn poll_patience(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.is_due && self.place.begun == 0 {
            return Poll::Pending;
        }
        let until = deadline_after(self.limit);
        let patience = self.patience.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(until)));
        if !std::mem::replace(&mut self.is_waiting, true) {
            patience.as_mut().reset(until);
        }
        patience.as_mut().poll(cx)
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> Body for Arriving<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    self.pass(data);
                }
                if self.tracked.is_refused() {
                    let message =
                        "this node has less room for new connections than it had when this one began: connect again";
                    return Poll::Ready(Some(Err(Refusal::new(Reason::Overloaded, message).to_status())));
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(Status::from_error(error.into())))),
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => {
                ready!(self.poll_patience(cx));
                self.unfinished.settle();
                // Messages before it may have been dealt with, and their answers are lost with the stream.
                let message = format!("a message did not arrive as a whole within {:?}", self.limit);
                Poll::Ready(Some(Err(Refusal::new(Reason::OutcomeUnknown, message).to_status())))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// An answer's body; the request lasts as long as it.
pub(crate) struct Leaving {
    body: tonic::body::Body,
    /// Of a stream that reads only when it is asked.
    demand: Option<Demand>,
    tracked: Arc<TrackedConnection>,
    _visit: Option<Visit>,
}

/// Bytes that HTTP/2 has not sent yet.
struct Sent {
    data: Bytes,
    _untaken: Held,
}

impl AsRef<[u8]> for Sent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Leaving {
    /// The answer's `Demand` is found among its extensions, if it has one.
    pub(crate) fn of(
        answer: Response<tonic::body::Body>,
        tracked: Arc<TrackedConnection>,
        visit: Option<Visit>,
    ) -> Response<Self> {
        let demand = answer.extensions().get::<Demand>().cloned();
        answer.map(|body| Self { body, demand, tracked, _visit: visit })
    }

    fn counted(&self, data: Bytes) -> Bytes {
        if data.len() < COUNTED_BYTES_MIN {
            return data;
        }
        let untaken = self.tracked.hold(Wait::Untaken, data.len());
        Bytes::from_owner(Sent { data, _untaken: untaken })
    }
}

impl Body for Leaving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(demand) = &self.demand {
            demand.ask();
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(|data| self.counted(data)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::poll_fn};

    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        env::clock::SystemClock,
        listener::connection::tracker::{ConnectionLimits, ConnectionTracker},
    };

    /// Gives its pieces, and then waits for ever.
    struct Pieces(Vec<&'static [u8]>);

    impl Body for Pieces {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let piece = self.0.pop().map(|piece| Ok(Frame::data(Bytes::from_static(piece))));
            if piece.is_some() { Poll::Ready(piece) } else { Poll::Pending }
        }
    }

    #[tokio::test]
    async fn a_message_that_has_begun_must_end_and_one_that_is_due_must_come() {
        let caps = ConnectionLimits { places: 1, unfinished_bytes: 1_000, untaken_bytes: 1_000 };
        let place = ConnectionTracker::new(caps, Arc::new(SystemClock)).enter("a test".to_owned()).expect("a place");
        let half: &[u8] = &[0, 0, 0, 0, 9, 1, 2, 3];
        let whole: &[u8] = &[0, 0, 0, 0, 1, 1];
        for (pieces, is_due, ends) in [
            (vec![half], false, true),
            (vec![half, whole], false, true),
            (vec![whole], false, false),
            (vec![], false, false),
            (vec![whole], true, false),
            (vec![], true, true),
        ] {
            let what = format!("{pieces:?}, due: {is_due}");
            let mut body = Arriving::new(Pieces(pieces), place.tracked().clone(), is_due, Duration::from_millis(50));
            let ended = async {
                loop {
                    if let Some(Err(status)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                        return status.code();
                    }
                }
            };
            let ended = tokio::time::timeout(Duration::from_millis(500), ended).await;
            assert_eq!(ended.ok(), ends.then_some(tonic::Code::Unavailable), "{what}");
        }
    }

    proptest! {
        #[test]
        fn messages_are_found_however_they_are_cut(sizes in vec(0usize..300, 1..8), cut in 1usize..50, left in 0usize..300) {
            let message = |&size: &usize| [&[0][..], &(size as u32).to_be_bytes(), &vec![7; size]].concat();
            let whole: Vec<u8> = sizes.iter().flat_map(message).collect();
            let (mut place, mut ended) = (Place::default(), 0);
            for piece in whole.chunks(cut) {
                ended += usize::from(place.pass(piece));
            }
            prop_assert_eq!(place.begun, 0);
            prop_assert!(ended > 0 && ended <= sizes.len());
            // And one that is not there as a whole.
            let unfinished = &message(&300)[..left + 1];
            unfinished.chunks(cut).for_each(|piece| assert!(!place.pass(piece)));
            prop_assert_eq!(place.begun, left + 1);
        }
    }
}
