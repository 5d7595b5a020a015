//! What a handler of a Kafka API knows about its request.

use std::sync::{Arc, atomic::AtomicBool};

use busbar_broker::service::{Broker, RequestContext, transactions::ConnectionHistory};
use busbar_machine::catalog::Access;
use parking_lot::Mutex;

use super::groups::ElectionWait;

/// The request that a connection is handling.
pub(super) struct Call {
    pub(super) broker: Arc<Broker>,
    /// The caller, for authorization and audit.
    pub(super) context: RequestContext,
    /// The version of the request, and so of its response.
    pub(super) version: i16,
    /// What the client calls itself; empty if it does not say.
    pub(super) client_id: String,
    /// Whether the connection has had a Produce, Fetch or ShareFetch request.
    pub(super) carries_records: bool,
    /// Whether the client has named librdkafka, or a binding of it, as its software.
    pub(super) is_librdkafka: AtomicBool,
    /// What the connection has done in transactions.
    pub(super) transactions: Mutex<ConnectionHistory>,
    /// Whether the connection's lookups of a group's coordinator wait for an election.
    pub(super) election_wait: ElectionWait,
}

impl Call {
    /// Whether the caller has `access`. Nothing is audited.
    pub(super) fn allows(&self, access: Access<'_>) -> bool {
        self.broker.authorizer.allows(&self.context, access)
    }

    /// The caller's IP address as Kafka shows it: `/127.0.0.1`.
    pub(super) fn client_host(&self) -> String {
        let address = self.context.remote_address.as_deref().unwrap_or_default();
        let host = address.rsplit_once(':').map_or(address, |(host, _port)| host);
        format!("/{}", host.trim_matches(['[', ']']))
    }
}
