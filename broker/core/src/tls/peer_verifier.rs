//! Decides which certificates prove that a node belongs to the cluster: those under a peer CA that are not also valid
//! for a client. The second condition matters when the clients' CA is itself signed by the peer CA.
//!
//! Host names are not checked. Nodes change their addresses, and a joining node has no id yet. The hello that follows
//! the handshake says which node it is.

use std::sync::Arc;

use busbar_proto::tls;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

/// Verifies the other node, whichever side has dialed.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    cas: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Verifies a chain under the peer CAs, and the signatures of a handshake.
    peers: Arc<dyn ClientCertVerifier>,
    /// Verifies a chain under the clients' CAs.
    clients: Option<Arc<dyn ClientCertVerifier>>,
}

impl PeerVerifier {
    pub(super) fn new(cas: Arc<RootCertStore>, clients: Option<Arc<dyn ClientCertVerifier>>) -> Self {
        let provider = tls::provider();
        let algorithms = provider.signature_verification_algorithms;
        let peers = WebPkiClientVerifier::builder_with_provider(cas.clone(), provider);
        Self { cas, algorithms, peers: peers.build().expect("a file of CAs has at least one"), clients }
    }

    /// Whether the client port would accept this certificate.
    pub(super) fn is_client(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>], now: UnixTime) -> bool {
        self.clients.as_ref().is_some_and(|clients| clients.verify_client_cert(leaf, chain, now).is_ok())
    }

    /// A node both dials and accepts, so its certificate must be valid for both.
    pub(super) fn verify_both_roles(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.is_client(leaf, chain, now) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        self.peers.verify_client_cert(leaf, chain, now)?;
        let leaf = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.cas, chain, now, self.algorithms.all)
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.peers.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_both_roles(leaf, chain, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.peers.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.peers.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.peers.supported_verify_schemes()
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_both_roles(leaf, chain, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.peers.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.peers.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.peers.supported_verify_schemes()
    }
}
