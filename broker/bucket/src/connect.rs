//! Builds a provider's client, without sending a request.

use std::{path::Path, str::FromStr, sync::Arc, time::Duration};

use busbar_env::bucket_url::Provider;
use futures::{FutureExt as _, future::BoxFuture};
use object_store::{
    BackoffConfig, Certificate, ClientOptions, CredentialProvider, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::GoogleCloudStorageBuilder,
};

use crate::{SystemBuckets, explain};

/// A few quick retries, for a connection that the service has closed or a brief 503. The caller retries after longer
/// failures.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(50),
        max_backoff: Duration::from_millis(500),
        base: 2.,
    },
    max_retries: 2,
    retry_timeout: Duration::from_secs(5),
};

/// The value of `AWS_CHECKSUM_ALGORITHM` for a service that refuses requests with a checksum.
const NO_CHECKSUM: &str = "none";

/// The library's options that turn off TLS or certificate checks. A variable that was set for another program must not
/// expose the records and the credentials.
const IGNORED_OPTIONS: [&str; 2] = ["_ALLOW_HTTP", "_ALLOW_INVALID_CERTIFICATES"];

type Login = Box<dyn Fn() -> BoxFuture<'static, object_store::Result<()>> + Send + Sync>;

pub(crate) struct Client {
    pub(crate) store: Box<dyn ObjectStore>,
    /// Fetches the credentials, which `store` then finds cached. This separate step tells a failure to get credentials
    /// apart from a failed request.
    pub(crate) login: Login,
}

impl Client {
    fn new<C: 'static>(credentials: Arc<dyn CredentialProvider<Credential = C>>, store: impl ObjectStore) -> Self {
        let login = move || {
            let credentials = credentials.clone();
            async move { credentials.get_credential().await.map(drop) }.boxed()
        };
        Self { store: Box::new(store), login: Box::new(login) }
    }
}

pub(crate) fn connect(settings: &SystemBuckets, provider: Provider, bucket: &str) -> Result<Client, String> {
    // Installing fails only if the process already has a crypto provider.
    let _ = Arc::unwrap_or_clone(busbar_proto::tls::provider()).install_default();

    // The caller of each request sets the timeout.
    let mut options = ClientOptions::new().with_timeout_disabled().with_allow_http(settings.uses_http());
    if settings.uses_http() && !settings.allow_http {
        // The endpoint is on loopback, and `HTTP_PROXY` must not take unencrypted traffic elsewhere. `object_store`
        // ignores that variable only if a proxy is configured, so configure a dummy proxy that excludes every host.
        options = options.with_proxy_url("http://127.0.0.1:1").with_proxy_excludes("*,0.0.0.0/0,::/0");
    }
    if let Some(path) = &settings.ca_file {
        let cas = read_cas(path).map_err(|cause| format!("can't use remote.ca_file {}: {cause}", path.display()))?;
        options = cas.into_iter().fold(options.with_no_system_certificates(true), ClientOptions::with_root_certificate);
    }

    let client = match provider {
        Provider::S3 => s3(settings, bucket, options),
        Provider::Google => google(settings, bucket, options),
        Provider::Azure => azure(settings, bucket, options),
    };
    client.map_err(|error| explain::setup(provider, &error))
}

fn read_cas(path: &Path) -> Result<Vec<Certificate>, Box<dyn std::error::Error>> {
    let cas = busbar_proto::tls::certificates(&busbar_proto::tls::read_file(path)?)?;
    Ok(cas.iter().map(|der| Certificate::from_der(der)).collect::<Result<_, _>>()?)
}

impl SystemBuckets {
    fn uses_http(&self) -> bool {
        self.endpoint.as_ref().map_or(self.allow_http, |endpoint| endpoint.starts_with("http://"))
    }

    /// The provider's variables that are set, without [`IGNORED_OPTIONS`].
    fn keys<K: FromStr>(&self, prefix: &str) -> Vec<(K, &String)> {
        let mut keys = Vec::new();
        for (name, value) in self.variables.iter().filter(|(name, value)| name.starts_with(prefix) && !value.is_empty())
        {
            if IGNORED_OPTIONS.iter().any(|option| name.to_ascii_uppercase().ends_with(option)) {
                tracing::warn!(
                    "{name} is ignored: set remote.ca_file to trust a private CA, or remote.allow_http to connect without TLS"
                );
            } else if let Ok(key) = name.to_ascii_lowercase().parse() {
                keys.push((key, value));
            }
        }
        keys
    }
}

fn s3(settings: &SystemBuckets, bucket: &str, options: ClientOptions) -> object_store::Result<Client> {
    // Signing a request's body is needed only if the request may cross a network without TLS.
    let is_exposed = settings.allow_http && settings.uses_http();
    let mut builder = AmazonS3Builder::new().with_client_options(options).with_unsigned_payload(!is_exposed);

    // Uploads carry a checksum by default, so that the service refuses an upload that was damaged in transit. A bucket
    // with Object Lock also refuses any upload without a checksum.
    let keys = settings.keys::<AmazonS3ConfigKey>("AWS_");
    let has_checksum_setting = keys.iter().any(|(key, _)| *key == AmazonS3ConfigKey::Checksum);
    if !has_checksum_setting {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }

    let mut has_checksums = true;
    for (key, value) in keys {
        if key == AmazonS3ConfigKey::Checksum && value.eq_ignore_ascii_case(NO_CHECKSUM) {
            has_checksums = false;
        } else {
            builder = builder.with_config(key, value);
        }
    }
    if !has_checksums {
        // The library adds a checksum to every bulk deletion, whatever the setting for uploads is.
        builder = builder.with_config(AmazonS3ConfigKey::DisableBulkDelete, "true");
    }

    if let Some(endpoint) = &settings.endpoint {
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    if let Some(region) = &settings.region {
        builder = builder.with_region(region);
    }

    let store = builder.with_bucket_name(bucket).with_retry(RETRY).build()?;
    Ok(Client::new(store.credentials().clone(), store))
}

fn google(settings: &SystemBuckets, bucket: &str, options: ClientOptions) -> object_store::Result<Client> {
    let builder = GoogleCloudStorageBuilder::new().with_client_options(options);
    let mut builder =
        settings.keys("GOOGLE_").into_iter().fold(builder, |builder, (key, value)| builder.with_config(key, value));
    if let Some(endpoint) = &settings.endpoint {
        builder = builder.with_base_url(endpoint.trim_end_matches('/'));
    }

    let store = builder.with_bucket_name(bucket).with_retry(RETRY).build()?;
    Ok(Client::new(store.credentials().clone(), store))
}

fn azure(settings: &SystemBuckets, container: &str, options: ClientOptions) -> object_store::Result<Client> {
    let builder = MicrosoftAzureBuilder::new().with_client_options(options);
    let mut builder =
        settings.keys("AZURE_").into_iter().fold(builder, |builder, (key, value)| builder.with_config(key, value));
    if builder.get_config_value(&AzureConfigKey::UseEmulator).is_some_and(|value| value != "false") {
        tracing::warn!("AZURE_STORAGE_USE_EMULATOR is set: requests to an emulator need no TLS");
    }

    if let Some((_, endpoint)) = settings.variables.iter().find(|(name, _)| name == "IDENTITY_ENDPOINT") {
        builder = builder.with_msi_endpoint(endpoint);
    }
    if let Some(endpoint) = &settings.endpoint {
        builder = builder.with_endpoint(endpoint.clone());
    }

    let store = builder.with_container_name(container).with_retry(RETRY).build()?;
    Ok(Client::new(store.credentials().clone(), store))
}

#[cfg(test)]
mod tests {
    use object_store::{ClientConfigKey, gcp::GoogleConfigKey};

    use super::*;

    fn accepted_keys<K: FromStr>(prefix: &str) -> Vec<K> {
        let options =
            ["ALLOW_INVALID_CERTIFICATES", "allow_invalid_certificates", "ALLOW_HTTP", "Allow_Http", "HTTP1_ONLY"];
        let variables = options.map(|option| (format!("{prefix}{option}"), "true".to_owned())).to_vec();
        let settings = SystemBuckets { variables, ..SystemBuckets::default() };
        settings.keys(prefix).into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn no_variable_turns_off_tls_or_certificate_checks() {
        let harmless = ClientConfigKey::Http1Only;
        assert_eq!(accepted_keys::<AmazonS3ConfigKey>("AWS_"), [AmazonS3ConfigKey::Client(harmless)]);
        assert_eq!(accepted_keys::<GoogleConfigKey>("GOOGLE_"), [GoogleConfigKey::Client(harmless)]);
        assert_eq!(accepted_keys::<AzureConfigKey>("AZURE_"), [AzureConfigKey::Client(harmless)]);
    }
}
