//! The file of named contexts, `$XDG_CONFIG_HOME/busbar/contexts.toml`:
//!
//! ```toml
//! current = "prod"
//!
//! [contexts.prod]
//! server = "broker-1:7400,broker-2:7400"
//! tls_ca = "/etc/busbar/ca.pem"
//! token_file = "prod.token"
//! ```
//! Invariants: keys of a context that this version does not know are kept; no message quotes a line of the file, which
//! may hold secrets.

use std::{collections::BTreeMap, path::Path};

use busbar_proto::text;
use serde::{Deserialize, Serialize};

use super::{Credentials, FILE_BYTES_MAX, FILE_TOO_LARGE, contexts_path, read_file};
use crate::cluster::error::EnvironmentError;

/// How to reach one cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Context {
    /// The cluster's addresses, comma-separated, as for `--server`.
    pub server: String,
    /// The credentials as they are saved.
    #[serde(flatten)]
    pub credentials: Credentials,
    #[serde(flatten)]
    others: toml::Table,
}

impl Context {
    /// The context's credentials. A relative path in the file starts at the file's directory.
    pub fn credentials(&self) -> Credentials {
        self.credentials.clone().relative_to(&contexts_path().unwrap_or_default().with_file_name(""))
    }
}

/// The content of the file. A misspelt `current` is refused, because commands would go to another cluster.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The context of commands that name none.
    pub current: Option<String>,
    /// The contexts by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// The user's contexts; none if there is no file.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn load() -> Result<Self, EnvironmentError> {
        contexts_path().map_or_else(|| Ok(Self::default()), |path| Self::read(&path))
    }

    /// The context with this name.
    ///
    /// # Errors
    /// There is none.
    pub fn get(&self, name: &str) -> Result<&Context, EnvironmentError> {
        self.contexts.get(name).ok_or_else(|| {
            let known = if self.contexts.is_empty() {
                "`busbar context add` adds one".to_owned()
            } else {
                format!("the contexts are {}", self.contexts.keys().cloned().collect::<Vec<_>>().join(","))
            };
            EnvironmentError::new(format!("there is no context {name:?}; {known}"))
        })
    }

    /// The text of the file.
    ///
    /// # Errors
    /// The text is too large to be read again.
    pub fn to_text(&self) -> Result<String, EnvironmentError> {
        let text = toml::to_string(self).map_err(|error| EnvironmentError::new(error.to_string()))?;
        if text.len() > FILE_BYTES_MAX { Err(EnvironmentError::new(FILE_TOO_LARGE)) } else { Ok(text) }
    }

    /// The contexts in a file; none if it does not exist.
    ///
    /// # Errors
    /// The file can't be read or parsed.
    pub fn read(path: &Path) -> Result<Self, EnvironmentError> {
        // `exists` is also false in a home directory that a service's user may not enter.
        if !path.exists() {
            return Ok(Self::default());
        }

        let read = || Self::parse(&read_file(path)?);
        read().map_err(|error| EnvironmentError::new(format!("can't read the contexts in {}: {error}", path.display())))
    }

    fn parse(bytes: &[u8]) -> anyhow::Result<Self> {
        let text = text::decode(bytes)?;

        toml::from_str(&text).map_err(|error| {
            let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
            let advice = text::toml_mistake(&text, before.len()).map(|it| format!("; {it}")).unwrap_or_default();
            anyhow::anyhow!("line {}: {}{advice}", before.matches('\n').count() + 1, error.message())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = "current = \"a\"\n\n[contexts.a]\nserver = \"a:1\"\ntoken = \"secret\"\nlater = 1\n";

    #[test]
    fn files_from_other_editors_are_read() {
        for text in [format!("\u{feff}{SAMPLE}"), SAMPLE.replace('\n', "\r\n"), SAMPLE.replace('\n', "\r")] {
            assert_eq!(Contexts::parse(text.as_bytes()).unwrap(), Contexts::parse(SAMPLE.as_bytes()).unwrap());
        }
    }

    #[test]
    fn an_error_names_its_line_and_quotes_no_secret() {
        for (text, want) in [
            (SAMPLE.replace("current", "curent"), "line 1: unknown field `curent`"),
            (SAMPLE.replace("server", "sever"), "missing field `server`"),
            (SAMPLE.replace("secret\"", "secret"), "line 5: "),
            (SAMPLE.replace("token = ", "token =\u{a0}"), "no-break space"),
            (SAMPLE.replace('a', "a\0"), "not UTF-8"),
        ] {
            let error = Contexts::parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
