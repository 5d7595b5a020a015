//! The health check that precedes a call which can't be repeated, and that `liveness` sends to a silent node.
//!
//! A pooled connection looks open for a while after its node has crashed or frozen. A change sent on it would fail with
//! an unknown outcome, although other nodes could have served it.

use std::time::Duration;

use busbar_proto::Refusal;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderValue, Method, Request, Uri, header},
};
use tower::ServiceExt as _;

use super::{channel::Channel, error::TransportError};

const PATH: &str = "/grpc.health.v1.Health/Check";
/// A gRPC frame with a `HealthCheckRequest` for the service `liveness`.
const REQUEST: &[u8] = b"\0\0\0\0\x0a\x0a\x08liveness";

/// Checks that a call can be sent on this channel. A refused stream passes, because that call was not processed either.
pub(super) async fn probe(channel: Channel, timeout: Duration) -> Result<(), TransportError> {
    match crate::time::timeout(timeout, check(channel)).await {
        Ok(Err(status)) if Refusal::from_status(&status).is_none() => Err(TransportError::of(&status)),
        Ok(_) => Ok(()),
        Err(_) => Err(TransportError::timed_out(timeout)),
    }
}

/// Waits for the node's own response. Any status but a proxy's failure counts, because a proxy may deny the check.
/// A refused stream does not count: HAProxy refuses the stream when it can't connect to the node.
///
/// The check has no token, so that a bad token is a single failed login, which the broker audits under the name of the
/// call.
pub(super) async fn check(channel: Channel) -> Result<(), Status> {
    let mut request = Request::new(Body::new(Full::new(Bytes::from_static(REQUEST))));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(PATH);
    request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));

    let response = channel.without_tokens().oneshot(request).await.map_err(Status::from_error)?;

    // Read to the end, because dropping the body would reset the stream.
    let mut body = response.into_body();
    while let Some(Ok(_)) = body.frame().await {}
    Ok(())
}
