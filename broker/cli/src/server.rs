//! The flags that name a cluster. The client's module `target` ranks them with variables and contexts.

use std::sync::Once;

pub(crate) use busbar_client::internal::{CONTEXT_VARIABLE, SERVER_VARIABLE, Target};
use busbar_client::{Client, EnvironmentError, internal::Flags};

use crate::{connection, credentials::CredentialArgs, dev, output};

/// The options of every command that connects to a cluster.
// The variables are not left to clap, where `BUSBAR_SERVER` would be as strong as `--server`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ServerArgs {
    /// Nodes to connect to, comma-separated; any one is enough to find the whole cluster [env: BUSBAR_SERVER] [default:
    /// the local cluster running in this directory, otherwise the current context, otherwise 127.0.0.1:7400 to 7402]
    #[arg(long, value_name = "ADDRESS,..")]
    server: Option<String>,
    /// Connect to the cluster of this name; see `busbar context` [env: BUSBAR_CONTEXT]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl ServerArgs {
    /// Whether a flag names a server or a context.
    pub(crate) fn names_cluster(&self) -> bool {
        self.server.is_some() || self.context.is_some()
    }

    /// These options with `--server address`, unless they name a server or a context.
    pub(crate) fn or_server(self, address: String) -> Self {
        if self.names_cluster() { self } else { Self { server: Some(address), ..self } }
    }

    /// The cluster to use. Says which it is, if both the directory and the current context have one.
    pub(crate) fn target(&self) -> Result<Target, EnvironmentError> {
        let Self { server, context, credentials } = self.clone();
        let target = Target::choose(Flags { server, context, credentials: credentials.into() }, dev::has_argument)?;
        if let Some(choice) = target.choice() {
            announce(&choice);
        }
        Ok(target)
    }

    /// Says which cluster a command is about to destroy something in, if a context has chosen it. The current context
    /// does not show on the command line, and is easily forgotten.
    pub(crate) fn name_cluster(&self) {
        // `connect` reports a wrong context.
        if let Ok(target) = self.target()
            && let Some(context) = target.context()
        {
            announce(&format!("{context} ({})", target.servers));
        }
    }

    pub(crate) async fn connect(&self) -> anyhow::Result<Client> {
        let Target { servers, credentials, .. } = self.target()?;
        connection::connect(&servers, &credentials).await
    }
}

/// Prints the cluster's line once, although a command may choose its target several times.
fn announce(cluster: &str) {
    static ANNOUNCED: Once = Once::new();
    ANNOUNCED.call_once(|| output::diagnose(format_args!("cluster: {cluster}")));
}
