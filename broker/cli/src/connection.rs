//! Creates clients with the timeouts that commands use.

use std::time::Duration;

use busbar_client::{Client, ClientBuilder};

use crate::credentials::Credentials;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to the cluster through any of `servers` (comma-separated).
pub(crate) async fn connect(servers: &str, credentials: &Credentials) -> anyhow::Result<Client> {
    Ok(builder(servers, credentials)?.build().await?)
}

/// The options of [`connect`].
pub(crate) fn builder(servers: &str, credentials: &Credentials) -> anyhow::Result<ClientBuilder> {
    Ok(credentials.apply(failing_fast(servers, CONNECT_TIMEOUT))?)
}

/// Connects in order to check that one of `servers` responds. The connection and each request are limited to `timeout`.
pub(crate) async fn probe(servers: &str, credentials: &Credentials, timeout: Duration) -> anyhow::Result<Client> {
    let builder = failing_fast(servers, timeout).request_timeout(timeout);
    Ok(credentials.apply(builder)?.build().await?)
}

/// A person at a terminal wants to know at once that no broker runs.
fn failing_fast(servers: &str, connect_timeout: Duration) -> ClientBuilder {
    let builder = Client::builder().name("busbar").servers(servers);
    builder.connect_timeout(connect_timeout).wait_for_cluster(Duration::ZERO)
}
