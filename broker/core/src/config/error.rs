//! Configuration errors. Each names the origin of the value (file, variable or flag) and the fix. All errors of one
//! load are reported together.

use std::fmt;

use busbar_proto::text::toml_mistake;

use super::{Config, Key};

/// A known key is suggested for an unknown one only within this edit distance.
const CLOSEST_EDITS_MAX: usize = 6;

/// One configuration error and its origin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {message}")]
pub struct ConfigError {
    origin: String,
    message: String,
}

impl ConfigError {
    pub(crate) fn new(origin: impl Into<String>, message: impl Into<String>) -> Self {
        Self { origin: origin.into(), message: message.into() }
    }

    /// Names the position of a syntax error. The parser's own text quotes the line, which may hold a secret.
    pub(super) fn invalid_toml(origin: &str, text: &str, error: &toml::de::Error) -> Self {
        let reason = error.message().trim_end();
        let Some(before) = error.span().and_then(|span| text.get(..span.start)) else {
            return Self::new(origin, format!("invalid TOML: {reason}"));
        };

        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|&c| c != '\n').count() + 1;
        let advice = toml_mistake(text, before.len()).map(|it| format!("; {it}")).unwrap_or_default();
        Self::new(origin, format!("invalid TOML at line {line}, column {column}: {reason}{advice}"))
    }

    pub(super) fn unknown_key(origin: &str, name: &str) -> Self {
        let closest = Config::KEYS
            .iter()
            .flat_map(Key::paths)
            .map(|path| (strsim::damerau_levenshtein(name, path), path))
            .min()
            .filter(|(edits, _)| *edits <= CLOSEST_EDITS_MAX);
        let advice = match closest {
            Some((_, known)) => format!("did you mean {known:?}?"),
            None => "`busbar check-config` lists the known keys".to_owned(),
        };
        Self::new(origin, format!("unknown key {name:?}: {advice}"))
    }

    /// The file, variable or flag. For keys that contradict each other, the first of those keys.
    pub fn origin(&self) -> &str {
        &self.origin
    }

    /// The problem and how to fix it.
    pub fn message(&self) -> &str {
        &self.message
    }
}

/// All errors of a configuration; never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigErrors(Vec<ConfigError>);

impl ConfigErrors {
    pub(crate) fn new(errors: Vec<ConfigError>) -> Self {
        assert!(!errors.is_empty(), "the list of errors is empty");
        Self(errors)
    }

    /// The errors, in the order in which the values were read.
    pub fn errors(&self) -> &[ConfigError] {
        &self.0
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [only] => write!(f, "invalid configuration: {only}"),
            errors => {
                write!(f, "invalid configuration, {} errors:", errors.len())?;
                errors.iter().try_for_each(|error| write!(f, "\n  {error}"))
            }
        }
    }
}

impl std::error::Error for ConfigErrors {}
