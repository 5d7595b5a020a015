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
use busbar_proto::tls::read_file;
use parking_lot::Mutex;

use super::{client_check, credentials::Credentials, files::Files};
use crate::{
    config::{Config, ConfigError, ConfigErrors, Listen, SecurityMode, schema},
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
    /// The hosts at which clients reach this node, and the files of the named listeners.
    listen: Listen,
    pub(super) clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
    current: ArcSwap<Credentials>,
    /// The generation of `current`, which connections compare at each read and write.
    generation: AtomicU64,
    /// The files from which `current` was made.
    loaded: Mutex<Files>,
    is_reload_failing: AtomicBool,
}

/// The certificate files can't be used now. Unlike an invalid configuration, that may pass: an agent may write or renew
/// them after the node has started.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LoadError(ConfigErrors);

/// The errors of [`Tls::load`], or else what would keep Busbar's client out, on the real disk and by the real clock.
pub(crate) fn check_files(config: &Config) -> Vec<ConfigError> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let files = Files::read(&config.tls, &config.listen.named, read_file);
    match Credentials::new(&files, &clock, 0) {
        Ok(credentials) => client_check::problems(&credentials, None, &files, &config.listen),
        Err(errors) => errors.errors().to_vec(),
    }
}

impl Tls {
    /// Reads the certificate files of `config`.
    ///
    /// # Errors
    /// A file can't be read or parsed, a key does not match its certificate, a certificate has expired, the peer CAs
    /// do not accept this node, or they would accept its clients.
    pub fn load(config: &Config, env: &Env) -> Result<Arc<Self>, LoadError> {
        let files = Files::read(&config.tls, &config.listen.named, |path| env.disk.read_config_file(path));
        Ok(Arc::new(Self {
            mode: config.security.mode(),
            paths: config.tls.clone(),
            listen: config.listen.clone(),
            clock: env.clock.clone(),
            disk: env.disk.clone(),
            current: ArcSwap::from_pointee(Credentials::new(&files, &env.clock, 0).map_err(LoadError)?),
            generation: AtomicU64::new(0),
            loaded: files.into(),
            is_reload_failing: AtomicBool::new(false),
        }))
    }

    /// What a port of a named listener or, with `None`, of the default one accepts.
    pub fn transports(&self, port: Port, listener: Option<&str>) -> Transports {
        let default = if port == Port::Peer { &self.paths.peer_cert_file } else { &self.paths.cert_file };
        let own = self.listen.named.get(listener).and_then(|listener| listener.cert_file.as_ref());
        match (self.mode, own.or(default.as_ref())) {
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

    /// Reloads the files whenever they change, until `tasks` are cancelled.
    pub fn watch_files(self: &Arc<Self>, tasks: &Tasks) {
        if self.paths == schema::Tls::default() && self.current().named.is_empty() {
            return;
        }
        self.warn_about_clients();

        let tls = self.clone();
        let blocking = tasks.clone();
        tasks.spawn("reload certificates", async move {
            let mut reported = None;
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                let reloading = tls.clone();
                let Ok(outcome) = blocking.spawn_blocking(move || reloading.reload()).await else { return };
                // `Ok` says whether the files have changed. An error is logged once, and not at every interval.
                match &outcome {
                    Ok(false) => {}
                    Ok(true) => {
                        tracing::info!("reloaded the certificate files");
                        tls.warn_about_clients();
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
        let files = Files::read(&self.paths, &self.listen.named, |path| self.disk.read_config_file(path));
        let mut loaded = self.loaded.lock();
        if *loaded == files {
            self.is_reload_failing.store(false, Ordering::Relaxed);
            return Ok(false);
        }

        let checked = self.next_credentials(&files);
        self.is_reload_failing.store(checked.is_err(), Ordering::Relaxed);
        let credentials = checked?;

        *loaded = files;
        let previous = self.current.swap(Arc::new(credentials));
        self.generation.fetch_add(1, Ordering::Release);
        // The connections that this wakes must find the new generation.
        previous.replaced.cancel();
        Ok(true)
    }

    fn next_credentials(&self, files: &Files) -> Result<Credentials, ConfigErrors> {
        let next = Credentials::new(files, &self.clock, self.generation() + 1)?;
        let problems = client_check::problems(&next, Some(&*self.current()), files, &self.listen);
        if problems.is_empty() { Ok(next) } else { Err(ConfigErrors::new(problems)) }
    }

    fn warn_about_clients(&self) {
        let problems = client_check::problems(&self.current(), None, &self.loaded.lock(), &self.listen);
        for error in problems {
            tracing::warn!(%error, "Busbar's client can't connect with these certificate files");
        }
    }

    /// For each file in use: its configuration key, and when its first certificate expires, in Unix milliseconds.
    pub(crate) fn expiries(&self) -> Vec<(String, i64)> {
        self.current().expiries.clone()
    }

    pub(crate) fn export(&self, out: &mut Exposition) {
        let series = |(key, unix_ms): &(String, i64)| (vec![("file", key.clone())], unix_ms.unsigned_abs() / 1000);
        let help = "When the first certificate of a file in use expires, since the Unix epoch. The label is the \
                    configuration key that names the file.";
        out.gauges("busbar_tls_certificate_expiry_time_seconds", help, self.current().expiries.iter().map(series));
        out.gauge(
            "busbar_tls_reload_failing",
            "1 while the certificate files are not valid, so that the previous ones stay in use.",
            self.is_reload_failing.load(Ordering::Relaxed),
        );
    }
}
