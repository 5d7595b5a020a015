//! Authenticates a request from its head, for gRPC and for the HTTP port. Its body is not read.
//!
//! The HTTP gateway serves its callers by making gRPC calls for them, over tunnels.

use std::sync::Arc;

use axum::http::{header::AUTHORIZATION, request::Parts};
use busbar_broker::{
    service::{Broker, ClientProtocol, RequestContext, authentication::Credentials},
    tls::ConnectionSecurity,
};
use busbar_proto::{ANONYMOUS, Refusal, headers};

use super::connection::tracker::TrackedConnection;

const CLIENT_NAME_BYTES_MAX: usize = 128;

/// The credentials in a request's headers and on its connection.
fn credentials(head: &Parts) -> Credentials<'_> {
    let security = head.extensions.get::<ConnectionSecurity>();
    Credentials {
        authorization: head.headers.get(AUTHORIZATION).map(|value| value.as_bytes()),
        certificate: security.and_then(|security| security.client_certificate.as_ref()),
    }
}

/// The name that a client gives itself, or else the product in its user agent, such as `grpc-python` or `curl`.
fn client_name(head: &Parts) -> Option<&str> {
    let text = |name: &'static str| head.headers.get(name).and_then(|value| value.to_str().ok());
    let name = text(headers::CLIENT_NAME).or_else(|| text("user-agent")?.split('/').next())?;
    Some(&name[..name.floor_char_boundary(CLIENT_NAME_BYTES_MAX)])
}

/// The context of a request that may proceed.
pub(super) async fn context(
    broker: &Broker,
    protocol: ClientProtocol,
    head: &Parts,
) -> Result<RequestContext, Refusal> {
    // A tunnel marks the calls that a gateway makes for its caller.
    let protocol = head.extensions.get().copied().unwrap_or(protocol);
    let tracked = head.extensions.get::<Arc<TrackedConnection>>();
    let remote_address = tracked.map(|tracked| tracked.peer().clone());
    let listener = head.extensions.get::<ConnectionSecurity>().and_then(|security| security.listener.clone());
    let client_name = client_name(head).map(Arc::from);
    let group = head.headers.get(headers::GROUP).and_then(|name| name.to_str().ok());
    let group = group.filter(|name| name.parse::<busbar_proto::GroupName>().is_ok()).map(Arc::from);
    let anonymous =
        RequestContext { remote_address, client_name, listener, group, ..RequestContext::anonymous(protocol) };

    let context = broker.authenticator.authenticate(anonymous, credentials(head)).await?;
    // On a port that requires authentication, the mark lifts the limits on a new connection. Without the mark, the
    // connection is among the first to be closed when slots run short.
    if let Some(tracked) = tracked.filter(|_| context.caller.principal() != ANONYMOUS) {
        tracked.mark_authenticated();
    }
    Ok(context)
}
