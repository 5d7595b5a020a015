//! The JSON documents with a key's record, which reads, lists and watches share.

use busbar_client::{KeyRecord, LockHolder, internal};
use busbar_views::keys::Holder;
use serde::Serialize;
use utoipa::ToSchema;

use crate::json::RecordJson;

/// A record, and the version that it gave its key. After a tombstone the key is absent, and no version matches.
#[derive(Serialize, ToSchema)]
pub(super) struct VersionedRecord {
    version: String,
    record: RecordJson,
    /// When the key expires unless it is written again, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    expires_at_ms: Option<i64>,
    /// The holder, if the record is the renewal of a lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    lock: Option<Holder>,
}

impl VersionedRecord {
    pub(super) fn of(record: &KeyRecord) -> Self {
        Self {
            version: record.version().to_string(),
            record: RecordJson::of(record),
            expires_at_ms: record.key_expires_at_ms(),
            lock: LockHolder::of(record).map(Holder::from),
        }
    }
}

/// The bytes of the records' keys, values and headers.
pub(super) fn payload_bytes(records: &[KeyRecord]) -> usize {
    records.iter().map(|record| internal::payload_bytes(record)).sum()
}
