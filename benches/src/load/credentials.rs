//! The options for a secure Busbar cluster. The client takes what they don't set from the environment.

use std::path::PathBuf;

use busbar_client::ClientBuilder;

/// The variables that the client reads.
pub(crate) const VARIABLES: [&str; 4] = ["BUSBAR_TOKEN", "BUSBAR_TLS_CA", "BUSBAR_TLS_CERT", "BUSBAR_TLS_KEY"];

const HEADING: &str = "Credentials (Busbar only)";

/// The same flags as those of the `busbar` command.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Credentials {
    /// File with a user's token or a JWT [env, the token itself: BUSBAR_TOKEN]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    token_file: Option<PathBuf>,
    /// Use TLS, and trust the system's CAs
    #[arg(long, help_heading = HEADING)]
    tls: bool,
    /// Use TLS, and trust the CAs in this PEM file [env: BUSBAR_TLS_CA]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    tls_ca: Option<PathBuf>,
    /// Client certificate, in PEM [env: BUSBAR_TLS_CERT]
    #[arg(long, value_name = "FILE", requires = "tls_key", help_heading = HEADING)]
    tls_cert: Option<PathBuf>,
    /// Private key of the client certificate, in PEM [env: BUSBAR_TLS_KEY]
    #[arg(long, value_name = "FILE", requires = "tls_cert", help_heading = HEADING)]
    tls_key: Option<PathBuf>,
}

impl Credentials {
    /// Gives a client these settings.
    pub(crate) fn apply(&self, mut builder: ClientBuilder) -> ClientBuilder {
        if self.tls {
            builder = builder.tls();
        }
        if let Some(file) = &self.tls_ca {
            builder = builder.tls_ca_file(file);
        }
        if let Some((certificate, key)) = self.tls_cert.as_ref().zip(self.tls_key.as_ref()) {
            builder = builder.tls_identity_files(certificate, key);
        }
        if let Some(file) = &self.token_file {
            builder = builder.token_file(file);
        }
        builder
    }
}
