//! The record of a lock, and the times that follow from its lease.
//!
//! The value is text, such as `lease_ms=15000 token=7-00000000000000a1 holder=web 1`. Readers ignore other fields, so
//! that later releases can add some before `holder`, which takes the rest of the text. A claim has no token, and so it
//! must have no holder: release 0.7.0 takes the first word that starts with `token=`, wherever that stands.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    Record,
    error::ClientError,
    keys::{KeyError, KeyRecord, Version},
};

pub(super) const DEFAULT: Duration = Duration::from_secs(15);
pub(super) const MIN: Duration = Duration::from_secs(1);
pub(super) const MAX: Duration = Duration::from_secs(24 * 3600);
/// Each renewal repeats the holder's value.
pub(super) const VALUE_BYTES_MAX: usize = 1024;
const HOLDER_FIELD: &str = " holder=";
/// A contender that does not wait needs to see a renewal, so renewals are frequent even under a long lease.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// The value of a lock's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    /// How long a contender must see the record before it takes over.
    pub(super) duration: Duration,
    /// The version of the holder's claim; `None` in the claim itself, and in its shadow.
    pub(super) token: Option<Version>,
}

impl Lease {
    /// A claim grants nothing, so its lease only has to let the first renewal win as a rule.
    pub(super) const CLAIM: Self = Self { duration: MIN, token: None };

    /// Fails for any other record, so that a lock never overwrites an application's data.
    pub(super) fn of(record: &KeyRecord) -> Result<Self, KeyError> {
        let lease = std::str::from_utf8(record.value()).ok().and_then(Self::parse).map(|(lease, _)| lease);
        let reason = "the key holds something other than a lock";
        lease.ok_or_else(|| KeyError::Decode { version: record.version(), reason: reason.to_owned() })
    }

    /// Also returns the holder's value.
    pub(super) fn parse(text: &str) -> Option<(Self, &str)> {
        let (text, value) = text.split_once(HOLDER_FIELD).unwrap_or((text, ""));
        let field = |name: &str| text.split(' ').find_map(|field| field.strip_prefix(name));
        let duration = Duration::from_millis(field("lease_ms=")?.parse().ok()?);
        let token = field("token=").map(str::parse::<Version>).transpose().ok()?;
        (duration <= MAX).then_some((Self { duration, token }, value))
    }

    pub(super) fn to_record(self, name: Bytes, value: &str) -> Record {
        let token = self.token.map(|token| format!(" token={token}")).unwrap_or_default();
        let field = if value.is_empty() { "" } else { HOLDER_FIELD };
        Record::new(format!("lease_ms={}{token}{field}{value}", self.duration.as_millis())).key(name)
    }

    /// How long after sending a renewal the holder relies on it. The remaining fifth allows for clocks that run at
    /// different rates, and lets the holder stop its work.
    pub(super) fn validity(self) -> Duration {
        self.duration * 4 / 5
    }

    pub(super) fn renewal_interval(self) -> Duration {
        RENEWAL_INTERVAL_MAX.min(self.duration / 5)
    }
}

pub(super) fn check(lease: Duration, value: &str) -> Result<(), ClientError> {
    if value.len() > VALUE_BYTES_MAX {
        let found = format!("{} bytes", value.len());
        return Err(ClientError::InvalidOption { option: "value", found, rule: "it may have at most 1024 bytes" });
    }
    if (MIN..=MAX).contains(&lease) {
        return Ok(());
    }
    Err(ClientError::InvalidOption {
        option: "lease",
        found: format!("{lease:?}"),
        rule: "it must be from 1 s to 24 h",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_has_a_fixed_form_and_a_bounded_lease() {
        let held = Lease { duration: DEFAULT, token: Some(Version::new(7, 0xa1)) };
        for (lease, text) in [(Lease::CLAIM, "lease_ms=1000"), (held, "lease_ms=15000 token=7-00000000000000a1")] {
            assert_eq!(lease.to_record(Bytes::new(), "").value, text);
            assert_eq!(Lease::parse(&format!("{text} host=a")), Some((lease, "")));
        }
        for text in ["", "12.50", "lease_ms=-1", "lease_ms=86400001", "lease_ms=1000 token=7"] {
            assert_eq!(Lease::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_holders_value_follows_the_fields_that_every_release_reads() {
        let held = Lease { duration: DEFAULT, token: Some(Version::new(7, 0xa1)) };
        let value = "a token=b lease_ms=1 holder=c\né";
        let text = format!("lease_ms=15000 token=7-00000000000000a1 holder={value}");
        assert_eq!(held.to_record(Bytes::new(), value).value, text);
        assert_eq!(Lease::parse(&text), Some((held, value)));
    }
}
