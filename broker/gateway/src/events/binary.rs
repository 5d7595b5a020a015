//! A record as a CloudEvent in binary mode, where attributes travel as headers and the body is only the data. The
//! attributes are the same as in `output`.
//!
//! `busbar push` posts records in this form. A stored event has either its attributes in `ce_` headers, or the whole
//! event as JSON in its value (`STRUCTURED`).

use std::borrow::Cow;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_views::record::RecordView;
use percent_encoding::utf8_percent_encode;
use serde_json::value::RawValue;

use super::{
    CONTENT_TYPE, STRUCTURED,
    attributes::{self, Attributes},
    input,
    output::{URI_ESCAPES, header, is_json, media_type_of, missing_trace, of_headers, with_replay_id, wrapper},
};

const JSON: &str = "application/json";
const OCTET_STREAM: &str = "application/octet-stream";

/// The parts of a CloudEvent in binary mode.
#[derive(Debug)]
pub struct BinaryEvent<'a> {
    /// Names, of lower-case letters and digits, and values that are not encoded yet.
    pub attributes: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// The type of the data.
    pub content_type: Cow<'a, str>,
    /// The record's value or, if that is an event in the JSON format, its data.
    pub data: Cow<'a, [u8]>,
}

impl<'a> BinaryEvent<'a> {
    /// A record that is no event is wrapped in one, with `id`.
    pub fn new(record: &RecordView<'a>, id: &'a str) -> Self {
        let content_type = header(record, CONTENT_TYPE);
        let value = record.value.unwrap_or_default();
        let media_type = content_type.map(media_type_of).unwrap_or_default();
        if media_type == STRUCTURED
            && let Some(event) = Self::of_structured(record, value)
        {
            return event;
        }

        let attributes = of_headers(record).unwrap_or_else(|| wrapper(record, Some(id)));
        let content_type = match content_type {
            // With such a type, a receiver would ignore the attributes.
            Some(content_type) if !media_type.starts_with("application/cloudevents") => content_type,
            _ if serde_json::from_slice::<&RawValue>(value).is_ok() => JSON,
            _ => OCTET_STREAM,
        };
        Self { attributes: completed(record, attributes), content_type: content_type.into(), data: value.into() }
    }

    /// Splits a stored event in the JSON format into attributes and data. `None` if `value` is no valid event.
    fn of_structured(record: &RecordView<'a>, value: &[u8]) -> Option<Self> {
        let members = input::members(value).ok()?;
        let attributes = completed(record, with_replay_id(record, input::attributes_of(&members).ok()?));
        // The attributes borrow from `members`, which this function drops.
        let owned = |text: Cow<'_, str>| Cow::<'a, str>::Owned(text.into_owned());
        let attributes = attributes.into_iter().map(|(name, value)| (owned(name), owned(value))).collect();

        let string_member = |name: &str| serde_json::from_str::<String>(members.0.get(name)?.get()).ok();
        let content_type = string_member("datacontenttype");
        let is_text = content_type.as_ref().is_some_and(|it| !is_json(&media_type_of(it)));

        let (data, implied_type) = if let Some(encoded) = string_member("data_base64") {
            (STANDARD.decode(encoded).ok()?, OCTET_STREAM)
        } else if let Some(json) = members.0.get("data") {
            // Text loses the quotes and escapes of its JSON string. Any other data is sent as the JSON that it is.
            let data = match string_member("data") {
                Some(text) if is_text => text,
                _ => json.get().to_owned(),
            };
            (data.into_bytes(), JSON)
        } else {
            (Vec::new(), OCTET_STREAM)
        };

        Some(Self {
            attributes,
            content_type: content_type.map_or(Cow::Borrowed(implied_type), Cow::Owned),
            data: data.into(),
        })
    }
}

/// Adds the trace context, and repairs what is invalid.
///
/// Other protocols store attributes unchecked, and SDKs fail on an invalid one. Only `time` and URIs can violate their
/// type. `datacontenttype` is removed because binary mode sends it as the content type.
fn completed<'a: 'b, 'b>(record: &RecordView<'a>, mut attributes: Attributes<'b>) -> Vec<(Cow<'b, str>, Cow<'b, str>)> {
    for (name, value) in missing_trace(record, &attributes) {
        attributes.insert(name, value.into());
    }
    attributes.remove("datacontenttype");

    let repaired = attributes.into_iter().filter_map(|(name, value)| {
        let value = match attributes::violated_type(name, &value) {
            None => value,
            Some(_) if name == "time" => return None,
            Some(_) => Cow::Owned(utf8_percent_encode(&value, URI_ESCAPES).to_string()),
        };
        Some((Cow::Borrowed(name), value))
    });
    repaired.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_is_the_value_or_what_its_event_holds() {
        let event = |rest: &str| format!(r#"{{"id":"own","source":"/a","specversion":"1.0","type":"t",{rest}}}"#);
        for (content_type, value, want) in [
            (None, "{ }".to_owned(), "given application/json { }"),
            (None, "a".to_owned(), "given application/octet-stream a"),
            (Some("text/csv"), "1".to_owned(), "given text/csv 1"),
            (Some(STRUCTURED), "{}".to_owned(), "given application/json {}"),
            (Some(STRUCTURED), event(r#""data":[1.10, 2]"#), "own application/json [1.10, 2]"),
            (Some(STRUCTURED), event(r#""data":"a""#), r#"own application/json "a""#),
            (Some(STRUCTURED), event(r#""data":"a","datacontenttype":"text/plain""#), "own text/plain a"),
            (Some(STRUCTURED), event(r#""data_base64":"YQ==""#), "own application/octet-stream a"),
        ] {
            let headers: Vec<_> =
                content_type.into_iter().map(|it: &str| (CONTENT_TYPE, Some(it.as_bytes()))).collect();
            let stored = crate::fuzz::stored(None, &headers, Some(value.as_bytes()));
            let event = BinaryEvent::new(&RecordView::in_batch("t", 0, &stored), "given");
            let (_, id) = event.attributes.iter().find(|(name, _)| name == "id").unwrap();
            assert_eq!(format!("{id} {} {}", event.content_type, String::from_utf8_lossy(&event.data)), want);
        }
    }
}
