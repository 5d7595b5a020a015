//! What the HTTP API and the command say about the keys of a topic with a key index.

use std::time::Duration;

use busbar_client::{LockHolder, Version};
use serde::Serialize;
use utoipa::ToSchema;

/// The most bytes of a key that a message quotes.
const QUOTED_BYTES_MAX: usize = 200;

/// Who holds a lock.
#[derive(Debug, Serialize, ToSchema)]
pub struct LockState {
    /// Null if the lock is free.
    #[schema(required)]
    pub holder: Option<Holder>,
}

/// The holder of a lock.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = LockHolder)]
pub struct Holder {
    /// The text with which the holder names itself. Empty if it gave none.
    pub value: String,
    /// The fencing token, which is higher than that of every earlier holder.
    pub token: u64,
    /// How long others wait after the holder's last renewal.
    pub lease_ms: u64,
}

impl From<LockHolder> for Holder {
    fn from(holder: LockHolder) -> Self {
        let lease_ms = u64::try_from(holder.lease.as_millis()).unwrap_or(u64::MAX);
        Self { value: holder.value, token: holder.token, lease_ms }
    }
}

impl From<Option<LockHolder>> for LockState {
    fn from(holder: Option<LockHolder>) -> Self {
        Self { holder: holder.map(Holder::from) }
    }
}

/// Parses the time after which a key expires, such as `30s`.
///
/// # Errors
/// The text is no duration, or less than a millisecond. Elsewhere 0 means "forever", so it would delete keys by mistake.
pub fn lifetime(text: &str) -> Result<Duration, &'static str> {
    match busbar_proto::duration::parse(text.trim()) {
        Ok(lifetime) if lifetime.as_millis() > 0 => Ok(lifetime),
        Ok(_) => Err("the key would expire at once; for a key that never expires, leave the option out"),
        Err(_) => Err("write a number with ms, s, m, h or d, such as 30s or 7d"),
    }
}

/// Explains a watch whose current values have outgrown its memory.
pub fn too_large_text(limit_bytes: usize) -> String {
    let limit = limit_bytes >> 20;
    format!("the current values of these keys exceed a watch's limit of {limit} MiB: use a longer prefix, or list them")
}

/// A key in quotes, for a message. Control characters and bytes that are no text are escaped.
pub fn quoted(key: &[u8]) -> String {
    let start = &key[..key.len().min(QUOTED_BYTES_MAX)];
    let cut = if start.len() < key.len() { "..." } else { "" };
    match str::from_utf8(start) {
        Ok(text) => format!("{text:?}{cut}"),
        Err(_) => format!("\"{}\"{cut}", start.escape_ascii()),
    }
}

/// Says that a key is absent, or which version it has.
pub fn state_text(key: &[u8], current: Option<Version>) -> String {
    match current {
        Some(version) => format!("the key {} is at version {version}", quoted(key)),
        None => format!("the key {} is absent", quoted(key)),
    }
}

/// Explains a conditional publish that has stored nothing.
pub fn mismatch_text(key: &[u8], current: Option<Version>) -> String {
    format!("the condition failed, so nothing was stored: {}", state_text(key, current))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_key_is_short_and_harmless_on_a_terminal() {
        assert_eq!(quoted("größe\n".as_bytes()), r#""größe\n""#);
        assert_eq!(quoted(b"\xff\x1b"), r#""\xff\x1b""#);
        assert_eq!(quoted(&[b'a'; 1000]).len(), QUOTED_BYTES_MAX + r#"""..."#.len());
    }
}
