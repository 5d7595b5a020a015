//! What a handler knows about the caller of a request.

/// The protocol in which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientProtocol {
    /// `busbar.v1` over gRPC.
    Grpc,
}

/// The caller of a request. A listener creates one for each call or stream and passes it to the handlers.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// The protocol in which the request arrived.
    pub protocol: ClientProtocol,
}
