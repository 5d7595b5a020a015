//! A directory of certificates. Each `.pem` has its private key in a `.key` beside it.
//!
//! ```text
//! DIR/ca.pem                 the CA of clients, and of the ports that they call
//! DIR/peer-ca.pem            the CA of the connections between nodes
//! DIR/clients/NAME.pem       a client's certificate
//! DIR/nodes/NAME/            all that a node needs: server.pem, peer.pem, and the CAs without their keys
//! ```
//! Invariants: only the owner can read a key; a command that would replace a file without `force` writes nothing.

use std::{
    fs::{DirBuilder, File},
    io::ErrorKind,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail};
use serde::Serialize;

use super::authority::{Authority, Host, Issued, Role, rfc3339};
use crate::private_file::{self, PRIVATE, PUBLIC};

/// The principal of the first client certificate.
pub(crate) const ADMIN: &str = "admin";

const CLIENT_CA: &str = "ca";
const PEER_CA: &str = "peer-ca";

/// How a certificate is made.
#[derive(Clone, Copy)]
pub(crate) struct IssueOptions {
    pub(crate) lifetime: Duration,
    /// Replace existing files.
    pub(crate) force: bool,
}

/// The files of a certificate and its key.
#[derive(Serialize)]
pub(crate) struct Pair {
    pub(crate) cert_file: PathBuf,
    pub(crate) key_file: PathBuf,
}

impl Pair {
    fn at(dir: &Path, name: &str) -> Self {
        Self { cert_file: dir.join(format!("{name}.pem")), key_file: dir.join(format!("{name}.key")) }
    }

    fn paths(&self) -> [&Path; 2] {
        [&self.cert_file, &self.key_file]
    }

    fn store(self, issued: &Issued) -> anyhow::Result<Stored> {
        write(&self.key_file, &issued.key, PRIVATE)?;
        write(&self.cert_file, &issued.certificate, PUBLIC)?;
        Ok(Stored { files: self, expires: rfc3339(issued.expires), is_shortened: issued.is_shortened })
    }
}

/// A certificate that was just written.
#[derive(Serialize)]
pub(crate) struct Stored {
    #[serde(flatten)]
    pub(crate) files: Pair,
    pub(crate) expires: String,
    /// See [`Issued::is_shortened`].
    #[serde(skip)]
    pub(super) is_shortened: bool,
}

/// A directory of certificates, which need not exist.
#[derive(Clone, Debug)]
pub(crate) struct CertDir(PathBuf);

impl CertDir {
    /// `dir` must be absolute, because the paths go into configuration files.
    pub(crate) fn at(dir: PathBuf) -> Self {
        Self(dir)
    }

    /// The CA that clients trust.
    pub(crate) fn ca_file(&self) -> PathBuf {
        Pair::at(&self.0, CLIENT_CA).cert_file
    }

    pub(crate) fn client(&self, name: &str) -> Pair {
        Pair::at(&self.0.join("clients"), name)
    }

    pub(super) fn node_dir(&self, name: &str) -> PathBuf {
        self.0.join("nodes").join(name)
    }

    /// Whether both CAs and their keys exist.
    pub(crate) fn has_cas(&self) -> bool {
        [CLIENT_CA, PEER_CA].iter().all(|name| Pair::at(&self.0, name).paths().iter().all(|path| path.exists()))
    }

    /// Creates the client CA and the peer CA.
    pub(crate) fn create_cas(&self, options: IssueOptions) -> anyhow::Result<[Stored; 2]> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.with_context(|| format!("can't create the directory {}", self.0.display()))?;
        let _lock = self.lock()?;

        let client = Pair::at(&self.0, CLIENT_CA);
        let peer = Pair::at(&self.0, PEER_CA);
        if let Some(path) = first_existing(&[&client, &peer, &self.client(ADMIN)]).filter(|_| !options.force) {
            bail!("{} exists: use another --dir. --force would discard the CAs and their keys", path.display());
        }

        Ok([
            client.store(&Authority::generate("Busbar client CA", options.lifetime)?)?,
            peer.store(&Authority::generate("Busbar peer CA", options.lifetime)?)?,
        ])
    }

    /// Issues a certificate for the principal `name`.
    pub(crate) fn issue_client(&self, name: &str, options: IssueOptions) -> anyhow::Result<Stored> {
        let _lock = self.lock()?;
        let (authority, _) = self.authority(CLIENT_CA)?;
        let files = self.client(name);
        refuse_existing(&[&files], options)?;
        files.store(&authority.issue(name, Role::Client, options.lifetime)?)
    }

    /// Issues a node's server and peer certificates, and copies the CAs beside them.
    pub(crate) fn issue_node(&self, name: &str, hosts: &[Host], options: IssueOptions) -> anyhow::Result<[Stored; 2]> {
        let _lock = self.lock()?;
        let (clients, client_bundle) = self.authority(CLIENT_CA)?;
        let (peers, peer_bundle) = self.authority(PEER_CA)?;

        let dir = self.node_dir(name);
        let server = Pair::at(&dir, "server");
        let peer = Pair::at(&dir, "peer");
        refuse_existing(&[&server, &peer], options)?;

        write(&Pair::at(&dir, CLIENT_CA).cert_file, &client_bundle, PUBLIC)?;
        write(&Pair::at(&dir, PEER_CA).cert_file, &peer_bundle, PUBLIC)?;
        Ok([
            server.store(&clients.issue(name, Role::Server(hosts), options.lifetime)?)?,
            peer.store(&peers.issue(name, Role::Peer(hosts), options.lifetime)?)?,
        ])
    }

    /// The hosts of a node's present certificate; none if it has no certificate.
    pub(super) fn node_hosts(&self, name: &str) -> anyhow::Result<Vec<Host>> {
        let path = Pair::at(&self.node_dir(name), "server").cert_file;
        if !path.exists() {
            return Ok(Vec::new());
        }

        let failed = || format!("can't read the hosts of {}", path.display());
        let text = private_file::read(&path).with_context(failed)?;
        Host::of_certificate(&text).with_context(failed)
    }

    /// The sections `security` and `tls` of a node's configuration.
    pub(crate) fn node_config(&self, name: &str) -> String {
        let dir = self.node_dir(name);
        let mut text = format!("[security]\nmode = \"enforced\"\nadmins = [\"{ADMIN}\"]\n\n[tls]\n");
        for (key, file) in [
            ("cert_file", "server.pem"),
            ("key_file", "server.key"),
            ("client_ca_file", "ca.pem"),
            ("peer_cert_file", "peer.pem"),
            ("peer_key_file", "peer.key"),
            ("peer_ca_file", "peer-ca.pem"),
        ] {
            text.push_str(&format!("{key} = {}\n", toml::Value::String(dir.join(file).display().to_string())));
        }
        text
    }

    /// A CA, and the content of its certificate file.
    fn authority(&self, name: &str) -> anyhow::Result<(Authority, String)> {
        let files = Pair::at(&self.0, name);
        if first_existing(&[&files]).is_none() {
            return Err(self.no_ca());
        }

        let [bundle, key] = files
            .paths()
            .map(|path| private_file::read(path).with_context(|| format!("can't read {}", path.display())));
        let bundle = bundle?;

        let [cert_file, key_file] = files.paths().map(Path::display);
        let authority = Authority::load(&bundle, &key?);
        Ok((authority.with_context(|| format!("can't sign with {cert_file} and {key_file}"))?, bundle))
    }

    /// Locks the directory. Concurrent commands could otherwise leave one command's key beside the other's certificate.
    fn lock(&self) -> anyhow::Result<File> {
        let dir = self.0.display();
        match File::open(&self.0).and_then(|file| file.lock().map(|()| file)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(self.no_ca()),
            locked => locked.with_context(|| format!("can't lock {dir}")),
        }
    }

    fn no_ca(&self) -> anyhow::Error {
        let dir = self.0.display();
        anyhow!("there is no CA in {dir}: create one with `busbar cert init`, or name its directory with --dir")
    }
}

fn first_existing<'a>(pairs: &[&'a Pair]) -> Option<&'a Path> {
    pairs.iter().flat_map(|pair| pair.paths()).find(|path| path.symlink_metadata().is_ok())
}

fn refuse_existing(pairs: &[&Pair], options: IssueOptions) -> anyhow::Result<()> {
    match first_existing(pairs) {
        Some(path) if !options.force => bail!("{} exists; --force replaces it", path.display()),
        _ => Ok(()),
    }
}

fn write(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    private_file::write(path, text, mode).with_context(|| format!("can't write {}", path.display()))
}
