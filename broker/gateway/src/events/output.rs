//! A record as a CloudEvent in the JSON format. A record that is no event is wrapped in one.
//!
//! Other protocols store attributes unchecked, and SDKs fail on an invalid attribute. So an invalid `time` is left out,
//! and an invalid URI is percent-encoded.

use std::{borrow::Cow, collections::BTreeMap};

use busbar_client::TraceParent;
use busbar_proto::time::{MS_MAX, exact_time_text};
use busbar_views::{bounded::Base64, record::RecordView};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use super::{
    CONTENT_TYPE, PREFIX, STRUCTURED,
    attributes::{self, ATTRIBUTES_MAX, Attributes},
    input,
};
use crate::json::RecordJson;

const ORIGINAL_HEADER: &str = "busbar-dlq-original";
const ENTRY_HEADER: &str = "busbar-dlq-replay-entry";
const TOPIC_HEADER: &str = "busbar-dlq-topic";

pub(super) const URI_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b':').remove(b'.').remove(b'-').remove(b'_');

/// A borrowed record that serializes as an event.
pub(crate) struct EventView<'a>(pub(crate) RecordView<'a>);

/// An owned record that serializes as an event.
pub(crate) struct EventJson(pub(crate) RecordJson);

/// A CloudEvent in structured mode. It serializes to the JSON format.
pub struct StructuredEvent<'a> {
    record: &'a RecordView<'a>,
    id: Option<&'a str>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Member<'a> {
    Text(&'a str),
    Json(&'a RawValue),
    Binary(Base64<'a>),
    Uri(#[serde(serialize_with = "percent_encoded")] &'a str),
}

type Event<'a> = BTreeMap<&'a str, Member<'a>>;

impl Serialize for EventJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        EventView(self.0.view()).serialize(serializer)
    }
}

impl Serialize for EventView<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StructuredEvent { record: &self.0, id: None }.serialize(serializer)
    }
}

impl<'a> StructuredEvent<'a> {
    /// The content type of a request whose body is such an event.
    pub const CONTENT_TYPE: &'static str = STRUCTURED;

    /// A record that is no event is wrapped in one, with `id`.
    pub fn new(record: &'a RecordView<'a>, id: &'a str) -> Self {
        Self { record, id: Some(id) }
    }
}

impl Serialize for StructuredEvent<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let record = self.record;
        let content_type = header(record, CONTENT_TYPE);
        let media_type = content_type.map(media_type_of);

        // A value that is already an event in the JSON format is sent as stored, unless it needs repair or a trace.
        if media_type.as_deref() == Some(STRUCTURED)
            && let Some(value) = record.value
            && let Ok(members) = input::members(value)
            && let Ok(attributes) = input::attributes_of(&members)
            && let Ok(stored) = serde_json::from_slice::<&RawValue>(value)
        {
            let new_id = replay_id(record, &attributes);
            let mut event: Event<'_> = members.0.iter().map(|(name, it)| (name.as_str(), Member::Json(it))).collect();
            let trace = missing_trace(record, &attributes);
            let was_quoted = quote_scalars(&mut event);
            let was_repaired = repair(&mut event, &attributes);
            if !was_quoted && !was_repaired && trace.is_empty() && new_id.is_none() {
                return stored.serialize(serializer);
            }
            if let Some(id) = &new_id {
                event.insert("id", Member::Text(id));
            }
            for (name, value) in trace {
                event.insert(name, Member::Text(value));
            }
            return event.serialize(serializer);
        }

        // Otherwise the value is the event's data, and the attributes come from `ce_` headers or are made up.
        let attributes = of_headers(record).unwrap_or_else(|| wrapper(record, self.id));
        let mut event: Event<'_> = attributes.iter().map(|(name, value)| (*name, Member::Text(value))).collect();
        repair(&mut event, &attributes);
        for (name, value) in missing_trace(record, &attributes) {
            event.insert(name, Member::Text(value));
        }
        if let Some(content_type) = content_type {
            event.insert("datacontenttype", Member::Text(content_type));
        }
        if let Some(value) = record.value {
            let (name, member) = data(media_type.as_deref(), value);
            event.insert(name, member);
        }
        event.serialize(serializer)
    }
}

/// Turns a number or boolean into text where the format has a string, because a typed client would fail on the whole
/// response. Returns whether the event has changed.
fn quote_scalars(event: &mut Event<'_>) -> bool {
    let mut has_changed = false;
    for name in ["subject", "datacontenttype", "dataschema", "data_base64"] {
        if let Some(&Member::Json(value)) = event.get(name)
            && !value.get().starts_with(['"', 'n'])
        {
            event.insert(name, Member::Text(value.get()));
            has_changed = true;
        }
    }
    has_changed
}

/// The last header of that name, if it is text.
pub(super) fn header<'a>(record: &RecordView<'a>, name: &str) -> Option<&'a str> {
    str::from_utf8(record.headers.iter().filter(|(found, _)| *found == name).last()?.1?).ok()
}

pub(super) fn media_type_of(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_lowercase()
}

pub(super) fn is_json(media_type: &str) -> bool {
    media_type.ends_with("/json") || media_type.ends_with("+json")
}

/// The record's trace context as attributes of the distributed tracing extension, unless the event has its own.
pub(super) fn missing_trace<'a>(record: &RecordView<'a>, attributes: &Attributes<'_>) -> Vec<(&'static str, &'a str)> {
    let is_traced = header(record, "traceparent").is_some_and(|text| text.parse::<TraceParent>().is_ok());
    if !is_traced || attributes.contains_key("traceparent") {
        return Vec::new();
    }
    ["traceparent", "tracestate"].into_iter().filter_map(|name| Some((name, header(record, name)?))).collect()
}

pub(super) fn of_headers<'a>(record: &RecordView<'a>) -> Option<Attributes<'a>> {
    let mut attributes = Attributes::new();
    for (name, value) in record.headers.iter() {
        if let Some(name) = name.strip_prefix(PREFIX)
            && let Ok(text) = str::from_utf8(value.unwrap_or_default())
        {
            attributes.insert(name, text.into());
            if attributes.len() > ATTRIBUTES_MAX {
                return None;
            }
        }
    }
    attributes::check(&attributes).is_ok().then(|| with_replay_id(record, attributes))
}

/// The id of an event that was replayed to its group. With its original's id, a receiver would take it for a repeat.
fn replay_id(record: &RecordView<'_>, attributes: &Attributes<'_>) -> Option<String> {
    // The dead letter of a replay keeps the replay's headers, and adds its own.
    let is_replay = header(record, ORIGINAL_HEADER).is_some() && header(record, TOPIC_HEADER).is_none();
    let entry = header(record, ENTRY_HEADER).filter(|_| is_replay)?;
    Some(format!("{}-replay-{entry}", attributes.get("id")?))
}

pub(super) fn with_replay_id<'a>(record: &RecordView<'_>, mut attributes: Attributes<'a>) -> Attributes<'a> {
    if let Some(id) = replay_id(record, &attributes) {
        attributes.insert("id", id.into());
    }
    attributes
}

/// The attributes for a record that is no event. Without `id`, the record's partition and offset form the id.
pub(super) fn wrapper<'a>(record: &RecordView<'a>, id: Option<&str>) -> Attributes<'a> {
    let is_by_position = id.is_none();
    let id = id.map_or_else(|| format!("{}-{}", record.partition, record.offset), str::to_owned);
    let source = format!("/topics/{}", record.topic);
    let mut attributes = Attributes::from([
        ("specversion", "1.0".into()),
        ("id", id.into()),
        ("source", source.into()),
        ("type", "busbar.record".into()),
    ]);

    let time = (0..=MS_MAX).contains(&record.timestamp_ms).then(|| exact_time_text(record.timestamp_ms));
    attributes.extend(time.map(|time| ("time", Cow::Owned(time))));

    let key = record.key.and_then(|key| str::from_utf8(key).ok());
    attributes.extend(key.map(|key| ("partitionkey", Cow::Borrowed(key))));
    if is_by_position { with_replay_id(record, attributes) } else { attributes }
}

/// Removes an invalid time and percent-encodes invalid URIs. Returns whether any attribute was invalid.
fn repair<'a>(event: &mut Event<'a>, attributes: &'a Attributes<'_>) -> bool {
    let mut is_changed = false;
    for (&name, value) in attributes.iter().filter(|(name, value)| attributes::violated_type(name, value).is_some()) {
        let invalid = if name == "time" { event.remove(name) } else { event.insert(name, Member::Uri(value)) };
        is_changed |= invalid.is_some();
    }
    is_changed
}

fn percent_encoded<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&utf8_percent_encode(text, URI_ESCAPES))
}

/// The member that holds the data. Without a content type, the format takes `data` for JSON.
fn data<'a>(media_type: Option<&str>, value: &'a [u8]) -> (&'a str, Member<'a>) {
    let data = match media_type {
        Some(media_type) if !is_json(media_type) => {
            let is_text = media_type.starts_with("text/") || media_type.ends_with("xml");
            str::from_utf8(value).ok().filter(|_| is_text).map(Member::Text)
        }
        _ => serde_json::from_slice(value).ok().map(Member::Json),
    };
    data.map_or(("data_base64", Member::Binary(Base64(value))), |data| ("data", data))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(value: &impl Serialize) -> String {
        String::from_utf8(crate::json::encode(value, usize::MAX).unwrap()).unwrap()
    }

    fn served(headers: &[(&str, &str)], value: &str) -> String {
        let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, Some(value.as_bytes()))).collect();
        text(&EventView(RecordView::in_batch("t", 0, &crate::fuzz::stored(None, &headers, Some(value.as_bytes())))))
    }

    #[test]
    fn a_stored_event_that_would_now_be_refused_is_served_as_a_valid_one() {
        let want = r#"{"data":1.10,"id":"1","source":"/a%20b","specversion":"1.0","type":"t"}"#;
        let binary =
            [("ce_specversion", "1.0"), ("ce_id", "1"), ("ce_source", "/a b"), ("ce_type", "t"), ("ce_time", "7")];
        assert_eq!(served(&binary, "1.10"), want);
        let structured = [(CONTENT_TYPE, STRUCTURED)];
        assert_eq!(served(&structured, &want.replace("%20", " ").replace('}', r#","time":"noon"}"#)), want);
        let many: Vec<_> = (0..ATTRIBUTES_MAX).map(|number| format!(r#","a{number}":0"#)).collect();
        let wide = want.replace('}', &(many.concat() + "}"));
        assert!(served(&structured, &wide).starts_with(&format!(r#"{{"data":{wide},"#)));
    }

    #[test]
    fn a_replay_to_a_group_gets_a_new_id_in_each_form() {
        let event = r#"{"id":"own","source":"/a","specversion":"1.0","type":"t"}"#;
        let binary = vec![("ce_specversion", "1.0"), ("ce_id", "own"), ("ce_source", "/a"), ("ce_type", "t")];
        for mut headers in [binary, vec![(CONTENT_TYPE, STRUCTURED)]] {
            headers.extend([(ORIGINAL_HEADER, "4"), (ENTRY_HEADER, "7")]);
            assert!(served(&headers, event).contains(r#""id":"own-replay-7""#));

            let pairs: Vec<_> = headers.iter().map(|(name, value)| (*name, Some(value.as_bytes()))).collect();
            let stored = crate::fuzz::stored(None, &pairs, Some(event.as_bytes()));
            let pushed = crate::events::binary::BinaryEvent::new(&RecordView::in_batch("t", 0, &stored), "given");
            assert!(pushed.attributes.iter().any(|(name, value)| name == "id" && value == "own-replay-7"));

            headers.push((TOPIC_HEADER, "t"));
            assert!(!served(&headers, event).contains("own-replay"), "a dead letter is no replay");
        }
    }

    #[test]
    fn a_record_keeps_its_trace_context_unless_its_event_has_one() {
        let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let headers = [("traceparent", parent), ("tracestate", "a=1"), (CONTENT_TYPE, STRUCTURED)];
        let want = format!(r#""traceparent":"{parent}","tracestate":"a=1""#);
        let event = r#"{"id":"1","source":"/a","specversion":"1.0","type":"t"}"#;
        assert!(served(&headers[..2], "1").contains(&want));
        assert!(served(&headers, event).contains(&want));
        let traced = event.replace('}', r#","traceparent":"own"}"#);
        assert_eq!(served(&headers, &traced), traced);
        assert!(!served(&[("traceparent", "nonsense"), headers[1]], "1").contains("trace"));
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
            assert_eq!((found.0, text(&found.1).as_str()), (member, json));
        }
    }
}
