//! The topic, and the key or the prefix, in a request's address. A key is any bytes, while axum's `Path` and `Query`
//! take only text.

use axum::{extract::FromRequestParts, http::request::Parts};
use base64::{DecodeError, Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::{extract::Query, problem::Problem};

/// The key that a request is about.
pub(super) struct KeyPath {
    pub(super) topic: String,
    pub(super) key: Bytes,
    /// Whether the path is also what a client makes of `keys/./record`.
    pub(super) is_ambiguous: bool,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "it describes what `KeyPath` reads")]
pub(super) struct KeySegments {
    /// A topic with a key index.
    topic: String,
    /// The key, percent-encoded: a slash is `%2F`.
    key: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct KeyEncoding {
    /// The key in the path is in base64, of either alphabet. Use it for bytes that are no text, and for `.` and `..`,
    /// which clients remove from a path. The empty key is `=`.
    base64: Option<bool>,
}

impl<S: Sync> FromRequestParts<S> for KeyPath {
    type Rejection = Problem;

    async fn from_request_parts(head: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Query(encoding) = Query::<KeyEncoding>::from_request_parts(head, state).await?;
        let (topic, key) = segments(head.uri.path()).ok_or_else(|| Problem::unknown_path(head.uri.path()))?;

        let is_ambiguous = key == "record";
        let key: Vec<u8> = percent_decode_str(key).collect();
        let key = if encoding.base64 == Some(true) { decoded("the key in the path", &key)? } else { key };
        Ok(Self { topic: percent_decode_str(topic).decode_utf8_lossy().into_owned(), key: key.into(), is_ambiguous })
    }
}

/// The bytes with which the keys of a list or a watch start.
pub(super) struct Prefix(pub(super) Bytes);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PrefixQuery {
    /// The start of the keys, percent-encoded. Leave it empty for all keys.
    #[param(required = true, nullable = false)]
    prefix: Option<String>,
    /// The prefix is in base64, of either alphabet.
    base64: Option<bool>,
}

impl<S: Sync> FromRequestParts<S> for Prefix {
    type Rejection = Problem;

    async fn from_request_parts(head: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Query(query) = Query::<PrefixQuery>::from_request_parts(head, state).await?;
        // Without this demand, a client that removes the key `.` from a path would take a list for that key's value.
        if query.prefix.is_none() {
            return Err(Problem::invalid(
                "add ?prefix=TEXT, or ?prefix= for all keys; the keys `.` and `..` need base64=true in a path",
            ));
        }

        // The parsed query has lost the bytes that are no text.
        let pairs = head.uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
        let mut prefixes = pairs.filter(|(name, _)| percent_decode_str(name).eq(*b"prefix"));
        let text = prefixes.next().map_or("", |(_, text)| text);
        if query.base64 == Some(true) {
            return Ok(Self(decoded("the prefix", &Vec::from_iter(percent_decode_str(text)))?.into()));
        }
        let with_spaces = text.replace('+', " ");
        Ok(Self(Vec::from_iter(percent_decode_str(&with_spaces)).into()))
    }
}

/// Whether a path is that of a key, or below it.
pub(crate) fn is_key_path(path: &str) -> bool {
    segments(path).is_some()
}

/// The topic and the key, still percent-encoded.
fn segments(path: &str) -> Option<(&str, &str)> {
    let (topic, rest) = path.strip_prefix("/v1/topics/")?.split_once('/')?;
    Some((topic, rest.strip_prefix("keys/")?.split('/').next()?))
}

fn decoded(what: &str, text: &[u8]) -> Result<Vec<u8>, Problem> {
    from_base64(text).map_err(|error| Problem::invalid(format_args!("{what} is not base64: {error}")))
}

/// Takes either alphabet, with or without padding.
pub(crate) fn from_base64(text: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let padding = text.iter().rev().take_while(|&&byte| byte == b'=').count();
    let url_safe = text[..text.len() - padding].iter().map(|&byte| match byte {
        b'+' => b'-',
        b'/' => b'_',
        other => other,
    });
    URL_SAFE_NO_PAD.decode(Vec::from_iter(url_safe))
}
