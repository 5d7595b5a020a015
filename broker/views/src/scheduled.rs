//! The scheduled records of a consumer group or a queue.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use busbar_client::{Admin, ClientError};
use busbar_proto::ops;
use serde::Serialize;
use utoipa::ToSchema;

/// A page of the records that wait for their first delivery.
#[derive(Debug, Serialize, ToSchema)]
pub struct ScheduledRecords {
    pub group: String,
    /// By due time. A page may be short, or empty, although another follows.
    pub records: Vec<ScheduledRecord>,
    /// The value of `after` for the next page; null on the last one.
    #[schema(required)]
    pub next: Option<String>,
}

/// A record that waits for its delivery time.
#[derive(Debug, Serialize, ToSchema)]
pub struct ScheduledRecord {
    pub topic: String,
    pub partition: u32,
    pub offset: u64,
    /// The delivery time, in milliseconds since the Unix epoch.
    pub due_ms: i64,
    /// The key's first KiB, if it is UTF-8. Null if the record has no key, or was not read in time.
    #[schema(required)]
    pub key: Option<String>,
    /// The same in Base64, if it is not UTF-8.
    #[schema(required)]
    pub key_base64: Option<String>,
}

/// Which records to list.
#[derive(Debug)]
pub struct ScheduledOptions {
    pub topic: Option<String>,
    pub limit: u32,
    pub after: Option<String>,
}

impl ScheduledRecords {
    /// Lists one page.
    ///
    /// # Errors
    /// The errors of [`Admin::list_scheduled`].
    pub async fn list(admin: &Admin, group: &str, options: ScheduledOptions) -> Result<Self, ClientError> {
        let mut request = ops::ListScheduledRequest::default();
        request.group = group.to_owned();
        request.topic = options.topic.unwrap_or_default();
        request.limit = options.limit;
        request.after = options.after.unwrap_or_default();
        let response = admin.list_scheduled(request).await?;

        let records = response.records.into_iter().map(ScheduledRecord::of).collect();
        Ok(Self { group: group.to_owned(), records, next: crate::some_unless_empty(response.next) })
    }
}

impl ScheduledRecord {
    fn of(record: ops::ScheduledRecord) -> Self {
        let ops::ScheduledRecord { topic, partition, offset, due_ms, key: bytes, .. } = record;
        let key = bytes.as_deref().and_then(|bytes| str::from_utf8(bytes).ok()).map(str::to_owned);
        let key_base64 = bytes.filter(|_| key.is_none()).map(|bytes| BASE64_STANDARD.encode(bytes));
        Self { topic, partition, offset, due_ms, key, key_base64 }
    }
}
