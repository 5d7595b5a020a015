//! TLS for the client, Kafka, peer and HTTP ports. It wraps the streams of the injected network, and verifies certificates by
//! the injected clock.
//!
//! | file | contents |
//! |---|---|
//! | `store` | [`Tls`]: what each port accepts, the current credentials, and their reload |
//! | `files` | the contents of the files that `tls.*` and `listen.named` name |
//! | `credentials` | the checks of those files, and the rustls configurations made from them |
//! | `client_check` | whether Busbar's client could use those credentials |
//! | `certificate` | the names and the validity period in a certificate |
//! | `subject` | its subject as Kafka's ACLs spell it |
//! | `peer_verifier` | which certificates prove that a node belongs to the cluster |
//! | `handshake` | both sides of a handshake, and `PeerNet`, through which a node dials its peers |
//! | `stream` | an encrypted connection |
//!
//! Invariants: a certificate that is valid for a client is never valid for a peer. Only a permissive node that has a
//! certificate for a port also uses plaintext on it.

mod certificate;
mod client_check;
mod credentials;
mod files;
mod handshake;
mod peer_verifier;
mod store;
mod stream;
mod subject;

use std::sync::Arc;

pub(crate) use self::{files::File, store::check_files};
pub use self::{
    handshake::{HandshakeError, PeerNet, accept},
    store::{LoadError, Port, Tls, Transports},
};

/// What the transport proves about a connection. Listeners put it in each request's extensions.
#[derive(Clone, Debug, Default)]
pub struct ConnectionSecurity {
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The verified client certificate, if the client sent one.
    pub client_certificate: Option<ClientCertificate>,
    /// The named listener that accepted the connection; `None` for the default ports.
    pub listener: Option<Arc<str>>,
}

/// The identity in a verified client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The certificate's SPIFFE URI, otherwise the common name of its subject, otherwise its first DNS name.
    pub name: Arc<str>,
    /// The whole subject, as Kafka's ACLs spell it, if it is known.
    pub subject: Option<Arc<str>>,
    /// When the certificate expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: i64,
}
