//! The RecordBatch v2 codec: exactly Apache Kafka's batch format. The broker uses [`verify`], [`split`] and [`stamp`],
//! which parse only the header, and [`records_section`] where it needs keys or timestamps. Clients use
//! [`BatchBuilder`], [`verify_stored`] and [`records`].
//!
//! ```text
//!  0        8      12     16 17   21   23       27      35      43      51  53     57     61
//!  | base   | len  | lead | m| crc| att| last   | base  | max   | prod  | p.| base | rec. | records,
//!  | offset | i32  | epoch| 2| u32| r. | offset | time  | time  | id    | ep| seq. | count| perhaps
//!  | i64    |      | i32  |i8|    | i16| delta  | i64   | i64   | i64   |i16| i32  | i32  | compressed
//!  `-stamped-'     `stamp-'       `------------------- under the CRC-32C --------------------- - - -
//! ```
//!
//! Invariants:
//! - [`verify`] accepts every batch that [`BatchBuilder::build`] returns, and [`records`] reads it back unchanged;
//! - the two stamped fields are outside the checksum, so [`stamp`] never invalidates a batch;
//! - a declared length is checked against the available bytes before it sizes a buffer, and decompression stops at a
//!   limit;
//! - no input causes a panic: invalid bytes give a [`BatchError`].

mod builder;
mod chunked;
mod compress;
mod error;
mod flat;
mod header;
mod lz4;
mod output;
mod record;
mod record_headers;
mod snappy;

pub use builder::{BatchBuilder, BatchOptions, Full, NO_HEADERS, ProducerState, marker};
pub use chunked::ChunkedBatch;
pub use compress::{Compression, UnknownCompression};
pub use error::{BatchError, RecordFault};
#[doc(hidden)]
pub use flat::FlatRecord;
pub use header::{
    Attributes, BatchHeader, HEADER_BYTES, Split, set_transactional, split, stamp, stamp_append_time, verify,
    verify_stored, verify_transactional,
};
pub use record::{RecordView, Records, records, records_section, records_within};
pub use record_headers::{HeaderSlices, RecordHeader};

pub use crate::varint::VarintError;
