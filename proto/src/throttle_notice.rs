//! Tells a producer how long a rate limit has delayed a batch.
//!
//! A notice is an extra response before the real one, with the same correlation. It is sent only on a stream with
//! [`THROTTLE_NOTICES`](crate::headers::THROTTLE_NOTICES).

use std::time::Duration;

use crate::v1::{Error, PublishResponse, publish_response::Outcome};

const REASON: &str = "THROTTLE_NOTICE";

/// The notice that the request `correlation` has waited for `throttle_time`.
pub fn encode(correlation: u64, throttle_time: Duration) -> PublishResponse {
    let retry_after_ms = throttle_time.as_millis().try_into().unwrap_or(u64::MAX);
    let notice = Error { reason: REASON.to_owned(), retry_after_ms, ..Error::default() };
    PublishResponse { correlation, outcome: Some(Outcome::Error(notice)) }
}

/// The throttle time, if the response is a notice.
pub fn decode(response: &PublishResponse) -> Option<Duration> {
    let Some(Outcome::Error(notice)) = &response.outcome else { return None };
    (notice.reason == REASON).then_some(Duration::from_millis(notice.retry_after_ms))
}
