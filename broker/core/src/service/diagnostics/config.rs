//! A node's configuration as an operator may see it.
//!
//! No key holds a password or token: those are in files and variables, which are not read here. But the user, the
//! password and the query of a URL may be secret.

use busbar_proto::ops;
use toml::Value;

use crate::config::{Config, Key};

const REDACTED: &str = "REDACTED";

/// Every key, with its value and its default.
pub(super) fn entries(config: &Config) -> Vec<ops::NodeConfigEntry> {
    let describe = |key: &Key| {
        let mut entry = ops::NodeConfigEntry::default();
        entry.key = key.path.to_owned();
        entry.value = (key.get)(config).map(|value| redact(value).to_string());
        entry.default_value = (key.default)().map(|value| value.to_string());
        entry
    };
    Config::KEYS.iter().map(describe).collect()
}

/// Redacts the URLs at any depth and under any key, so that a new key with a URL needs no rule of its own.
fn redact(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(redact_url(&text)),
        Value::Array(items) => Value::Array(items.into_iter().map(redact).collect()),
        Value::Table(table) => Value::Table(table.into_iter().map(|(key, value)| (key, redact(value))).collect()),
        other => other,
    }
}

/// Keeps only the scheme, host, port and path of a URL. Any other text is returned unchanged.
fn redact_url(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };

    let (location, query) = match rest.split_once(['?', '#']) {
        // The `?` or `#` may be part of a password that ends at the `@`, so no part is known to be safe.
        Some((_, query)) if query.contains('@') => return format!("{scheme}://{REDACTED}"),
        Some((location, _)) => (location, format!("?{REDACTED}")),
        None => (rest, String::new()),
    };

    match location.rsplit_once('@') {
        Some((_, host_and_path)) => format!("{scheme}://{REDACTED}@{host_and_path}{query}"),
        None => format!("{scheme}://{location}{query}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Providers, Setting as _};

    #[test]
    fn urls_lose_their_secrets_also_inside_lists() {
        for (url, shown) in [
            ("https://id.example/keys", "https://id.example/keys"),
            ("https://u:SECRET@id.example/keys?sig=SECRET", "https://REDACTED@id.example/keys?REDACTED"),
            ("https://u:SECRET?SECRET@id.example/keys", "https://REDACTED"),
        ] {
            let mut config = Config::default();
            config.jwt.jwks_url = Some(url.to_owned());
            let providers = format!(r#"[{{ jwks_url = "{url}", principal_prefix = "p:" }}]"#);
            config.jwt.providers = Providers::from_text(&providers).unwrap();

            let values: String = entries(&config).into_iter().filter_map(|entry| entry.value).collect();
            assert!(!values.contains("SECRET"), "{values}");
            assert_eq!(values.matches(shown).count(), 2, "{values}");
        }
    }
}
