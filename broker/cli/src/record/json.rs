//! The JSON form of a record, as `sub -o json` prints it and `pub --input json` reads it:
//!
//! ```text
//! {"topic","partition","offset","timestamp","key","headers":[{"name","value"}],"value"}
//! ```
//! Bytes that are not valid UTF-8 go under `key_base64` and `value_base64` instead. A key, a value or a header's value
//! may be `null`, which is different from empty.
//!
//! Invariant: parsing a record's line gives its timestamp, key, headers and value exactly.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow, bail, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use busbar_client::Record;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::IgnoredAny, ser::SerializeMap};

use super::RecordView;

/// Keys that `sub` and `dlq show` print about a record, and that a published record has no place for.
const DESCRIPTIVE_KEYS: [&str; 5] = ["topic", "offset", "metadata", "story", "replayed"];
/// How much of the parser's message is kept. It may quote a whole value.
const ERROR_CHARS_MAX: usize = 200;

/// The record as one line, without a line end.
pub(crate) fn line(record: &RecordView<'_>) -> String {
    serde_json::to_string(record).expect("all keys are strings")
}

impl Serialize for RecordView<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("topic", self.topic)?;
        map.serialize_entry("partition", &self.partition)?;
        map.serialize_entry("offset", &self.offset)?;
        map.serialize_entry("timestamp", &self.timestamp_ms)?;
        bytes_entry(&mut map, "key", "key_base64", self.key)?;
        let headers: Vec<_> = self.headers.iter().map(|&(name, value)| HeaderView { name, value }).collect();
        map.serialize_entry("headers", &headers)?;
        bytes_entry(&mut map, "value", "value_base64", self.value)?;
        map.end()
    }
}

struct HeaderView<'a> {
    name: &'a str,
    value: Option<&'a [u8]>,
}

impl Serialize for HeaderView<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("name", self.name)?;
        bytes_entry(&mut map, "value", "value_base64", self.value)?;
        map.end()
    }
}

fn bytes_entry<M: SerializeMap>(map: &mut M, text: &str, base64: &str, bytes: Option<&[u8]>) -> Result<(), M::Error> {
    match bytes.map(|bytes| std::str::from_utf8(bytes).map_err(|_| bytes)) {
        None => map.serialize_entry(text, &None::<&str>),
        Some(Ok(value)) => map.serialize_entry(text, value),
        Some(Err(bytes)) => map.serialize_entry(base64, &STANDARD.encode(bytes)),
    }
}

/// The result of [`parse`].
#[derive(Debug)]
pub(crate) struct Parsed {
    pub(crate) record: Record,
    pub(crate) unknown_keys: Vec<String>,
}

#[derive(Deserialize)]
#[serde(expecting = r#"a record such as {"key":"k","value":"v"}"#)]
struct RecordFields {
    partition: Option<u32>,
    timestamp: Option<i64>,
    key: Option<String>,
    key_base64: Option<String>,
    headers: Option<Vec<HeaderFields>>,
    /// `Some(None)` for an explicit `null`.
    #[serde(default, deserialize_with = "present")]
    value: Option<Option<String>>,
    value_base64: Option<String>,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"a header such as {"name":"h","value":"v"}"#)]
struct HeaderFields {
    name: String,
    value: Option<String>,
    value_base64: Option<String>,
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

/// Parses one line. Only the value is required: otherwise any JSON object would be a tombstone.
pub(crate) fn parse(line: &[u8]) -> anyhow::Result<Parsed> {
    let fields: RecordFields = serde_json::from_slice(line).map_err(|error| syntax_error(&error))?;
    let RecordFields { partition, timestamp, key, key_base64, headers, value, value_base64, others } = fields;
    ensure!(
        value.is_some() || value_base64.is_some(),
        r#"no "value" or "value_base64"; to publish each line as it is, leave out --input json"#
    );
    let value = bytes_field("value", value.flatten(), value_base64)?;
    let mut record = Record {
        partition,
        timestamp_ms: timestamp,
        key: bytes_field("key", key, key_base64)?,
        tombstone: value.is_none(),
        value: value.unwrap_or_default(),
        ..Record::default()
    };
    for (header, number) in headers.into_iter().flatten().zip(1..) {
        record = match bytes_field("value", header.value, header.value_base64)
            .with_context(|| format!("header {number}"))?
        {
            Some(value) => record.header(header.name, value),
            None => record.null_header(header.name),
        };
    }
    let unknown_keys = others.into_keys().filter(|key| !DESCRIPTIVE_KEYS.contains(&key.as_str())).collect();
    Ok(Parsed { record, unknown_keys })
}

fn bytes_field(name: &str, text: Option<String>, base64: Option<String>) -> anyhow::Result<Option<Bytes>> {
    match (text, base64) {
        (Some(_), Some(_)) => bail!(r#"both "{name}" and "{name}_base64" are set"#),
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(base64)) => {
            Ok(Some(STANDARD.decode(base64).with_context(|| format!(r#""{name}_base64" is not base64"#))?.into()))
        }
    }
}

/// Leaves out the parser's line number, which is always 1.
fn syntax_error(error: &serde_json::Error) -> anyhow::Error {
    let text = error.to_string();
    let cause = text.rsplit_once(" at line ").map_or(text.as_str(), |(cause, _)| cause);
    let cause: String = cause.chars().take(ERROR_CHARS_MAX).collect();
    let hint = if error.is_eof() { "; a record must be on one line" } else { "" };
    anyhow!("invalid JSON record at column {}: {cause}{hint}", error.column().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    type Nullable = Option<&'static [u8]>;

    fn view(key: Nullable, headers: &[(&'static str, Nullable)], value: Nullable) -> RecordView<'static> {
        RecordView { topic: "t", partition: 1, offset: 2, timestamp_ms: 3, key, headers: headers.to_vec(), value }
    }

    #[test]
    fn the_form_is_stable() {
        let json = line(&view(Some(b"k"), &[("h", Some(b"1")), ("h", Some(b"\xff")), ("n", None)], Some(b"a\nb")));
        let want = r#"{"topic":"t","partition":1,"offset":2,"timestamp":3,"key":"k","headers":[{"name":"h","value":"1"},{"name":"h","value_base64":"/w=="},{"name":"n","value":null}],"value":"a\nb"}"#;
        assert_eq!(json, want);
        let json = line(&view(None, &[], Some(b"\xff")));
        assert!(json.ends_with(r#""key":null,"headers":[],"value_base64":"/w=="}"#), "{json}");
    }

    #[test]
    fn a_line_parses_back_to_its_record() {
        let samples: [Nullable; 4] = [None, Some(b""), Some(b"\0\r\n\xc3\xa4"), Some(b"\xff\0")];
        for (key, value) in samples.into_iter().flat_map(|key| samples.map(|value| (key, value))) {
            let Parsed { record, unknown_keys } = parse(line(&view(key, &[("", key)], value)).as_bytes()).unwrap();
            assert_eq!((record.partition, record.timestamp_ms, unknown_keys), (Some(1), Some(3), vec![]));
            assert_eq!((record.key.as_deref(), (!record.tombstone).then_some(&record.value[..])), (key, value));
            assert_eq!(record.headers, [(String::new(), Bytes::from(key.unwrap_or_default()))]);
        }
    }

    #[test]
    fn errors_name_their_cause() {
        for (text, want) in [
            ("hello", "at column 1"),
            (r#"["v"]"#, "expected a record such as"),
            (r#"{"value":"v""#, "must be on one line"),
            (r#"{"value":"a"}{"value":"b"}"#, "trailing characters"),
            (r#"{"id":7}"#, r#"no "value" or "value_base64""#),
            (r#"{"value":{"id":7}}"#, "expected a string"),
            (r#"{"value":"a","value":"b"}"#, "duplicate field"),
            (r#"{"value":"a","key":"k","key_base64":"aw=="}"#, r#"both "key" and "key_base64""#),
            (r#"{"value":"a","headers":[{"name":"h","value_base64":"!"}]}"#, r#"header 1: "value_base64" is not"#),
            (r#"{"value":"a","headers":[{"name":"h","vaule":"v"}]}"#, "unknown field `vaule`"),
        ] {
            let error = format!("{:#}", parse(text.as_bytes()).unwrap_err());
            assert!(error.contains(want) && !error.contains("line 1"), "{text}: {error}");
        }
        assert_eq!(parse(br#"{"value":"v","Key":"k","offset":1}"#).unwrap().unknown_keys, ["Key"]);
    }
}
