//! What a handler knows about the caller of a request.

use std::sync::Arc;

use busbar_machine::catalog::Requester;

use super::authentication::Caller;

/// The protocol in which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientProtocol {
    /// `busbar.v1` over gRPC.
    Grpc,
    /// The HTTP port.
    Http,
    /// Kafka's protocol.
    Kafka,
}

/// The caller of a request. A listener creates one for each call or stream and passes it to the handlers.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// The protocol in which the request arrived.
    pub protocol: ClientProtocol,
    /// The caller's address, as the listener saw it; `None` if the request did not arrive on a connection.
    pub remote_address: Option<Arc<str>>,
    /// The principal and its credentials.
    pub caller: Caller,
}

impl RequestContext {
    /// The caller as access control rules see it.
    pub(crate) fn requester(&self) -> Requester<'_> {
        Requester {
            principal: self.caller.principal(),
            alias: self.caller.alias(),
            address: self.remote_address.as_deref(),
        }
    }
}
