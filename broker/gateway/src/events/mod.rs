//! CloudEvents 1.0: from the HTTP binding to records, and from records to the JSON format. Records follow the Kafka
//! binding, as those of the client do.
//!
//! An event is stored in the mode in which it arrived, so its data and the types of its extensions stay as they are. A
//! structured one also gets the headers of the binary mode, for filters.
//!
//! | module | job |
//! |---|---|
//! | `attributes` | the rules for names and values |
//! | `input` | from a request to a record |
//! | `output` | from a record to the JSON format |
//! | `binary` | from a record to the binary mode, for `busbar push` |

mod attributes;
mod binary;
mod input;
mod output;

use utoipa::ToSchema;

pub use self::{binary::BinaryEvent, output::StructuredEvent};
pub(crate) use self::{
    input::{from_binary, from_structured},
    output::{EventJson, EventView},
};

pub(crate) const STRUCTURED: &str = "application/cloudevents+json";
pub(crate) const BATCH: &str = "application/cloudevents-batch+json";
pub(crate) const CONTENT_TYPE: &str = "content-type";
const PREFIX: &str = "ce_";

/// A CloudEvent in the JSON format. Any other attribute is an extension; `partitionkey` becomes the record's key.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it describes what `input` reads and `output` writes")]
pub(crate) struct CloudEvent {
    #[schema(pattern = "^1\\.0$")]
    specversion: String,
    #[schema(min_length = 1)]
    id: String,
    #[schema(min_length = 1)]
    source: String,
    #[schema(min_length = 1)]
    r#type: String,
    subject: Option<String>,
    /// In RFC 3339.
    time: Option<String>,
    datacontenttype: Option<String>,
    dataschema: Option<String>,
    /// Any JSON value, or text.
    #[schema(required = false)]
    data: serde_json::Value,
    /// In place of `data`, for bytes.
    data_base64: Option<String>,
}
