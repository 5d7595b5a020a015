//! TLS for the client, peer and HTTP ports.

use std::sync::Arc;

/// What the transport proves about the other side of a connection. Listeners put it in each request's extensions.
#[derive(Clone, Debug, Default)]
pub struct ConnectionSecurity {
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The verified client certificate, if the client sent one.
    pub client_certificate: Option<ClientCertificate>,
}

/// The identity in a verified client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// Its SPIFFE URI, otherwise the common name of its subject.
    pub name: Arc<str>,
    /// When it expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: i64,
}
