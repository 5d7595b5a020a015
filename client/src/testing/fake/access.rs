//! The check of each call's token and rights, before its body is read. A stream ends when its token is replaced.
//! A call that the fake lacks is refused with its name.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc};

use busbar_proto::{ErrorCode, Reason, Refusal, headers, ops};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderMap, Request, Response},
    service::Routes,
};
use tower::ServiceExt as _;

use super::{Shared, service::Service};

const STREAMS: [&str; 5] = ["Publish", "Subscribe", "Member", "WatchMetadata", "WatchTopics"];

/// What the nodes require of a call. By default, nothing.
#[derive(Default)]
pub(crate) struct Access {
    /// The only valid token. All others have expired.
    pub(crate) token: Option<String>,
    /// The token of a user that has lost all its rights.
    pub(crate) without_rights: Option<&'static str>,
    /// The RPC that nobody may call.
    pub(crate) denied: Option<&'static str>,
    /// The RPC that the nodes lack, as if they were older than the client.
    pub(crate) too_new: Option<&'static str>,
    /// The node that has that RPC nevertheless.
    pub(crate) upgraded: Option<u64>,
    /// How often each RPC was called.
    pub(crate) calls: BTreeMap<String, usize>,
}

impl Access {
    fn refusal(&self, rpc: &str, token: Option<&str>) -> Option<Refusal> {
        if self.token.is_some() && self.token.as_deref() != token {
            return Some(ErrorCode::ExpiredCredentials.refusal("scripted"));
        }
        let has_no_rights = token.is_some() && token == self.without_rights;
        (has_no_rights || self.denied == Some(rpc)).then(|| ErrorCode::PermissionDenied.refusal("scripted"))
    }
}

pub(super) fn unsupported(what: &str) -> Refusal {
    let message = format!("the in-memory broker does not support {what}; test it on a real one, from `busbar dev up`");
    Refusal::new(Reason::FailedPrecondition, message)
}

/// Serves one call, unless its token or rights are refused.
pub(super) fn check(
    node: u64,
    shared: Arc<Shared>,
    routes: Routes,
    request: Request<Body>,
) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
    let rpc = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
    let token = request.headers().get("authorization").and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let token = token.map(str::to_owned);
    Box::pin(async move {
        *shared.state.lock().access.calls.entry(rpc.clone()).or_default() += 1;
        let refusal = shared.state.lock().access.refusal(&rpc, token.as_deref());
        if let Some(refusal) = refusal {
            return Ok(refusal.to_status().into_http());
        }

        let is_upgraded = shared.state.lock().access.upgraded == Some(node);
        if !is_upgraded && shared.state.lock().access.too_new == Some(&rpc) {
            let mut response = Status::unimplemented("scripted").into_http();
            response.headers_mut().insert(headers::NODE_ID, node.into());
            return Ok(response);
        }

        let response = routes.oneshot(request).await?;
        // `UNIMPLEMENTED` would make the client advise an upgrade, or take the fake for no broker.
        let is_missing = Status::from_header_map(response.headers()).is_some_and(|it| it.code() == Code::Unimplemented);
        if is_missing {
            return Ok(unsupported(&format!("the call {rpc}")).to_status().into_http());
        }

        let has_ended = response.headers().contains_key("grpc-status");
        if token.is_none() || !STREAMS.contains(&rpc.as_str()) || has_ended {
            return Ok(response);
        }

        // A stream outlives the check above, so its access may be revoked later.
        let revoked = async move { shared.until(|state| state.access.refusal(&rpc, token.as_deref())).await };
        Ok(response.map(|body| end_when_revoked(body, revoked.boxed())))
    })
}

#[tonic::async_trait]
impl ops::acls_server::Acls for Service {
    /// The fake enforces no rules.
    async fn get_access_profile(
        &self,
        _: tonic::Request<ops::GetAccessProfileRequest>,
    ) -> Result<tonic::Response<ops::GetAccessProfileResponse>, Status> {
        Ok(tonic::Response::new(ops::GetAccessProfileResponse::default()))
    }
}

/// Cuts a stream off once `revoked` completes, and sends the refusal in the stream's trailers.
fn end_when_revoked(body: Body, revoked: BoxFuture<'static, Refusal>) -> Body {
    let revoked = revoked.shared();
    let frames = StreamBody::new(BodyStream::new(body).take_until(revoked.clone()));
    Body::new(frames.with_trailers(async move {
        // A stream that has ended by itself has no refusal, and gets no further trailers.
        let status = revoked.peek()?.to_status();
        let mut trailers = HeaderMap::new();
        Some(status.add_header(&mut trailers).map(|()| trailers))
    }))
}
