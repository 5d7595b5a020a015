//! Both sides of a TLS handshake. The callers set the deadlines.
//!
//! In TLS 1.3 the dialing side finishes its handshake before the other has verified its certificate. So a node that
//! accepts a peer sends it one byte, [`ACCEPTED`]. A dial then fails with the real cause, before anything is sent.

use std::{fmt, io, sync::Arc, time::Duration};

use busbar_proto::tls::{describe_certificate_error, describe_rejection};
use futures::future::BoxFuture;
use rustls::{CertificateError, InvalidMessage, pki_types::ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{
    ConnectionSecurity, Port, Tls, Transports, certificate,
    credentials::ALPN_PEER,
    stream::{EncryptedStream, ReadAhead},
};
use crate::{
    env::{
        Net,
        net::{Listener, Stream, close_after_response},
    },
    telemetry::LogRateLimiter,
};

const ACCEPTED: u8 = 1;
/// rustls needs a name to dial. It is neither sent nor checked.
const PEER_NAME: &str = "peer.invalid";
/// How long a rejected connection stays open, so that the other side can read the alert.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a handshake failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The connection ended without a reason.
    #[error("the connection ended during the TLS handshake: {0}")]
    Closed(io::ErrorKind),
    #[error("the port does not use TLS")]
    Plaintext,
    /// One side refused the other's certificate or parameters.
    #[error("{0}")]
    Refused(String),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) else {
            return Self::Closed(error.kind());
        };
        Self::Refused(match cause {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => return Self::Plaintext,
            rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
                "its certificate is that of a client, not of a node".to_owned()
            }
            rustls::Error::InvalidCertificate(error) => {
                format!("its certificate {}", describe_certificate_error(error))
            }
            rustls::Error::NoCertificatesPresented => "it sent no certificate".to_owned(),
            rustls::Error::AlertReceived(alert) => match describe_rejection(*alert) {
                Some(reason) => format!("it rejected this node's certificate, because {reason}"),
                None => cause.to_string(),
            },
            other => other.to_string(),
        })
    }
}

/// Accepts a connection on `port` of `listener`, of which the bytes `read` have been read already.
pub async fn accept(
    tls: &Arc<Tls>,
    port: Port,
    listener: Option<Arc<str>>,
    read: &[u8],
    stream: Stream,
) -> Result<(Stream, ConnectionSecurity), HandshakeError> {
    let credentials = tls.current();
    let clients = credentials.of_listener(listener.as_deref());
    let config = match port {
        Port::Client => clients.map(|clients| &clients.grpc),
        Port::Http => clients.map(|clients| &clients.http),
        Port::Kafka => clients.map(|clients| &clients.kafka),
        Port::Peer => credentials.peers.as_ref().map(|peers| &peers.accept),
    };

    let acceptor = TlsAcceptor::from(config.ok_or(HandshakeError::Plaintext)?.clone());
    let mut stream = match acceptor.accept(ReadAhead::new(read, stream)).into_fallible().await {
        Ok(stream) => stream,
        Err((error, stream)) => {
            close_after_response(stream, ALERT_TIMEOUT).await;
            return Err(error.into());
        }
    };

    if stream.get_ref().1.alpn_protocol() == Some(ALPN_PEER) {
        stream.write_u8(ACCEPTED).await?;
        stream.flush().await?;
    }

    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).filter(|_| port != Port::Peer);
    let client_certificate = leaf.and_then(|der| certificate::identity(der));
    let security = ConnectionSecurity { is_encrypted: true, client_certificate, listener };
    Ok((Box::new(EncryptedStream::new(stream.into(), tls.clone(), port, &credentials)), security))
}

async fn connect(tls: &Arc<Tls>, stream: Stream) -> Result<Stream, HandshakeError> {
    let credentials = tls.current();
    let missing = || HandshakeError::Refused("this node has no tls.peer_cert_file".to_owned());
    let connector = TlsConnector::from(credentials.peers.as_ref().ok_or_else(missing)?.dial.clone());
    let name = ServerName::try_from(PEER_NAME).expect("a valid name");

    let mut stream = connector.connect(name, ReadAhead::new(&[], stream)).await?;
    if stream.get_ref().1.alpn_protocol() != Some(ALPN_PEER) || stream.read_u8().await? != ACCEPTED {
        return Err(HandshakeError::Refused("it is not a node's peer port".to_owned()));
    }
    Ok(Box::new(EncryptedStream::new(stream.into(), tls.clone(), Port::Peer, &credentials)))
}

/// The network through which a node dials its peers: every connection uses mutual TLS. A permissive node dials again in
/// plaintext if the handshake fails.
#[derive(Clone)]
pub struct PeerNet {
    net: Arc<dyn Net>,
    tls: Arc<Tls>,
    /// The log limiters for peers without TLS (0) and for refused handshakes (1). Peers without TLS are expected, and
    /// must not hide the refusals.
    logs: Arc<[LogRateLimiter; 2]>,
}

impl PeerNet {
    /// Wraps `net`, unless the peer port is in plaintext.
    pub fn wrap(net: Arc<dyn Net>, tls: &Arc<Tls>) -> Arc<dyn Net> {
        match tls.transports(Port::Peer, None) {
            Transports::Plaintext => net,
            Transports::Both | Transports::Tls => Arc::new(Self { net, tls: tls.clone(), logs: Arc::default() }),
        }
    }

    async fn connect(self, address: String) -> io::Result<Stream> {
        let error = match connect(&self.tls, self.net.dial(&address).await?).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };

        let may_fall_back = self.tls.transports(Port::Peer, None) == Transports::Both;
        let is_refused = matches!(error, HandshakeError::Refused(_));
        if let Some(times) = self.logs[usize::from(is_refused)].note(self.tls.clock.now()) {
            match (may_fall_back, is_refused) {
                (true, false) => tracing::info!(address, %error, times, "using plaintext with a peer"),
                (true, true) => tracing::warn!(address, %error, times, "TLS with a peer failed; using plaintext"),
                (false, _) => tracing::warn!(address, %error, times, "TLS with a peer failed"),
            }
        }

        if may_fall_back {
            self.net.dial(&address).await
        } else {
            Err(io::Error::other(format!("TLS failed: {error}")))
        }
    }
}

impl Net for PeerNet {
    fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.net.listen(address)
    }

    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
        Box::pin(self.clone().connect(address.to_owned()))
    }
}

impl fmt::Debug for PeerNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PeerNet").field(&self.net).finish()
    }
}
