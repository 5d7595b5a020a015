//! Which cluster a program connects to, and with which credentials. The `busbar` command and
//! [`Client::from_env`](crate::Client::from_env) both decide here. Only the command may use this module, which changes
//! with it.
//!
//! The first of these names the cluster: `--server`, `--context`, `BUSBAR_SERVER`, `BUSBAR_CONTEXT`, the local cluster
//! that runs in this directory, the current context, the default addresses. The directory comes before the current
//! context, because commands that are meant for a trial must not reach production.
//!
//! Credentials follow the same order: flags, the context that `--context` names, variables, any other context. Those of
//! a context go only to its own addresses.

#[cfg(feature = "contexts")]
mod contexts;
mod credentials;
mod local;

use std::{
    ffi::OsString,
    fmt,
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

#[cfg(feature = "contexts")]
pub use self::contexts::{Context, Contexts};
pub(crate) use self::local::has_argument;
pub use self::{
    credentials::{Credentials, Token},
    local::{LOCAL_DIR, default_servers},
};
use crate::cluster::error::EnvironmentError;
use crate::cluster::{
    tls::{CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE},
    token_source::TOKEN_VARIABLE,
};

/// The variable with the addresses.
pub const SERVER_VARIABLE: &str = "BUSBAR_SERVER";
/// The variable with the name of a context.
pub const CONTEXT_VARIABLE: &str = "BUSBAR_CONTEXT";

/// The limit for each file that is read here.
const FILE_BYTES_MAX: usize = 1 << 20;
const FILE_TOO_LARGE: &str = "the file is limited to 1 MiB";

/// What a command's flags, or a program's code, have chosen.
#[derive(Debug, Default)]
pub struct Flags {
    /// The addresses, comma-separated.
    pub server: Option<String>,
    /// The name of a context.
    pub context: Option<String>,
    /// The credentials that take precedence over all others.
    pub credentials: Credentials,
}

/// A cluster, and how to authenticate to it.
#[derive(Debug)]
pub struct Target {
    /// The addresses, comma-separated.
    pub servers: String,
    /// The credentials of all sources together.
    pub credentials: Credentials,
    /// Where the addresses come from.
    pub(crate) source: Source,
    /// The other cluster that the user may have meant.
    rival: Option<Rival>,
}

/// The loser between the directory's cluster and the current context. Neither shows on a command line.
#[derive(Debug)]
enum Rival {
    CurrentContext(String),
    /// A local cluster that is stopped, or belongs to a directory above.
    LocalCluster,
}

#[derive(Debug)]
pub(crate) enum Source {
    Flag,
    Variable,
    Context(String),
    LocalCluster,
    Default,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag => f.write_str("the program"),
            Self::Variable => f.write_str(SERVER_VARIABLE),
            Self::Context(name) => write!(f, "the context {name}"),
            Self::LocalCluster => write!(f, "the local cluster in {LOCAL_DIR}"),
            Self::Default => f.write_str("the default"),
        }
    }
}

impl Target {
    /// Completes the `flags` from the environment. `has_argument` tells whether the process with an id runs, and has an
    /// argument on its command line.
    ///
    /// # Errors
    /// The context does not exist, or its file can't be read.
    pub fn choose(flags: Flags, has_argument: fn(u32, &str) -> bool) -> Result<Self, EnvironmentError> {
        let mut target = Self::cluster(&flags, has_argument)?;

        let saved = target.credentials;
        let variables = Credentials::from_environment();
        target.credentials = if flags.context.is_some() {
            flags.credentials.or(saved).or(variables)
        } else {
            flags.credentials.or(variables).or(saved)
        };
        Ok(target)
    }

    /// The name of the context that the addresses come from, if any.
    pub fn context(&self) -> Option<&str> {
        if let Source::Context(name) = &self.source { Some(name) } else { None }
    }

    /// Says which cluster was chosen, if the directory has a local cluster and there is a current context too.
    pub fn choice(&self) -> Option<String> {
        let servers = &self.servers;
        Some(match self.rival.as_ref()? {
            Rival::CurrentContext(name) => {
                format!("the local one in {LOCAL_DIR} ({servers}), not the current context {name}")
            }
            Rival::LocalCluster => {
                format!("{} ({servers}), because no local cluster runs in this directory", self.context()?)
            }
        })
    }

    /// The addresses, with the credentials of their context. The file of contexts is read only if it can matter.
    fn cluster(flags: &Flags, has_argument: fn(u32, &str) -> bool) -> Result<Self, EnvironmentError> {
        let bare = |servers, source| Self { servers, credentials: Credentials::default(), source, rival: None };
        let name = flags.context.clone().or_else(|| variable(CONTEXT_VARIABLE).filter(|name| !name.is_empty()));
        if let Some(servers) = &flags.server {
            // A token must not be sent to another cluster.
            let context = Self::of_context(name).ok().flatten();
            let own = context.filter(|context| has_all(&context.servers, servers));
            let credentials = own.map(|context| context.credentials).unwrap_or_default();
            return Ok(Self { credentials, ..bare(servers.clone(), Source::Flag) });
        }
        if flags.context.is_none()
            && let Some(servers) = variable(SERVER_VARIABLE)
        {
            return Ok(bare(servers, Source::Variable));
        }

        let is_named = name.is_some();
        if !is_named && let Some(servers) = local::servers(has_argument) {
            // The context is not used, so a fault in its file is no error.
            let current = Self::of_context(None).ok().flatten();
            let rival = current.as_ref().and_then(Self::context).map(|name| Rival::CurrentContext(name.to_owned()));
            return Ok(Self { rival, ..bare(servers, Source::LocalCluster) });
        }

        let Some(target) = Self::of_context(name)? else { return Ok(bare(default_servers(), Source::Default)) };
        let rival = (!is_named && local::is_near()).then_some(Rival::LocalCluster);
        Ok(Self { rival, ..target })
    }

    /// The named context, or else the current one.
    #[cfg(feature = "contexts")]
    fn of_context(name: Option<String>) -> Result<Option<Self>, EnvironmentError> {
        let contexts = Contexts::load()?;
        let Some(name) = name.or_else(|| contexts.current.clone()) else { return Ok(None) };
        let context = contexts.get(&name)?;
        Ok(Some(Self {
            servers: context.server.clone(),
            credentials: context.credentials(),
            source: Source::Context(name),
            rival: None,
        }))
    }

    /// Refuses to ignore a context, because the program would go to another cluster than the command.
    #[cfg(not(feature = "contexts"))]
    fn of_context(name: Option<String>) -> Result<Option<Self>, EnvironmentError> {
        let file = contexts_path().filter(|path| path.exists());
        let unread = name.map(|name| Source::Context(name).to_string());
        let Some(unread) = unread.or_else(|| Some(file?.display().to_string())) else { return Ok(None) };
        let advice = format!("set {SERVER_VARIABLE}, or turn on the feature `contexts` of busbar-client");
        Err(EnvironmentError::new(format!("this program can't read {unread}: {advice}")))
    }
}

/// Whether all of `servers` are among `own`. Both lists are comma-separated.
pub fn has_all(own: &str, servers: &str) -> bool {
    servers.split(',').all(|server| own.split(',').any(|own| own.trim() == server.trim()))
}

/// Where the user's file of contexts is; `None` without a home directory.
pub fn contexts_path() -> Option<PathBuf> {
    contexts_path_in(std::env::var_os("XDG_CONFIG_HOME"), std::env::var_os("HOME"))
}

/// As the XDG specification says, a variable that is not an absolute path is ignored.
fn contexts_path_in(config_home: Option<OsString>, home: Option<OsString>) -> Option<PathBuf> {
    let absolute = |dir: Option<OsString>| dir.map(PathBuf::from).filter(|dir| dir.is_absolute());
    let config = absolute(config_home).or_else(|| Some(absolute(home)?.join(".config")))?;
    Some(config.join("busbar/contexts.toml"))
}

fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > FILE_BYTES_MAX { Err(io::Error::other(FILE_TOO_LARGE)) } else { Ok(bytes) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_in_the_configuration_directory() {
        let path = |config: &str, home: &str| contexts_path_in(Some(config.into()), Some(home.into()));
        assert_eq!(path("/c", "/h"), Some("/c/busbar/contexts.toml".into()));
        assert_eq!(path("", "/h"), Some("/h/.config/busbar/contexts.toml".into()));
        assert_eq!(path("relative", ""), None);
    }

    #[cfg(not(feature = "contexts"))]
    #[test]
    fn a_context_is_not_ignored_without_its_feature() {
        let error = Target::of_context(Some("prod".to_owned())).unwrap_err().to_string();
        assert!(error.contains("the feature `contexts`"), "{error}");
    }
}
