//! A node's current certificates, and their reload.
//!
//! All files are replaced together or not at all. So a half-replaced pair is never served, and the clients' CAs are
//! always those that were checked against the peers'.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use busbar_proto::tls::{certificates, describe_certificate_error, read_file};
use parking_lot::Mutex;
use rustls::{client::verify_server_name, pki_types::ServerName, server::ParsedCertificate};

use super::{
    credentials::Credentials,
    files::{File, Files},
};
use crate::{
    config::{Config, ConfigErrors, SecurityMode, schema},
    env::{Clock, Disk, Env, SystemClock, Tasks},
    telemetry::exposition::Exposition,
};

/// How often the files are read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// One of a node's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Client,
    Http,
    Kafka,
    Peer,
}

/// What a port accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transports {
    Plaintext,
    Both,
    Tls,
}

/// The TLS state of one node, which its ports share. Without certificate files it leaves all ports in plaintext.
pub struct Tls {
    mode: SecurityMode,
    paths: schema::Tls,
    pub(super) clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
    current: ArcSwap<Credentials>,
    /// The generation of `current`, which connections compare at each read.
    generation: AtomicU64,
    /// The files from which `current` was made.
    loaded: Mutex<Files>,
    is_reload_failing: AtomicBool,
}

/// Checks the files that `config` names under `tls` and `jwt`, on the real disk and by the real clock.
///
/// # Errors
/// As [`Tls::load`].
pub fn check_files(config: &Config) -> Result<(), ConfigErrors> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let checked = Credentials::new(&Files::read(&config.tls, read_file), &clock, 0);
    let mut errors = checked.err().map(|errors| errors.errors().to_vec()).unwrap_or_default();
    if let Some(path) = &config.jwt.jwks_file {
        errors.extend(File::read("jwt.jwks_file", path, read_file).contents().err());
    }
    if let Some(path) = &config.jwt.jwks_ca_file {
        errors.extend(File::read("jwt.jwks_ca_file", path, read_file).parse(certificates).err());
    }
    if errors.is_empty() { Ok(()) } else { Err(ConfigErrors::new(errors)) }
}

impl Tls {
    /// Reads the certificate files of `config`.
    ///
    /// # Errors
    /// A file can't be read or parsed, a key does not match its certificate, a certificate has expired, the peer CAs
    /// do not accept this node, or they would accept its clients.
    pub fn load(config: &Config, env: &Env) -> Result<Arc<Self>, ConfigErrors> {
        let files = Files::read(&config.tls, |path| env.disk.read_config_file(path));
        Ok(Arc::new(Self {
            mode: config.security.mode,
            paths: config.tls.clone(),
            clock: env.clock.clone(),
            disk: env.disk.clone(),
            current: ArcSwap::from_pointee(Credentials::new(&files, &env.clock, 0)?),
            generation: AtomicU64::new(0),
            loaded: files.into(),
            is_reload_failing: AtomicBool::new(false),
        }))
    }

    pub fn transports(&self, port: Port) -> Transports {
        let certificate = if port == Port::Peer { &self.paths.peer_cert_file } else { &self.paths.cert_file };
        match (self.mode, certificate) {
            (SecurityMode::Open | SecurityMode::Permissive, None) => Transports::Plaintext,
            (SecurityMode::Permissive, Some(_)) => Transports::Both,
            (SecurityMode::Open, Some(_)) | (SecurityMode::Enforced, _) => Transports::Tls,
        }
    }

    pub fn mode(&self) -> SecurityMode {
        self.mode
    }

    /// The disk that has the files which the configuration names.
    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    pub(super) fn current(&self) -> Arc<Credentials> {
        self.current.load_full()
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Reloads the files whenever they change, until `tasks` are cancelled. Also warns about each certificate that is
    /// not valid for `host`, the host at which clients reach this node.
    pub fn watch_files(self: &Arc<Self>, host: String, tasks: &Tasks) {
        if self.paths == schema::Tls::default() {
            return;
        }
        self.check_host(&host);
        let (tls, blocking) = (self.clone(), tasks.clone());
        tasks.spawn("reload certificates", async move {
            let mut reported = None;
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                let reloading = tls.clone();
                let Ok(outcome) = blocking.spawn_blocking(move || reloading.reload()).await else { return };
                match &outcome {
                    Ok(false) => {}
                    Ok(true) => {
                        tracing::info!("reloaded the certificate files");
                        tls.check_host(&host);
                    }
                    Err(errors) if reported.as_ref() == Some(errors) => {}
                    Err(errors) => errors.errors().iter().for_each(|error| {
                        tracing::warn!(%error, "can't reload the certificate files; the previous ones stay in use");
                    }),
                }
                reported = outcome.err();
            }
        });
    }

    /// Replaces the credentials if the files have changed and are valid, and returns whether it did. Blocks.
    fn reload(&self) -> Result<bool, ConfigErrors> {
        let files = Files::read(&self.paths, |path| self.disk.read_config_file(path));
        let mut loaded = self.loaded.lock();
        let outcome = (*loaded != files).then(|| Credentials::new(&files, &self.clock, self.generation() + 1));
        self.is_reload_failing.store(matches!(outcome, Some(Err(_))), Ordering::Relaxed);
        let Some(credentials) = outcome.transpose()? else { return Ok(false) };
        *loaded = files;
        self.current.store(Arc::new(credentials));
        self.generation.fetch_add(1, Ordering::Release);
        Ok(true)
    }

    /// Only a warning, because a client may be set up to expect another name.
    fn check_host(&self, host: &str) {
        let current = self.current();
        let (Some(clients), Ok(name)) = (&current.clients, ServerName::try_from(host)) else { return };
        let verified =
            ParsedCertificate::try_from(&clients.certificate).and_then(|own| verify_server_name(&own, &name));
        if let Err(rustls::Error::InvalidCertificate(error)) = verified {
            let problem = describe_certificate_error(&error);
            tracing::warn!("clients will refuse this node at its advertised address: tls.cert_file {problem}");
        }
    }

    pub(crate) fn export(&self, out: &mut Exposition) {
        let series = |&(key, unix_ms): &(&str, i64)| (vec![("file", key.to_owned())], unix_ms.unsigned_abs() / 1000);
        out.gauges(
            "busbar_tls_certificate_expiry_time_seconds",
            "When the first certificate of a file in use expires, since the Unix epoch.",
            self.current().expiries.iter().map(series),
        );
        out.gauge(
            "busbar_tls_reload_failing",
            "1 while the certificate files are not valid, so that the previous ones stay in use.",
            self.is_reload_failing.load(Ordering::Relaxed),
        );
    }
}
