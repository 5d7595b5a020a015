//! The records in a request's headers and body. A request with any invalid record publishes none.

use axum::http::{HeaderMap, HeaderValue, StatusCode};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_client::{Record, ScheduleTime};
use busbar_proto::time;
use busbar_views::{
    bounded::Items,
    json::without_mark,
    keys,
    record::{HEADERS_MAX, NewRecord, RECORD_KEYS},
};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use utoipa::{IntoParams, ToSchema};

use crate::{
    body::{self, Reservation},
    events::{self, CloudEvent},
    json,
    options::nearest,
    problem::Problem,
};

const RECORDS_MAX: usize = 10_000;
/// The most keys in a batch, or in one of its records. Above the number of known keys.
const KEYS_MAX: usize = 64;
/// Includes the keys of a page, so that a page can be published as it is.
const BATCH_KEYS: [&str; 5] = ["records", "events", "cursor", "more", "possibly_stale"];
/// What a record and a header take in memory beside their bytes.
const RECORD_BYTES: usize = 256;
const HEADER_BYTES: usize = 128;
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Marks a CloudEvent in binary mode.
const SPEC_VERSION: &str = "ce-specversion";
pub(crate) const HEADER_PREFIX: &str = "busbar-header-";
/// Request headers that become record headers of the same name.
const TRACE_HEADERS: [&str; 3] = ["traceparent", "tracestate", "baggage"];
pub(crate) const DELIVER_AT: &str = "busbar-deliver-at";
pub(crate) const EXPIRES_AT: &str = "busbar-expires-at";
const TIME_HEADERS: [&str; 2] = [DELIVER_AT, EXPIRES_AT];
pub(crate) const KEY_EXPIRES_AT: &str = "busbar-key-expires-at";
const KEY_EXPIRES_AFTER: &str = "busbar-key-expires-after";

#[derive(IntoParams)]
#[into_params(parameter_in = Header, rename_all = "kebab-case")]
#[expect(dead_code, reason = "it describes the headers that `apply_headers` reads")]
pub(crate) struct RecordHeaders {
    /// The record's key.
    #[param(nullable = false)]
    busbar_key: Option<String>,
    /// The key, if a header can't hold it.
    #[param(nullable = false)]
    busbar_key_base64: Option<String>,
    /// By default the key chooses the partition.
    #[param(nullable = false)]
    busbar_partition: Option<u32>,
    /// The time from which groups deliver the record, in RFC 3339 or in milliseconds since the Unix epoch. It must
    /// come before the topic's retention ends and before the expiry, or the status is 400.
    #[param(nullable = false)]
    busbar_deliver_at: Option<String>,
    /// The time from which they do not.
    #[param(nullable = false)]
    busbar_expires_at: Option<String>,
    /// Deletes the key after this long, such as `30s` or `7d`, unless it is written again. The topic must be compacted
    /// and have a key index. It replaces an expiry among the record's own headers.
    #[param(nullable = false)]
    busbar_key_expires_after: Option<String>,
    /// The same, at a time in RFC 3339 or in milliseconds since the Unix epoch.
    #[param(nullable = false)]
    busbar_key_expires_at: Option<String>,
}

pub(crate) struct Input {
    pub(crate) records: Vec<Record>,
    /// Whether the body's format is a list, even if it has one record.
    pub(super) is_list: bool,
    _reservation: Reservation,
}

impl Input {
    /// A single record, with what the request's headers add to it.
    pub(crate) fn of_one(headers: &HeaderMap, record: Record, mut reservation: Reservation) -> Result<Self, Problem> {
        reservation.grow(overhead(&record))?;
        let mut records = vec![record];
        apply_headers(headers, &mut records, &mut reservation)?;
        Ok(Self { records, is_list: false, _reservation: reservation })
    }
}

/// Records or CloudEvents to publish, but not both.
#[derive(Deserialize, ToSchema)]
#[serde(expecting = r#"a list such as {"records":[{"value":"v"}]}"#)]
pub(super) struct BatchToPublish<'a> {
    #[serde(borrow)]
    #[schema(value_type = Option<Vec<NewRecord>>, nullable = false, max_items = 10000)]
    records: Option<RawList<'a>>,
    #[serde(borrow)]
    #[schema(value_type = Option<Vec<CloudEvent>>, nullable = false, max_items = 10000)]
    events: Option<RawList<'a>>,
}

type RawList<'a> = Items<&'a RawValue, RECORDS_MAX>;

/// Parses the body by its media type. `reservation`, the request's share of memory, grows with the parsed records.
pub(crate) fn parse(headers: &HeaderMap, body: Bytes, mut reservation: Reservation) -> Result<Input, Problem> {
    let is_binary_event = headers.contains_key(SPEC_VERSION);
    let mut records = match &*body::media_type(headers) {
        "application/x-ndjson" | "application/ndjson" | "application/jsonl" if !is_binary_event => {
            refuse_attributes(headers)?;
            let lines = (1..).zip(body.split(|&byte| byte == b'\n').map(without_mark));
            let lines = lines.filter(|(_, line)| !line.trim_ascii().is_empty());
            list("line", lines, &mut reservation, record_of_line)?
        }
        events::BATCH => event_list(&body, &document(&body)?, &mut reservation)?,
        _ => return Input::of_one(headers, one_value(headers, body)?, reservation),
    };

    apply_headers(headers, &mut records, &mut reservation)?;
    Ok(Input { records, is_list: true, _reservation: reservation })
}

/// The record whose value is the whole body. Its type and any attributes of a CloudEvent become headers.
pub(crate) fn one_value(headers: &HeaderMap, body: Bytes) -> Result<Record, Problem> {
    match &*body::media_type(headers) {
        events::STRUCTURED => events::from_structured(body.slice_ref(without_mark(&body))).map_err(Problem::invalid),
        other if other.starts_with("application/cloudevents") => {
            let problem =
                Problem::invalid("of the formats for CloudEvents, only JSON is supported, and no batch for a key");
            Err(problem.with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE))
        }
        media_type => {
            let event = events::from_binary(headers, &body).map_err(Problem::invalid)?;
            // curl and urllib send the form type by default, so it counts only for an event that has data.
            let is_type_meant = media_type != body::FORM || (headers.contains_key(SPEC_VERSION) && !body.is_empty());
            let record = event.unwrap_or_else(|| Record::new(body));
            Ok(match bytes(headers, events::CONTENT_TYPE).filter(|_| is_type_meant) {
                Some(value) => record.header(events::CONTENT_TYPE, value),
                None => record,
            })
        }
    }
}

/// The record of a body that is one [`NewRecord`].
pub(crate) fn one_record(headers: &HeaderMap, body: &[u8]) -> Result<Record, Problem> {
    body::require_json(headers)?;
    record_of(without_mark(body)).map_err(|error| Problem::invalid(format_args!("the body: {error}")))
}

/// Like [`parse`], for a [`BatchToPublish`] or a bare array of records.
pub(crate) fn parse_batch(headers: &HeaderMap, body: Bytes, mut reservation: Reservation) -> Result<Input, Problem> {
    // An array of events would be read as records, without its attributes and data.
    if headers.contains_key(SPEC_VERSION) || body::media_type(headers).starts_with("application/cloudevents") {
        let advice = r#"post CloudEvents to /v1/topics/TOPIC/records, or send {"events":[...]} as application/json"#;
        return Err(Problem::invalid(advice));
    }
    refuse_attributes(headers)?;
    body::require_json(headers)?;

    let is_array = without_mark(&body).trim_ascii_start().starts_with(b"[");
    let batch =
        if is_array { BatchToPublish { records: Some(document(&body)?), events: None } } else { document(&body)? };
    // Generated clients send an empty list for the key that is not in use.
    let mut records = match (batch.records, batch.events) {
        (Some(records), events) if events.as_ref().is_none_or(|events| events.0.is_empty()) => {
            list("record", numbered(&records), &mut reservation, record_of)?
        }
        (records, Some(events)) if records.as_ref().is_none_or(|records| records.0.is_empty()) => {
            event_list(&body, &events, &mut reservation)?
        }
        _ => return Err(Problem::invalid(r#"send either "records" or "events", such as {"records":[{"value":"v"}]}"#)),
    };
    if !is_array {
        check_batch_keys(&body)?;
    }

    apply_headers(headers, &mut records, &mut reservation)?;
    Ok(Input { records, is_list: true, _reservation: reservation })
}

/// Refuses a `ce-` header on a list, whose records would be stored without that attribute.
fn refuse_attributes(headers: &HeaderMap) -> Result<(), Problem> {
    let Some(attribute) = headers.keys().find_map(|name| name.as_str().strip_prefix("ce-")) else { return Ok(()) };
    Err(Problem::invalid(format_args!(
        "the header ce-{attribute:.100} is for one CloudEvent, but the body is a list: to give each record that \
         attribute, send Busbar-Header-ce_{attribute:.100}"
    )))
}

/// Refuses an unknown key, which may be an option such as `atomic`, or a misspelled list.
fn check_batch_keys(body: &[u8]) -> Result<(), Problem> {
    let members: json::Members<'_, KEYS_MAX> = document(body)?;
    let Some(key) = members.0.keys().find(|key| !BATCH_KEYS.contains(&key.as_str())) else { return Ok(()) };

    Err(Problem::invalid(unknown_key(key, &BATCH_KEYS, "options such as atomic belong in the query or the headers")))
}

/// Names the nearest of the `known` keys, or else gives `advice`.
fn unknown_key(key: &str, known: &[&str], advice: &str) -> String {
    let found = nearest(key, known.iter().map(|known| (*known, known)));
    let advice = found.map_or_else(|| advice.to_owned(), |found| format!("did you mean {found:?}?"));
    format!("unknown key {:?}: {advice}", json::brief(key))
}

fn document<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Problem> {
    let text = without_mark(body);
    let mut parser = serde_json::Deserializer::from_slice(text);
    let parsed = T::deserialize(&mut parser).map_err(|error| Problem::invalid(json::explain(text, &error)))?;

    let advice = "post JSON lines to /v1/topics/TOPIC/records, as application/x-ndjson";
    parser.end().map_err(|error| Problem::invalid(format_args!("{error}; {advice}")))?;
    Ok(parsed)
}

fn numbered<'a>(items: &RawList<'a>) -> impl Iterator<Item = (usize, &'a [u8])> {
    (1..).zip(items.0.iter().map(|item| item.get().as_bytes()))
}

fn event_list(body: &Bytes, items: &RawList<'_>, reservation: &mut Reservation) -> Result<Vec<Record>, Problem> {
    list("event", numbered(items), reservation, |event| events::from_structured(body.slice_ref(event)))
}

fn overhead(record: &Record) -> usize {
    RECORD_BYTES + record.headers.len() * HEADER_BYTES
}

fn too_many(limit: usize, what: &str) -> Problem {
    Problem::invalid(format_args!("a request has at most {limit} {what}")).with_status(StatusCode::PAYLOAD_TOO_LARGE)
}

fn list<'a>(
    unit: &str,
    items: impl Iterator<Item = (usize, &'a [u8])>,
    reservation: &mut Reservation,
    parse: impl Fn(&'a [u8]) -> Result<Record, String>,
) -> Result<Vec<Record>, Problem> {
    let mut records = Vec::new();
    let mut headers = 0;
    for (number, item) in items {
        if records.len() == RECORDS_MAX {
            return Err(too_many(RECORDS_MAX, "records"));
        }
        let record = parse(item).map_err(|error| Problem::invalid(format_args!("{unit} {number}: {error}")))?;
        headers += record.headers.len();
        if headers > HEADERS_MAX {
            return Err(too_many(HEADERS_MAX, "record headers and attributes"));
        }
        reservation.grow(overhead(&record))?;
        records.push(record);
    }
    Ok(records)
}

/// The request's headers apply to each record, unless it has its own key, partition or header of that name.
fn apply_headers(headers: &HeaderMap, records: &mut [Record], reservation: &mut Reservation) -> Result<(), Problem> {
    let key = match (bytes(headers, "busbar-key"), bytes(headers, "busbar-key-base64")) {
        (Some(_), Some(_)) => return Err(Problem::invalid("send Busbar-Key or Busbar-Key-Base64, not both")),
        (key, None) => key,
        (None, Some(key)) => {
            Some(STANDARD.decode(key).map_err(|_| Problem::invalid("Busbar-Key-Base64 is not base64"))?.into())
        }
    };
    let partition = number::<u32>(headers, "busbar-partition")?;
    let key_expiry = key_expiry(headers)?;

    let shared = record_headers(headers)?;

    // Each record gets a copy, so a small request could otherwise take much memory.
    let shared_bytes: usize =
        shared.iter().map(|(name, value)| size_of::<(String, Bytes)>() + name.len() + value.len()).sum();
    if (shared_bytes + key.as_ref().map_or(0, Bytes::len)) * records.len() > super::BODY_BYTES_MAX {
        let problem = Problem::invalid("the request's headers are too large to be copied to this many records");
        return Err(problem.with_status(StatusCode::PAYLOAD_TOO_LARGE));
    }
    reservation.grow(shared_bytes * records.len())?;

    for record in records {
        if record.key.is_none() {
            record.key.clone_from(&key);
        }
        record.partition = record.partition.or(partition);
        // A record that was read and is sent back to renew its key has the old expiry, so the request's must win.
        if key_expiry.is_some() {
            record.headers.retain(|(name, _)| name != KEY_EXPIRES_AT);
            record.key_expires_at = key_expiry;
        }

        // A request may repeat a header, so only the headers that the record came with override the request's.
        let mut missing = Vec::new();
        for (name, value) in &shared {
            let is_overridden = record.headers.iter().any(|(original, _)| original == name);
            if !is_overridden {
                missing.push(((*name).to_owned(), value.clone()));
            }
        }
        record.headers.extend(missing);
    }
    Ok(())
}

/// The record headers that a request's headers stand for.
fn record_headers(headers: &HeaderMap) -> Result<Vec<(&str, Bytes)>, Problem> {
    let mut converted = Vec::new();
    for (name, value) in headers {
        let name = name.as_str();
        if TIME_HEADERS.contains(&name) {
            converted.push((name, Bytes::from(time_header(name, value)?.to_string())));
        } else if TRACE_HEADERS.contains(&name) {
            converted.push((name, Bytes::copy_from_slice(value.as_bytes())));
        } else if let Some(unprefixed) = name.strip_prefix(HEADER_PREFIX) {
            converted.push((unprefixed, Bytes::copy_from_slice(value.as_bytes())));
        }
    }
    Ok(converted)
}

fn key_expiry(headers: &HeaderMap) -> Result<Option<ScheduleTime>, Problem> {
    let at = time(headers, KEY_EXPIRES_AT)?.map(ScheduleTime::AtMs);
    let Some(after) = headers.get(KEY_EXPIRES_AFTER) else { return Ok(at) };
    if at.is_some() {
        return Err(Problem::invalid("send Busbar-Key-Expires-After or Busbar-Key-Expires-At, not both"));
    }

    let lifetime = keys::lifetime(after.to_str().unwrap_or_default());
    let lifetime = lifetime.map_err(|rule| Problem::invalid(format_args!("the header {KEY_EXPIRES_AFTER}: {rule}")))?;
    Ok(Some(ScheduleTime::In(lifetime)))
}

/// The time in the header `name`, in Unix milliseconds.
pub(crate) fn time(headers: &HeaderMap, name: &str) -> Result<Option<i64>, Problem> {
    headers.get(name).map(|value| time_header(name, value)).transpose()
}

pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<Bytes>, Problem> {
    match bytes(headers, "idempotency-key") {
        Some(key) if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) => {
            Err(Problem::invalid(format_args!("Idempotency-Key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")))
        }
        key => Ok(key),
    }
}

fn bytes(headers: &HeaderMap, name: &str) -> Option<Bytes> {
    headers.get(name).map(|value| Bytes::copy_from_slice(value.as_bytes()))
}

fn number<T: TryFrom<i128>>(headers: &HeaderMap, name: &str) -> Result<Option<T>, Problem> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    let parsed = value.to_str().ok().and_then(unsigned_number);
    parsed.map(Some).ok_or_else(|| Problem::invalid(format_args!("the header {name} must be a number, 0 or more")))
}

/// A sign is refused, because it suggests a time from now, which no header takes.
fn unsigned_number<T: TryFrom<i128>>(text: &str) -> Option<T> {
    busbar_proto::text::whole_number(text).filter(|_| !text.starts_with(['+', '-']))
}

/// Converts a request's time header to Unix milliseconds, the only form that groups and queues read.
fn time_header(name: &str, value: &HeaderValue) -> Result<i64, Problem> {
    let text = value.to_str().unwrap_or_default();
    let time_ms = unsigned_number(text).or_else(|| busbar_views::time::parse_ms(text));

    time_ms.ok_or_else(|| {
        Problem::invalid(format_args!("the header {name} must be a number of Unix milliseconds, or an RFC 3339 time"))
    })
}

fn record_of_line(line: &[u8]) -> Result<Record, String> {
    if matches!(line.trim_ascii(), [b'[', ..] | b"{") {
        return Err("JSON lines have one whole record on each line: post an array to /v1/topics/TOPIC/batch".to_owned());
    }
    record_of(line)
}

fn record_of(text: &[u8]) -> Result<Record, String> {
    let parsed: NewRecord = serde_json::from_slice(text).map_err(|error| json::explain(text, &error))?;
    let members: json::Members<'_, KEYS_MAX> = serde_json::from_slice(text).map_err(json::brief)?;
    if let Some(key) = members.0.keys().find(|key| !NewRecord::is_known_key(key)) {
        let advice = r#"remove it, or put it in "headers", which takes busbar-deliver-at and busbar-expires-at too"#;
        return Err(unknown_key(key, &RECORD_KEYS, advice));
    }

    let record = parsed.into_record()?;
    if record.timestamp_ms.is_some_and(|at| !(0..=time::MS_MAX).contains(&at)) {
        return Err("the timestamp must be in milliseconds, between the years 1970 and 9999".to_owned());
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(headers: &[(&'static str, &str)], body: &str) -> Result<Vec<Record>, String> {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        parse(&headers, body.to_owned().into(), body::BodyBudget::default().reservation())
            .map(|input| input.records)
            .map_err(|problem| serde_json::to_string(&problem).unwrap())
    }

    #[test]
    fn request_headers_are_defaults_for_each_line() {
        let headers = [("content-type", "application/x-ndjson"), ("busbar-key", "k"), ("busbar-header-a", "1")];
        let body =
            "{\"value\":\"x\"}\r\n\n{\"value\":\"y\",\"key\":\"own\",\"headers\":[{\"name\":\"a\",\"value\":\"2\"}]}";
        let expected = vec![Record::new("x").key("k").header("a", "1"), Record::new("y").key("own").header("a", "2")];
        assert_eq!(parsed(&headers, body), Ok(expected));
        assert!(parsed(&headers, "{\"value\":\"x\"}\n\n{}").unwrap_err().contains("line 3: "));
    }

    #[test]
    fn a_raw_body_keeps_its_type_and_no_credentials() {
        let headers = [("content-type", "text/csv"), ("authorization", "Bearer a"), ("busbar-key-base64", "/w==")];
        assert_eq!(
            parsed(&headers, "a"),
            Ok(vec![Record::new("a").key(&b"\xff"[..]).header("content-type", "text/csv")])
        );
        for header in [("busbar-partition", "-1"), ("busbar-deliver-at", "noon"), ("ce-id", "1")] {
            assert!(parsed(&[header], "a").is_err(), "{header:?}");
        }
    }

    #[test]
    fn a_time_header_is_stored_in_milliseconds() {
        for name in TIME_HEADERS {
            for time in ["2000", "2000.0", "1970-01-01T01:00:02+01:00"] {
                assert_eq!(parsed(&[(name, time)], "a"), Ok(vec![Record::new("a").header(name, "2000")]));
            }
        }
    }

    #[test]
    fn a_partition_may_be_written_as_a_float() {
        assert_eq!(parsed(&[("busbar-partition", "2.0")], "a"), Ok(vec![Record::new("a").partition(2)]));
    }

    #[test]
    fn a_batch_of_events_is_never_read_as_records() {
        let headers = HeaderMap::from_iter([(axum::http::header::CONTENT_TYPE, events::BATCH.parse().unwrap())]);
        let batch = r#"[{"specversion":"1.0","id":"1","source":"/s","type":"t","value":"an extension","data":1}]"#;

        let refused = parse_batch(&headers, batch.into(), body::BodyBudget::default().reservation()).err().unwrap();
        assert!(serde_json::to_string(&refused).unwrap().contains("post CloudEvents to"));
    }

    #[test]
    fn a_timestamp_must_be_a_date() {
        let parses = |at: i64| record_of_line(format!(r#"{{"value":"a","timestamp":{at}}}"#).as_bytes()).is_ok();
        assert_eq!([-1, 0, time::MS_MAX, i64::MAX].map(parses), [false, true, true, false]);
    }

    #[test]
    fn headers_are_limited_in_a_record_and_in_a_request_and_count_in_the_budget() {
        let line = |count| format!("{{\"value\":\"\",\"headers\":[{}]}}\n", vec![r#"{"name":""}"#; count].join(","));
        let lines = [("content-type", "application/x-ndjson")];
        assert!(parsed(&lines, &line(HEADERS_MAX + 1)).unwrap_err().contains("line 1: a record has at most"));
        assert!(parsed(&lines, &line(100_001).repeat(3)).unwrap_err().contains("at most 300000 record headers"));
        let mut nearly_all = body::BodyBudget::default().reservation();
        nearly_all.grow(64 << 20).unwrap();
        let headers = lines.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let refused = parse(&headers, line(1000).into(), nearly_all).err().unwrap();
        assert_eq!(refused.reason(), busbar_client::Reason::Overloaded);
    }

    #[test]
    fn a_binary_event_is_one_record_whatever_its_type() {
        let data = "{\"value\":\"1\"}\n{\"value\":\"2\"}\n";
        let attributes = [("ce-id", "1"), ("ce-source", "/s"), ("ce-specversion", "1.0"), ("ce-type", "t")];
        let post = |media_type| parsed(&[&attributes[..], &[("content-type", media_type)]].concat(), data);
        let event =
            attributes.iter().fold(Record::new(data), |it, (name, value)| it.header(name.replace('-', "_"), *value));

        for media_type in ["application/x-ndjson", "application/jsonl", body::FORM] {
            assert_eq!(post(media_type), Ok(vec![event.clone().header("content-type", media_type)]));
        }
        assert!(post(events::STRUCTURED).is_err());
    }

    #[test]
    fn a_json_list_is_split_only_as_a_batch() {
        let batch = |body: &str| {
            let parsed =
                parse_batch(&HeaderMap::new(), body.to_owned().into(), body::BodyBudget::default().reservation());
            parsed.map(|input| input.records).map_err(|problem| serde_json::to_string(&problem).unwrap())
        };
        let array = "\u{feff}[\n {\"value\": \"a\"}\n]";
        assert_eq!(parsed(&[("content-type", "application/json")], array).unwrap()[0].value, array);
        assert!(parsed(&[("content-type", "application/x-ndjson")], array).unwrap_err().contains("/batch"));

        for body in [array, r#"{"records":[{"value":"a"}],"events":[],"more":false}"#] {
            assert_eq!(batch(body), Ok(vec![Record::new("a")]));
        }
        for (body, want) in [
            (r#"{"value":"a"}"#, "send either"),
            (r#"{"records":[{}],"events":[{}]}"#, "send either"),
            (r#"{"records":[],"events":[{}]}"#, "event 1: "),
            (r#"[{"value":"a"},{}]"#, "record 2: "),
            (r#"[{"Key":"k","value":"x"}]"#, "record 1: unknown key"),
            (r#"{"records":[{"value":"a"}],"atomic":true}"#, "belong in the query"),
            (r#"{"Records":[{"value":"a"}],"events":[]}"#, "unknown key"),
            ("{}\n{}", "JSON lines"),
            (&format!("[{}{{}}]", r#"{"value":""},"#.repeat(RECORDS_MAX)), "at most 10000 records"),
        ] {
            assert!(batch(body).unwrap_err().contains(want), "{want}");
        }
    }

    #[test]
    fn a_record_with_an_unknown_key_is_refused_in_every_format() {
        for parse in [record_of, record_of_line] {
            assert_eq!(parse(br#"{"Key":"k","value":"x"}"#).unwrap_err(), r#"unknown key "Key": did you mean "key"?"#);
            assert!(parse(br#"{"value":"x","deliver_at":5}"#).unwrap_err().contains("busbar-deliver-at"));
            assert!(parse(br#"{"topic":"t","offset":1,"value":"x"}"#).is_ok());
        }
    }
}
