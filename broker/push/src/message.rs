//! Builds the HTTP request that `busbar push` sends for a record: a CloudEvent, with headers about the delivery.
//!
//! Invariant: a record chooses header names only behind `ce-` and `busbar-header-`, and its values are printable ASCII.

use std::{borrow::Cow, time::Duration};

use busbar_client::{Received, TraceParent};
use busbar_gateway::{BinaryEvent, StructuredEvent};
use busbar_proto::TopicId;
use busbar_views::record::RecordView;
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_encode};

use crate::secrets::Secrets;

/// The characters that the HTTP binding of CloudEvents escapes in a header's value.
const VALUE_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');
const NAME_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
/// The limits on optional headers. Common servers refuse more than 100 headers, or 8 KiB of headers.
const OPTIONAL_HEADERS_MAX: usize = 64;
const OPTIONAL_BYTES_MAX: usize = 6 << 10;

/// How a request holds its event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentMode {
    /// The attributes are headers, and the data is the body.
    Binary,
    /// The body is the whole event, in JSON.
    Structured,
}

/// What a request holds beside its record.
pub(crate) struct Envelope<'a> {
    pub(crate) group: &'a str,
    /// The id that the topic had when the record was published.
    pub(crate) topic_id: TopicId,
    pub(crate) mode: ContentMode,
    /// The number of this request for the record.
    pub(crate) attempt: u32,
    /// The time since the Unix epoch.
    pub(crate) now: Duration,
}

pub(crate) fn build(record: &Received, envelope: Envelope<'_>, secrets: &Secrets) -> (HeaderMap, Bytes) {
    let Envelope { group, topic_id, mode, attempt, now } = envelope;
    // The event id includes the topic's id, so that event ids don't repeat when a topic is created again. A replay
    // has its place in the replay topic as its id, so that no service takes it for a repeat.
    let topic_id = u128::from_be_bytes(*topic_id.as_bytes());
    let (_, partition, offset) = record.stored_at();
    let id = format!("{topic_id:032x}-{partition}-{offset}");
    let view = RecordView::of(record);
    let event = BinaryEvent::new(&view, &id);

    let mut headers = Headers { map: HeaderMap::with_capacity(24), ..Headers::default() };
    headers.set("busbar-group", group);
    headers.set_number("busbar-attempt", attempt.into());
    headers.add_delivery(record, now);
    headers.add_trace(record, &event);
    match mode {
        ContentMode::Binary => headers.add_event(&event),
        ContentMode::Structured => headers.set("content-type", StructuredEvent::CONTENT_TYPE),
    }
    headers.add_record(record, &event, mode);

    let body = match (mode, event.data) {
        (ContentMode::Binary, Cow::Borrowed(_)) => record.value().clone(),
        (ContentMode::Binary, Cow::Owned(data)) => Bytes::from(data),
        (ContentMode::Structured, _) => {
            serde_json::to_vec(&StructuredEvent::new(&view, &id)).expect("an event's names are text").into()
        }
    };

    if let Some(signature) = secrets.sign(&id, now.as_secs(), &body) {
        headers.set("webhook-id", &id);
        headers.set_number("webhook-timestamp", now.as_secs());
        headers.set("webhook-signature", &signature);
    }
    if let Some(value) = &secrets.authorization {
        headers.map.insert(AUTHORIZATION, value.clone());
    }
    (headers.map, body)
}

#[derive(Default)]
struct Headers {
    map: HeaderMap,
    optional: usize,
    optional_bytes: usize,
    omitted: u64,
}

impl Headers {
    fn add_delivery(&mut self, record: &Received, now: Duration) {
        let settings = record.settings();
        self.set("busbar-topic", record.topic());
        self.set_number("busbar-partition", record.partition().into());
        self.set_number("busbar-offset", record.offset());
        if record.is_replay() {
            self.set("busbar-replay", "true");
        }

        let record_deadline = record.deadline().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
        let deadline = (now + settings.lease).min(record_deadline.unwrap_or(Duration::MAX));
        self.set_number("busbar-deadline", deadline.as_millis() as u64);
        if let Some(reason) = record.last_failure() {
            self.set("busbar-last-failure", &reason);
        }

        let mut actions = Vec::new();
        for event in record.events() {
            if let Some(policy) = &event.policy {
                actions.push(format!("{}/{} {}", policy.name, policy.version, event.action.as_str()));
            }
        }
        if let Some(policy) = &settings.lease_policy {
            actions.push(format!("{}/{} deadline", policy.name, policy.version));
        }
        if !actions.is_empty() {
            self.set("busbar-policy", &actions.join(", "));
        }
    }

    /// The record's trace context, or else the event's.
    fn add_trace(&mut self, record: &Received, event: &BinaryEvent<'_>) {
        let attribute =
            |name: &str| event.attributes.iter().find(|(found, _)| found == name).map(|(_, value)| &**value);
        let of_record = record.traceparent().map(|parent| (parent, record.tracestate()));
        let of_event = || {
            let parent = attribute("traceparent")?.parse::<TraceParent>().ok()?;
            Some((parent, attribute("tracestate")))
        };
        if let Some((parent, state)) = of_record.or_else(of_event) {
            self.set("traceparent", &parent.to_string());
            if let Some(state) = state {
                self.offer("", "tracestate", state.as_bytes(), CONTROLS);
            }
        }

        if let Some(baggage) = record.baggage() {
            self.offer("", "baggage", baggage.as_bytes(), CONTROLS);
        }
    }

    fn add_event(&mut self, event: &BinaryEvent<'_>) {
        self.map.insert(CONTENT_TYPE, encoded(event.content_type.as_bytes(), CONTROLS));
        for (name, value) in &event.attributes {
            // The attributes that CloudEvents requires are exempt from the limits on optional headers.
            let required_headers = ["ce-id", "ce-source", "ce-specversion", "ce-type"];
            let required = required_headers.into_iter().find(|header| header["ce-".len()..] == **name);
            match required {
                Some(header) => drop(self.map.insert(header, encoded(value.as_bytes(), VALUE_ESCAPES))),
                None => self.offer("ce-", name, value.as_bytes(), VALUE_ESCAPES),
            }
        }
    }

    /// Adds the record's key and headers, except headers that the request already carries in another form, such as an
    /// attribute of the event. Runs after all other optional headers are added, to report how many were omitted.
    fn add_record(&mut self, record: &Received, event: &BinaryEvent<'_>, mode: ContentMode) {
        if let Some(key) = record.key() {
            self.offer("", "busbar-key", key, VALUE_ESCAPES);
        }
        if record.is_null() {
            self.set("busbar-tombstone", "true");
        }

        for (name, value) in record.header_slices() {
            // A record stores the event's attribute `x` in its header `ce_x`.
            let is_sent = match name.strip_prefix("ce_") {
                Some(attribute) => match mode {
                    ContentMode::Structured => has_attribute(event, attribute, value),
                    ContentMode::Binary => self.has_attribute_header(attribute, value.unwrap_or_default()),
                },
                None => matches!(name, "content-type" | "traceparent" | "tracestate" | "baggage"),
            };
            if !is_sent {
                self.offer("busbar-header-", name, value.unwrap_or_default(), VALUE_ESCAPES);
            }
        }

        if self.omitted > 0 {
            self.set_number("busbar-omitted-headers", self.omitted);
        }
    }

    /// Whether the request has a header for this attribute of the event, with this value before escaping.
    fn has_attribute_header(&self, attribute: &str, value: &[u8]) -> bool {
        let Some(sent) = self.map.get(format!("ce-{attribute}")) else { return false };
        percent_encoding::percent_decode(sent.as_bytes()).eq(value.iter().copied())
    }

    fn set(&mut self, name: &'static str, text: &str) {
        self.map.insert(HeaderName::from_static(name), encoded(text.as_bytes(), CONTROLS));
    }

    fn set_number(&mut self, name: &'static str, number: u64) {
        self.map.insert(HeaderName::from_static(name), HeaderValue::from(number));
    }

    /// Adds an optional header if the limits allow, and otherwise counts the header as omitted.
    fn offer(&mut self, prefix: &str, name: &str, value: &[u8], escapes: &'static AsciiSet) {
        let left = OPTIONAL_BYTES_MAX - self.optional_bytes;
        // Escaping only adds bytes, so a header that is too long already is not escaped at all.
        if self.optional < OPTIONAL_HEADERS_MAX && name.len() + value.len() <= left {
            let name = [prefix, &Cow::from(percent_encode(name.as_bytes(), NAME_ESCAPES))].concat();
            let value = encoded(value, escapes);
            let bytes = name.len() + value.len();
            if bytes <= left
                && let Ok(name) = HeaderName::try_from(name)
            {
                self.optional += 1;
                self.optional_bytes += bytes;
                self.map.append(name, value);
                return;
            }
        }

        self.omitted += 1;
    }
}

fn has_attribute(event: &BinaryEvent<'_>, attribute: &str, value: Option<&[u8]>) -> bool {
    event.attributes.iter().any(|(name, sent)| name == attribute && Some(sent.as_bytes()) == value)
}

fn encoded(value: &[u8], escapes: &'static AsciiSet) -> HeaderValue {
    HeaderValue::from_str(&Cow::from(percent_encode(value, escapes))).expect("only printable ASCII is left")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_headers_of_a_record_are_text_and_bounded() {
        let mut headers = Headers::default();
        headers.offer("x-", "A: b", b"\r\nHost: \xff\x7f%", VALUE_ESCAPES);
        assert_eq!(headers.map["x-a%3a%20b"], "%0D%0AHost:%20%FF%7F%25");
        headers.offer("x-", "long-once-encoded", &[0; OPTIONAL_BYTES_MAX / 2], VALUE_ESCAPES);
        (0..OPTIONAL_HEADERS_MAX).for_each(|_| headers.offer("x-", "", b"", VALUE_ESCAPES));
        assert_eq!((headers.map.len(), headers.omitted), (OPTIONAL_HEADERS_MAX, 2));
    }
}
