//! Checks a node's certificate files, and makes the rustls configurations of its ports from them.
//!
//! Sessions are never resumed, so every connection is verified against the current CAs.

use std::{collections::BTreeMap, fmt, sync::Arc};

use busbar_proto::tls::{self, ALPN_HTTP2, format_time, unix_time};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion,
    client::Resumption,
    pki_types::{CertificateDer, UnixTime},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
    time_provider::TimeProvider,
};
use tokio_util::sync::CancellationToken;

use super::{
    certificate,
    files::{File, Files},
    peer_verifier::PeerVerifier,
};
use crate::{
    config::{ConfigError, ConfigErrors},
    env::Clock,
};

/// The ALPN name with which a node dials another. See `handshake`.
pub(super) const ALPN_PEER: &[u8] = b"busbar-peer";
const ALPN_HTTP1: &[u8] = b"http/1.1";
const PEER_VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];
const SUPPORTED: &str = "the provider has cipher suites for each version";

/// The result of one valid set of files.
pub(super) struct Credentials {
    /// Counts the reloads before this one.
    pub(super) generation: u64,
    /// Cancelled once a reload has replaced these credentials.
    pub(super) replaced: CancellationToken,
    pub(super) clients: Option<ClientSide>,
    /// The configurations of the named listeners that have their own certificate.
    pub(super) named: BTreeMap<String, ClientSide>,
    pub(super) peers: Option<PeerSide>,
    /// For each file with certificates: the configuration key, and the earliest expiry in Unix milliseconds.
    pub(super) expiries: Vec<(String, i64)>,
}

/// The configurations of the client, HTTP and Kafka ports.
pub(super) struct ClientSide {
    pub(super) grpc: Arc<ServerConfig>,
    pub(super) http: Arc<ServerConfig>,
    pub(super) kafka: Arc<ServerConfig>,
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
    /// This node's own certificate, then the others of its file.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The CAs of the clients' certificates.
    pub(super) cas: Option<Arc<RootCertStore>>,
    pub(super) loaded_at_ms: i64,
}

/// The configurations of the connections between nodes.
pub(super) struct PeerSide {
    pub(super) accept: Arc<ServerConfig>,
    pub(super) dial: Arc<ClientConfig>,
    pub(super) verifier: Arc<PeerVerifier>,
}

impl Credentials {
    /// Checks all files, and reports all errors at once.
    pub(super) fn new(files: &Files, clock: &Arc<dyn Clock>, generation: u64) -> Result<Self, ConfigErrors> {
        let time = Arc::new(InjectedTime(clock.clone()));
        let mut loader = Loader { now_ms: clock.unix_ms(), time, expiries: Vec::new(), errors: Vec::new() };
        let own = loader.certified_key(files.cert.as_ref(), files.key.as_ref());
        let client_cas = loader.cas(files.client_ca.as_ref());
        let peer_own = loader.certified_key(files.peer_cert.as_ref(), files.peer_key.as_ref());
        let peer_cas = loader.cas(files.peer_ca.as_ref());

        let clients = own.map(|own| loader.client_side(own, client_cas.clone()));
        let mut named = BTreeMap::new();
        for (name, (chain_file, key_file)) in &files.named {
            let own = loader.certified_key(Some(chain_file), Some(key_file));
            named.extend(own.map(|own| (name.clone(), loader.client_side(own, client_cas.clone()))));
        }
        let peers = peer_own.zip(peer_cas).and_then(|(own, cas)| loader.peer_side(files, own, cas, client_cas));

        if loader.errors.is_empty() {
            Ok(Self {
                generation,
                replaced: CancellationToken::new(),
                clients,
                named,
                peers,
                expiries: loader.expiries,
            })
        } else {
            Err(ConfigErrors::new(loader.errors))
        }
    }

    /// The configurations of a listener: its own, or else those of the default ports.
    pub(super) fn of_listener(&self, listener: Option<&str>) -> Option<&ClientSide> {
        listener.and_then(|name| self.named.get(name)).or(self.clients.as_ref())
    }
}

/// Collects expiries and errors. A method returns `None` if its files are not set or have an error.
struct Loader {
    now_ms: i64,
    time: Arc<InjectedTime>,
    expiries: Vec<(String, i64)>,
    errors: Vec<ConfigError>,
}

impl Loader {
    fn record<T>(&mut self, result: Result<T, ConfigError>) -> Option<T> {
        result.map_err(|error| self.errors.push(error)).ok()
    }

    fn certified_key(&mut self, chain_file: Option<&File>, key_file: Option<&File>) -> Option<CertifiedKey> {
        let (chain_file, key_file) = chain_file.zip(key_file)?;
        let chain = self.record(chain_file.parse(tls::certificates));
        let key = self.record(key_file.parse(tls::private_key));
        let own = self.record(
            tls::certified_key(chain?, key?)
                .map_err(|error| if error.is_about_key() { key_file.error(error) } else { chain_file.error(error) }),
        )?;

        self.record(check_period(chain_file, &own.cert[0], self.now_ms))?;
        self.record_expiry(chain_file, &own.cert);
        Some(own)
    }

    /// Loads the CAs of `file` that have not expired. Records an error if all have expired.
    fn cas(&mut self, file: Option<&File>) -> Option<Arc<RootCertStore>> {
        let file = file?;
        let mut cas = self.record(file.parse(tls::certificates))?;

        // Verification ignores the dates of a trusted CA. A bundle may still list one that has been replaced.
        let first = check_period(file, &cas[0], self.now_ms);
        cas.retain(|ca| certificate::validity(ca).is_none_or(|period| self.now_ms <= *period.end()));
        if cas.is_empty() {
            self.record(first)?;
        }

        self.record_expiry(file, &cas);
        self.record(tls::root_store(&cas).map(Arc::new).map_err(|error| file.error(error)))
    }

    fn record_expiry(&mut self, file: &File, certificates: &[CertificateDer<'_>]) {
        let ends = certificates.iter().filter_map(|der| Some(*certificate::validity(der)?.end()));
        let first = ends.filter(|end| self.now_ms <= *end).min();
        self.expiries.extend(first.map(|end| (file.key.clone(), end)));
    }

    fn client_side(&self, own: CertifiedKey, cas: Option<Arc<RootCertStore>>) -> ClientSide {
        let verifier = cas.clone().map_or_else(WebPkiClientVerifier::no_client_auth, client_verifier);
        let chain = own.cert.clone();
        let own = Arc::new(SingleCertAndKey::from(own));
        let config = |alpn| self.server_config(rustls::ALL_VERSIONS, verifier.clone(), own.clone(), &[alpn]);
        let grpc = config(ALPN_HTTP2);
        let http = config(ALPN_HTTP1);
        let kafka = self.server_config(rustls::ALL_VERSIONS, verifier.clone(), own, &[]);
        ClientSide { grpc, http, kafka, verifier, chain, cas, loaded_at_ms: self.now_ms }
    }

    /// Builds the configurations for mutual TLS between nodes. Fails if the clients' CAs overlap with the peer CAs in
    /// `cas`, which would let a client act as a node, or if peers would refuse this node's `own` certificate.
    fn peer_side(
        &mut self,
        files: &Files,
        own: CertifiedKey,
        cas: Arc<RootCertStore>,
        client_cas: Option<Arc<RootCertStore>>,
    ) -> Option<PeerSide> {
        let shares_ca = client_cas.as_ref().is_some_and(|client_cas| have_common_key(client_cas, &cas));
        let verifier = Arc::new(PeerVerifier::new(cas, client_cas.map(client_verifier)));

        let chain = &own.cert;
        let now = unix_time(self.now_ms);
        if shares_ca || verifier.is_client(&chain[0], &chain[1..], now) {
            let problem = "trusts the CA of the nodes, so that a client could act as a node: use a separate CA for \
                           tls.peer_ca_file";
            self.errors.push(files.client_ca.as_ref()?.error(problem));
            return None;
        }

        if let Err(error) = verifier.verify_both_roles(&chain[0], &chain[1..], now) {
            let problem = tls::signature_problem(&chain[0]).unwrap_or_else(|| tls::describe_error(&error));
            let problem = format!("has a certificate that nodes with this tls.peer_ca_file would refuse: it {problem}");
            self.errors.push(files.peer_cert.as_ref()?.error(problem));
            return None;
        }

        let own = Arc::new(SingleCertAndKey::from(own));
        let accept = self.server_config(PEER_VERSIONS, verifier.clone(), own.clone(), &[ALPN_PEER, ALPN_HTTP2]);
        let mut dial = ClientConfig::builder_with_details(tls::provider(), self.time.clone())
            .with_protocol_versions(PEER_VERSIONS)
            .expect(SUPPORTED)
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(own);
        dial.alpn_protocols = vec![ALPN_PEER.to_vec()];
        dial.enable_sni = false;
        dial.resumption = Resumption::disabled();
        Some(PeerSide { accept, dial: Arc::new(dial), verifier })
    }

    fn server_config(
        &self,
        versions: &[&'static SupportedProtocolVersion],
        verifier: Arc<dyn ClientCertVerifier>,
        own: Arc<SingleCertAndKey>,
        alpn: &[&[u8]],
    ) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_details(tls::provider(), self.time.clone())
            .with_protocol_versions(versions)
            .expect(SUPPORTED)
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(own);
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }
}

/// Verifies a client's certificate if it sends one.
fn client_verifier(cas: Arc<RootCertStore>) -> Arc<dyn ClientCertVerifier> {
    let builder = WebPkiClientVerifier::builder_with_provider(cas, tls::provider());
    builder.allow_unauthenticated().build().expect("a file of CAs has at least one")
}

fn have_common_key(these: &RootCertStore, those: &RootCertStore) -> bool {
    let mut keys = these.roots.iter().map(|ca| &ca.subject_public_key_info);
    keys.any(|key| those.roots.iter().any(|ca| ca.subject_public_key_info == *key))
}

fn check_period(file: &File, der: &[u8], now_ms: i64) -> Result<(), ConfigError> {
    let time = |unix_ms: &i64| format_time(unix_time(*unix_ms));
    let problem = match certificate::validity(der) {
        None => "is not a valid X.509 certificate".to_owned(),
        Some(period) if now_ms > *period.end() => format!("expired at {}", time(period.end())),
        Some(period) if now_ms < *period.start() => {
            format!("is not valid before {}: check the clock", time(period.start()))
        }
        Some(_) => return Ok(()),
    };
    Err(file.error(format_args!("has a certificate that {problem}")))
}

/// The node's clock, for rustls.
struct InjectedTime(Arc<dyn Clock>);

impl TimeProvider for InjectedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.unix_ms()))
    }
}

impl fmt::Debug for InjectedTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InjectedTime")
    }
}
