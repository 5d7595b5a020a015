//! Reads the provider's key set from a file or a URL, within limits on size and time. Redirects are not followed.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use busbar_proto::tls;
use bytes::Bytes;
use hyper::{
    StatusCode, Uri,
    header::{self, HeaderMap, HeaderValue},
};
use rustls::RootCertStore;

use super::{
    keys::KeySet,
    proxy::{self, Proxy},
};
use crate::{
    cluster::LocalNode,
    config::{ConfigError, schema::Jwt},
    env::{
        Disk, Fetcher, Tasks,
        fetch::{FetchError, Request, Response},
    },
    telemetry::VERSION,
    tls::File,
};

/// The largest key set that is downloaded. `Disk` has its own limit for files.
const RESPONSE_BYTES_MAX: usize = 512 << 10;
const TOKEN_BYTES_MAX: usize = 16 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Where the key set is.
pub(super) struct KeySource {
    location: Location,
    disk: Arc<dyn Disk>,
    fetcher: Arc<dyn Fetcher>,
    tasks: Tasks,
}

enum Location {
    File(PathBuf),
    Url { url: Uri, ca_file: Option<PathBuf>, token_file: Option<PathBuf> },
}

impl KeySource {
    /// `None` if no key set is configured.
    pub(super) fn of(node: &LocalNode, config: &Jwt) -> Option<Self> {
        let location = match &config.jwks_file {
            Some(path) => Location::File(path.clone()),
            None => Location::Url {
                url: config.jwks_url.as_ref()?.parse().ok()?,
                ca_file: config.jwks_ca_file.clone(),
                token_file: config.jwks_token_file.clone(),
            },
        };
        Some(Self { location, disk: node.tls.disk(), fetcher: node.fetcher.clone(), tasks: node.tasks.clone() })
    }

    /// The pause after each read, and how much later the set is read again even if no token asks for it.
    pub(super) fn pace(&self) -> (Duration, Duration) {
        match self.location {
            Location::File(_) => (Duration::from_millis(100), Duration::from_millis(400)),
            Location::Url { .. } => (Duration::from_secs(2), Duration::from_secs(28)),
        }
    }

    pub(super) async fn read(&self) -> Result<Bytes, String> {
        let read = async {
            match &self.location {
                Location::File(path) => self.read_file(path).await,
                Location::Url { url, ca_file, token_file } => {
                    let token = self.authorization(token_file.as_deref()).await?;
                    self.download(url, ca_file.clone(), token).await
                }
            }
        };

        let read = tokio::time::timeout(READ_TIMEOUT, read).await;
        read.map_err(|_| format!("no result within {READ_TIMEOUT:?}"))?.map_err(|error| error.to_string())
    }

    async fn read_file(&self, path: &Path) -> Result<Bytes, FetchError> {
        let disk = self.disk.clone();
        let path = path.to_owned();
        Ok(self.tasks.spawn_blocking(move || disk.read_config_file(&path)).await??.into())
    }

    /// Reads the token each time, because Kubernetes replaces it before it expires.
    async fn authorization(&self, token_file: Option<&Path>) -> Result<Option<HeaderValue>, FetchError> {
        let Some(path) = token_file else { return Ok(None) };
        let file = self.read_file(path).await.map_err(|error| format!("jwt.jwks_token_file can't be read: {error}"))?;
        Ok(Some(bearer(&file).map_err(|error| format!("jwt.jwks_token_file {error}"))?))
    }

    async fn download(
        &self,
        url: &Uri,
        ca_file: Option<PathBuf>,
        token: Option<HeaderValue>,
    ) -> Result<Bytes, FetchError> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, HeaderValue::from_static("application/jwk-set+json, application/json"));
        headers.insert(header::USER_AGENT, format!("busbar/{VERSION}").try_into()?);
        headers.extend(token.map(|token| (header::AUTHORIZATION, token)));

        let (scheme, roots) = if url.scheme_str() == Some("http") {
            ("http", RootCertStore::empty())
        } else {
            let disk = self.disk.clone();
            ("https", self.tasks.spawn_blocking(move || trusted_roots(&*disk, ca_file.as_deref())).await??)
        };
        // Without the user and the password, which would be sent as credentials.
        let target = url.path_and_query().map_or("", |target| target.as_str());
        let request = Request {
            url: format!("{scheme}://{}{target}", host_and_port(url)),
            headers,
            body_bytes_max: RESPONSE_BYTES_MAX,
            roots,
            proxy: None,
        };

        let direct = self.fetcher.get(request.clone());
        let response = match Proxy::for_url(url, |variable| std::env::var(variable).ok()) {
            None => direct.await?,
            Some(proxy) => proxy::prefer_direct(direct, Box::pin(proxy.get(&*self.fetcher, request))).await?,
        };
        body(response)
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            Location::File(path) => write!(f, "{}", path.display()),
            // The URL's user, password and query may hold a secret.
            Location::Url { url, .. } => write!(f, "{}{}", host_and_port(url), url.path()),
        }
    }
}

/// Checks the files of one provider, on the real disk.
pub(in crate::service::authentication) fn check_files(config: &Jwt) -> Vec<ConfigError> {
    let file = |key, path: &Option<PathBuf>| Some(File::read(key, path.as_ref()?, tls::read_file));
    let keys = |json: &[u8]| {
        KeySet::parse(json).and_then(|keys| keys.check_usable()).map_err(|error| format!("can't be used: {error}"))
    };
    let errors = [
        file("jwt.jwks_file", &config.jwks_file).and_then(|file| file.parse(keys).err()),
        file("jwt.jwks_ca_file", &config.jwks_ca_file).and_then(|file| file.parse(tls::certificates).err()),
        file("jwt.jwks_token_file", &config.jwks_token_file).and_then(|file| file.parse(bearer).err()),
    ];
    errors.into_iter().flatten().collect()
}

/// The `authorization` header for the token in `file`. No error quotes the file.
pub(super) fn bearer(file: &[u8]) -> Result<HeaderValue, String> {
    let text = busbar_proto::text::decode(file).map_err(|error| format!("is no text: {error}"))?;
    let token = text.trim();
    if !(1..=TOKEN_BYTES_MAX).contains(&token.len()) || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("must hold only a token: one word in ASCII, of at most {} KiB", TOKEN_BYTES_MAX >> 10));
    }

    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).expect("printable ASCII");
    value.set_sensitive(true);
    Ok(value)
}

fn body(Response { status, body }: Response) -> Result<Bytes, FetchError> {
    if status != StatusCode::OK {
        let is_denied = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&status);
        let advice = if is_denied { ": it may need a valid token in jwt.jwks_token_file" } else { "" };
        return Err(format!("the server responded with {status}{advice}").into());
    }
    Ok(body.map_err(|error| format!("can't read a response of at most {RESPONSE_BYTES_MAX} bytes: {error}"))?)
}

fn host_and_port(url: &Uri) -> &str {
    url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
}

fn trusted_roots(disk: &dyn Disk, ca_file: Option<&Path>) -> Result<RootCertStore, FetchError> {
    if let Some(path) = ca_file {
        let read = || Ok::<_, FetchError>(tls::root_store(&tls::certificates(&disk.read_config_file(path)?)?)?);
        return Ok(read().map_err(|error| format!("jwt.jwks_ca_file: {error}"))?);
    }

    let mut roots = RootCertStore::empty();
    match roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs) {
        (0, _) => Err("the system has no CA certificates: set jwt.jwks_ca_file".into()),
        _ => Ok(roots),
    }
}
