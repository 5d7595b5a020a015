//! A client's TLS options, and the rustls configuration made from them. Files are read again for each new connection,
//! so that a renewed certificate needs no restart.

use std::{
    ffi::OsString,
    fmt,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use busbar_proto::tls::{self, ALPN_HTTP2, PemError};
use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore,
    client::Resumption,
    pki_types::UnixTime,
    sign::{CertifiedKey, SingleCertAndKey},
    time_provider::TimeProvider,
};

use super::{TlsError, dialer::TlsDialer};
use crate::runtime::env::Env;

/// The variable with the path of the CAs to trust.
pub const CA_VARIABLE: &str = "BUSBAR_TLS_CA";
/// The variable with the path of the client's certificate.
pub const CERT_VARIABLE: &str = "BUSBAR_TLS_CERT";
/// The variable with the path of the certificate's private key.
pub const KEY_VARIABLE: &str = "BUSBAR_TLS_KEY";

/// Where certificates or a key come from.
#[derive(Clone)]
pub(crate) enum Pem {
    File(PathBuf),
    Text(Vec<u8>),
}

impl Pem {
    /// Parses the contents. `what` names them in an error.
    fn parse<T>(&self, what: &str, parse: impl FnOnce(&[u8]) -> Result<T, PemError>) -> Result<T, TlsError> {
        let parsed = match self {
            Self::Text(text) => parse(text),
            Self::File(path) => {
                parse(&tls::read_file(path).map_err(|error| self.error(what, format_args!("can't be read: {error}")))?)
            }
        };
        parsed.map_err(|error| self.error(what, error))
    }

    fn error(&self, what: &str, problem: impl fmt::Display) -> TlsError {
        TlsError::invalid_options(match self {
            Self::File(_) if self.is_text_as_path() => {
                format!("the TLS {what} must be the path of a file, not its text")
            }
            Self::File(path) => format!("the TLS {what} file {} {problem}", path.display()),
            Self::Text(_) => format!("the text of the TLS {what} {problem}"),
        })
    }

    /// Whether PEM text was given in place of a path. Such a path must not be shown, because it may be a private key.
    fn is_text_as_path(&self) -> bool {
        matches!(self, Self::File(path) if path.to_string_lossy().contains("-----BEGIN"))
    }
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) if !self.is_text_as_path() => path.fmt(f),
            _ => f.write_str("<PEM>"),
        }
    }
}

/// The client uses TLS if any of these is set.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsOptions {
    pub(crate) is_required: bool,
    /// The CAs to trust instead of the system's.
    pub(crate) ca: Option<Pem>,
    /// The client's certificate chain and its key.
    pub(crate) identity: Option<(Pem, Pem)>,
}

impl TlsOptions {
    /// Takes what is not set yet from the variables.
    pub(crate) fn or_variables(mut self, variable: impl Fn(&str) -> Option<OsString>) -> Result<Self, TlsError> {
        let file = |name| variable(name).filter(|path| !path.is_empty()).map(|path| Pem::File(path.into()));
        let half = |set, unset| TlsError::invalid_options(format!("{set} is set, but {unset} is not: set both"));
        self.ca = self.ca.or_else(|| file(CA_VARIABLE));
        if self.identity.is_none() {
            self.identity = match (file(CERT_VARIABLE), file(KEY_VARIABLE)) {
                (Some(_), None) => return Err(half(CERT_VARIABLE, KEY_VARIABLE)),
                (None, Some(_)) => return Err(half(KEY_VARIABLE, CERT_VARIABLE)),
                (chain, key) => chain.zip(key),
            };
        }
        Ok(self)
    }

    /// Makes `env` dial with TLS, if these options or an `https://` in the list of servers ask for it.
    pub(crate) fn apply(self, env: Env, has_https: bool) -> Result<Env, TlsError> {
        if !(has_https || self.is_required || self.ca.is_some() || self.identity.is_some()) {
            return Ok(env);
        }
        let source = ConfigSource { options: self, env: env.clone(), system_cas: OnceLock::new() };
        let last = Mutex::new(source.load()?);
        let dialer = TlsDialer::new(env.dialer(), Configs { source, last });
        Ok(env.with_tls_dialer(Arc::new(dialer)))
    }
}

/// The configuration for each new connection.
pub(super) struct Configs {
    source: ConfigSource,
    /// The last valid configuration, which is used while the files are half replaced or missing.
    last: Mutex<Arc<ClientConfig>>,
}

impl Configs {
    pub(super) async fn current(self: Arc<Self>) -> Arc<ClientConfig> {
        let TlsOptions { ca, identity, .. } = &self.source.options;
        let mut sources = ca.iter().chain(identity.iter().flat_map(|(chain, key)| [chain, key]));
        if sources.any(|source| matches!(source, Pem::File(_))) {
            let configs = self.clone();
            match tokio::task::spawn_blocking(move || configs.source.load()).await {
                Ok(Ok(config)) => *self.last.lock() = config,
                Ok(Err(error)) => tracing::warn!(%error, "using the TLS files as they were last read"),
                // The runtime is shutting down.
                Err(_) => {}
            }
        }
        self.last.lock().clone()
    }
}

struct ConfigSource {
    options: TlsOptions,
    env: Env,
    /// The system's CAs. Loaded once, because loading takes milliseconds.
    system_cas: OnceLock<Arc<RootCertStore>>,
}

impl ConfigSource {
    fn load(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let builder = ClientConfig::builder_with_details(tls::provider(), Arc::new(InjectedTime(self.env.clone())))
            .with_safe_default_protocol_versions()
            .expect("the provider has cipher suites for each version")
            .with_root_certificates(self.cas()?);
        let mut config = match &self.options.identity {
            Some((chain, key)) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair(chain, key)?)))
            }
            None => builder.with_no_client_auth(),
        };

        config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// A system without CAs trusts no broker, which the handshake reports as an unknown CA.
    fn cas(&self) -> Result<Arc<RootCertStore>, TlsError> {
        if let Some(ca) = &self.options.ca {
            return ca.parse("CA", |text| tls::root_store(&tls::certificates(text)?)).map(Arc::new);
        }
        let load = || {
            let mut cas = RootCertStore::empty();
            cas.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            Arc::new(cas)
        };
        Ok(self.system_cas.get_or_init(load).clone())
    }
}

fn pair(chain: &Pem, key: &Pem) -> Result<CertifiedKey, TlsError> {
    let pair = tls::certified_key(chain.parse("certificate", tls::certificates)?, key.parse("key", tls::private_key)?);
    pair.map_err(|error| if error.is_about_key() { key.error("key", error) } else { chain.error("certificate", error) })
}

/// The client's clock, for rustls.
#[derive(Debug)]
struct InjectedTime(Env);

impl TimeProvider for InjectedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(tls::unix_time(self.0.unix_ms()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_variables(options: TlsOptions, variables: &[(&str, &str)]) -> Result<String, String> {
        let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into());
        let options = options.or_variables(variable).map_err(|error| error.to_string())?;
        Ok(format!("{:?} {:?}", options.ca, options.identity))
    }

    #[test]
    fn variables_fill_in_what_code_does_not_set() {
        let all = [(CA_VARIABLE, "ca"), (CERT_VARIABLE, "cert"), (KEY_VARIABLE, "key")];
        let none = TlsOptions::default;
        assert_eq!(with_variables(none(), &all).unwrap(), r#"Some("ca") Some(("cert", "key"))"#);
        assert_eq!(with_variables(none(), &[(CA_VARIABLE, ""), (KEY_VARIABLE, "")]).unwrap(), "None None");
        let own = TlsOptions { ca: Some(Pem::File("own".into())), ..none() };
        assert_eq!(with_variables(own, &all[..1]).unwrap(), r#"Some("own") None"#);
        assert!(with_variables(none(), &all[..2]).unwrap_err().contains("BUSBAR_TLS_KEY is not"));
    }

    #[test]
    fn a_key_is_never_shown() {
        let secret = "-----BEGIN PRIVATE KEY-----\nsecret";
        for pem in [Pem::Text(secret.into()), Pem::File(secret.into())] {
            let shown = format!("{pem:?} {}", pem.parse("key", tls::private_key).unwrap_err());
            assert!(shown.contains("TLS key"), "{shown}");
            assert!(!shown.contains("secret"), "{shown}");
        }
    }
}
