//! For the TLS scenarios: CAs and certificates with chosen faults, a single node that uses them, and raw connections.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use busbar_client::{Client, ClientBuilder};
use busbar_proto::tls;
use busbar_tests::{
    node::{ServerNode, free_addresses},
    wait::eventually,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

pub(crate) const LIMIT: Duration = Duration::from_secs(60);
pub(crate) const HOST: &str = "127.0.0.1";
/// A year in which a certificate has expired, and one in which it has not.
pub(crate) const PAST: i32 = 2001;
pub(crate) const FUTURE: i32 = 2101;

/// A certificate chain and its key, in PEM.
#[derive(Clone)]
pub(crate) struct Pair {
    pub(crate) chain: String,
    pub(crate) key: String,
}

pub(crate) struct Ca {
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// Its own certificate, if it is an intermediate CA.
    chain: String,
}

impl Ca {
    fn params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    pub(crate) fn new(name: &str) -> anyhow::Result<Self> {
        Ok(Self {
            issuer: CertifiedIssuer::self_signed(Self::params(name), KeyPair::generate()?)?,
            chain: String::new(),
        })
    }

    pub(crate) fn intermediate(&self, name: &str) -> anyhow::Result<Self> {
        let issuer = CertifiedIssuer::signed_by(Self::params(name), KeyPair::generate()?, &self.issuer)?;
        Ok(Self { chain: issuer.pem(), issuer })
    }

    pub(crate) fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// A certificate with `name` as its common name and host name, which expires at the start of `year`.
    pub(crate) fn issue(&self, name: &str, year: i32) -> anyhow::Result<Pair> {
        self.issue_until(name, date_time_ymd(year, 1, 1).into())
    }

    pub(crate) fn issue_until(&self, name: &str, expiry: SystemTime) -> anyhow::Result<Pair> {
        let mut params = CertificateParams::new([name.to_owned()])?;
        let key = KeyPair::generate()?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = expiry.into();
        Ok(Pair { chain: params.signed_by(&key, &self.issuer)?.pem() + &self.chain, key: key.serialize_pem() })
    }
}

/// A directory with a valid file for each `tls.*` key, named after the key.
pub(crate) struct Pki {
    dir: TempDir,
    /// Signs the certificates of the client ports and of the clients.
    pub(crate) clients: Ca,
    pub(crate) peers: Ca,
}

impl Pki {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let pki = Self { dir: tempfile::tempdir()?, clients: Ca::new("clients")?, peers: Ca::new("peers")? };
        pki.write_pair("", &pki.clients.issue(HOST, FUTURE)?)?;
        pki.write_pair("peer_", &pki.peers.issue("node", FUTURE)?)?;
        pki.write("client_ca_file", pki.clients.pem())?;
        pki.write("peer_ca_file", pki.peers.pem())?;
        Ok(pki)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces a file in one step.
    pub(crate) fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> anyhow::Result<()> {
        fs::write(self.path("new"), contents)?;
        Ok(fs::rename(self.path("new"), self.path(name))?)
    }

    /// Writes `<prefix>cert_file` and `<prefix>key_file`.
    pub(crate) fn write_pair(&self, prefix: &str, pair: &Pair) -> anyhow::Result<()> {
        self.write(&format!("{prefix}cert_file"), &pair.chain)?;
        self.write(&format!("{prefix}key_file"), &pair.key)
    }

    /// The configuration sections for all files, in this mode and with the admin `admin`.
    pub(crate) fn sections(&self, mode: &str) -> String {
        let keys = ["cert_file", "key_file", "client_ca_file", "peer_cert_file", "peer_key_file", "peer_ca_file"];
        let files = keys.map(|key| format!("{key} = {:?}\n", self.path(key))).concat();
        format!("[security]\nmode = {mode:?}\nadmins = [\"admin\"]\n[tls]\n{files}")
    }

    /// A client that trusts the nodes, and has no certificate.
    pub(crate) fn anonymous(&self, servers: &str) -> ClientBuilder {
        Client::builder().without_environment().servers(servers).tls_ca_pem(self.clients.pem())
    }

    pub(crate) async fn admin(&self, servers: &str) -> anyhow::Result<Client> {
        let Pair { chain, key } = self.clients.issue("admin", FUTURE)?;
        Ok(self.anonymous(servers).tls_identity_pem(chain, key).build().await?)
    }

    /// Starts a node with an HTTP port and these configuration sections, in a directory of its own.
    pub(crate) async fn start_node(&self, name: &str, sections: &str) -> anyhow::Result<ServerNode> {
        let mut node = self.configure_node(name, sections)?;
        node.spawn()?;
        node.ready().await?;
        Ok(node)
    }

    pub(crate) fn configure_node(&self, name: &str, sections: &str) -> anyhow::Result<ServerNode> {
        let node = ServerNode::new(1, self.path(name), free_addresses()?)?;
        let log = "[log]\njournal_file_bytes = '16MiB'\nreserve_disk_bytes = '64MiB'\n";
        let listen = format!("address = {:?}\npeer_address = {:?}", node.address, node.peer_address);
        let data = node.data();
        node.configure(&format!(
            "{log}[node]\ndata_dir = {data:?}\n[listen]\n{listen}\nhttp_address = '{HOST}:0'\n{sections}"
        ))?;
        Ok(node)
    }
}

pub(crate) fn path_text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

pub(crate) async fn wait_for_log(node: &ServerNode, words: &str) -> anyhow::Result<()> {
    let logged = || async { node.log().contains(words).then_some(()).with_context(|| node.log_tail()) };
    eventually(LIMIT, &format!("the node logs {words:?}"), logged).await
}

/// Does the client's part of a handshake with a server whose certificate is for `host`.
pub(crate) async fn connect(
    address: &str,
    (ca, host): (&Ca, &str),
    identity: Option<&Pair>,
    alpn: &str,
) -> anyhow::Result<TlsStream<TcpStream>> {
    let builder = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(tls::root_store(&tls::certificates(ca.pem().as_bytes())?)?);
    let mut config = match identity {
        Some(Pair { chain, key }) => {
            builder.with_client_auth_cert(tls::certificates(chain.as_bytes())?, tls::private_key(key.as_bytes())?)?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![alpn.into()];
    let connecting = TlsConnector::from(Arc::new(config));
    Ok(connecting.connect(host.to_owned().try_into()?, TcpStream::connect(address).await?).await?)
}

/// The whole response to a GET on a node's HTTP port.
pub(crate) async fn https_get(node: &ServerNode, ca: &Ca, admin: &Pair, path: &str) -> anyhow::Result<String> {
    let mut stream = connect(node.http_address()?, (ca, HOST), Some(admin), "http/1.1").await?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    stream.flush().await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}
