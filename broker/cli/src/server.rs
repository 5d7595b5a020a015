//! Which cluster a command connects to. The first of these decides: `--server`, `--context`, `BUSBAR_SERVER`,
//! `BUSBAR_CONTEXT`, the current context, the local cluster in this directory, the default addresses.

use busbar_client::Client;

use crate::{connection, context::Contexts, dev, output::UsageError};

pub(crate) const SERVER_VARIABLE: &str = "BUSBAR_SERVER";
pub(crate) const CONTEXT_VARIABLE: &str = "BUSBAR_CONTEXT";

/// The options of every command that connects to a cluster.
// The variables are not left to clap, where `BUSBAR_SERVER` would be as strong as `--server`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ServerArgs {
    /// Nodes to connect to, comma-separated; any one is enough to find the whole cluster [env: BUSBAR_SERVER] [default:
    /// the current context, otherwise the local cluster running in this directory, otherwise 127.0.0.1:7400 to 7402]
    #[arg(long, value_name = "ADDRESS,..")]
    server: Option<String>,
    /// Connect to the cluster of this name; see `busbar context` [env: BUSBAR_CONTEXT]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
}

impl ServerArgs {
    /// The addresses, comma-separated. The file of contexts is read only if it can matter.
    pub(crate) fn servers(&self) -> Result<String, UsageError> {
        let variable = |name| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
        let name = match (&self.server, &self.context, variable(SERVER_VARIABLE)) {
            (Some(servers), _, _) => return Ok(servers.clone()),
            (None, Some(name), _) => Some(name.clone()),
            (None, None, Some(servers)) => return Ok(servers),
            (None, None, None) => variable(CONTEXT_VARIABLE).filter(|name| !name.is_empty()),
        };
        let contexts = Contexts::load()?;
        match name.as_ref().or(contexts.current.as_ref()) {
            Some(name) => Ok(contexts.get(name)?.server.clone()),
            None => Ok(dev::servers_here().unwrap_or_else(dev::servers_default)),
        }
    }

    pub(crate) async fn connect(&self) -> anyhow::Result<Client> {
        Ok(connection::connect(&self.servers()?).await?)
    }
}
