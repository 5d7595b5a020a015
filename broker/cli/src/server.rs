//! The `--server` option: which cluster a command connects to.

use busbar_client::{Client, ClientError};

use crate::{connection, dev};

/// The `--server` option of every command that connects to a cluster.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ServerArgs {
    /// Nodes to connect to, comma-separated; any one is enough to find the whole cluster [default: the local cluster
    /// running in this directory, otherwise 127.0.0.1:7400 to 7402, where `busbar dev up` and `busbar serve` listen]
    #[arg(long, env = "BUSBAR_SERVER", hide_env_values = true, value_name = "ADDRESS,..")]
    server: Option<String>,
}

impl ServerArgs {
    /// The given addresses; otherwise the running nodes of this directory's local cluster, whatever their ports;
    /// otherwise the default addresses.
    pub(crate) fn servers(&self) -> String {
        self.server.clone().or_else(dev::servers_here).unwrap_or_else(dev::servers_default)
    }

    pub(crate) async fn connect(&self) -> Result<Client, ClientError> {
        connection::connect(&self.servers()).await
    }
}
