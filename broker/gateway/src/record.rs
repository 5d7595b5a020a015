//! The JSON form of a record, the same as that of `busbar sub -o json` and `busbar pub --input json`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_client::{ConsumedRecord, Record};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

/// The end of the year 9999.
pub(crate) const TIMESTAMP_MS_MAX: i64 = 253_402_300_799_999;

/// A stored record. Bytes that are not UTF-8 are in `key_base64` or `value_base64` instead of `key` or `value`.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Record)]
pub(crate) struct RecordJson {
    topic: String,
    partition: u32,
    offset: u64,
    /// Milliseconds since the Unix epoch.
    timestamp: i64,
    /// Null if the record has no key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    key: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    headers: Vec<HeaderJson>,
    /// Null for a tombstone.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    value: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = RecordHeader)]
struct HeaderJson {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    value: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

impl RecordJson {
    pub(crate) fn of(record: &ConsumedRecord) -> Self {
        let header = |(name, value): (&str, Option<&Bytes>)| {
            let (value, value_base64) = text_or_base64(value.map(AsRef::as_ref));
            HeaderJson { name: name.to_owned(), value, value_base64 }
        };
        let (key, key_base64) = text_or_base64(record.key().map(AsRef::as_ref));
        let (value, value_base64) = text_or_base64((!record.is_null()).then(|| record.value().as_ref()));
        Self {
            topic: record.topic().to_owned(),
            partition: record.partition(),
            offset: record.offset(),
            timestamp: record.timestamp_ms(),
            key,
            key_base64,
            headers: record.nullable_headers().map(header).collect(),
            value,
            value_base64,
        }
    }

    pub(crate) fn retain_headers(&mut self, keep: impl Fn(&str) -> bool) {
        self.headers.retain(|header| keep(&header.name));
    }
}

fn text_or_base64(bytes: Option<&[u8]>) -> (Option<Option<String>>, Option<String>) {
    match bytes.map(|bytes| str::from_utf8(bytes).map_err(|_| bytes)).transpose() {
        Ok(text) => (Some(text.map(str::to_owned)), None),
        Err(bytes) => (None, Some(STANDARD.encode(bytes))),
    }
}

/// A record to publish. It needs `value` or `value_base64`. A stored record's `topic` and `offset` are ignored, so
/// that the output of a read can be published as it is.
#[derive(Deserialize, ToSchema)]
#[serde(expecting = r#"a record such as {"key":"k","value":"v"}"#)]
pub(crate) struct NewRecord {
    /// By default the key chooses the partition.
    partition: Option<u32>,
    /// Milliseconds since the Unix epoch. Default: now.
    timestamp: Option<i64>,
    key: Option<String>,
    key_base64: Option<String>,
    headers: Option<Vec<HeaderJson>>,
    /// Null for a tombstone.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>)]
    value: Option<Option<String>>,
    value_base64: Option<String>,
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

impl NewRecord {
    pub(crate) fn parse(line: &[u8]) -> Result<Record, String> {
        let parsed: Self = serde_json::from_slice(line).map_err(|error| error.to_string())?;
        // Otherwise any JSON object would be a tombstone.
        if parsed.value.is_none() && parsed.value_base64.is_none() {
            return Err(r#"it has no "value" or "value_base64": write {"value":"text"}"#.to_owned());
        }
        if parsed.timestamp.is_some_and(|at| !(0..=TIMESTAMP_MS_MAX).contains(&at)) {
            return Err("the timestamp must be in milliseconds, between the years 1970 and 9999".to_owned());
        }
        let value = bytes_of("value", parsed.value.flatten(), parsed.value_base64)?;
        let mut record = Record {
            partition: parsed.partition,
            timestamp_ms: parsed.timestamp,
            key: bytes_of("key", parsed.key, parsed.key_base64)?,
            tombstone: value.is_none(),
            value: value.unwrap_or_default(),
            ..Record::default()
        };
        for header in parsed.headers.into_iter().flatten() {
            record = match bytes_of("value", header.value.flatten(), header.value_base64)? {
                Some(value) => record.header(header.name, value),
                None => record.null_header(header.name),
            };
        }
        Ok(record)
    }
}

fn bytes_of(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!(r#"both "{name}" and "{name}_base64" are set"#)),
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(base64)) => match STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(format!(r#""{name}_base64" is not base64: {error}"#)),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_empty_and_binary_stay_different() {
        let line = br#"{"key_base64":"/w==","value":null,"headers":[{"name":"a"},{"name":"b","value":""}],"offset":3}"#;
        assert_eq!(NewRecord::parse(line), Ok(Record::tombstone(&b"\xff"[..]).null_header("a").header("b", "")));
        for bad in [r#"{"key":"k"}"#, r#"{"value":"a","value_base64":""}"#, r#"{"value":"a","timestamp":-1}"#, "7"] {
            assert!(NewRecord::parse(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
