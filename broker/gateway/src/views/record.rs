//! The JSON form of a record, which the HTTP API, `busbar sub -o json` and `busbar pub --input json` share.
//!
//! Invariant: parsing a record's JSON gives its timestamp, key, headers and value exactly.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_client::{ConsumedRecord, Record};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

/// A stored record, borrowed. It serializes to the JSON form.
#[derive(Debug)]
pub struct RecordView<'a> {
    pub topic: &'a str,
    pub partition: u32,
    pub offset: u64,
    pub timestamp_ms: i64,
    pub key: Option<&'a [u8]>,
    /// Names and values; `None` for a null value.
    pub headers: Vec<(&'a str, Option<&'a [u8]>)>,
    /// `None` for a record with a null value.
    pub value: Option<&'a [u8]>,
}

impl<'a> RecordView<'a> {
    pub fn of(record: &'a ConsumedRecord) -> Self {
        Self {
            topic: record.topic(),
            partition: record.partition(),
            offset: record.offset(),
            timestamp_ms: record.timestamp_ms(),
            key: record.key().map(AsRef::as_ref),
            headers: record.nullable_headers().map(|(name, value)| (name, value.map(AsRef::as_ref))).collect(),
            value: (!record.is_null()).then(|| record.value().as_ref()),
        }
    }
}

impl Serialize for RecordView<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        RecordJson::new(self).serialize(serializer)
    }
}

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
#[serde(deny_unknown_fields, expecting = r#"a header such as {"name":"h","value":"v"}"#)]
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
        Self::new(&RecordView::of(record))
    }

    fn new(record: &RecordView<'_>) -> Self {
        let header = |&(name, value): &(&str, Option<&[u8]>)| {
            let (value, value_base64) = text_or_base64(value);
            HeaderJson { name: name.to_owned(), value, value_base64 }
        };
        let ((key, key_base64), (value, value_base64)) = (text_or_base64(record.key), text_or_base64(record.value));
        Self {
            topic: record.topic.to_owned(),
            partition: record.partition,
            offset: record.offset,
            timestamp: record.timestamp_ms,
            key,
            key_base64,
            headers: record.headers.iter().map(header).collect(),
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
#[derive(Debug, Deserialize, ToSchema)]
#[serde(expecting = r#"a record such as {"key":"k","value":"v"}"#)]
pub struct NewRecord {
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
    /// Whether it has the only required key. Without one, any JSON object would be a tombstone.
    pub fn has_value(&self) -> bool {
        self.value.is_some() || self.value_base64.is_some()
    }

    /// The record that it describes.
    ///
    /// # Errors
    /// It has no value, or a field has both forms or invalid base64.
    pub fn into_record(self) -> Result<Record, String> {
        if !self.has_value() {
            return Err(r#"it has no "value" or "value_base64": write {"value":"text"}"#.to_owned());
        }
        let value = bytes_of("value", self.value.flatten(), self.value_base64)?;
        let mut record = Record {
            partition: self.partition,
            timestamp_ms: self.timestamp,
            key: bytes_of("key", self.key, self.key_base64)?,
            tombstone: value.is_none(),
            value: value.unwrap_or_default(),
            ..Record::default()
        };
        for (header, number) in self.headers.into_iter().flatten().zip(1..) {
            let value = bytes_of("value", header.value.flatten(), header.value_base64);
            record = match value.map_err(|error| format!("header {number}: {error}"))? {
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

    type Nullable = Option<&'static [u8]>;

    fn view(key: Nullable, headers: &[(&'static str, Nullable)], value: Nullable) -> RecordView<'static> {
        RecordView { topic: "t", partition: 1, offset: 2, timestamp_ms: 3, key, headers: headers.to_vec(), value }
    }

    fn line(record: &RecordView<'_>) -> String {
        serde_json::to_string(record).unwrap()
    }

    fn parse(line: &str) -> Result<Record, String> {
        serde_json::from_str::<NewRecord>(line).map_err(|error| error.to_string())?.into_record()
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
            let record = parse(&line(&view(key, &[("", key)], value))).unwrap();
            assert_eq!((record.partition, record.timestamp_ms), (Some(1), Some(3)));
            assert_eq!((record.key.as_deref(), (!record.tombstone).then_some(&record.value[..])), (key, value));
            assert_eq!(record.headers, [(String::new(), Bytes::from(key.unwrap_or_default()))]);
        }
    }

    #[test]
    fn null_empty_and_binary_stay_different() {
        let line = r#"{"key_base64":"/w==","value":null,"headers":[{"name":"a"},{"name":"b","value":""}],"offset":3}"#;
        assert_eq!(parse(line), Ok(Record::tombstone(&b"\xff"[..]).null_header("a").header("b", "")));
        for bad in [r#"{"key":"k"}"#, r#"{"value":"a","value_base64":""}"#, "7"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
