//! The JSON form of a record, the same as that of `busbar sub -o json` and `busbar pub --input json`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_client::ConsumedRecord;
use serde::Serialize;
use utoipa::ToSchema;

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

#[derive(Clone, Debug, Serialize, ToSchema)]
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
        let header = |(name, value): (&str, Option<&bytes::Bytes>)| {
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
