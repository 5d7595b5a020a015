//! The section for rate limits and quotas.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, de};

use super::Policy;

/// Limits that hold across all nodes and clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RateLimit {
    /// Who shares a limit. Default: `group` if the policy names groups, else `principal` if it names principals, else
    /// `topic`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<LimitKey>,
    /// Records published per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish_records_per_second: Option<u64>,
    /// Records published per hour, evenly spaced: for rates below one a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish_records_per_hour: Option<u64>,
    /// Bytes published per second, after compression: a number, or a size such as `10MiB`.
    #[serde(default, deserialize_with = "bytes", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<Size>"))]
    pub publish_bytes_per_second: Option<u64>,
    /// Records consumed per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consume_records_per_second: Option<u64>,
    /// Records consumed per hour, evenly spaced: for rates below one a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consume_records_per_hour: Option<u64>,
    /// Bytes consumed per second, as stored: a number, or a size such as `10MiB`.
    #[serde(default, deserialize_with = "bytes", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<Size>"))]
    pub consume_bytes_per_second: Option<u64>,
    /// Connections that publish or subscribe. A client has one to each node that it exchanges records with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<u32>,
}

impl RateLimit {
    /// Who shares the limits of this section of `policy`.
    pub fn key(&self, policy: &Policy) -> LimitKey {
        match self.per {
            Some(key) => key,
            None if !policy.groups.is_empty() => LimitKey::Group,
            None if !policy.principals.is_empty() => LimitKey::Principal,
            None => LimitKey::Topic,
        }
    }

    /// The records that may be published per second, whichever key sets the limit.
    pub fn publish_record_rate(&self) -> Option<f64> {
        record_rate(self.publish_records_per_second, self.publish_records_per_hour)
    }

    /// The records that may be consumed per second, whichever key sets the limit.
    pub fn consume_record_rate(&self) -> Option<f64> {
        record_rate(self.consume_records_per_second, self.consume_records_per_hour)
    }

    /// Whether consumers have a limit on records or bytes.
    pub fn limits_consuming(&self) -> bool {
        self.consume_record_rate().is_some() || self.consume_bytes_per_second.is_some()
    }
}

fn record_rate(per_second: Option<u64>, per_hour: Option<u64>) -> Option<f64> {
    per_second.map(|records| records as f64).or(per_hour.map(|records| records as f64 / 3600.0))
}

/// Who shares a limit. If the policy names groups, no two groups share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum LimitKey {
    /// Each matching topic has the limit.
    Topic,
    /// Each matching principal has the limit.
    Principal,
    /// Each matching group has the limit, over all matching topics.
    Group,
}

/// A number of bytes, or a whole number with a unit, such as `10MiB`.
pub(super) struct Size(u64);

pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::<Size>::deserialize(deserializer)?.map(|size| size.0))
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SizeVisitor)
    }
}

struct SizeVisitor;

impl de::Visitor<'_> for SizeVisitor {
    type Value = Size;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes, or a whole number with kB, MB, GB, TB, KiB, MiB, GiB or TiB")
    }

    fn visit_u64<E: de::Error>(self, bytes: u64) -> Result<Size, E> {
        Ok(Size(bytes))
    }

    fn visit_i64<E: de::Error>(self, bytes: i64) -> Result<Size, E> {
        u64::try_from(bytes).map(Size).map_err(|_| E::invalid_value(de::Unexpected::Signed(bytes), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Size, E> {
        crate::size::parse(text).map(Size).map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
    }
}

#[cfg(feature = "schema")]
impl schemars::JsonSchema for Size {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Size".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let pattern = "^[0-9]+ *(B|kB|[KMGT](B|iB?))?$";
        schemars::json_schema!({"type": ["integer", "string"], "minimum": 1, "pattern": pattern})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_take_units() {
        let parse = |size: &str| {
            let section = serde_json::from_str::<RateLimit>(&format!(r#"{{"consume_bytes_per_second": {size}}}"#));
            section.ok()?.consume_bytes_per_second
        };
        assert_eq!(["7", r#""10MiB""#, r#""2 kB""#].map(parse), [Some(7), Some(10 << 20), Some(2_000)]);
        assert_eq!(parse(r#""1TiB""#), Some(1 << 40));
        assert_eq!(["-1", r#""1.5MiB""#, r#""MiB""#, r#""1mb""#, r#""99999999999GiB""#].map(parse), [None; 5]);
    }
}
