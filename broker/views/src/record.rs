//! The JSON form of a record, which the HTTP API, `busbar sub -o json` and `busbar pub --input json` share.
//!
//! Invariant: parsing a record's JSON gives its timestamp, key, headers and value exactly, or fails for too many
//! headers. Writing it copies nothing.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_client::{ConsumedRecord, Record};
use busbar_proto::batch::{self, HeaderSlices};
use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{Error, SeqAccess, Visitor},
};
use utoipa::ToSchema;

use crate::{
    bounded::{Base64, Items},
    json,
};

/// The most headers of a record to publish, and of all records in a request.
pub const HEADERS_MAX: usize = 300_000;
/// The keys of a record to publish.
pub const RECORD_KEYS: [&str; 7] = ["partition", "timestamp", "key", "key_base64", "headers", "value", "value_base64"];
/// Keys that `sub` and `dlq show` print about a record, and that a published record has no place for.
const DESCRIPTIVE_KEYS: [&str; 6] = ["topic", "offset", "metadata", "story", "replayed", "discarded"];

/// A stored record, borrowed. It serializes to the JSON form.
#[derive(Debug)]
pub struct RecordView<'a> {
    pub topic: &'a str,
    pub partition: u32,
    pub offset: u64,
    pub timestamp_ms: i64,
    pub key: Option<&'a [u8]>,
    pub headers: Headers<'a>,
    /// `None` for a record with a null value.
    pub value: Option<&'a [u8]>,
}

impl<'a> RecordView<'a> {
    /// A record that was read from a batch without a consumer.
    pub fn in_batch(topic: &'a str, partition: u32, record: &'a batch::RecordView) -> Self {
        Self {
            topic,
            partition,
            offset: record.offset.get(),
            timestamp_ms: record.timestamp_ms,
            key: record.key.as_deref(),
            headers: record.header_slices().into(),
            value: record.value.as_deref(),
        }
    }

    pub fn of(record: &'a ConsumedRecord) -> Self {
        Self {
            topic: record.topic(),
            partition: record.partition(),
            offset: record.offset(),
            timestamp_ms: record.timestamp_ms(),
            key: record.key().map(AsRef::as_ref),
            headers: record.header_slices().into(),
            value: (!record.is_null()).then(|| record.value().as_ref()),
        }
    }
}

impl Serialize for RecordView<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { topic, partition, offset, timestamp_ms: timestamp, ref headers, .. } = *self;
        let (key, key_base64) = text_or_base64(self.key);
        let (value, value_base64) = text_or_base64(self.value);
        Form { topic, partition, offset, timestamp, key, key_base64, headers, value, value_base64 }
            .serialize(serializer)
    }
}

/// The headers of a [`RecordView`].
#[derive(Debug, Default)]
pub struct Headers<'a> {
    all: HeaderSlices<'a>,
    /// Selects by name the headers that are shown.
    pub filter: Option<fn(&str) -> bool>,
}

impl<'a> From<HeaderSlices<'a>> for Headers<'a> {
    fn from(all: HeaderSlices<'a>) -> Self {
        Self { all, filter: None }
    }
}

impl<'a> Headers<'a> {
    /// Names and values; `None` for a null value.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, Option<&'a [u8]>)> {
        self.all.clone().filter(|(name, _)| self.filter.is_none_or(|is_shown| is_shown(name)))
    }
}

impl Serialize for Headers<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(|(name, value)| {
            let (value, value_base64) = text_or_base64(value);
            HeaderForm { name, value, value_base64 }
        }))
    }
}

/// A stored record. Bytes that are not UTF-8 are in `key_base64` or `value_base64` instead of `key` or `value`.
#[derive(Serialize, ToSchema)]
#[schema(as = Record)]
pub struct Form<'a> {
    topic: &'a str,
    partition: u32,
    offset: u64,
    /// Milliseconds since the Unix epoch.
    timestamp: i64,
    /// Null if the record has no key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    key: Option<Option<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    key_base64: Option<Base64<'a>>,
    #[schema(value_type = Vec<HeaderJson>)]
    headers: &'a Headers<'a>,
    /// Null for a tombstone.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    value: Option<Option<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    value_base64: Option<Base64<'a>>,
}

#[derive(Serialize)]
struct HeaderForm<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Option<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<Base64<'a>>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = r#"a header such as {"name":"h","value":"v"}"#)]
#[schema(as = RecordHeader)]
struct HeaderJson {
    name: String,
    #[serde(default, deserialize_with = "value")]
    value: Option<String>,
    value_base64: Option<String>,
}

/// The values of a pair of JSON keys such as `value` and `value_base64`. An outer `None` omits the key, and
/// `Some(None)` is `null`.
fn text_or_base64(bytes: Option<&[u8]>) -> (Option<Option<&str>>, Option<Base64<'_>>) {
    let Some(bytes) = bytes else { return (Some(None), None) };
    match str::from_utf8(bytes) {
        Ok(text) => (Some(Some(text)), None),
        Err(_) => (None, Some(Base64(bytes))),
    }
}

/// A record to publish. It needs `value` or `value_base64`. A stored record's `topic` and `offset` are ignored, so
/// that the output of a read can be published as it is.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(expecting = r#"a record such as {"key":"k","value":"v"}"#)]
pub struct NewRecord {
    /// By default the key chooses the partition.
    #[serde(default, deserialize_with = "partition")]
    partition: Option<u32>,
    /// Milliseconds since the Unix epoch. Default: now.
    #[serde(default, deserialize_with = "timestamp")]
    timestamp: Option<i64>,
    #[serde(default, deserialize_with = "key")]
    key: Option<String>,
    key_base64: Option<String>,
    #[schema(value_type = Option<Vec<HeaderJson>>)]
    #[serde(default, deserialize_with = "headers")]
    headers: Option<Items<HeaderJson, HEADERS_MAX>>,
    /// Null for a tombstone.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<String>)]
    value: Option<Option<String>>,
    value_base64: Option<String>,
}

fn partition<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    json::whole_number(deserializer, "a partition's number", "")
}

fn timestamp<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<i64>, D::Error> {
    json::whole_number(deserializer, "a timestamp as a number, in whole Unix milliseconds", ", not in seconds")
}

fn key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    deserializer.deserialize_any(json::Text(r#"a string for "key" (put it in quotes)"#))
}

fn value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    deserializer.deserialize_any(json::Text(r#"a string for "value" (encode JSON as text, as jq's tojson does)"#))
}

fn headers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Items<HeaderJson, HEADERS_MAX>>, D::Error> {
    deserializer.deserialize_any(HeaderList)
}

struct HeaderList;

impl<'de> Visitor<'de> for HeaderList {
    type Value = Option<Items<HeaderJson, HEADERS_MAX>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"an array for "headers", such as [{"name":"h","value":"v"}]"#)
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Self::Value, A::Error> {
        Items(Vec::new()).visit_seq(items).map(Some)
    }
}

/// Deserializes an explicit `null` as `Some(None)`, to tell a tombstone from a missing key.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<String>>, D::Error> {
    value(deserializer).map(Some)
}

impl NewRecord {
    /// Whether a record's JSON may have `key`. Parsing ignores any other key, so the caller should report it.
    pub fn is_known_key(key: &str) -> bool {
        RECORD_KEYS.contains(&key) || DESCRIPTIVE_KEYS.contains(&key)
    }

    /// Whether `value` or `value_base64` is present. If neither were required, any JSON object would be a tombstone.
    pub fn has_value(&self) -> bool {
        self.value.is_some() || self.value_base64.is_some()
    }

    /// Converts the JSON form into a record to publish.
    ///
    /// # Errors
    /// The record has no value or too many headers, or a field has both forms or invalid base64.
    pub fn into_record(self) -> Result<Record, String> {
        if !self.has_value() {
            return Err(r#"it has no "value" or "value_base64": write {"value":"text"}"#.to_owned());
        }
        let headers = self.headers.map_or_else(Vec::new, |headers| headers.0);
        if headers.len() > HEADERS_MAX {
            return Err(format!("a record has at most {HEADERS_MAX} headers"));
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

        for (header, number) in headers.into_iter().zip(1..) {
            let value = bytes_of("value", header.value, header.value_base64);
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

    fn view(key: Nullable, headers: &[(&'static str, Nullable)], value: Nullable) -> batch::RecordView {
        let mut builder = batch::BatchBuilder::new(batch::BatchOptions::default());
        builder.push_nullable(0, key, value, headers.iter().copied()).unwrap();
        let records = batch::records(builder.build(batch::ProducerState::NONE)).unwrap();
        records.packed().flatten().next().unwrap()
    }

    fn line(record: &batch::RecordView) -> String {
        serde_json::to_string(&RecordView { offset: 2, timestamp_ms: 3, ..RecordView::in_batch("t", 1, record) })
            .unwrap()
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

    #[test]
    fn whole_numbers_may_be_floats() {
        let record = parse(r#"{"value":"v","partition":2.0,"timestamp":1.798891544765e12}"#);
        assert_eq!(record, Ok(Record::new("v").partition(2).timestamp_ms(1_798_891_544_765)));
        assert_eq!(parse(r#"{"value":"v","partition":null}"#), Ok(Record::new("v")));
        assert!(parse(r#"{"value":"v","timestamp":1798891544.765}"#).unwrap_err().contains("not in seconds"));
    }

    #[test]
    fn a_wrong_type_names_its_field() {
        for (line, want) in [
            (r#"{"value":{"a":1}}"#, r#"for "value""#),
            (r#"{"key":1}"#, r#"for "key""#),
            (r#"{"headers":{"a":"b"}}"#, r#"for "headers""#),
            (r#"{"timestamp":"2027-01-03T00:00:00Z"}"#, "timestamp as a number"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(want), "{error}");
            assert!(!error.contains("in seconds"), "{error}");
        }
        assert_eq!(parse(r#"{"value":"v","key":null,"headers":null}"#), Ok(Record::new("v")));
    }
}
