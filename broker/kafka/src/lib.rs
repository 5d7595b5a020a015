//! Kafka's wire protocol: the messages that Busbar serves, in both directions. No I/O.
//!
//! A frame is a 4-byte length, a header and a body. Functions that decode take the frame without its length; functions
//! that encode include it.
//!
//! ```
//! use busbar_kafka::messages::{HeartbeatRequest, HeartbeatResponse};
//! use busbar_kafka::{ErrorCode, Limits, Request, RequestHeader, Response};
//!
//! let sent = Request::from(HeartbeatRequest { group_id: "billing".into(), ..Default::default() });
//! let mut frame = sent.encode(4, 7, Some("app")).into_bytes().slice(4..);
//!
//! let header = RequestHeader::decode(&mut frame)?;
//! assert_eq!(Request::decode(&header, frame, Limits::default())?, sent);
//!
//! let response = HeartbeatResponse { error_code: ErrorCode::UNKNOWN_MEMBER_ID, ..Default::default() };
//! let chunks = Response::from(response).encode(header.api_version, header.correlation_id);
//! assert_eq!(chunks.len(), 16);
//! # Ok::<(), busbar_kafka::DecodeError>(())
//! ```
//!
//! Nothing is allocated by a declared length: a collection grows as its elements are read, within [`Limits`]. Record
//! batches are not copied: they are decoded as slices of the frame and encoded as chunks of their own.

#[macro_use]
mod field;

mod api;
mod error_code;
mod frame;
pub mod messages;
mod reader;
#[cfg(test)]
mod tests;
mod types;
mod writer;

pub use api::{ApiKey, Request, Response};
pub use error_code::ErrorCode;
pub use frame::{ApiRequest, Embedded, RequestHeader};
pub use reader::{DecodeError, Limits};
pub use types::{Chunks, Float, Records, Secret, Uuid};
