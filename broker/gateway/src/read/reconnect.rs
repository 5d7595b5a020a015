//! Keeps an `EventSource` reconnecting. It gives up for good on any status but 200, so a problem that may pass is sent
//! to it as a stream with one event.

use axum::{
    body::to_bytes,
    extract::Request,
    http::{
        HeaderValue, Method, StatusCode,
        header::{CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER},
    },
    response::Response,
};
use busbar_proto::headers::POSSIBLY_STALE;

use super::output::Framing;

/// A request for Server-Sent Events.
pub(crate) struct Reconnect {
    last_event_id: Option<HeaderValue>,
}

impl Reconnect {
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let rest = request.uri().path().strip_prefix("/v1/topics/").unwrap_or_default();
        let is_read = request.method() == Method::GET && (rest.ends_with("/records") || rest.ends_with("/watch"));
        (is_read && Framing::accepted(request.headers()) == Framing::ServerSentEvents)
            .then(|| Self { last_event_id: request.headers().get("last-event-id").cloned() })
    }

    /// Turns a problem that is retryable or possibly stale into the event `problem`.
    ///
    /// A *problem* is the JSON body of an error response, and has `Retry-After` if it is retryable. A response is
    /// *possibly stale* if no quorum has confirmed the metadata behind it.
    pub(crate) async fn apply(self, response: Response) -> Response {
        let Some(seconds) = retry_seconds(&response) else { return response };

        let (mut head, body) = response.into_parts();
        let problem = to_bytes(body, usize::MAX).await.unwrap_or_default();
        let problem = String::from_utf8_lossy(problem.trim_ascii_end());
        // By the HTML standard, a connection's first event clears the client's position unless it has an id.
        let id = self.last_event_id.and_then(|id| Some(format!("id: {}\n", id.to_str().ok()?))).unwrap_or_default();
        let event = format!("retry: {}\nevent: problem\ndata: {problem}\n{id}\n", seconds.saturating_mul(1000));

        head.status = StatusCode::OK;
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static(Framing::ServerSentEvents.media_type()));
        head.headers.remove(CONTENT_LENGTH);
        Response::from_parts(head, event.into())
    }
}

/// When the client should try again; `None` after a success or a permanent problem.
fn retry_seconds(response: &Response) -> Option<u64> {
    if response.status().is_success() {
        return None;
    }

    let headers = response.headers();
    if let Some(value) = headers.get(RETRY_AFTER)
        && let Ok(text) = value.to_str()
        && let Ok(seconds) = text.parse()
    {
        return Some(seconds);
    }
    // What a stale node does not find may exist.
    headers.contains_key(POSSIBLY_STALE).then_some(1)
}

#[cfg(test)]
mod tests {
    use axum::{body::Body, response::IntoResponse as _};
    use busbar_client::Reason;

    use super::*;
    use crate::{problem::Problem, staleness};

    const RECORDS: &str = "/v1/topics/t/records";
    const EVENTS: &str = "text/event-stream";

    fn request(method: &str, path: &str, accept: &str) -> Option<Reconnect> {
        let head = Request::builder().method(method).uri(path).header("accept", accept).header("last-event-id", "9f,7");
        Reconnect::of(&head.body(Body::empty()).unwrap())
    }

    #[test]
    fn other_requests_keep_their_status() {
        for (method, path, accept) in
            [("POST", RECORDS, EVENTS), ("GET", "/v1/topics/records", EVENTS), ("GET", RECORDS, "*/*")]
        {
            assert!(request(method, path, accept).is_none(), "{method} {path} {accept}");
        }
    }

    #[tokio::test]
    async fn only_a_problem_that_may_pass_becomes_an_event() {
        let apply = |response| request("GET", RECORDS, EVENTS).unwrap().apply(response);
        let problem = Problem::new(Reason::NoLeader, "two\nlines");
        let json = serde_json::to_string(&problem).unwrap();
        let response = apply(problem.into_response()).await;
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()[CONTENT_TYPE], EVENTS);
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(body, format!("retry: 1000\nevent: problem\ndata: {json}\nid: 9f,7\n\n"));

        let unknown = || Problem::new(Reason::UnknownTopic, "").into_response();
        assert_eq!(apply(unknown()).await.status(), 404);
        assert_eq!(apply(staleness::mark(unknown()).await.unwrap()).await.status(), 200);
    }
}
