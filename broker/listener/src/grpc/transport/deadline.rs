//! The `grpc-timeout` header: a call that outlives it ends with `DEADLINE_EXCEEDED`.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::Frame;
use tokio::time::Sleep;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderMap, Response},
};

/// The protocol allows this many digits before the unit.
const DIGITS_MAX: usize = 8;

/// The request's timeout. A malformed header counts as absent.
pub(super) fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = digits.parse().ok().filter(|_| digits.len() <= DIGITS_MAX)?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

/// Limits a call, with its response stream, to `timeout`.
pub(super) async fn limit<E>(
    timeout: Option<Duration>,
    call: impl Future<Output = Result<Response<Body>, E>>,
) -> Result<Response<Body>, E> {
    let Some(timeout) = timeout else { return call.await };
    let mut timer = Box::pin(tokio::time::sleep(timeout));
    let response = tokio::select! {
        biased;
        response = call => response?,
        () = &mut timer => return Ok(exceeded().into_http()),
    };
    Ok(response.map(|body| Body::new(LimitedBody { body: Some(body), timer })))
}

fn exceeded() -> Status {
    Status::deadline_exceeded("the call's grpc-timeout has passed; what it asked for may still take effect")
}

/// A response body that ends with an error status when its timer fires.
struct LimitedBody {
    /// `None` once the status is sent.
    body: Option<Body>,
    timer: Pin<Box<Sleep>>,
}

impl http_body::Body for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.body.is_some() && self.timer.as_mut().poll(cx).is_ready() {
            self.body = None;
            let mut trailers = HeaderMap::new();
            return Poll::Ready(Some(exceeded().add_header(&mut trailers).map(|()| Frame::trailers(trailers))));
        }
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unit_is_read_and_a_malformed_header_is_ignored() {
        for (text, expected) in [
            ("2H", Some(Duration::from_secs(7200))),
            ("3M", Some(Duration::from_secs(180))),
            ("99999999S", Some(Duration::from_secs(99_999_999))),
            ("5m", Some(Duration::from_millis(5))),
            ("6u", Some(Duration::from_micros(6))),
            ("7n", Some(Duration::from_nanos(7))),
            ("100000000H", None),
            ("-1S", None),
            ("1", None),
            ("S", None),
            ("", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().expect("a header value"));
            assert_eq!(timeout_of(&headers), expected, "{text:?}");
        }
    }
}
