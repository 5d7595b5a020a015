//! What a handler knows about the caller of a request.

use std::sync::Arc;

use busbar_machine::catalog::{Alias, Requester};
use busbar_proto::ANONYMOUS;

use super::authentication::Caller;
use crate::admission::quotas::KafkaClient;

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

impl ClientProtocol {
    /// The name that operators see.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Http => "http",
            Self::Kafka => "kafka",
        }
    }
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
    /// The `client.id` of a Kafka client.
    pub client_id: Option<Arc<str>>,
    /// The name that a gRPC or HTTP client gives itself. Unlike `client_id`, the name selects no quota.
    pub client_name: Option<Arc<str>>,
    /// The named listener on which the request arrived; `None` for the default one. Responses have its addresses.
    pub listener: Option<Arc<str>>,
    /// The consumer group for which a gRPC client says that it reads. Rate limits can select it.
    pub group: Option<Arc<str>>,
}

impl RequestContext {
    /// A caller without credentials or a connection.
    pub const fn anonymous(protocol: ClientProtocol) -> Self {
        Self {
            protocol,
            remote_address: None,
            caller: Caller::ANONYMOUS,
            client_id: None,
            client_name: None,
            listener: None,
            group: None,
        }
    }

    /// The names by which Kafka's quotas know the caller; `None` in other protocols.
    pub(crate) fn kafka_client(&self) -> Option<KafkaClient<'_>> {
        let user = self.caller.principal();
        let alias = match self.caller.alias() {
            Some(Alias::Subject(name) | Alias::Claim(name)) => name,
            None if user == ANONYMOUS => "ANONYMOUS",
            None => user,
        };
        Some(KafkaClient { user, alias, client_id: self.client_id.as_deref()? })
    }

    /// The caller as access control rules see it.
    pub(crate) fn requester(&self) -> Requester<'_> {
        Requester {
            principal: self.caller.principal(),
            roles: self.caller.roles(),
            alias: self.caller.alias(),
            address: self.remote_address.as_deref(),
        }
    }
}
