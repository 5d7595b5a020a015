//! The channel that all calls use. It puts the client's token in each request's metadata, and names the cluster and, for
//! some calls, the node.
//!
//! Another node may have taken an address: one of the same cluster, or one that has lost its data and bootstrapped a
//! new cluster. Such a node refuses the request unread. The caller sees that as a failure to connect, and does what it
//! does when a node is down.

use std::{
    error::Error as _,
    net::IpAddr,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use busbar_proto::{ErrorCode, NodeId, Reason, Refusal, address, headers};
use futures::future::BoxFuture;
use tonic::{
    Code, ConnectError, Status,
    body::Body,
    codegen::{
        Service, StdError,
        http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header::AUTHORIZATION},
    },
    transport,
};

use super::{
    address::Address,
    error::TransportError,
    liveness::Liveness,
    reachability::{Failure, Reachability},
    staleness,
    tokens::Tokens,
};

/// The id of a client's cluster. Invariant: once set, it never changes.
#[derive(Debug, Default)]
pub(crate) struct ClusterPin {
    id: OnceLock<HeaderValue>,
    /// Set once the client has chosen its cluster.
    is_chosen: OnceLock<()>,
}

impl ClusterPin {
    /// Ends the choice of the cluster. If the cluster has no id yet, because it is still forming, the first id
    /// in a response counts.
    pub(crate) fn choose(&self, id: Option<&str>) {
        if let Some(id) = id.and_then(|id| HeaderValue::try_from(id).ok()) {
            self.id.get_or_init(|| id);
        }
        self.is_chosen.get_or_init(|| ());
    }

    pub(crate) fn id(&self) -> Option<&str> {
        self.id.get()?.to_str().ok()
    }

    fn observe(&self, response: &HeaderMap) {
        if let (Some(()), Some(id)) = (self.is_chosen.get(), response.get(headers::CLUSTER_ID)) {
            // A copy, because the original shares the connection's read buffer.
            self.id.get_or_init(|| HeaderValue::from_bytes(id.as_bytes()).unwrap_or_else(|_| id.clone()));
        }
    }
}

/// A connection to one address. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Channel {
    connection: transport::Channel,
    pin: Arc<ClusterPin>,
    node: Option<NodeId>,
    client_name: Option<HeaderValue>,
    reachability: Option<Arc<(Arc<Reachability>, Address)>>,
    liveness: Option<Arc<Liveness>>,
    /// An error if the client has a token that this connection must not carry.
    tokens: Option<Result<Arc<Tokens>, Arc<Refusal>>>,
}

impl Channel {
    pub(super) fn new(connection: transport::Channel, pin: Arc<ClusterPin>) -> Self {
        Self { connection, pin, node: None, client_name: None, reachability: None, liveness: None, tokens: None }
    }

    /// Sends the client's name with each call.
    pub(super) fn with_client_name(self, client_name: Option<HeaderValue>) -> Self {
        Self { client_name, ..self }
    }

    /// Tells `reachability` whether the node at `address` responds.
    pub(super) fn reporting_to(self, reachability: Arc<Reachability>, address: &Address) -> Self {
        Self { reachability: Some(Arc::new((reachability, address.clone()))), ..self }
    }

    /// Fails the open calls when `liveness` finds the node silent.
    pub(super) fn watched_by(self, liveness: Arc<Liveness>) -> Self {
        Self { liveness: Some(liveness), ..self }
    }

    /// Reports a failure of the node that no single call has met.
    pub(super) fn report_failure(&self, cause: &str) {
        if let Some((reachability, address)) = self.reachability.as_deref() {
            tracing::warn!(%address, "{cause}");
            reachability.failed(address, Failure { cause: cause.to_owned(), is_other_cluster: false });
        }
    }

    /// Sends a token with each call. If the token would leave this host in plaintext, each call fails unsent.
    pub(super) fn with_tokens(self, tokens: Option<&Arc<Tokens>>, address: &Address, is_encrypted: bool) -> Self {
        let tokens = tokens.map(|tokens| {
            if is_encrypted || is_loopback(address) {
                Ok(tokens.clone())
            } else {
                Err(Arc::new(ErrorCode::NoCredentials.refusal(format_args!(
                    "the token is not sent to {address}, because the connection is neither TLS nor loopback: set \
                 BUSBAR_TLS_CA, or unset BUSBAR_TOKEN"
                ))))
            }
        });
        Self { tokens, ..self }
    }

    pub(super) fn without_tokens(self) -> Self {
        Self { tokens: None, ..self }
    }

    /// Lets only `node` handle the calls.
    pub(crate) fn only(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Names the cluster and the node that may handle a request, and the client that sends it.
    fn add_metadata(&self, metadata: &mut HeaderMap, cluster_id: Option<&HeaderValue>) {
        if let Some(cluster_id) = cluster_id {
            metadata.insert(headers::CLUSTER_ID, cluster_id.clone());
        }
        if let Some(node) = self.node {
            metadata.insert(headers::NODE_ID, node.get().into());
        }
        if let Some(name) = &self.client_name {
            metadata.insert(headers::CLIENT_NAME, name.clone());
        }
        if staleness::is_allowed() {
            metadata.insert(headers::ALLOW_STALE, HeaderValue::from_static("true"));
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Response<Body>, StdError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.connection.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let pin = self.pin.clone();
        let cluster_id = self.pin.id.get().cloned();
        let node = self.node;
        self.add_metadata(request.headers_mut(), cluster_id.as_ref());

        // `poll_ready` has reserved capacity on `self.connection`, and not on a clone. So the call takes the original,
        // and the clone stays behind.
        let clone = self.connection.clone();
        let mut connection = std::mem::replace(&mut self.connection, clone);
        let tokens = self.tokens.clone();
        let reachability = self.reachability.clone();
        let liveness = self.liveness.clone();
        let uri = request.uri().clone();

        Box::pin(async move {
            let token = match tokens {
                Some(Ok(tokens)) => Some(tokens.for_call(uri.path()).await.map_err(|refusal| refusal.to_status())?),
                Some(Err(refusal)) => return Err(refusal.to_status().into()),
                None => None,
            };
            if let Some(token) = &token {
                request.headers_mut().insert(AUTHORIZATION, token.header.clone());
            }

            let mut open_call = liveness.map(Liveness::open_call);
            let response = match &mut open_call {
                Some(call) => call.unless_silent(connection.call(request)).await?,
                None => connection.call(request).await,
            };

            let found_id = response.as_ref().ok().and_then(|response| response.headers().get(headers::CLUSTER_ID));
            let is_other_cluster = cluster_id.as_ref().zip(found_id).is_some_and(|(wanted, found)| wanted != found);
            let response: Result<Response<Body>, StdError> = match response {
                Ok(response) => match mismatch(response.headers(), cluster_id.as_ref(), node) {
                    // The wrong node has refused the request unread, as if the right node were down.
                    Some(description) => Err(ConnectError(description.into()).into()),
                    None => proxy_failure(&response).map_or(Ok(response), |failure| Err(failure.into())),
                },
                Err(error) => Err(explain_refused_stream(error)),
            };

            if let Some((reachability, address)) = reachability.as_deref() {
                match &response {
                    // A `Status` error is a refused stream, which may come from the node or from a proxy.
                    Err(error) if error.is::<Status>() => {}
                    Err(error) => {
                        reachability.failed(address, Failure { cause: root_cause(&**error), is_other_cluster });
                    }
                    // A listed server may be a node's HTTP or Kafka port, which is no use to the client.
                    Ok(response) if response.status() == StatusCode::HTTP_VERSION_NOT_SUPPORTED => {}
                    Ok(_) => reachability.responded(),
                }
            }

            let response = match open_call {
                Some(call) => response?.map(|body| call.watch_body(body)),
                None => response?,
            };
            pin.observe(response.headers());
            staleness::observe(response.headers());
            if let Some(status) = missing_call(response.headers(), uri.path()) {
                return Ok(status.into_http());
            }

            // If the broker refuses the token, `watch` may replace the token and make the refusal retryable.
            Ok(match token {
                Some(token) => token.watch(response),
                None => response,
            })
        })
    }
}

/// A node refuses the streams of a new connection that exceed its limit before authentication. The node has not
/// processed these streams, so every call may be sent again.
fn explain_refused_stream(error: transport::Error) -> StdError {
    let is_refused = std::iter::successors(error.source(), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<h2::Error>())
        .any(|cause| cause.is_reset() && cause.reason() == Some(h2::Reason::REFUSED_STREAM));
    if is_refused {
        Refusal::new(Reason::Overloaded, "the connection has too many calls in flight").to_status().into()
    } else {
        error.into()
    }
}

/// Adds a refusal to a node's `UNIMPLEMENTED`. The client has no substitute for a call that the nodes lack, because
/// brokers are upgraded before clients. Without a node id, the status is from a proxy or a server that is no broker.
fn missing_call(response: &HeaderMap, path: &str) -> Option<Status> {
    let code = Code::from_bytes(response.get(Status::GRPC_STATUS)?.as_bytes());
    let node = response.get(headers::NODE_ID)?.to_str().ok()?;
    (code == Code::Unimplemented).then(|| {
        let message = format!("node {node:.64} lacks the call {path}: upgrade the brokers before the clients");
        let refusal = Refusal::new(Reason::FailedPrecondition, message).to_status();
        Status::with_details(code, refusal.message(), refusal.details().to_vec().into())
    })
}

/// Describes a response with which a proxy says that the node has not responded. Such a response is like a broken
/// connection: no sign of life, and the node may have received the request.
fn proxy_failure(response: &Response<Body>) -> Option<String> {
    if response.headers().contains_key(headers::NODE_ID) {
        return None;
    }
    if matches!(response.status().as_u16(), 502..=504) {
        return Some(format!("a proxy responded with HTTP {}", response.status()));
    }

    let status = Status::from_header_map(response.headers())?;
    let is_failure = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
    // A node that is overloaded or expects TLS responds without its id.
    let is_from_node = Refusal::from_status(&status).is_some() || TransportError::of(&status).tls_kind().is_some();
    (is_failure && !is_from_node)
        .then(|| format!("a proxy responded with {:?}: {:.200}", status.code(), status.message()))
}

fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |&cause| cause.source()).last().unwrap_or(error).to_string()
}

fn is_loopback(address: &Address) -> bool {
    address::parse_lenient(address.as_str(), 0).is_ok_and(|(host, _)| {
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host.eq_ignore_ascii_case("localhost") || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
    })
}

/// Describes the sender of a response, if it is not the one that the request named.
fn mismatch(response: &HeaderMap, cluster_id: Option<&HeaderValue>, node: Option<NodeId>) -> Option<String> {
    // A proxy's own response has neither value.
    let found_node = response.get(headers::NODE_ID)?;
    let text = |value: &HeaderValue| format!("{:.64}", String::from_utf8_lossy(value.as_bytes()));
    match (cluster_id, response.get(headers::CLUSTER_ID)) {
        (Some(_), None) => Some("the node there serves no cluster".to_owned()),
        (Some(wanted), Some(found)) if wanted != found => {
            Some(format!("the node there has cluster id {}, not {}", text(found), text(wanted)))
        }
        _ => {
            let wanted = node.filter(|node| HeaderValue::from(node.get()) != *found_node)?;
            Some(format!("the node there is node {}, not node {wanted}", text(found_node)))
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::v1::MetadataRequest;
    use tokio::net::TcpListener;

    use super::*;
    use crate::cluster::pool;

    #[tokio::test]
    async fn a_refused_stream_may_be_sent_again() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = transport::Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
        tokio::spawn(async move {
            let mut http = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
            while let Some(Ok((_, mut responder))) = http.accept().await {
                responder.send_reset(h2::Reason::REFUSED_STREAM);
            }
        });
        let mut broker = pool::broker(Channel::new(endpoint.connect_lazy(), Arc::default()));
        let status = broker.metadata(MetadataRequest::default()).await.unwrap_err();
        assert_eq!(Refusal::from_status(&status).map(|refusal| refusal.reason), Some(Reason::Overloaded), "{status}");
    }
}
