//! The identity providers. `[jwt]` describes one, and `jwt.providers` lists more, each with the keys of `[jwt]`.

use hyper::Uri;

use super::{Config, ConfigError, Key, Raw, Setting, schema::Jwt};

const PROVIDERS_MAX: usize = 16;
pub(super) const REDACTED_QUERY: &str = "?REDACTED";

/// The value of `jwt.providers`. Its entries have no providers of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Providers(pub(super) Vec<Jwt>);

impl Jwt {
    /// Every provider that has a key set.
    pub(crate) fn all_providers(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.providers.0).filter(|provider| provider.has_keys())
    }

    pub(super) fn has_keys(&self) -> bool {
        self.jwks_file.is_some() || self.jwks_url.is_some()
    }

    /// Hides the user, the password and the query in the key set's URL of every provider.
    pub(super) fn redact_urls(&mut self) {
        if let Some(redacted) = self.jwks_url.as_deref().and_then(with_redacted_userinfo) {
            self.jwks_url = Some(redacted);
        }
        if let Some(url) = &mut self.jwks_url
            && let Some(query_start) = url.find('?')
        {
            url.replace_range(query_start.., REDACTED_QUERY);
        }

        self.providers.0.iter_mut().for_each(Self::redact_urls);
    }
}

/// `None` if the URL has no user or password.
fn with_redacted_userinfo(url: &str) -> Option<String> {
    let parsed: Uri = url.parse().ok()?;
    let (userinfo, _) = parsed.authority()?.as_str().rsplit_once('@')?;
    Some(url.replacen(&format!("{userinfo}@"), "REDACTED@", 1))
}

impl Setting for Providers {
    fn from_text(text: &str) -> Result<Self, String> {
        match text.trim().parse::<toml::Value>() {
            Ok(list @ toml::Value::Array(_)) => Self::from_toml(&list),
            _ if text.trim().is_empty() => Ok(Self::default()),
            // The text is not quoted, because a URL may hold a secret.
            _ => Err(r#"write a list in TOML, such as [{ issuer = "...", jwks_url = "..." }]"#.to_owned()),
        }
    }

    fn from_toml(value: &toml::Value) -> Result<Self, String> {
        match value {
            toml::Value::Array(entries) if entries.len() > PROVIDERS_MAX => {
                Err(format!("{} are too many: the maximum is {PROVIDERS_MAX}", entries.len()))
            }
            toml::Value::Array(entries) => {
                let entries = entries.iter().enumerate();
                let read = entries.map(|(at, entry)| read(entry).map_err(|error| format!("entry {}: {error}", at + 1)));
                read.collect::<Result<Vec<_>, _>>().map(Self)
            }
            toml::Value::String(text) => Self::from_text(text),
            other => Err(format!("expected a list, found {}: write [[jwt.providers]]", other.type_str())),
        }
    }

    fn to_toml(&self) -> Option<toml::Value> {
        let table = |jwt: &Jwt| {
            let config = Config { jwt: jwt.clone(), ..Config::default() };
            toml::Value::Table(keys().filter_map(|key| Some((key.name.to_owned(), (key.get)(&config)?))).collect())
        };
        Some(toml::Value::Array(self.0.iter().map(table).collect()))
    }
}

fn keys() -> impl Iterator<Item = &'static Key> {
    Config::KEYS.iter().filter(|key| key.section == "jwt" && key.name != "providers")
}

/// Parses one entry of `jwt.providers`. A key's setter works only on a whole `Config`, so the entry is read into the
/// `[jwt]` section of a scratch one. An entry thus has the same parsers and defaults as that section.
fn read(entry: &toml::Value) -> Result<Jwt, String> {
    let table = entry.as_table().ok_or_else(|| format!("expected a table, found {}", entry.type_str()))?;
    let mut config = Config::default();
    for (name, value) in table {
        let Some(key) = keys().find(|key| key.name == name.as_str()) else {
            let known: Vec<_> = keys().map(|key| key.name).collect();
            return Err(format!("unknown key {name:?}: the keys are {}", known.join(", ")));
        };
        (key.set)(&mut config, &Raw::Toml(value.clone())).map_err(|error| format!("{name}: {error}"))?;
    }

    if !config.jwt.has_keys() {
        return Err("jwks_file or jwks_url is required".to_owned());
    }
    if !table.contains_key("principal_prefix") {
        return Err(
            "principal_prefix is required: providers that share one can name each other's principals".to_owned()
        );
    }
    if config.jwt.roles_claim.is_some() && !table.contains_key("role_prefix") {
        return Err("role_prefix is required: providers that share one can give each other's roles".to_owned());
    }
    Ok(config.jwt)
}

/// A token's issuer selects its provider, so no two providers may have the same issuer.
pub(super) fn validate_issuers(jwt: &Jwt, errors: &mut Vec<ConfigError>) {
    let mut seen = std::collections::BTreeSet::new();
    for issuer in jwt.all_providers().filter_map(|provider| provider.issuer.as_ref()) {
        if !seen.insert(issuer) {
            errors.push(ConfigError::new("jwt.providers", format!("the issuer {issuer:?} is listed twice")));
        }
    }
}
