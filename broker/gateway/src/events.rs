//! CloudEvents 1.0: from the HTTP binding to records, and from records to the JSON format. Records follow the Kafka
//! binding, as those of the client do.
//!
//! An event is stored in the mode in which it arrived, so its data and the types of its extensions stay as they are. A
//! structured one also gets the headers of the binary mode, for filters.

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use axum::http::HeaderMap;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_client::{ConsumedRecord, Record};
use bytes::Bytes;
use percent_encoding::percent_decode;
use serde::Serialize;
use serde_json::{Value, value::RawValue};
use utoipa::ToSchema;

/// The end of the year 9999.
pub(crate) const TIMESTAMP_MS_MAX: i64 = 253_402_300_799_999;
pub(crate) const STRUCTURED: &str = "application/cloudevents+json";
pub(crate) const BATCH: &str = "application/cloudevents-batch+json";
pub(crate) const CONTENT_TYPE: &str = "content-type";
const PREFIX: &str = "ce_";
const REQUIRED: [&str; 4] = ["specversion", "id", "source", "type"];

/// A CloudEvent in the JSON format. Any other attribute is an extension; `partitionkey` becomes the record's key.
#[derive(Serialize, ToSchema)]
pub(crate) struct CloudEvent {
    #[schema(pattern = "^1\\.0$")]
    specversion: &'static str,
    #[schema(min_length = 1)]
    id: String,
    #[schema(min_length = 1)]
    source: String,
    #[schema(min_length = 1)]
    r#type: &'static str,
}

type Attributes = BTreeMap<String, String>;

/// The record of an event in binary mode, without the content type; `None` if the request has no `ce-` header.
pub(crate) fn from_binary(headers: &HeaderMap, data: &Bytes) -> Result<Option<Record>, String> {
    let mut attributes = Attributes::new();
    for (name, value) in headers.iter().filter_map(|(name, value)| Some((name.as_str().strip_prefix("ce-")?, value))) {
        // Some SDKs send Latin-1 instead of percent-encoded UTF-8.
        let bytes: Vec<u8> = percent_decode(value.as_bytes()).collect();
        let latin1 = |_| value.as_bytes().iter().map(|&byte| char::from(byte)).collect();
        attributes.insert(name.to_owned(), String::from_utf8(bytes).unwrap_or_else(latin1));
    }
    if attributes.is_empty() {
        return Ok(None);
    }
    with_attributes(Record { tombstone: data.is_empty(), ..Record::new(data.clone()) }, attributes).map(Some)
}

/// The record of an event in the JSON format.
pub(crate) fn from_structured(event: Bytes) -> Result<Record, String> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(&event).map_err(|error| error.to_string())?;
    let is_set = |name| members.get(name).is_some_and(|value| value.get() != "null");
    if is_set("data") && is_set("data_base64") {
        return Err(r#"both "data" and "data_base64" are set"#.to_owned());
    }
    let mut attributes = Attributes::new();
    for (name, value) in members.iter().filter(|(name, _)| *name != "data") {
        let text = match serde_json::from_str(value.get()) {
            Ok(Value::Null) => continue,
            Ok(Value::String(text)) => text,
            Ok(Value::Bool(_) | Value::Number(_)) if !REQUIRED.contains(&name.as_str()) => value.get().to_owned(),
            _ => return Err(format!("the attribute {name:.40?} has a value of the wrong type")),
        };
        attributes.insert(name.clone(), text);
    }
    if attributes.remove("data_base64").is_some_and(|data| STANDARD.decode(data).is_err()) {
        return Err(r#""data_base64" is not base64"#.to_owned());
    }
    attributes.remove("datacontenttype");
    with_attributes(Record::new(event.clone()).header(CONTENT_TYPE, STRUCTURED), attributes)
}

fn with_attributes(mut record: Record, attributes: Attributes) -> Result<Record, String> {
    check(&attributes)?;
    record.key = attributes.get("partitionkey").cloned().map(Bytes::from);
    record.headers.extend(attributes.into_iter().map(|(name, value)| (format!("{PREFIX}{name}"), value.into())));
    Ok(record)
}

fn check(attributes: &Attributes) -> Result<(), String> {
    if let Some(name) = REQUIRED.iter().find(|name| attributes.get(**name).is_none_or(String::is_empty)) {
        return Err(format!("the event lacks the attribute {name:?}"));
    }
    if attributes["specversion"] != "1.0" {
        return Err("the event's specversion must be 1.0".to_owned());
    }
    let is_valid = |name: &str| {
        !matches!(name, "" | "data") && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    match attributes.keys().find(|name| !is_valid(name)) {
        Some(name) => Err(format!("{name:.40?} can't name an attribute: use lower-case letters and digits")),
        None => Ok(()),
    }
}

/// A record as an event in the JSON format, on one line. A record that is no event is wrapped in one.
pub(crate) fn to_json(record: &ConsumedRecord) -> Box<RawValue> {
    let content_type = record.header(CONTENT_TYPE).and_then(|value| str::from_utf8(value).ok());
    let media_type = content_type.and_then(|value| value.split(';').next()).map(|value| value.trim().to_lowercase());
    if media_type.as_deref() == Some(STRUCTURED)
        && from_structured(record.value().clone()).is_ok()
        && let Some(event) = json_on_one_line(record.value())
    {
        return event;
    }
    let text = |(name, value): (&str, &Bytes)| {
        Some((name.strip_prefix(PREFIX)?.to_owned(), str::from_utf8(value).ok()?.to_owned()))
    };
    let attributes = Some(record.headers().filter_map(text).collect()).filter(|attributes| check(attributes).is_ok());
    let mut attributes = attributes.unwrap_or_else(|| wrapper(record));
    attributes.extend(content_type.map(|value| ("datacontenttype".to_owned(), value.to_owned())));
    let mut event: BTreeMap<_, _> = attributes.into_iter().map(|(name, value)| (name, raw(&value))).collect();
    if !record.is_null() {
        let (name, data) = data(media_type.as_deref(), record.value());
        event.insert(name.to_owned(), data);
    }
    raw(&event)
}

fn wrapper(record: &ConsumedRecord) -> Attributes {
    let (partition, offset) = (record.partition(), record.offset());
    let source = format!("/topics/{}", record.topic());
    let event = CloudEvent { specversion: "1.0", id: format!("{partition}-{offset}"), source, r#type: "busbar.record" };
    let mut attributes: Attributes = serde_json::from_str(raw(&event).get()).unwrap_or_default();
    // The formatter panics after the year 9999.
    let time = u64::try_from(record.timestamp_ms()).ok().filter(|ms| *ms <= TIMESTAMP_MS_MAX as u64);
    let time = time.map(|ms| humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string());
    attributes.extend(time.map(|time| ("time".to_owned(), time)));
    let key = record.key().and_then(|key| str::from_utf8(key).ok());
    attributes.extend(key.map(|key| ("partitionkey".to_owned(), key.to_owned())));
    attributes
}

/// The member that holds the data. Without a content type, the format takes `data` for JSON.
fn data(media_type: Option<&str>, value: &[u8]) -> (&'static str, Box<RawValue>) {
    let data = match media_type {
        Some(media_type) if !media_type.ends_with("/json") && !media_type.ends_with("+json") => {
            let is_text = media_type.starts_with("text/") || media_type.ends_with("xml");
            str::from_utf8(value).ok().filter(|_| is_text).map(|text| raw(&text))
        }
        _ => json_on_one_line(value),
    };
    data.map_or_else(|| ("data_base64", raw(&STANDARD.encode(value))), |data| ("data", data))
}

/// In valid JSON, a line end can only be white space. Parsing and printing it instead would round numbers.
fn json_on_one_line(bytes: &[u8]) -> Option<Box<RawValue>> {
    let json: &RawValue = serde_json::from_slice(bytes).ok()?;
    RawValue::from_string(json.get().replace(['\n', '\r'], "")).ok()
}

fn raw(value: &impl Serialize) -> Box<RawValue> {
    serde_json::value::to_raw_value(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = r#"{"specversion":"1.0","id":"1","source":"/s","type":"t""#;

    #[test]
    fn a_structured_event_is_kept_and_can_be_filtered() {
        let event = format!(r#"{START},"partitionkey":"k","n":7,"subject":null,"data":{{"a":1.10}}}}"#);
        let record = from_structured(event.clone().into()).unwrap();
        assert_eq!((record.value, record.key), (event.into(), Some("k".into())));
        let names: Vec<_> = record.headers.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names.join(" "), "content-type ce_id ce_n ce_partitionkey ce_source ce_specversion ce_type");
        for rest in [r#""id":7"#, r#""Up":"a""#, r#""x":[]"#, r#""data_base64":"?""#, r#""specversion":"0.3""#] {
            assert!(from_structured(format!("{START},{rest}}}").into()).is_err(), "{rest}");
        }
    }

    #[test]
    fn data_takes_the_form_that_its_type_allows() {
        for (media_type, value, member, json) in [
            (None, &b"{\n\"a\":1.10}"[..], "data", r#"{"a":1.10}"#),
            (Some("application/json"), b"\"a\nb\"", "data_base64", r#""ImEKYiI=""#),
            (Some("text/plain"), b"7", "data", r#""7""#),
            (Some("text/plain"), b"\xff", "data_base64", r#""/w==""#),
            (Some("application/octet-stream"), b"7", "data_base64", r#""Nw==""#),
        ] {
            let found = data(media_type, value);
            assert_eq!((found.0, found.1.get()), (member, json));
        }
    }
}
