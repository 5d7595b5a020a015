//! The files that `tls.*` and `listen.named` name, read together. A reload compares their contents, because
//! modification times miss a swapped symbolic link or a copy that keeps its time.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io,
    path::{Path, PathBuf},
};

use crate::config::{ConfigError, NamedListener, NamedListeners, schema};

/// One file. It has no `Debug`, because it may hold a private key.
#[derive(PartialEq, Eq)]
pub(crate) struct File {
    /// The configuration key that names the file.
    pub(super) key: String,
    path: PathBuf,
    contents: Result<Vec<u8>, String>,
}

impl File {
    pub(crate) fn read(key: &str, path: &Path, read: impl FnOnce(&Path) -> io::Result<Vec<u8>>) -> Self {
        Self { key: key.to_owned(), path: path.to_owned(), contents: read(path).map_err(|error| error.to_string()) }
    }

    fn contents(&self) -> Result<&[u8], ConfigError> {
        self.contents.as_deref().map_err(|error| self.error(format_args!("can't be read: {error}")))
    }

    /// Parses the contents. An error names the key and the path.
    pub(crate) fn parse<T, E: Display>(&self, parse: impl FnOnce(&[u8]) -> Result<T, E>) -> Result<T, ConfigError> {
        parse(self.contents()?).map_err(|error| self.error(error))
    }

    /// An error whose sentence starts with the path and continues with `problem`.
    pub(super) fn error(&self, problem: impl Display) -> ConfigError {
        ConfigError::new(&self.key, format!("{} {problem}", self.path.display()))
    }
}

/// All files of a node; `None` where the key is not set.
#[derive(PartialEq, Eq)]
pub(super) struct Files {
    pub(super) cert: Option<File>,
    pub(super) key: Option<File>,
    pub(super) client_ca: Option<File>,
    pub(super) peer_cert: Option<File>,
    pub(super) peer_key: Option<File>,
    pub(super) peer_ca: Option<File>,
    /// The certificate and the key of each named listener that has its own.
    pub(super) named: BTreeMap<String, (File, File)>,
}

impl Files {
    pub(super) fn read(
        paths: &schema::Tls,
        listeners: &NamedListeners,
        read: impl Fn(&Path) -> io::Result<Vec<u8>>,
    ) -> Self {
        let file = |key: &str, path: &Option<PathBuf>| Some(File::read(key, path.as_ref()?, &read));
        let pair = |it: &NamedListener| {
            Some((
                it.name.clone(),
                (file(&it.key("cert_file"), &it.cert_file)?, file(&it.key("key_file"), &it.key_file)?),
            ))
        };
        Self {
            cert: file("tls.cert_file", &paths.cert_file),
            key: file("tls.key_file", &paths.key_file),
            client_ca: file("tls.client_ca_file", &paths.client_ca_file),
            peer_cert: file("tls.peer_cert_file", &paths.peer_cert_file),
            peer_key: file("tls.peer_key_file", &paths.peer_key_file),
            peer_ca: file("tls.peer_ca_file", &paths.peer_ca_file),
            named: listeners.0.iter().filter_map(pair).collect(),
        }
    }
}
